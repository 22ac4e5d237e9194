"""Decide which role may write to a topic in the name of another installation."""

from contextlib import suppress

from django.db import transaction

from scalable.domain.access import validate_role
from scalable.domain.errors import (
    InvalidParameter,
    ReplicationConflict,
    ReplicationSourceTaken,
    TopicNotFound,
)
from scalable.domain.names import TopicName
from scalable.domain.peers import ReplicationScope
from scalable.metadata.peers.installation import get_installation
from scalable.metadata.replication import sources
from scalable.metadata.replication.sources import SourceRecord
from scalable.metadata.subscriptions import progress, subscriptions
from scalable.metadata.topics import topics
from scalable.services.audit import log as audit_log

MAX_SOURCES = 100
MAX_INSTALLATION_IDS = 64


def authorize(
    name: TopicName, incarnation: int, lineage_id: str, *, role: str, installation_id: str | None = None
) -> SourceRecord:
    """Return a topic's source. Its first use binds it to the role, and an installation id to the source.

    Raises ReplicationSourceTaken, ReplicationConflict, InvalidParameter or TopicNotFound.
    """
    record = sources.read_all(incarnation).get(lineage_id)
    if record and record.role == role and installation_id in (None, *record.installation_ids):
        return record
    with transaction.atomic():
        topics.lock_row(incarnation)
        others = sources.read_all(incarnation)
        record, own = others.pop(lineage_id, None), get_installation()
        if record and record.role not in ("", role):
            command = f"scalable-topics replication rebind {name.path} {lineage_id} {role}"
            remedy = f"Check the peer's audit log. To accept this role there, run `{command}`."
            raise ReplicationSourceTaken(source=lineage_id, topic=str(name), remedy=remedy)
        if installation_id and any(installation_id in each.installation_ids for each in others.values()):
            remedy = "Find the role in the peer's audit log, revoke it, and recreate the topic there."
            raise ReplicationSourceTaken(source=installation_id, topic=str(name), remedy=remedy)
        if installation_id == own.installation_id or lineage_id == own.lineage_id:
            # Replicated subscriptions would mistake these messages for local ones with the same offsets.
            raise ReplicationConflict(problem="their origin is the receiving installation")
        if len(others) >= MAX_SOURCES:
            problem = f"the topic already receives messages from {MAX_SOURCES} installations"
            raise InvalidParameter(parameter="lineageId", value=lineage_id, problem=problem)
        ids = record.installation_ids if record else []
        if installation_id and installation_id not in ids:
            ids = [*ids, installation_id][-MAX_INSTALLATION_IDS:]
        sources.bind(incarnation, lineage_id, role=role, installation_ids=ids)
        after = {"lineageId": lineage_id, "installationId": installation_id, "role": role}
        audit_log.record("replication.receive", name, after=after)
        return sources.read_all(incarnation)[lineage_id]


def rebind(*, scope: ReplicationScope, lineage_id: str, role: str) -> None:
    """Give a source to another role, in each topic of the scope. Raises InvalidName or InvalidParameter."""
    validate_role(role)
    incarnations = sources.list_topics(scope, lineage_id)
    if not incarnations:
        problem = f"{scope} receives no messages from this installation"
        raise InvalidParameter(parameter="lineageId", value=lineage_id, problem=problem)
    for incarnation in incarnations:
        with suppress(TopicNotFound):
            _rebind(incarnation, lineage_id, role)


@transaction.atomic
def _rebind(incarnation: int, lineage_id: str, role: str) -> None:
    topic = topics.lock_incarnation(incarnation)
    record = sources.read_all(incarnation)[lineage_id]
    if record.role == role:
        return
    # The previous role may have forged acknowledgements. The new one reports again whatever is true.
    replicated = [
        each.subscription_id for each in subscriptions.list_for_topic(incarnation) if each.replicated
    ]
    for subscription in subscriptions.lock_many(replicated):
        progress.forget(subscription.subscription_id, record.installation_ids)
    sources.bind(incarnation, lineage_id, role=role, installation_ids=record.installation_ids)
    after = {"lineageId": lineage_id, "role": role}
    audit_log.record("replication.rebind", topic.name, before={"role": record.role}, after=after)
