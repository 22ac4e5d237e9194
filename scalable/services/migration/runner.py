"""Advance migrations in bounded steps. Each step starts from the database and a new snapshot of Pulsar."""

import logging
import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain

from crc32c import crc32c
from django.conf import settings
from django.db import OperationalError, transaction
from msgspec.structs import replace

from scalable.domain.entries import MIN_TIMESTAMP_US
from scalable.domain.errors import (
    CopyMismatch,
    CutOverRefused,
    DiskFull,
    Internal,
    LeaseLost,
    PulsarUnavailable,
    QuotaExceeded,
    ScalableError,
    SourceInUse,
    SourceNotFound,
    WritesPaused,
)
from scalable.domain.keyspace import FULL_RANGE
from scalable.domain.migration import MigrationState, migrated_layout, source_name
from scalable.domain.names import NamespaceName
from scalable.domain.partitions import choose_initial_policy, declare_partitions
from scalable.domain.properties import MIGRATION_PROPERTY
from scalable.domain.schemas import SchemaVersion
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.topics import Layout
from scalable.metadata import migration as migration_metadata
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.migration import MigrationRecord
from scalable.pulsar.source import EARLIEST, Partition, SourceCursor, SourceTopic
from scalable.pulsar.source_reader import PAGE_BYTES, Page, PartitionReader
from scalable.services import audit, quotas
from scalable.services.access import authorization
from scalable.services.messages import appends
from scalable.services.migration import warnings
from scalable.services.migration.requests import (
    check_schemas,
    observe,
    open_source,
    require_no_clients,
    review,
)
from scalable.services.schemas import registry
from scalable.services.storage import resolve_policy
from scalable.services.subscriptions.lifecycle import create_subscription
from scalable.services.topics.lifecycle import delete_stores, insert_topic
from scalable.storage.postgres.appends import MAX_BATCHES_PER_APPEND
from scalable.storage.pulsar import payloads
from scalable.storage.registry import get_storage
from scalable.storage.types import AppendRequest, NewBatch, NewStore, SegmentKey
from scalable.utils import log_context
from scalable.wire.records.header import NO_SEQUENCE, BatchHeader, decode_header

logger = logging.getLogger(__name__)


# Steps

RUN_SECONDS = 10
STEP_SECONDS = 5
POLL_SECONDS = 5
"""The pause after a migration has caught up or a step has failed."""
REFUSALS = (SourceInUse, CutOverRefused)
"""These end a cut-over, and the copy goes on."""
TRANSIENT_ERRORS = (PulsarUnavailable, QuotaExceeded, DiskFull, WritesPaused, *REFUSALS)


def advance_migrations() -> None:
    """Run steps of the migrations that are due, for about `RUN_SECONDS`."""
    deadline = time.monotonic() + RUN_SECONDS
    while time.monotonic() < deadline:
        migration = migration_metadata.claim_due(lease_seconds=LEASE_SECONDS)
        if migration is None:
            break
        run_step(migration)


def run_step(migration: MigrationRecord) -> None:
    """Run one step of a claimed migration, record its outcome and release the lease."""
    was_finished = migration.state.is_finished
    try:
        _run_and_record(migration)
    except LeaseLost:
        if not was_finished:  # This worker may have created a subscription after the cleanup.
            migration_metadata.repeat_cleanup(migration.incarnation)


def _run_and_record(migration: MigrationRecord) -> None:
    try:
        if migration.state.is_finished:
            _clean_up(migration)
            pause_seconds = None
        else:
            _check_access(migration)
            with open_source(migration.source) as source:
                _advance(migration, source)
            pause_seconds = POLL_SECONDS if migration.state is MigrationState.READY else 0
    except LeaseLost, OperationalError:
        raise
    except ScalableError as error:
        _record_failure(migration_metadata.reload(migration), error)
    except Exception:
        reference = secrets.token_hex(8)
        logger.exception("The migration to %s failed (reference %s)", migration.topic, reference)
        _record_failure(migration_metadata.reload(migration), Internal(reference=reference))
    else:
        # Keep the reason for an abandoned cut-over until the next request.
        code = (migration.details.error or {}).get("code")
        if migration.state.is_cutting_over or code not in {refusal.code for refusal in REFUSALS}:
            migration.details.error = None
        migration_metadata.save(migration, due_in_seconds=pause_seconds)


def _check_access(migration: MigrationRecord) -> None:
    # Once partitions are terminated, only finishing lets the applications continue.
    if migration.details.subject is not None and migration.state is not MigrationState.TERMINATING:
        authorization.check_current(subject=migration.details.subject, known=authorization.rules.refresh())


def _record_failure(migration: MigrationRecord, error: ScalableError) -> None:
    if migration.details.error != error.to_json():
        logger.warning("The migration to %s cannot continue: %s", migration.topic, error)
    migration.details.error = error.to_json()

    will_retry = isinstance(error, TRANSIENT_ERRORS) or migration.state.is_finished
    if migration.state is MigrationState.VERIFYING and (isinstance(error, REFUSALS) or not will_retry):
        migration.state = MigrationState.COPYING  # The operator must confirm the cut-over again.
    migration_metadata.save(migration, due_in_seconds=POLL_SECONDS if will_retry else None)


def _advance(migration: MigrationRecord, source: SourceTopic) -> None:
    details = migration.details
    if migration.state is MigrationState.VERIFYING:
        check_schemas(migration.topic, details, source)
    if migration.state is MigrationState.TERMINATING:  # It is too late for warnings.
        partitions = source.inspect()
        observe(details, partitions)
    else:
        partitions = review(migration.topic, details, source)

    create_parent_stores(migration)
    if migration.state.is_cutting_over:
        allow_consumers = details.force or migration.state is MigrationState.TERMINATING
        require_no_clients(migration, allow_consumers=allow_consumers)

    deadline = time.monotonic() + STEP_SECONDS
    was_idle = True
    for work in _pending_work(migration, source, partitions):
        work()
        was_idle = False
        if time.monotonic() >= deadline:
            break

    if not migration.state.is_cutting_over:
        is_behind = any(copy.remaining_entries for copy in details.partitions)
        migration.state = MigrationState.COPYING if is_behind else MigrationState.READY
    elif was_idle:  # Otherwise the snapshot is too old for a change that cannot be undone.
        _cut_over(migration, source, partitions)


def _pending_work(
    migration: MigrationRecord, source: SourceTopic, partitions: Sequence[Partition]
) -> Iterator[Callable[[], None]]:
    """Yield short units of work. The caller runs each before it takes the next."""
    hold = migration.details.hold
    copies = migration.details.partitions
    for index, partition in enumerate(partitions):
        if hold not in partition.migration_subscriptions:
            yield partial(source.subscribe, partition.name, hold, copies[index].last_copied or EARLIEST)

    while any(copy.remaining_entries for copy in copies):
        remaining_entries = [copy.remaining_entries for copy in copies]
        index = remaining_entries.index(max(remaining_entries))
        yield partial(_copy_page, migration, source, index, partitions[index])

    if migration.state.is_cutting_over:
        for index, partition in enumerate(partitions):
            while copies[index].verified_messages < copies[index].copied_messages:
                yield partial(verify_page, migration, index, partition)


def _copy_page(migration: MigrationRecord, source: SourceTopic, index: int, partition: Partition) -> None:
    page = PartitionReader(source, partition).read_page(after=migration.details.partitions[index].last_copied)
    store_page(migration, index, page)
    source.seek(partition.name, migration.details.hold, page.last)


def _cut_over(migration: MigrationRecord, source: SourceTopic, partitions: Sequence[Partition]) -> None:
    for index, partition in enumerate(partitions):
        check_complete(migration, index, partition)

    if migration.state is MigrationState.VERIFYING:
        warnings.require_accepted(migration.details)
    migration.details.error = None
    if all(partition.is_terminated for partition in partitions):
        versions = source.read_schemas(min_versions=migration.details.schema_versions)
        complete(migration, partitions, versions)
        return

    migration.state = MigrationState.TERMINATING
    for partition in partitions:
        if not partition.is_terminated:
            renew_lease(migration)  # Commit the state first, so that no request can cancel now.
            source.terminate(partition.name)


def _clean_up(migration: MigrationRecord) -> None:
    migration_metadata.delete_pages(migration.incarnation)
    if migration.state is MigrationState.CANCELLED:
        delete_stores(migration.incarnation, range(len(migration.details.partitions)))

    with open_source(migration.source) as source, suppress(SourceNotFound):
        for partition in source.partition_names():
            source.unsubscribe(partition, migration.details.hold)
            if migration.details.warnings is not None:  # Version 0.1 used a second subscription.
                source.unsubscribe(partition, f"{migration.details.hold}-probe")


# Copying and verification

LEASE_SECONDS = 30
VERIFY_BATCHES = 1_000


def renew_lease(migration: MigrationRecord) -> None:
    """Save the migration and fence the current transaction. Raises LeaseLost."""
    migration_metadata.save(migration, due_in_seconds=LEASE_SECONDS)


def create_parent_stores(migration: MigrationRecord) -> None:
    stores = [NewStore(index, FULL_RANGE, ()) for index in range(len(migration.details.partitions))]
    with transaction.atomic():
        renew_lease(migration)
        get_storage().create(incarnation=migration.incarnation, stores=stores)


def store_page(migration: MigrationRecord, index: int, page: Page) -> None:
    """Commit entries together with the position after them, so that each is stored exactly once."""
    details = migration.details
    headers = [decode_header(batch) for batch in page.batches]
    requests = list(_prepare_appends(migration, index, page.batches, headers))
    warnings.note_page(details, page)
    for header in headers:
        if (version := header.attributes.schema_version) is not None:
            details.schema_versions = max(details.schema_versions, version + 1)

    copy = details.partitions[index]
    first_offset = copy.copied_messages
    now_us = milliseconds(database_now()) * 1_000
    copy.last_copied = page.last
    copy.copied_entries += len(page.record_counts)
    copy.remaining_entries -= len(page.record_counts)

    times_us: dict[int, int] = {}  # By the offset of the batch
    for batch, header in zip(page.batches, headers, strict=True):
        # The times must ascend within a log, whatever the producers' clocks said.
        published_us = min(header.published_at_ms * 1_000, now_us)
        copy.last_stored_at_us = max(published_us, copy.last_stored_at_us + 1, MIN_TIMESTAMP_US)
        times_us[copy.copied_messages] = copy.last_stored_at_us
        copy.copied_messages += header.count
        copy.copied_bytes += len(batch)
        copy.copied_checksum = crc32c(batch, copy.copied_checksum)

    with transaction.atomic():
        renew_lease(migration)
        for request in requests:
            appends.append(migration.topic, request, admitted=True)
        get_storage().backdate(SegmentKey(migration.incarnation, index), times_us)
        migration_metadata.insert_page(
            migration.incarnation,
            index,
            first=page.first,
            first_offset=first_offset,
            message_counts=page.record_counts,
        )


def _prepare_appends(
    migration: MigrationRecord, index: int, batches: Sequence[bytes], headers: Sequence[BatchHeader]
) -> Iterator[AppendRequest]:
    """Apply the quota and the storage policy of the namespace, because the topic does not exist yet."""
    name = migration.topic
    staged_bytes = sum(copy.copied_bytes for copy in migration.details.partitions)
    quotas.admit_staged(name, batches, staged_bytes=staged_bytes)
    policy = resolve_policy(NamespaceName(name.tenant, name.namespace))

    new_batches = [  # The records keep their sequence ids, but none of them counts as a duplicate.
        NewBatch(index, batch, replace(header, first_sequence=NO_SEQUENCE, last_sequence=NO_SEQUENCE))
        for batch, header in zip(batches, headers, strict=True)
    ]
    for start in range(0, len(new_batches), MAX_BATCHES_PER_APPEND):
        request = AppendRequest(migration.incarnation, new_batches[start : start + MAX_BATCHES_PER_APPEND])
        yield payloads.upload(request) if policy.backend == "pulsar" else request


def verify_page(migration: MigrationRecord, index: int, partition: Partition) -> None:
    """Read back the next stored batches and add them to the checksum. Raises CopyMismatch."""
    copy = migration.details.partitions[index]
    key = SegmentKey(migration.incarnation, index)
    offset = copy.verified_messages

    page = get_storage().read(key, offset=offset, max_bytes=PAGE_BYTES, max_batches=VERIFY_BATCHES)
    for batch in page.batches:
        if batch.base_offset == copy.verified_messages:
            copy.verified_messages += batch.count
            copy.verified_checksum = crc32c(batch.payload, copy.verified_checksum)

    if copy.verified_messages == offset:
        raise CopyMismatch(source=partition.name, problem=f"the copy has no message at offset {offset}")
    renew_lease(migration)


def check_complete(migration: MigrationRecord, index: int, partition: Partition) -> None:
    """Raise CopyMismatch unless the verified messages cover every entry that Pulsar has."""
    copy = migration.details.partitions[index]
    end_offset = get_storage().stats(SegmentKey(migration.incarnation, index)).end_offset
    if (end_offset, copy.verified_checksum) != (copy.copied_messages, copy.copied_checksum):
        raise CopyMismatch(
            source=partition.name, problem="the stored messages differ from those that were read"
        )

    copied_counts = migration_metadata.count_entries(migration.incarnation, index)
    for ledger_id, count in partition.ledgers.items():
        copied_count = copied_counts.get(ledger_id, 0)
        if copied_count != count:
            problem = f"ledger {ledger_id} has {count} entries, but {copied_count} were copied"
            raise CopyMismatch(source=partition.name, problem=problem)


# Completion

RANGES_PER_STATEMENT = 1_000


def complete(
    migration: MigrationRecord, partitions: Sequence[Partition], versions: Sequence[SchemaVersion]
) -> None:
    """Create the topic and finish the migration in one transaction. The source must be terminated."""
    details = migration.details
    source = source_name(migration.source)
    is_partitioned = partitions[0].name != source
    declared_partitions = len(partitions) if is_partitioned else 0
    properties = {MIGRATION_PROPERTY: source, **declare_partitions(declared_partitions)}
    migration.state = MigrationState.COMPLETED

    with transaction.atomic(), log_context.bind(actor=details.actor):
        renew_lease(migration)
        now = database_now()
        now_ms = milliseconds(now)
        initial = Layout.initial(
            details.segments, now_ms, bucket_budget=settings.SCALABLE_ENTRY_BUCKET_BUDGET
        )
        layout = migrated_layout(
            initial, partitions=len(partitions), started_at_ms=migration.created_at_ms, now_ms=now_ms
        )
        insert_topic(
            name=migration.topic,
            layout=layout,
            properties=properties,
            policy=choose_initial_policy(properties, segments=details.segments),
            created_at=now,
            incarnation=migration.incarnation,
            actor=details.actor,
        )

        registry.import_schemas(incarnation=migration.incarnation, versions=versions)
        if details.schema_strategy is not registry.get_strategy(scope=migration.topic):
            registry.set_strategy(scope=migration.topic, strategy=details.schema_strategy)

        for name, mode in details.subscriptions.items():
            kind = SubscriptionType.QUEUE if mode == "QUEUE" else SubscriptionType.STREAM
            create_subscription(
                name=migration.topic,
                subscription=name,
                kind=kind,
                exclusive=mode == "STREAM",
                limited=False,
            )

        for index, partition in enumerate(partitions):
            key = SegmentKey(migration.incarnation, index)
            get_storage().terminate(key)
            for name, cursor in partition.cursors.items():
                _copy_cursor(key, name, cursor)

        messages = sum(copy.copied_messages for copy in details.partitions)
        audit.record("migration.complete", migration.topic, after={"source": source, "messages": messages})


def _copy_cursor(key: SegmentKey, name: str, cursor: SourceCursor) -> None:
    """Acknowledge the entries that are completely acknowledged in Pulsar."""
    storage = get_storage()
    positions = chain([cursor.mark_delete], *cursor.acknowledged)
    offsets = migration_metadata.offsets_after(key.incarnation, key.segment_id, positions)
    storage.skip_to(key, subscription=name, position=offsets[cursor.mark_delete])

    ranges = [
        (offsets[low], offsets[high]) for low, high in cursor.acknowledged if offsets[low] < offsets[high]
    ]
    for start in range(0, len(ranges), RANGES_PER_STATEMENT):
        part = ranges[start : start + RANGES_PER_STATEMENT]
        storage.acknowledge_ranges(key, subscription=name, generation=None, ranges=part, max_ahead=None)
