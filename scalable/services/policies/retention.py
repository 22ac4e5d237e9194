"""Retention and session grace. A topic overrides its namespace, which overrides the server default."""

from dataclasses import dataclass
from math import isfinite

from django.conf import settings
from django.db import transaction

from scalable.domain.errors import InvalidParameter
from scalable.domain.names import TopicName
from scalable.domain.topics.retention import INFINITE_RETENTION_SECONDS, Resolved, SettingSource, resolve
from scalable.metadata.subscriptions.subscriptions import get_incarnation
from scalable.metadata.topics import retention as metadata
from scalable.metadata.topics import topics
from scalable.services.audit import log as audit_log

MAX_SECONDS = 100 * 366 * 24 * 3600


@dataclass(frozen=True, slots=True)
class InheritedSetting:
    """The override of a topic or namespace (None if it inherits) and the value in effect, in seconds."""

    override: float | None
    effective: Resolved[float]


def get_retention(*, name: TopicName) -> InheritedSetting:
    (own, _), (inherited, _) = metadata.read_overrides(get_incarnation(name))
    return InheritedSetting(own, resolve(own, inherited, settings.SCALABLE_RETENTION_SECONDS))


def get_namespace_retention(*, tenant: str, namespace: str) -> InheritedSetting:
    own, _ = metadata.read_namespace_overrides(topics.namespace_id(tenant, namespace))
    return InheritedSetting(own, resolve(None, own, settings.SCALABLE_RETENTION_SECONDS))


@transaction.atomic
def set_retention(*, name: TopicName, seconds: int | None, actor: str) -> None:
    """Set how long a topic keeps consumed messages: -1 is forever and None inherits."""
    _validate_retention(seconds)
    topic = topics.lock(name)
    (previous, _), _ = metadata.read_overrides(topic.incarnation)
    before, after = {"retentionSeconds": previous}, {"retentionSeconds": seconds}
    audit_log.record("topic.retention", name, actor=actor, before=before, after=after)
    metadata.write_topic_retention(topic.incarnation, seconds)


@transaction.atomic
def set_namespace_retention(*, tenant: str, namespace: str, seconds: int | None, actor: str) -> None:
    """Set the retention that the topics of a namespace inherit. None restores the server default."""
    _validate_retention(seconds)
    namespace_id = topics.namespace_id(tenant, namespace)
    previous, _ = metadata.read_namespace_overrides(namespace_id)
    before, after = {"retentionSeconds": previous}, {"retentionSeconds": seconds}
    audit_log.record("namespace.retention", f"{tenant}/{namespace}", actor=actor, before=before, after=after)
    metadata.write_namespace_retention(namespace_id, seconds)


def get_session_grace(*, name: TopicName) -> InheritedSetting:
    (_, own), (_, inherited) = metadata.read_overrides(get_incarnation(name))
    return InheritedSetting(own, resolve(own, inherited, settings.SCALABLE_SESSION_GRACE_SECONDS))


def get_namespace_session_grace(*, tenant: str, namespace: str) -> InheritedSetting:
    _, own = metadata.read_namespace_overrides(topics.namespace_id(tenant, namespace))
    return InheritedSetting(own, resolve(None, own, settings.SCALABLE_SESSION_GRACE_SECONDS))


@transaction.atomic
def set_session_grace(*, name: TopicName, seconds: float | None, actor: str) -> None:
    """Set how long a disconnected consumer keeps its segments. None inherits."""
    _validate_session_grace(seconds)
    topic = topics.lock(name)
    (_, previous), _ = metadata.read_overrides(topic.incarnation)
    before, after = {"sessionGraceSeconds": previous}, {"sessionGraceSeconds": seconds}
    audit_log.record("topic.session_grace", name, actor=actor, before=before, after=after)
    metadata.write_topic_session_grace(topic.incarnation, seconds)


@transaction.atomic
def set_namespace_session_grace(*, tenant: str, namespace: str, seconds: float | None, actor: str) -> None:
    """Set the session grace that the topics of a namespace inherit. None restores the server default."""
    _validate_session_grace(seconds)
    namespace_id = topics.namespace_id(tenant, namespace)
    _, previous = metadata.read_namespace_overrides(namespace_id)
    before, after = {"sessionGraceSeconds": previous}, {"sessionGraceSeconds": seconds}
    audit_log.record(
        "namespace.session_grace", f"{tenant}/{namespace}", actor=actor, before=before, after=after
    )
    metadata.write_namespace_session_grace(namespace_id, seconds)


def resolve_retention(*, incarnation: int) -> Resolved[int]:
    """Return the retention in effect for a topic. Raises TopicNotFound."""
    (own, _), (inherited, _) = metadata.read_overrides(incarnation)
    return resolve(own, inherited, settings.SCALABLE_RETENTION_SECONDS)


def extend_default_retention(*, incarnation: int, seconds: int) -> None:
    """Raise a new topic's retention to `seconds` if it inherits a shorter, positive server default."""
    current = resolve_retention(incarnation=incarnation)
    if current.source is SettingSource.DEFAULT and 0 < current.value < seconds:
        metadata.write_topic_retention(incarnation, seconds)


def _validate_retention(seconds: int | None) -> None:
    if seconds is not None and not INFINITE_RETENTION_SECONDS <= seconds <= MAX_SECONDS:
        problem = f"it must be -1 (forever) or between 0 and {MAX_SECONDS}"
        raise InvalidParameter(parameter="retentionSeconds", value=seconds, problem=problem)


def _validate_session_grace(seconds: float | None) -> None:
    if seconds is not None and not (isfinite(seconds) and 0 <= seconds <= MAX_SECONDS):
        problem = f"it must be between 0 and {MAX_SECONDS}"
        raise InvalidParameter(parameter="sessionGraceSeconds", value=seconds, problem=problem)
