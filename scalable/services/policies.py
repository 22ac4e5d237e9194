"""The settings that a topic inherits from its namespace and from the server."""

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import msgspec
from django.conf import settings
from django.db import transaction

from scalable import events
from scalable.domain.access import Scope
from scalable.domain.autoscale import policy as policy_rules
from scalable.domain.autoscale.policy import (
    EffectivePolicy,
    parse_override,
    read_one_time_schedules,
    validate,
)
from scalable.domain.autoscale.schedules import (
    admit_one_time_schedules,
    names_consumers,
    parse_schedules,
    require_closing,
)
from scalable.domain.capabilities import Capability
from scalable.domain.configuration.settings import RETENTION, Setting
from scalable.domain.names import SettingScope, TopicName
from scalable.domain.retention import Resolved, SettingSource, resolve
from scalable.metadata import autoscale, namespaces, retention, sizing, topics
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.configuration import overrides
from scalable.metadata.configuration.overrides import Overrides
from scalable.services import audit, capabilities, limits
from scalable.services.versions import require_upgraded

# Resolve autoscale policies against the server's defaults

MALFORMED_POLICY_ERRORS = (TypeError, ValueError, ArithmeticError, AttributeError)
"""The errors that `resolve` can raise for a corrupt stored policy."""


def resolve_auto_scale_policy(
    topic: Mapping[str, Any] | None = None, namespace: Mapping[str, Any] | None = None
) -> EffectivePolicy:
    """Resolve each field from the topic, namespace, server or profile, in that order (PIP-483)."""
    return policy_rules.resolve(topic, namespace, defaults=settings.SCALABLE_POLICY_DEFAULTS)


def auto_scale_settings_key() -> str:
    """Return a fingerprint of the server settings that affect autoscale decisions."""
    values = [settings.SCALABLE_POLICY_DEFAULTS, settings.SCALABLE_ENTRY_BUCKET_MAX_PER_SEGMENT]
    return hashlib.sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()


# Read and change autoscale policies


def get_auto_scale_policy(*, scope: SettingScope) -> dict[str, Any] | None:
    """Return the policy override, or None. Raises TopicNotFound or NamespaceNotFound."""
    override: dict[str, Any] | None = overrides.read(scope, "auto_scale_policy").own
    return override


def effective_policy(*, scope: SettingScope) -> EffectivePolicy:
    """Return the policy in effect and the source of each field. Raises TopicNotFound or NamespaceNotFound."""
    stored = overrides.read(scope, "auto_scale_policy")
    return resolve_auto_scale_policy(stored.topic, stored.namespace)


def preview_policy(*, scope: SettingScope, override: object) -> EffectivePolicy:
    """Return the policy that an override would give. Raises the errors of `set_auto_scale_policy`."""
    parsed = parse_override(override)
    stored = overrides.read(scope, "auto_scale_policy")
    effective = _resolve_valid(stored.with_own(parsed))
    admit_windows(parsed, stored=stored.own, max_segments=effective.policy.max_segments)
    return effective


def admit_windows(
    override: Mapping[str, Any], *, stored: Mapping[str, Any] | None, max_segments: int
) -> dict[str, Any]:
    """Check the schedules of a parsed override that replaces `stored`, and return what to store.

    Raises ScalingWindowEnded, MalformedPolicy or PolicyInvalid.
    """
    try:
        recurring = parse_schedules((stored or {}).get("schedules", ()))
        previous = read_one_time_schedules(stored or {})
    except MALFORMED_POLICY_ERRORS:  # A corrupt policy must remain replaceable.
        recurring = previous = ()
    require_closing(parse_schedules(override.get("schedules", ())), stored=recurring)

    other_fields = {name: value for name, value in override.items() if name != "oneTimeSchedules"}
    schedules = read_one_time_schedules(override)
    if not schedules:
        return other_fields

    now_ms = milliseconds(database_now())
    admitted = admit_one_time_schedules(schedules, stored=previous, max_segments=max_segments, now_ms=now_ms)
    return {**other_fields, "oneTimeSchedules": msgspec.to_builtins(admitted)}


def set_auto_scale_policy(
    *, scope: SettingScope, override: object, expected_epoch: int | None = None, limited: bool = False
) -> None:
    """Replace the policy override, a JSON object of policy fields. It applies from the next evaluation.

    A topic whose own override conflicts with its namespace's new one stops scaling until that is resolved.
    Only a topic has an epoch. A `limited` caller cannot raise `maxSegments` past the namespace's limit.

    Raises TopicNotFound, NamespaceNotFound, EpochMismatch, UnknownField, MalformedPolicy, PolicyInvalid,
    ScalingWindowEnded or LimitExceeded.
    """
    _write_policy(scope, parse_override(override), expected_epoch, limited=limited)


def remove_auto_scale_policy(*, scope: SettingScope, expected_epoch: int | None = None) -> None:
    """Remove the policy override. Raises TopicNotFound, NamespaceNotFound or EpochMismatch."""
    _write_policy(scope, None, expected_epoch)


@transaction.atomic
def _write_policy(
    scope: SettingScope, override: dict[str, Any] | None, expected_epoch: int | None, *, limited: bool = False
) -> None:
    stored = overrides.lock(scope, "auto_scale_policy")
    if isinstance(scope, TopicName) and expected_epoch is not None:
        topics.read(scope).check_epoch(expected_epoch)

    if override is not None:
        override = admit_policy(scope, override, stored, limited=limited)

    audit.record(f"{stored.level}.policy", scope, before=stored.own, after=override)
    overrides.write(stored, override)
    # A topic's own windows also hide those that it inherits.
    if any(map(_starts_consumers, (override, stored.own, stored.namespace))):
        sizing.resize_on_commit(stored.level, stored.key)

    if isinstance(scope, TopicName):
        autoscale.schedule(stored.key)
        revision = topics.increment_revision(stored.key)
        events.publish(events.TopicChanged(stored.key, str(scope), revision))
    else:
        autoscale.schedule_namespace(stored.key)
        events.publish(events.NamespacePolicyChanged(scope.tenant, scope.namespace))


def admit_policy(
    scope: SettingScope, override: Mapping[str, Any], stored: Overrides, *, limited: bool
) -> dict[str, Any]:
    """Check a parsed override that replaces the stored one, and return what to store."""
    policy = _resolve_valid(stored.with_own(override)).policy
    if any(split <= policy.merge_thresholds[metric] for metric, split in policy.split_thresholds.items()):
        # An older autoscaler would find the policy invalid, and stop scaling the topic.
        require_upgraded("0.10.0", feature="A split threshold that is not above its merge threshold")

    max_segments = policy.max_segments
    if limited and max_segments > _find_max_segments(stored):
        limits.check_max_segments(scope, max_segments)
    if names_consumers(override):
        capabilities.require(Capability.SCALE_CONSUMERS, Scope(scope.tenant))
    return admit_windows(override, stored=stored.own, max_segments=max_segments)


def _starts_consumers(override: Mapping[str, Any] | None) -> bool:
    try:
        return names_consumers(override)
    except MALFORMED_POLICY_ERRORS:  # A corrupt policy must remain replaceable.
        return False


def _find_max_segments(stored: Overrides) -> int:
    try:
        return int(resolve_auto_scale_policy(stored.topic, stored.namespace).policy.max_segments)
    except MALFORMED_POLICY_ERRORS:  # A corrupt policy must remain replaceable.
        return 0


def _resolve_valid(stored: Overrides) -> EffectivePolicy:
    effective = resolve_auto_scale_policy(stored.topic, stored.namespace)
    validate(effective.policy)
    return effective


def get_settings(*, tenant: str, namespace: str) -> namespaces.NamespaceSettingsRecord:
    """Return a namespace's state and overrides. Raises NamespaceNotFound."""
    return namespaces.read_settings(tenant, namespace)


# The settings that have a column of their own. A topic overrides its namespace, and that the default.


def get_default(setting: Setting) -> Any:
    return getattr(settings, setting.server_default) if setting.server_default else setting.default


def resolve_setting(setting: Setting, stored: Overrides) -> Resolved[Any]:
    return resolve(stored.topic, stored.namespace, get_default(setting))


@dataclass(frozen=True, slots=True)
class InheritedSetting:
    """The override of a topic or namespace (None if it inherits) and the value in effect."""

    override: Any
    effective: Resolved[Any]


def get_setting(*, scope: SettingScope, setting: Setting) -> InheritedSetting:
    """Raises TopicNotFound or NamespaceNotFound."""
    stored = overrides.read(scope, setting.column)
    return InheritedSetting(stored.own, resolve_setting(setting, stored))


@transaction.atomic
def set_setting(*, scope: SettingScope, setting: Setting, value: object) -> None:
    """Override a setting. None inherits. Raises TopicNotFound, NamespaceNotFound or InvalidParameter."""
    value = setting.validate(value)

    stored = overrides.lock(scope, setting.column)
    before = {setting.field: stored.own}
    after = {setting.field: value}
    audit.record(f"{stored.level}.{setting.action}", scope, before=before, after=after)
    overrides.write(stored, value)

    if setting is RETENTION and isinstance(scope, TopicName):
        retention.sweep_soon(stored.key)


def resolve_retention(*, incarnation: int) -> Resolved[int]:
    """Return the retention in effect for a topic. Raises TopicNotFound."""
    return resolve_setting(RETENTION, overrides.read_incarnation(incarnation, RETENTION.column))


def extend_default_retention(*, incarnation: int, seconds: int) -> None:
    """Raise a new topic's retention to `seconds` if it inherits a shorter, positive server default."""
    stored = overrides.read_incarnation(incarnation, RETENTION.column)
    current = resolve_setting(RETENTION, stored)
    if current.source is SettingSource.DEFAULT and 0 < current.value < seconds:
        overrides.write(stored, seconds)
