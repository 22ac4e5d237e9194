"""Store the entries of a partition in its future parent segment, and verify them."""

from collections.abc import Iterator, Sequence

from crc32c import crc32c
from django.db import transaction

from scalable.domain.errors import CopyMismatch
from scalable.domain.keyspace import FULL_RANGE
from scalable.metadata.topics import migration as metadata
from scalable.metadata.topics.migration import MigrationRecord
from scalable.metadata.topics.topics import namespace_id
from scalable.pulsar.source import Partition
from scalable.pulsar.source_messages import SourceMessage
from scalable.pulsar.source_reader import PAGE_BYTES, Entry
from scalable.services.messaging import appends
from scalable.services.quotas import admission
from scalable.services.storage_policy import resolve_namespace
from scalable.storage.base import AppendRequest, NewStore, SegmentKey
from scalable.storage.pulsar import payloads
from scalable.storage.registry import get_storage
from scalable.storage.validation import validate_batches
from scalable.wire.records.batch import Codec, encode_batch

LEASE_SECONDS = 30
BATCH_BYTES = 256 * 1024
BATCH_MESSAGES = 1_000
BATCH_SPAN_MS = 1_000
"""A batch has one publish time, so this is how far that of a message can move."""
VERIFY_BATCHES = 1_000


def renew_lease(migration: MigrationRecord) -> None:
    """Save the migration's progress and fence the current transaction. Raises Superseded."""
    metadata.save(migration, due_in_seconds=LEASE_SECONDS)


def create_parent_stores(migration: MigrationRecord) -> None:
    stores = [NewStore(index, FULL_RANGE, ()) for index in range(len(migration.details.partitions))]
    with transaction.atomic():
        renew_lease(migration)
        get_storage().create(incarnation=migration.incarnation, stores=stores)


def store_page(migration: MigrationRecord, index: int, entries: Sequence[Entry]) -> None:
    """Commit entries together with the position after them, so that each is stored exactly once."""
    messages = [message for entry in entries for message in entry.messages]
    batches = [_encode(group) for group in _group(messages)]
    request = _prepare_append(migration, index, batches) if batches else None

    progress = migration.details.partitions[index]
    first_offset = progress.copied_messages
    progress.last_copied = entries[-1].position
    progress.copied_entries += len(entries)
    progress.remaining_entries -= len(entries)
    progress.copied_messages += len(messages)
    for batch in batches:
        progress.copied_bytes += len(batch)
        progress.copied_checksum = crc32c(batch, progress.copied_checksum)
    with transaction.atomic():
        renew_lease(migration)
        if request is not None:
            appends.append(migration.topic, request, admitted=True)
        metadata.insert_page(
            migration.incarnation,
            index,
            first=entries[0].position,
            first_offset=first_offset,
            message_counts=[len(entry.messages) for entry in entries],
        )


def _prepare_append(migration: MigrationRecord, index: int, batches: Sequence[bytes]) -> AppendRequest:
    """Apply the quota and the storage policy of the namespace, because the topic does not exist yet."""
    name, staged_bytes = migration.topic, sum(each.copied_bytes for each in migration.details.partitions)
    admission.admit_staged(name, batches, staged_bytes=staged_bytes)
    request = AppendRequest(migration.incarnation, validate_batches(index, batches))
    policy = resolve_namespace(name.tenant, namespace_id(name.tenant, name.namespace))
    return payloads.upload(request) if policy.backend == "pulsar" else request


def verify_page(migration: MigrationRecord, index: int, partition: Partition) -> None:
    """Read back the next stored batches and add them to the checksum. Raises CopyMismatch."""
    progress = migration.details.partitions[index]
    key, offset = SegmentKey(migration.incarnation, index), progress.verified_messages
    for batch in (
        get_storage().read(key, offset=offset, max_bytes=PAGE_BYTES, max_batches=VERIFY_BATCHES).batches
    ):
        if batch.base_offset == progress.verified_messages:
            progress.verified_messages += batch.count
            progress.verified_checksum = crc32c(batch.payload, progress.verified_checksum)
    if progress.verified_messages == offset:
        raise CopyMismatch(source=partition.name, problem=f"the copy has no message at offset {offset}")
    renew_lease(migration)


def check_complete(migration: MigrationRecord, index: int, partition: Partition) -> None:
    """Raise CopyMismatch unless the verified messages cover every entry that Pulsar has."""
    progress = migration.details.partitions[index]
    end_offset = get_storage().stats(SegmentKey(migration.incarnation, index)).end_offset
    if (end_offset, progress.verified_checksum) != (progress.copied_messages, progress.copied_checksum):
        raise CopyMismatch(
            source=partition.name, problem="the stored messages differ from those that were read"
        )
    counts = metadata.count_entries(migration.incarnation, index)
    for ledger_id, count in partition.ledgers.items():
        if (copied := counts.get(ledger_id, 0)) != count:
            problem = f"ledger {ledger_id} has {count} entries, but {copied} were copied"
            raise CopyMismatch(source=partition.name, problem=problem)


def _group(messages: Sequence[SourceMessage]) -> Iterator[list[SourceMessage]]:
    group: list[SourceMessage] = []
    size_bytes = 0
    for message in messages:
        is_full = len(group) >= BATCH_MESSAGES or size_bytes + message.size_bytes > BATCH_BYTES
        if group and (is_full or not _can_share_header(group[0], message)):
            yield group
            group, size_bytes = [], 0
        group.append(message)
        size_bytes += message.size_bytes
    if group:
        yield group


def _can_share_header(first: SourceMessage, other: SourceMessage) -> bool:
    return (
        (first.record.key is None) == (other.record.key is None)
        and first.deliver_at_ms == other.deliver_at_ms
        and abs(first.published_at_ms - other.published_at_ms) < BATCH_SPAN_MS
    )


def _encode(group: Sequence[SourceMessage]) -> bytes:
    return encode_batch(
        [message.record for message in group],
        codec=Codec.ZSTD,
        published_at_ms=group[0].published_at_ms,
        deliver_at_ms=group[0].deliver_at_ms,
    )
