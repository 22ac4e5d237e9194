"""Preview, start, cut over, resume and cancel migrations."""

import re
import secrets
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from django.conf import settings
from django.db import transaction

from scalable.domain.access import SYSTEM_TENANT, Subject
from scalable.domain.errors import (
    CopyMismatch,
    InvalidName,
    InvalidParameter,
    MigrationStateConflict,
    NamespaceDeleting,
    NamespaceProtected,
    SourceInUse,
    SourceNotMigratable,
    SubscriptionNotFound,
    SubscriptionReserved,
    TopicExists,
)
from scalable.domain.migration import MigrationState, PartitionCopy, SubscriptionMode, source_name
from scalable.domain.names import TopicName, validate_part
from scalable.domain.replication import reject_reserved
from scalable.metadata import migration as migration_metadata
from scalable.metadata import namespaces, quotas, watch
from scalable.metadata.migration import MigrationDetails, MigrationRecord
from scalable.metadata.namespaces import NamespaceRecord
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.client import PulsarConfig, import_pulsar
from scalable.pulsar.source import SUBSCRIPTION_PREFIX, Partition, SourceTopic
from scalable.services import audit, limits
from scalable.services.topics.lifecycle import check_dead_letter_names

# Requests

MAX_UNFINISHED = 100


class Plan(NamedTuple):
    topic: TopicName
    source: TopicName
    size_bytes: int
    details: MigrationDetails


def plan_migration(
    *,
    name: TopicName,
    source: TopicName,
    segments: int | None,
    modes: Mapping[str, SubscriptionMode],
    actor: str,
) -> Plan:
    """Check that a migration can start, without changing anything.

    Raises a namespace or Pulsar error, TopicExists, TopicMigrating, TopicNameReserved, SourceNotFound,
    SourceNotMigratable, SubscriptionNotFound or LimitExceeded.
    """
    namespace = namespaces.read(name.tenant, name.namespace)
    _check_names(namespace, name, source)
    with open_source(source) as topic:
        import_pulsar()
        partitions = topic.inspect()
        warnings = [*check_backlog_quotas(partitions), *_find_warnings(topic, namespace)]
    details = MigrationDetails(
        actor=actor,
        hold=SUBSCRIPTION_PREFIX + secrets.token_hex(6),
        segments=segments or len(partitions),
        requested_modes={},
        warnings=warnings,
        partitions=[],
    )
    limits.check_new_topic(name, segments=details.segments, properties={})
    observe(details, partitions)
    _request_modes(details, modes)
    return Plan(name, source, sum(partition.size_bytes for partition in partitions), details)


def start_migration(plan: Plan, *, subject: Subject | None = None) -> MigrationRecord:
    """Reserve the topic's name and leave the copy to the workers. See `plan_migration` for errors."""
    plan.details.subject = subject
    with transaction.atomic():
        migration_metadata.lock_creation()
        namespace = namespaces.lock(plan.topic.tenant, plan.topic.namespace)
        _check_names(namespace, plan.topic, plan.source)
        migration_metadata.insert(
            namespace_id=namespace.namespace_id, topic=plan.topic, source=plan.source, details=plan.details
        )
        limits.check_migration(plan.topic)
        audit.record("migration.start", plan.topic, after={"source": source_name(plan.source)})
        return migration_metadata.read(plan.topic)


def get_migration(*, name: TopicName) -> MigrationRecord:
    """Return a topic's latest migration. Raises MigrationNotFound."""
    return migration_metadata.read(name)


def list_migrations(*, limit: int, offset: int) -> list[MigrationRecord]:
    """Return migrations, newest first."""
    return migration_metadata.page(limit=limit, offset=offset)


def list_unfinished() -> list[MigrationRecord]:
    return migration_metadata.unfinished()


def request_cut_over(
    *,
    name: TopicName,
    terminate: TopicName,
    force: bool,
    modes: Mapping[str, SubscriptionMode],
    actor: str,
    subject: Subject | None = None,
) -> MigrationRecord:
    """Ask the workers to finish and verify the copy, terminate the source and create the topic.

    `terminate` must name the source, and `force` allows connected consumers. Raises MigrationNotFound,
    InvalidParameter, MigrationStateConflict, SubscriptionNotFound, CopyMismatch, or a source or Pulsar error.
    """
    seen = migration_metadata.read(name)
    if terminate != seen.source:
        problem = f"it must be {source_name(seen.source)}, which the cut-over terminates permanently"
        raise InvalidParameter(parameter="terminateSource", value=source_name(terminate), problem=problem)
    _require_copying(seen)
    with open_source(seen.source) as source:
        observe(seen.details, source.inspect())
    require_no_clients(seen, allow_consumers=force)
    with transaction.atomic():
        migration = migration_metadata.take_over(seen.incarnation)
        _require_copying(migration)
        details = migration.details
        details.observed_modes, details.force, details.actor = seen.details.observed_modes, force, actor
        _request_modes(details, modes)
        for copy in details.partitions:
            copy.verified_messages = copy.verified_checksum = 0
        migration.state = MigrationState.VERIFYING
        details.subject = subject
        return _submit(migration, "cut_over")


def resume_migration(*, name: TopicName, subject: Subject | None = None) -> MigrationRecord:
    """Retry a blocked migration. Raises MigrationNotFound or MigrationStateConflict."""
    with transaction.atomic():
        migration = migration_metadata.take_over(migration_metadata.read(name).incarnation)
        if not migration.is_blocked:
            raise _conflict(migration, "resume")
        migration.details.subject = subject
        return _submit(migration, "resume")


def cancel_migration(*, name: TopicName) -> MigrationRecord:
    """Release the topic's name. A worker then deletes the copy and the holding subscription.

    Raises MigrationNotFound or MigrationStateConflict.
    """
    with transaction.atomic():
        migration = migration_metadata.take_over(migration_metadata.read(name).incarnation)
        is_terminating = migration.state is MigrationState.TERMINATING and not migration.is_blocked
        if is_terminating or migration.state.is_finished:
            raise _conflict(migration, "cancel")
        migration.state = MigrationState.CANCELLED
        return _submit(migration, "cancel")


def _submit(migration: MigrationRecord, action: str) -> MigrationRecord:
    migration.details.error = None
    migration_metadata.save(migration, due_in_seconds=0)
    if action == "cut_over":  # The source may have grown, and this is the last time to refuse.
        limits.check_migration(migration.topic)
    audit.record(f"migration.{action}", migration.topic, after={"source": source_name(migration.source)})
    return migration_metadata.reload(migration)


def _require_copying(migration: MigrationRecord) -> None:
    if migration.is_blocked or migration.state not in {MigrationState.COPYING, MigrationState.READY}:
        raise _conflict(migration, "cut over")


def _conflict(migration: MigrationRecord, action: str) -> MigrationStateConflict:
    state = "blocked" if migration.is_blocked else migration.state.lower()
    return MigrationStateConflict(topic=str(migration.topic), action=action, state=state)


def _request_modes(details: MigrationDetails, modes: Mapping[str, SubscriptionMode]) -> None:
    if unknown := modes.keys() - details.observed_modes.keys():
        raise SubscriptionNotFound(subscription=min(unknown))
    details.requested_modes.update(modes)


def _check_names(namespace: NamespaceRecord, name: TopicName, source: TopicName) -> None:
    if namespace.tenant == SYSTEM_TENANT:
        raise NamespaceProtected(namespace=str(namespace))
    if namespace.deleting:
        raise NamespaceDeleting(namespace=str(namespace))
    migration_metadata.require_none(topic=name, source=source)
    if watch.find_incarnation(name) is not None:
        raise TopicExists(topic=str(name))
    check_dead_letter_names(name)
    internal_namespaces = {"pulsar/system", settings.SCALABLE_PULSAR_NAMESPACE}
    if f"{source.tenant}/{source.namespace}" in internal_namespaces or source.name.startswith("__"):
        problem, remedy = "it is an internal topic", "Choose the topic of an application."
    elif re.search(r"-partition-\d+$", source.name):
        problem, remedy = "it is a single partition", "Use the name of the partitioned topic."
    elif len(migration_metadata.unfinished()) >= MAX_UNFINISHED:
        problem, remedy = f"{MAX_UNFINISHED} migrations are unfinished", "Finish or cancel one of them."
    else:
        return
    raise SourceNotMigratable(source=source_name(source), problem=problem, remedy=remedy)


def _find_warnings(source: SourceTopic, namespace: NamespaceRecord) -> Iterator[str]:
    if source.has_schema():
        yield "The source has a schema. Values are copied as bytes, and the new topic does not enforce it."
    if source.has_message_ttl():
        yield "The source has a message TTL. The migration stops if Pulsar deletes the last copied message."
    if quotas.read_namespace_override(namespace.namespace_id):
        yield f"Namespace {namespace} has quotas. From the cut-over on, they can delete copied messages."


# Inspecting the source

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
    details.partitions += [PartitionCopy() for _ in range(added)]
    modes: dict[str, SubscriptionMode | None] = {}
    for partition, copy in zip(partitions, details.partitions, strict=True):
        _check_messages(partition, copy)
        copy.remaining_entries = partition.count_after(copy.last_copied)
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


def _check_messages(partition: Partition, copy: PartitionCopy) -> None:
    last = copy.last_copied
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
