"""Preview, start, cut over, resume and cancel migrations."""

import re
import secrets
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from django.conf import settings
from django.db import transaction

from scalable.domain.access import SYSTEM_TENANT
from scalable.domain.errors import (
    InvalidParameter,
    MigrationStateConflict,
    NamespaceDeleting,
    NamespaceProtected,
    SourceNotMigratable,
    SubscriptionNotFound,
    TopicExists,
)
from scalable.domain.migration import MigrationState, SubscriptionMode, source_name
from scalable.domain.names import TopicName
from scalable.metadata.topics import migration as metadata
from scalable.metadata.topics import namespaces, quotas, watch
from scalable.metadata.topics.migration import MigrationDetails, MigrationRecord
from scalable.metadata.topics.namespaces import NamespaceRecord
from scalable.pulsar.client import import_pulsar
from scalable.pulsar.source import SUBSCRIPTION_PREFIX, SourceTopic
from scalable.services.audit import log as audit_log
from scalable.services.migration.inspection import (
    check_backlog_quotas,
    observe,
    open_source,
    require_no_clients,
)
from scalable.services.topics.lifecycle import check_dead_letter_names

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
    SourceNotMigratable or SubscriptionNotFound.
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
    observe(details, partitions)
    _request_modes(details, modes)
    return Plan(name, source, sum(partition.size_bytes for partition in partitions), details)


def start_migration(plan: Plan) -> MigrationRecord:
    """Reserve the topic's name and leave the copy to the workers. See `plan_migration` for errors."""
    with transaction.atomic():
        metadata.lock_creation()
        namespace = namespaces.lock(plan.topic.tenant, plan.topic.namespace)
        _check_names(namespace, plan.topic, plan.source)
        metadata.insert(
            namespace_id=namespace.namespace_id, topic=plan.topic, source=plan.source, details=plan.details
        )
        audit_log.record("migration.start", plan.topic, after={"source": source_name(plan.source)})
        return metadata.read(plan.topic)


def get_migration(*, name: TopicName) -> MigrationRecord:
    """Return a topic's latest migration. Raises MigrationNotFound."""
    return metadata.read(name)


def list_migrations(*, limit: int, offset: int) -> list[MigrationRecord]:
    """Return migrations, newest first."""
    return metadata.page(limit=limit, offset=offset)


def list_unfinished() -> list[MigrationRecord]:
    return metadata.unfinished()


def request_cut_over(
    *, name: TopicName, terminate: TopicName, force: bool, modes: Mapping[str, SubscriptionMode], actor: str
) -> MigrationRecord:
    """Ask the workers to finish and verify the copy, terminate the source and create the topic.

    `terminate` must name the source, and `force` allows connected consumers. Raises MigrationNotFound,
    InvalidParameter, MigrationStateConflict, SubscriptionNotFound, CopyMismatch, or a source or Pulsar error.
    """
    seen = metadata.read(name)
    if terminate != seen.source:
        problem = f"it must be {source_name(seen.source)}, which the cut-over terminates permanently"
        raise InvalidParameter(parameter="terminateSource", value=source_name(terminate), problem=problem)
    _require_copying(seen)
    with open_source(seen.source) as source:
        observe(seen.details, source.inspect())
    require_no_clients(seen, allow_consumers=force)
    with transaction.atomic():
        migration = metadata.take_over(seen.incarnation)
        _require_copying(migration)
        details = migration.details
        details.observed_modes, details.force, details.actor = seen.details.observed_modes, force, actor
        _request_modes(details, modes)
        for progress in details.partitions:
            progress.verified_messages = progress.verified_checksum = 0
        migration.state = MigrationState.VERIFYING
        return _submit(migration, "cut_over")


def resume_migration(*, name: TopicName) -> MigrationRecord:
    """Retry a blocked migration. Raises MigrationNotFound or MigrationStateConflict."""
    with transaction.atomic():
        migration = metadata.take_over(metadata.read(name).incarnation)
        if not migration.is_blocked:
            raise _conflict(migration, "resume")
        return _submit(migration, "resume")


def cancel_migration(*, name: TopicName) -> MigrationRecord:
    """Release the topic's name. A worker then deletes the copy and the holding subscription.

    Raises MigrationNotFound or MigrationStateConflict.
    """
    with transaction.atomic():
        migration = metadata.take_over(metadata.read(name).incarnation)
        is_terminating = migration.state is MigrationState.TERMINATING and not migration.is_blocked
        if is_terminating or migration.state.is_finished:
            raise _conflict(migration, "cancel")
        migration.state = MigrationState.CANCELLED
        return _submit(migration, "cancel")


def _submit(migration: MigrationRecord, action: str) -> MigrationRecord:
    migration.details.error = None
    metadata.save(migration, due_in_seconds=0)
    audit_log.record(f"migration.{action}", migration.topic, after={"source": source_name(migration.source)})
    return metadata.reload(migration)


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
    metadata.require_none(topic=name, source=source)
    if watch.find_incarnation(name) is not None:
        raise TopicExists(topic=str(name))
    check_dead_letter_names(name)
    internal_namespaces = {"pulsar/system", settings.SCALABLE_PULSAR_NAMESPACE}
    if f"{source.tenant}/{source.namespace}" in internal_namespaces or source.name.startswith("__"):
        problem, remedy = "it is an internal topic", "Choose the topic of an application."
    elif re.search(r"-partition-\d+$", source.name):
        problem, remedy = "it is a single partition", "Use the name of the partitioned topic."
    elif len(metadata.unfinished()) >= MAX_UNFINISHED:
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
