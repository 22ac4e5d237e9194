"""Check a source topic and record what a migration needs to know about it."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from scalable.domain.errors import (
    CopyMismatch,
    InvalidName,
    SourceInUse,
    SourceNotMigratable,
    SubscriptionReserved,
)
from scalable.domain.migration import PartitionProgress, SubscriptionMode, source_name
from scalable.domain.names import TopicName, validate_part
from scalable.domain.peers import reject_reserved
from scalable.metadata.topics.migration import MigrationDetails, MigrationRecord
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.config import PulsarConfig
from scalable.pulsar.source import Partition, SourceTopic

PARTITIONS_ADDED = (
    "Partitions were added during the copy. As in Pulsar, a key that moved to another partition is ordered "
    "only within each partition."
)


@contextmanager
def open_source(name: TopicName) -> Iterator[SourceTopic]:
    """Connect with the server's credentials. Raises PulsarNotConfigured."""
    with PulsarAdmin(PulsarConfig.from_settings()) as admin:
        yield SourceTopic(admin, name)


def observe(details: MigrationDetails, partitions: Sequence[Partition]) -> None:
    """Update `details` from a snapshot of the source. Raises SourceNotMigratable or CopyMismatch."""
    added = len(partitions) - len(details.partitions)
    if added < 0:
        raise CopyMismatch(source=partitions[0].name, problem="the topic was recreated with fewer partitions")
    if added and details.partitions and PARTITIONS_ADDED not in details.warnings:
        details.warnings.append(PARTITIONS_ADDED)
    details.partitions += [PartitionProgress() for _ in range(added)]
    modes: dict[str, SubscriptionMode | None] = {}
    for partition, progress in zip(partitions, details.partitions, strict=True):
        _check_messages(partition, progress)
        progress.remaining_entries = partition.count_after(progress.last_copied)
        for name, cursor in partition.cursors.items():
            _check_subscription(partition, name)
            # Pulsar forgets the type when it unloads a topic.
            modes[name] = cursor.mode or modes.get(name) or details.observed_modes.get(name)
    details.observed_modes = modes
    # A client of a partitioned topic connects to each partition, so a sum would count it several times.
    details.producers = max((each.producers for each in partitions if not each.is_terminated), default=0)
    details.consumers = max(sum(cursor.consumers for cursor in each.cursors.values()) for each in partitions)


def require_no_clients(migration: MigrationRecord, *, allow_consumers: bool) -> None:
    """Raise SourceInUse if the last observation found clients."""
    details = migration.details
    if details.producers or (details.consumers and not allow_consumers):
        raise SourceInUse(
            source=source_name(migration.source), producers=details.producers, consumers=details.consumers
        )


def check_backlog_quotas(partitions: Sequence[Partition]) -> Iterator[str]:
    """Yield warnings, or raise SourceNotMigratable if the holding subscription would exceed a quota.

    That subscription first holds all retained entries. Later it holds the last copied one, however old it is.
    """
    limited = [each for each in partitions if not each.is_terminated]
    for partition in limited:
        limit_bytes, limit_seconds = partition.backlog_quota_bytes, partition.backlog_quota_seconds
        if limit_seconds is not None:
            quota = f"{limit_seconds} seconds"
        elif limit_bytes is not None and partition.size_bytes >= limit_bytes:
            quota = f"{limit_bytes} bytes"
        else:
            continue
        raise SourceNotMigratable(
            source=partition.name,
            problem=f"the copy would exceed its backlog quota of {quota}, "
            "so Pulsar would stop its producers or evict messages",
            remedy="Remove the quota in Pulsar until the cut-over, then try again.",
        )
    if any(each.backlog_quota_bytes is not None for each in limited):
        yield "The source has a backlog quota. If the copy falls behind, Pulsar can stop its producers."


def list_warnings(details: MigrationDetails) -> list[str]:
    return details.warnings + [
        f"Pulsar does not report the type of subscription {name}. It becomes STREAM unless you choose one."
        for name, mode in details.observed_modes.items()
        if mode is None and name not in details.requested_modes
    ]


def _check_messages(partition: Partition, progress: PartitionProgress) -> None:
    last = progress.last_copied
    if last is None and partition.is_compacted:
        raise SourceNotMigratable(
            source=partition.name,
            problem="it is compacted, so some messages may exist only in its compacted view",
            remedy="Copy this topic with a reader that sets readCompacted, and a producer.",
        )
    # Pulsar deletes the oldest ledgers first. While this entry exists, all later ones do too.
    if last is not None and partition.ledgers.get(last.ledger_id, 0) <= last.entry_id:
        raise CopyMismatch(
            source=partition.name,
            problem=f"Pulsar deleted entry {last} and possibly uncopied ones. Check its TTL and quotas",
        )


def _check_subscription(partition: Partition, name: str) -> None:
    """Reject the names that `create_subscription` would, because that runs after the termination."""
    try:
        reject_reserved(validate_part(name, "subscription"))
    except (InvalidName, SubscriptionReserved) as error:
        cause = error.problem if isinstance(error, InvalidName) else "it is reserved for replication"
        raise SourceNotMigratable(
            source=partition.name,
            problem=f"the subscription name {name!r} is not valid here, because {cause}",
            remedy="Replace or delete this subscription in Pulsar, then try again.",
        ) from None
