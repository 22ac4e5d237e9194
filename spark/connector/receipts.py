"""Detect that a database rollback has lost rows that the sink wrote.

Each task reports a checkpoint of its confirmed batches. A stream saves those of its last epoch, because Spark
never repeats a committed epoch and keeps no state for a sink.
"""

import logging
from collections.abc import Sequence
from contextlib import suppress

from pyarrow import ArrowException, fs

from scalable.client import Admin
from scalable.domain.errors import DatabaseRolledBack, TopicDeleted
from scalable.domain.subscriptions.checkpoint import Checkpoint, checkpoint_from_text
from spark.connector.options import SinkOptions
from spark.files import resolve_location

RECEIPTS_FILE = "scalable-receipts"

logger = logging.getLogger(__name__)


def verify_receipts(options: SinkOptions, receipts: Sequence[Checkpoint]) -> None:
    """Raise DatabaseRolledBack if rows of this write or of the stream's previous epoch were lost."""
    if not receipts:
        return
    _verify(options, receipts)
    if options.checkpoint_location is None:
        return
    try:
        files, path = resolve_location(f"{options.checkpoint_location}/{RECEIPTS_FILE}")
        previous = _load(files, path)
    except (ArrowException, OSError) as error:
        logger.warning("Cannot check earlier epochs for a database rollback: %s", error)
        return
    try:
        with suppress(TopicDeleted):  # A stream may continue into a recreated topic.
            _verify(options, previous)
    except DatabaseRolledBack as error:
        error.add_note(f"To continue without the lost rows, delete {path}.")
        raise
    try:
        _save(files, path, receipts)
    except OSError as error:
        logger.warning("Cannot save the receipts of this epoch: %s", error)


def _verify(options: SinkOptions, receipts: Sequence[Checkpoint]) -> None:
    with Admin(options.url, options.token, retry_timeout_seconds=options.timeout_seconds) as admin:
        for receipt in receipts:
            admin.verify_checkpoint(options.topic, receipt)


def _load(files: fs.FileSystem, path: str) -> list[Checkpoint]:
    if not files.get_file_info(path).is_file:
        return []
    with files.open_input_stream(path) as stream:
        return [checkpoint_from_text(line) for line in stream.read().decode().splitlines()]


def _save(files: fs.FileSystem, path: str, receipts: Sequence[Checkpoint]) -> None:
    with files.open_output_stream(f"{path}.partial") as stream:
        stream.write("\n".join(receipt.to_text() for receipt in receipts).encode())
    files.move(f"{path}.partial", path)
