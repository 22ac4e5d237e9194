"""Make the sink's writes atomic, and verify them."""

import json
import logging
from collections.abc import Collection, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

from scalable.client import Admin, Transaction, TransactionClient, TransactionEpochCommitted
from scalable.domain.errors import DatabaseRolledBack, TopicDeleted
from scalable.domain.subscriptions.checkpoint import Checkpoint, checkpoint_from_text
from scalable.locations import is_s3, read_bytes, write_bytes
from scalable.spark.options import SinkOptions
from scalable.spark.sorting import local_directory

logger = logging.getLogger(__name__)


# Write all partitions of an epoch in one transaction.
#
# Only tasks learn their query and epoch, so each task begins the transaction with the label, the epoch and an
# attempt key from the driver. The server gives all of them the same transaction. A restarted driver has a new
# key, which aborts the previous attempt and thereby fences its tasks.


class Attempt(NamedTuple):
    """An open transaction. `number` is higher than in the earlier attempts of the same writer."""

    transaction_id: str
    number: int


def begin_single_attempt(options: SinkOptions) -> Attempt:
    """Begin the transaction of a write that cannot be repeated, so the server need not remember its label."""
    with _connect(options) as client:
        transaction = client.begin(
            timeout_seconds=options.transaction_timeout_seconds, label=options.producer
        )
    return Attempt(transaction.transaction_id, 0)


def join_attempt(options: SinkOptions, name: str, epoch: int, attempt_key: str) -> Attempt | None:
    """Begin or join an epoch's transaction. Return None if the epoch has already committed.

    Raises ValueError if a later epoch has committed.
    """
    try:
        with _connect(options) as client:
            transaction = _begin(client, options, name, epoch, attempt_key)
    except TransactionEpochCommitted as error:
        if error.committed_epoch == epoch:
            return None
        raise ValueError(
            f"Cannot write epoch {epoch} after epoch {error.committed_epoch}. Use the latest checkpoint."
        ) from None

    assert transaction.attempt is not None
    return Attempt(transaction.transaction_id, transaction.attempt)


def commit(options: SinkOptions, transaction_ids: Collection[str]) -> None:
    """Commit the tasks' transaction. Raises RuntimeError if they did not all use the same one."""
    if len(transaction_ids) > 1:
        raise RuntimeError(
            "The transaction was aborted while tasks were writing, so the write was not committed. "
            "Run it again. If it timed out, increase transactionTimeoutSeconds."
        )

    for transaction_id in transaction_ids:
        with _connect(options) as client:
            client.join(transaction_id).commit()


def abort(options: SinkOptions, transaction_ids: Collection[str], name: str | None, epoch: int) -> None:
    """Abort a failed write, so that readers need not wait for its timeout."""
    try:
        with _connect(options) as client, suppress(TransactionEpochCommitted):
            for transaction_id in transaction_ids:
                client.join(transaction_id).abort()
            if name is not None:  # Failed tasks report no id. A new attempt aborts theirs.
                _begin(client, options, name, epoch, None).abort()
    except Exception as error:  # Keep the error that failed the write.
        logger.warning("Cannot abort the transaction of epoch %d: %s", epoch, error)


def read_query_id(options: SinkOptions) -> str | None:
    """Read a stream's id from its checkpoint if possible. Spark does not pass it to the driver's writer."""
    if options.checkpoint_location is not None:
        with suppress(OSError, ValueError, KeyError):
            return str(json.loads(read_bytes(f"{options.checkpoint_location}/metadata"))["id"])
    return None


def _connect(options: SinkOptions) -> TransactionClient:
    return TransactionClient(options.url, options.token, retry_timeout_seconds=options.timeout_seconds)


def _begin(
    client: TransactionClient, options: SinkOptions, name: str, epoch: int, attempt_key: str | None
) -> Transaction:
    # A label belongs to the role. The incarnation separates writes of one name to different topics.
    with Admin(options.url, options.token, retry_timeout_seconds=options.timeout_seconds) as admin:
        label = f"{name}@{admin.get_topic(options.topic)['incarnation']}"
    return client.begin(
        timeout_seconds=options.transaction_timeout_seconds, label=label, epoch=epoch, attempt_key=attempt_key
    )


# Tell a batch's replay from another write with the same producer and epoch.
#
# Both find the epoch committed, but the server does not say by whom. Before each commit, the driver therefore
# records its attempt number and a digest of its query and epoch. The record is the "epoch" of a second label,
# so it can only grow. An attempt aborts all earlier ones, so a loser cannot replace the winner's record.

_WRITER_DIGESTS = 2**26
OTHER_ROWS = (
    "Producer {} has already written other rows, or used other parts."
    " Give each data set its own producer name, or a higher value of the option epoch."
)


class MicroBatch(NamedTuple):
    """One call of a `foreachBatch` function. `execution_id` is unique within the Spark application."""

    query_id: str
    execution_id: str


def record_attempt(options: SinkOptions, micro_batch: MicroBatch | None, number: int) -> None:
    """Record on the server that this attempt is about to commit."""
    record = number * _WRITER_DIGESTS + _writer_digest(options, micro_batch)
    with _connect(options) as client, suppress(TransactionEpochCommitted):
        _begin_record(client, options, record).commit()


def record_execution(options: SinkOptions, micro_batch: MicroBatch) -> None:
    """Record on the driver that this call has used the producer. Its writes need not share a process."""
    _execution_file(options, micro_batch).write_text(micro_batch.execution_id)


def require_replay(options: SinkOptions, micro_batch: MicroBatch | None, attempts: set[int]) -> None:
    """Raise ValueError unless a write whose epoch has already committed may be skipped.

    `attempts` has the number of the attempt that sent each part's rows before, or 0 for new rows.
    """
    recorded_attempt, recorded_digest = divmod(_read_record(options), _WRITER_DIGESTS)
    is_same_writer = recorded_attempt > 0 and recorded_digest == _writer_digest(options, micro_batch)
    if is_same_writer and attempts == {recorded_attempt}:
        return
    if not is_same_writer and min(attempts) > recorded_attempt:  # Version 0.3 commits without a record.
        return

    if micro_batch is None:
        raise ValueError(OTHER_ROWS.format(options.producer))
    problem = f"Producer {options.producer} has already committed other rows in epoch {options.epoch}"
    if not is_same_writer:
        raise ValueError(f"{problem}. Give each query, and each new checkpoint, its own producer name.")

    path = _execution_file(options, micro_batch)
    if path.exists() and path.read_text() == micro_batch.execution_id:
        raise ValueError(f"{problem}. Give each write of a micro-batch its own producer name.")
    logger.warning("%s. Skipping the replay.", problem)


def _read_record(options: SinkOptions) -> int:
    try:
        with _connect(options) as client:
            _begin_record(client, options, 0).abort()
    except TransactionEpochCommitted as error:
        return error.committed_epoch
    return 0


def _begin_record(client: TransactionClient, options: SinkOptions, record: int) -> Transaction:
    return _begin(client, options, f"{options.producer}/attempt", record, None)


def _writer_digest(options: SinkOptions, micro_batch: MicroBatch | None) -> int:
    query_id = micro_batch.query_id if micro_batch else ""
    return (crc32(query_id.encode()) + options.epoch) % _WRITER_DIGESTS


def _execution_file(options: SinkOptions, micro_batch: MicroBatch) -> Path:
    writer = f"{micro_batch.query_id} {options.url} {options.topic} {options.producer}"
    return Path(local_directory(), f"scalable-write-{sha256(writer.encode()).hexdigest()}")


# Detect that a database rollback has lost rows that the sink wrote.
#
# Each task reports a checkpoint of its confirmed batches. A stream saves those of its last epoch, because
# Spark never repeats a committed epoch and keeps no state for a sink.

RECEIPTS_FILE = "scalable-receipts"


def verify_receipts(options: SinkOptions, receipts: Sequence[Checkpoint]) -> None:
    """Raise DatabaseRolledBack if rows of this write or of the stream's previous epoch were lost."""
    if not receipts:
        return

    _verify(options, receipts)
    if options.checkpoint_location is None:
        return

    path = f"{options.checkpoint_location.rstrip('/')}/{RECEIPTS_FILE}"
    try:
        previous_receipts = [checkpoint_from_text(line) for line in read_bytes(path).decode().splitlines()]
    except FileNotFoundError:
        previous_receipts = []
    except OSError as error:
        if is_s3(path):
            error.add_note("The driver needs AWS_ENDPOINT_URL, AWS_REGION and the AWS credentials.")
            raise
        logger.warning("Cannot check earlier epochs for a database rollback: %s", error)
        return

    try:
        with suppress(TopicDeleted):  # A stream may continue into a recreated topic.
            _verify(options, previous_receipts)
    except DatabaseRolledBack as error:
        error.add_note(f"To continue without the lost rows, delete {path}.")
        raise

    try:
        write_bytes(path, "\n".join(receipt.to_text() for receipt in receipts).encode())
    except OSError as error:
        logger.warning("Cannot save the receipts of this epoch: %s", error)


def _verify(options: SinkOptions, receipts: Sequence[Checkpoint]) -> None:
    with Admin(options.url, options.token, retry_timeout_seconds=options.timeout_seconds) as admin:
        for receipt in receipts:
            admin.verify_checkpoint(options.topic, receipt)
