"""The settings that a topic inherits from its namespace and from the server."""

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass
from math import isfinite
from typing import Any

from django.conf import settings
from django.db import transaction

from scalable import events
from scalable.domain.autoscale import policy as domain
from scalable.domain.autoscale.policy import EffectivePolicy, parse_override, validate
from scalable.domain.errors import InvalidParameter
from scalable.domain.names import TopicName
from scalable.domain.retention import INFINITE_RETENTION_SECONDS, Resolved, SettingSource, resolve
from scalable.metadata import namespaces, retention, topics
from scalable.metadata.subscriptions import get_incarnation
from scalable.services import audit

# Resolve autoscale policies against the server's defaults

MALFORMED_POLICY_ERRORS = (TypeError, ValueError, ArithmeticError, AttributeError)
"""The errors that `resolve` can raise for a corrupt stored policy."""


def resolve_auto_scale_policy(
    topic: Mapping[str, Any] | None = None, namespace: Mapping[str, Any] | None = None
) -> EffectivePolicy:
    """Resolve each field from the topic, namespace, profile or server, in that order (PIP-483)."""
    return domain.resolve(topic, namespace, defaults=settings.SCALABLE_POLICY_DEFAULTS)


def auto_scale_settings_key() -> str:
    """Return a fingerprint of the server settings that affect autoscale decisions."""
    values = [settings.SCALABLE_POLICY_DEFAULTS, settings.SCALABLE_ENTRY_BUCKET_MAX_PER_SEGMENT]
    return hashlib.sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()


# Read namespace settings and change the namespace's autoscale policy


@dataclass(frozen=True, slots=True)
class NamespaceSettings:
    """A namespace's state and overrides. None means that the server default applies."""

    auto_scale_policy: dict[str, Any] | None
    retention_seconds: int | None
    session_grace_seconds: float | None
    deleting: bool
    created_at_ms: int


def get_settings(*, tenant: str, namespace: str) -> NamespaceSettings:
    """Return a namespace's settings. Raises NamespaceNotFound."""
    row = namespaces.read_settings(tenant, namespace)
    return NamespaceSettings(
        row.auto_scale_policy,
        row.retention_seconds,
        row.session_grace_seconds,
        row.deleting,
        row.created_at_ms,
    )


def effective_policy(*, tenant: str, namespace: str) -> EffectivePolicy:
    """Return the policy that the namespace's topics inherit, with each field's source.

    Raises NamespaceNotFound.
    """
    return resolve_auto_scale_policy(namespace=namespaces.read_settings(tenant, namespace).auto_scale_policy)


def preview_policy(*, tenant: str, namespace: str, override: object) -> EffectivePolicy:
    """Validate an override and return the policy that the namespace would have with it.

    Raises NamespaceNotFound, UnknownField, MalformedPolicy or PolicyInvalid.
    """
    effective = resolve_auto_scale_policy(namespace=parse_override(override))
    namespaces.read_settings(tenant, namespace)
    validate(effective.policy)
    return effective


def set_auto_scale_policy(*, tenant: str, namespace: str, override: object, actor: str) -> None:
    """Replace a namespace's policy override. Topics use it from their next evaluation.

    A topic whose own override conflicts with it stops scaling until the conflict is resolved.

    Raises NamespaceNotFound, UnknownField, MalformedPolicy or PolicyInvalid.
    """
    parsed = parse_override(override)
    with transaction.atomic():
        record = namespaces.lock(tenant, namespace)
        validate(resolve_auto_scale_policy(namespace=parsed).policy)
        audit.record(
            "namespace.policy",
            record,
            actor=actor,
            before=namespaces.read_settings(tenant, namespace).auto_scale_policy,
            after=parsed,
        )
        _write(record, parsed)


def remove_auto_scale_policy(*, tenant: str, namespace: str, actor: str) -> None:
    """Remove a namespace's policy override. Raises NamespaceNotFound."""
    with transaction.atomic():
        record = namespaces.lock(tenant, namespace)
        before = namespaces.read_settings(tenant, namespace).auto_scale_policy
        audit.record("namespace.policy", record, actor=actor, before=before)
        _write(record, None)


def _write(namespace: namespaces.NamespaceRecord, override: dict[str, Any] | None) -> None:
    namespaces.write_auto_scale_policy(namespace.namespace_id, override)
    events.publish(events.NamespacePolicyChanged(namespace.tenant, namespace.name))


# Retention and session grace. A topic overrides its namespace, which overrides the server default.

MAX_SECONDS = 100 * 366 * 24 * 3600


@dataclass(frozen=True, slots=True)
class InheritedSetting:
    """The override of a topic or namespace (None if it inherits) and the value in effect, in seconds."""

    override: float | None
    effective: Resolved[float]


def get_retention(*, name: TopicName) -> InheritedSetting:
    (own, _), (inherited, _) = retention.read_overrides(get_incarnation(name))
    return InheritedSetting(own, resolve(own, inherited, settings.SCALABLE_RETENTION_SECONDS))


def get_namespace_retention(*, tenant: str, namespace: str) -> InheritedSetting:
    own, _ = retention.read_namespace_overrides(topics.namespace_id(tenant, namespace))
    return InheritedSetting(own, resolve(None, own, settings.SCALABLE_RETENTION_SECONDS))


@transaction.atomic
def set_retention(*, name: TopicName, seconds: int | None, actor: str) -> None:
    """Set how long a topic keeps consumed messages: -1 is forever and None inherits."""
    _validate_retention(seconds)
    topic = topics.lock(name)
    (previous, _), _ = retention.read_overrides(topic.incarnation)
    before, after = {"retentionSeconds": previous}, {"retentionSeconds": seconds}
    audit.record("topic.retention", name, actor=actor, before=before, after=after)
    retention.write_topic_retention(topic.incarnation, seconds)


@transaction.atomic
def set_namespace_retention(*, tenant: str, namespace: str, seconds: int | None, actor: str) -> None:
    """Set the retention that the topics of a namespace inherit. None restores the server default."""
    _validate_retention(seconds)
    namespace_id = topics.namespace_id(tenant, namespace)
    previous, _ = retention.read_namespace_overrides(namespace_id)
    before, after = {"retentionSeconds": previous}, {"retentionSeconds": seconds}
    audit.record("namespace.retention", f"{tenant}/{namespace}", actor=actor, before=before, after=after)
    retention.write_namespace_retention(namespace_id, seconds)


def get_session_grace(*, name: TopicName) -> InheritedSetting:
    (_, own), (_, inherited) = retention.read_overrides(get_incarnation(name))
    return InheritedSetting(own, resolve(own, inherited, settings.SCALABLE_SESSION_GRACE_SECONDS))


def get_namespace_session_grace(*, tenant: str, namespace: str) -> InheritedSetting:
    _, own = retention.read_namespace_overrides(topics.namespace_id(tenant, namespace))
    return InheritedSetting(own, resolve(None, own, settings.SCALABLE_SESSION_GRACE_SECONDS))


@transaction.atomic
def set_session_grace(*, name: TopicName, seconds: float | None, actor: str) -> None:
    """Set how long a disconnected consumer keeps its segments. None inherits."""
    _validate_session_grace(seconds)
    topic = topics.lock(name)
    (_, previous), _ = retention.read_overrides(topic.incarnation)
    before, after = {"sessionGraceSeconds": previous}, {"sessionGraceSeconds": seconds}
    audit.record("topic.session_grace", name, actor=actor, before=before, after=after)
    retention.write_topic_session_grace(topic.incarnation, seconds)


@transaction.atomic
def set_namespace_session_grace(*, tenant: str, namespace: str, seconds: float | None, actor: str) -> None:
    """Set the session grace that the topics of a namespace inherit. None restores the server default."""
    _validate_session_grace(seconds)
    namespace_id = topics.namespace_id(tenant, namespace)
    _, previous = retention.read_namespace_overrides(namespace_id)
    before, after = {"sessionGraceSeconds": previous}, {"sessionGraceSeconds": seconds}
    audit.record("namespace.session_grace", f"{tenant}/{namespace}", actor=actor, before=before, after=after)
    retention.write_namespace_session_grace(namespace_id, seconds)


def resolve_retention(*, incarnation: int) -> Resolved[int]:
    """Return the retention in effect for a topic. Raises TopicNotFound."""
    (own, _), (inherited, _) = retention.read_overrides(incarnation)
    return resolve(own, inherited, settings.SCALABLE_RETENTION_SECONDS)


def extend_default_retention(*, incarnation: int, seconds: int) -> None:
    """Raise a new topic's retention to `seconds` if it inherits a shorter, positive server default."""
    current = resolve_retention(incarnation=incarnation)
    if current.source is SettingSource.DEFAULT and 0 < current.value < seconds:
        retention.write_topic_retention(incarnation, seconds)


def _validate_retention(seconds: int | None) -> None:
    if seconds is not None and not INFINITE_RETENTION_SECONDS <= seconds <= MAX_SECONDS:
        problem = f"it must be -1 (forever) or between 0 and {MAX_SECONDS}"
        raise InvalidParameter(parameter="retentionSeconds", value=seconds, problem=problem)


def _validate_session_grace(seconds: float | None) -> None:
    if seconds is not None and not (isfinite(seconds) and 0 <= seconds <= MAX_SECONDS):
        problem = f"it must be between 0 and {MAX_SECONDS}"
        raise InvalidParameter(parameter="sessionGraceSeconds", value=seconds, problem=problem)
