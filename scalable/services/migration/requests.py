"""Preview, start, cut over, resume and cancel migrations."""

import re
import secrets
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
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
    SchemaInvalid,
    SchemaLimitExceeded,
    SourceInUse,
    SourceNotMigratable,
    SubscriptionNotFound,
    SubscriptionReserved,
    TopicExists,
)
from scalable.domain.migration import (
    SUBSCRIPTION_PREFIX,
    AcceptableKind,
    MigrationState,
    PartitionCopy,
    SubscriptionMode,
    source_name,
)
from scalable.domain.names import TopicName, validate_part
from scalable.domain.replication import reject_reserved
from scalable.metadata import migration as migration_metadata
from scalable.metadata import namespaces, watch
from scalable.metadata.migration import MigrationDetails, MigrationRecord
from scalable.metadata.namespaces import NamespaceRecord
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.client import PulsarConfig
from scalable.pulsar.source import Partition, SourceTopic
from scalable.services import audit, limits
from scalable.services.migration import warnings
from scalable.services.schemas import registry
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

    hold = SUBSCRIPTION_PREFIX + secrets.token_hex(6)
    details = MigrationDetails(actor=actor, hold=hold, segments=0, requested_modes={}, partitions=[])
    with open_source(source) as topic:
        topic.require_classic()
        partitions = review(name, details, topic)
        check_backlog_quotas(partitions)
        check_schemas(name, details, topic)

    details.segments = segments or len(partitions)
    limits.check_new_topic(name, segments=details.segments, properties={})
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


def list_migrations(*, limit: int) -> list[MigrationRecord]:
    """Return the newest migrations."""
    return migration_metadata.newest(limit=limit)


def list_unfinished() -> list[MigrationRecord]:
    return migration_metadata.unfinished()


def request_cut_over(
    *,
    name: TopicName,
    terminate: TopicName,
    force: bool,
    accept: Collection[AcceptableKind],
    modes: Mapping[str, SubscriptionMode],
    actor: str,
    subject: Subject | None = None,
) -> MigrationRecord:
    """Ask the workers to finish and verify the copy, terminate the source and create the topic.

    `terminate` must name the source, and `force` allows connected consumers. Raises MigrationNotFound,
    InvalidParameter, MigrationStateConflict, SubscriptionNotFound, CopyMismatch, CutOverRefused,
    or a source or Pulsar error.
    """
    reviewed = migration_metadata.read(name)
    if terminate != reviewed.source:
        problem = f"it must be {source_name(reviewed.source)}, which the cut-over terminates permanently"
        raise InvalidParameter(parameter="terminateSource", value=source_name(terminate), problem=problem)
    _require_copying(reviewed)

    with open_source(reviewed.source) as source:
        review(name, reviewed.details, source)
    require_no_clients(reviewed, allow_consumers=force)
    _request_modes(reviewed.details, modes)
    reviewed.details.accepted = sorted(set(accept))
    warnings.require_accepted(reviewed.details)

    with transaction.atomic():
        migration = migration_metadata.take_over(reviewed.incarnation)
        _require_copying(migration)
        details = migration.details
        details.observed_modes = reviewed.details.observed_modes
        details.requested_modes = reviewed.details.requested_modes
        details.accepted = reviewed.details.accepted
        details.force = force
        details.actor = actor

        for copy in details.partitions:
            copy.verified_messages = copy.verified_checksum = 0
        migration.state = MigrationState.VERIFYING
        details.subject = subject
        return _submit(migration, "cut_over", accepted=details.accepted)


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


def _submit(migration: MigrationRecord, action: str, **audited: object) -> MigrationRecord:
    migration.details.error = None
    migration_metadata.save(migration, due_in_seconds=0)
    if action == "cut_over":  # The source may have grown, and this is the last time to refuse.
        limits.check_migration(migration.topic)

    after = {"source": source_name(migration.source), **audited}
    audit.record(f"migration.{action}", migration.topic, after=after)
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
        problem = "it is an internal topic"
        remedy = "Choose the topic of an application."
    elif re.search(r"-partition-\d+$", source.name):
        problem = "it is a single partition"
        remedy = "Use the name of the partitioned topic."
    elif len(migration_metadata.unfinished()) >= MAX_UNFINISHED:
        problem = f"{MAX_UNFINISHED} migrations are unfinished"
        remedy = "Finish or cancel one of them."
    else:
        return
    raise SourceNotMigratable(source=source_name(source), problem=problem, remedy=remedy)


# Inspecting the source


@contextmanager
def open_source(name: TopicName) -> Iterator[SourceTopic]:
    """Connect with the server's credentials. Raises PulsarNotConfigured."""
    with PulsarAdmin(PulsarConfig.from_settings()) as admin:
        yield SourceTopic(admin, name)


def review(name: TopicName, details: MigrationDetails, source: SourceTopic) -> list[Partition]:
    """Take a snapshot of the source, `observe` it, and look for what would not be copied."""
    policies = source.read_policies()
    partitions = source.inspect()
    observe(details, partitions)
    details.schema_strategy = policies.schema_strategy

    details.policy_warnings = [
        *warnings.compare_policies(name, policies, partitions),
        *warnings.check_retry_topics(source.find_retry_topics(details.observed_modes)),
    ]
    return partitions


def check_schemas(name: TopicName, details: MigrationDetails, source: SourceTopic) -> None:
    """Raise SourceNotMigratable unless the new topic can store all schemas. Warn of invalid ones."""
    try:
        versions = source.read_schemas(min_versions=details.schema_versions)
        registry.check_import(topic=name, versions=[version.schema for version in versions])
    except (SchemaInvalid, SchemaLimitExceeded) as error:
        problem = f"its schemas cannot be stored. {error}".rstrip(".")
        remedy = "Copy this topic with a consumer and a producer."
        raise SourceNotMigratable(source=source.name, problem=problem, remedy=remedy) from None
    warnings.note_schemas(details, versions)


def observe(details: MigrationDetails, partitions: Sequence[Partition]) -> None:
    """Update `details` from a snapshot of the source. Raises SourceNotMigratable or CopyMismatch."""
    added_count = len(partitions) - len(details.partitions)
    if added_count < 0:
        raise CopyMismatch(source=partitions[0].name, problem="the topic was recreated with fewer partitions")
    if details.warnings is not None:
        raise CopyMismatch(source=partitions[0].name, problem="version 0.1 copied only parts of each message")

    warnings.note_partitions(details, partitions)
    details.partitions += [PartitionCopy() for _ in range(added_count)]

    modes: dict[str, SubscriptionMode | None] = {}
    backlogs: Counter[str] = Counter()
    for partition, copy in zip(partitions, details.partitions, strict=True):
        _check_messages(partition, copy)
        copy.remaining_entries = partition.count_after(copy.last_copied)
        for name, cursor in partition.cursors.items():
            _check_subscription(partition, name)
            # Pulsar forgets the type when it unloads a topic.
            modes[name] = cursor.mode or modes.get(name) or details.observed_modes.get(name)
            backlogs[name] += cursor.backlog_entries

    details.observed_modes = modes
    details.backlogs = {name: entries for name, entries in backlogs.items() if entries > 0}
    # A client of a partitioned topic connects to each partition, so a sum would count it several times.
    details.producers = max(
        (partition.producers for partition in partitions if not partition.is_terminated), default=0
    )
    details.consumers = max(_count_consumers(partition) for partition in partitions)


def _count_consumers(partition: Partition) -> int:
    return sum(cursor.consumers for cursor in partition.cursors.values())


def require_no_clients(migration: MigrationRecord, *, allow_consumers: bool) -> None:
    """Raise SourceInUse if the last observation found clients."""
    details = migration.details
    if details.producers or (details.consumers and not allow_consumers):
        raise SourceInUse(
            source=source_name(migration.source), producers=details.producers, consumers=details.consumers
        )


def check_backlog_quotas(partitions: Sequence[Partition]) -> None:
    """Raise SourceNotMigratable if the holding subscription would exceed a quota.

    That subscription first holds all retained entries. Later it holds the last copied entry, however old that
    entry is.
    """
    open_partitions = [partition for partition in partitions if not partition.is_terminated]
    for partition in open_partitions:
        limit_bytes = partition.backlog_quota_bytes
        limit_seconds = partition.backlog_quota_seconds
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
