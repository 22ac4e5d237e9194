"""Advance migrations in bounded steps. Each step starts from the database and a new snapshot of Pulsar."""

import logging
import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial

from django.db import OperationalError

from scalable.domain.errors import (
    DiskFull,
    Internal,
    PulsarUnavailable,
    QuotaExceeded,
    ScalableError,
    SourceInUse,
    SourceNotFound,
)
from scalable.domain.migration import MigrationState
from scalable.metadata.topics import migration as metadata
from scalable.metadata.topics.migration import MigrationRecord, Superseded
from scalable.pulsar.client import shared_client
from scalable.pulsar.config import PulsarConfig
from scalable.pulsar.source import EARLIEST, Partition, SourceTopic
from scalable.pulsar.source_reader import PartitionReader
from scalable.services.migration import copying
from scalable.services.migration.completion import complete
from scalable.services.migration.inspection import observe, open_source, require_no_clients
from scalable.services.topics.provisioning import delete_stores

logger = logging.getLogger(__name__)

RUN_SECONDS = 10
STEP_SECONDS = 5
POLL_SECONDS = 5
"""The pause after a migration has caught up or a step has failed."""
TRANSIENT_ERRORS = (PulsarUnavailable, QuotaExceeded, DiskFull, SourceInUse)


def advance_migrations() -> None:
    """Run steps of the migrations that are due, for about `RUN_SECONDS`."""
    deadline = time.monotonic() + RUN_SECONDS
    while time.monotonic() < deadline and (
        migration := metadata.claim_due(lease_seconds=copying.LEASE_SECONDS)
    ):
        run_step(migration)


def run_step(migration: MigrationRecord) -> None:
    """Run one step of a claimed migration, record its outcome and release the lease."""
    was_finished = migration.state.is_finished
    try:
        _run_and_record(migration)
    except Superseded:
        if not was_finished:  # This worker may have created a subscription after the cleanup.
            metadata.repeat_cleanup(migration.incarnation)


def _run_and_record(migration: MigrationRecord) -> None:
    try:
        if migration.state.is_finished:
            _clean_up(migration)
            pause_seconds = None
        else:
            with open_source(migration.source) as source:
                _advance(migration, source)
            pause_seconds = POLL_SECONDS if migration.state is MigrationState.READY else 0
    except (Superseded, OperationalError):
        raise
    except ScalableError as error:
        _record_failure(metadata.reload(migration), error)
    except Exception:
        reference = secrets.token_hex(8)
        logger.exception("The migration to %s failed (reference %s)", migration.topic, reference)
        _record_failure(metadata.reload(migration), Internal(reference=reference))
    else:
        # Keep the reason for an abandoned cut-over until the next request.
        if migration.state.is_cutting_over or (migration.details.error or {}).get("code") != SourceInUse.code:
            migration.details.error = None
        metadata.save(migration, due_in_seconds=pause_seconds)


def _record_failure(migration: MigrationRecord, error: ScalableError) -> None:
    if migration.details.error != error.to_json():
        logger.warning("The migration to %s cannot continue: %s", migration.topic, error)
    migration.details.error = error.to_json()
    retries = isinstance(error, TRANSIENT_ERRORS) or migration.state.is_finished
    if migration.state is MigrationState.VERIFYING and (isinstance(error, SourceInUse) or not retries):
        migration.state = MigrationState.COPYING  # The operator must confirm the cut-over again.
    metadata.save(migration, due_in_seconds=POLL_SECONDS if retries else None)


def _advance(migration: MigrationRecord, source: SourceTopic) -> None:
    details, partitions = migration.details, source.inspect()
    observe(details, partitions)
    copying.create_parent_stores(migration)
    if migration.state.is_cutting_over:
        require_no_clients(
            migration, allow_consumers=details.force or migration.state is MigrationState.TERMINATING
        )
    deadline, was_idle = time.monotonic() + STEP_SECONDS, True
    for work in _pending_work(migration, source, partitions):
        work()
        was_idle = False
        if time.monotonic() >= deadline:
            break
    if not migration.state.is_cutting_over:
        is_behind = any(progress.remaining_entries for progress in details.partitions)
        migration.state = MigrationState.COPYING if is_behind else MigrationState.READY
    elif was_idle:  # Otherwise the snapshot is too old for a change that cannot be undone.
        _cut_over(migration, source, partitions)


def _pending_work(
    migration: MigrationRecord, source: SourceTopic, partitions: Sequence[Partition]
) -> Iterator[Callable[[], None]]:
    """Yield short units of work. The caller runs each before it takes the next."""
    hold, progress = migration.details.hold, migration.details.partitions
    indexes = range(len(partitions))
    for index, partition in enumerate(partitions):
        if hold not in partition.migration_subscriptions:
            yield partial(source.subscribe, partition.name, hold, progress[index].last_copied or EARLIEST)
    while any(each.remaining_entries for each in progress):
        index = max(indexes, key=lambda each: progress[each].remaining_entries)
        yield partial(_copy_page, migration, source, index, partitions[index])
    if migration.state.is_cutting_over:
        for index in indexes:
            while progress[index].verified_messages < progress[index].copied_messages:
                yield partial(copying.verify_page, migration, index, partitions[index])


def _copy_page(migration: MigrationRecord, source: SourceTopic, index: int, partition: Partition) -> None:
    details, client = migration.details, shared_client(PulsarConfig.from_settings())
    reader = PartitionReader(source, client, partition, probe=details.probe)
    entries = reader.read_page(after=details.partitions[index].last_copied)
    copying.store_page(migration, index, entries)
    source.seek(partition.name, details.hold, entries[-1].position)


def _cut_over(migration: MigrationRecord, source: SourceTopic, partitions: Sequence[Partition]) -> None:
    for index, partition in enumerate(partitions):
        copying.check_complete(migration, index, partition)
    migration.details.error = None
    if all(partition.is_terminated for partition in partitions):
        complete(migration, partitions)
        return
    migration.state = MigrationState.TERMINATING
    for partition in partitions:
        if not partition.is_terminated:
            copying.renew_lease(migration)  # Commit the state first, so that no request can cancel now.
            source.terminate(partition.name)


def _clean_up(migration: MigrationRecord) -> None:
    metadata.delete_pages(migration.incarnation)
    if migration.state is MigrationState.CANCELLED:
        delete_stores(migration.incarnation, range(len(migration.details.partitions)))
    with open_source(migration.source) as source, suppress(SourceNotFound):
        for partition in source.partition_names():
            source.unsubscribe(partition, migration.details.hold)
            source.unsubscribe(partition, migration.details.probe)
