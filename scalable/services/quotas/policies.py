"""Read and change quota settings, and report usage."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from django.db import transaction

from scalable.domain.access import Permission, Subject
from scalable.domain.errors import InvalidParameter
from scalable.domain.names import TopicName
from scalable.domain.topics.quotas import Quota, QuotaUsage
from scalable.metadata.subscriptions.subscriptions import get_incarnation
from scalable.metadata.topics import namespaces, topics
from scalable.metadata.topics import quotas as metadata
from scalable.metadata.topics.quotas import QuotaRecord
from scalable.services.access import authorization
from scalable.services.audit import log as audit_log
from scalable.services.quotas import admission
from scalable.services.quotas.usage import TopicUsage, measure_namespace, measure_topic
from scalable.storage.postgres import disk

LARGEST_TOPICS = 20

Changes = Mapping[str, Any] | None
"""New values by `Quota` field. A None value removes that setting. None instead of a mapping removes all."""


@dataclass(frozen=True, slots=True)
class TopicReport:
    """A topic's quota and usage. `blocked_by` names the limits that reject producers."""

    topic: QuotaRecord
    usage: TopicUsage
    missed_messages: Mapping[str, int]
    blocked_by: list[str]


@dataclass(frozen=True, slots=True)
class NamespaceReport:
    """A namespace's settings and usage. `largest_topics` maps names to bytes, largest first."""

    override: Mapping[str, Any]
    storage_bytes: int
    largest_topics: Mapping[str, int]
    blocked_by: list[str]


def get_quota(*, name: TopicName) -> TopicReport:
    """Raises TopicNotFound."""
    topic = metadata.read(get_incarnation(name))
    usage = measure_topic(topic.incarnation)
    limits = usage.compare(topic.quota) if topic.quota.action == "reject" else []
    if (total_bytes := topic.namespace_limit_bytes) is not None:
        used_bytes = sum(measure_namespace(topic.namespace_id).values())
        limits.append(QuotaUsage("total_storage", used_bytes, total_bytes))
    return TopicReport(topic, usage, metadata.read_missed(topic.incarnation), _blocked_by(limits))


def get_namespace_quota(*, tenant: str, namespace: str) -> NamespaceReport:
    """Raises NamespaceNotFound."""
    namespace_id = topics.namespace_id(tenant, namespace)
    override, sizes = metadata.read_namespace_override(namespace_id), measure_namespace(namespace_id)
    used_bytes, total_bytes = sum(sizes.values()), Quota.resolve(None, override).total_storage_bytes
    limits = [] if total_bytes is None else [QuotaUsage("total_storage", used_bytes, total_bytes)]
    largest = metadata.read_many(list(sizes)[:LARGEST_TOPICS])
    largest.sort(key=lambda topic: -sizes[topic.incarnation])
    by_name = {str(topic.name): sizes[topic.incarnation] for topic in largest}
    return NamespaceReport(override, used_bytes, by_name, _blocked_by(limits))


@transaction.atomic
def set_quota(*, name: TopicName, changes: Changes, actor: str) -> None:
    """Raises TopicNotFound or InvalidParameter."""
    incarnation = topics.lock(name).incarnation
    before = metadata.read(incarnation).override
    metadata.write_override(incarnation, _apply(before, changes, "topic", str(name), actor))


@transaction.atomic
def set_namespace_quota(
    *, tenant: str, namespace: str, changes: Changes, subject: Subject, actor: str
) -> None:
    """Raises NamespaceNotFound, InvalidParameter or Forbidden."""
    locked = namespaces.lock(tenant, namespace)
    before = metadata.read_namespace_override(locked.namespace_id)
    after = _apply(before, changes, "namespace", str(locked), actor)
    if after.get("total_storage_bytes") != before.get("total_storage_bytes"):
        # This limit protects the other tenants, so the namespace's own administrators must not lift it.
        authorization.require(subject=subject, permission=Permission.SUPERUSER)
    metadata.write_namespace_override(locked.namespace_id, after)


def to_json(values: Mapping[str, Any]) -> dict[str, Any]:
    """Rename quota fields or counters to camel case."""
    return {name[0] + name.title().replace("_", "")[1:]: value for name, value in values.items()}


def _apply(
    before: Mapping[str, Any], changes: Changes, level: str, target: str, actor: str
) -> dict[str, Any]:
    merged = {} if changes is None else {**before, **changes}
    after = {name: value for name, value in merged.items() if value is not None}
    for name, value in to_json(after).items():
        if value == 0:  # Other systems read 0 as unlimited. Here it would delete every message.
            raise InvalidParameter(parameter=name, value=0, problem="it must be positive, or -1 for no limit")
    audit_log.record(f"{level}.quota", target, actor=actor, before=to_json(before), after=to_json(after))
    transaction.on_commit(admission.invalidate)
    return after


def _blocked_by(limits: list[QuotaUsage]) -> list[str]:
    reached: list[str] = [limit.quota for limit in limits if limit.is_reached]
    if disk.is_monitored() and not disk.measure().available_bytes():
        reached.append("disk")
    return reached
