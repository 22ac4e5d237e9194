"""Describe the changes of layouts and settings that may explain a problem."""

import json
import re
from collections.abc import Collection, Mapping
from typing import Any, Literal, NamedTuple

from scalable.domain.configuration.settings import (
    EXCLUSIVE,
    GRANT,
    MESSAGE_TTL,
    POLICY,
    PROPERTIES,
    RATE_LIMIT,
    SCHEMA_STRATEGY,
    SETTINGS,
    SUBSCRIPTION_EXPIRY,
    Setting,
)
from scalable.domain.diagnosis.problems import ProblemKind
from scalable.domain.names import TOPIC_SCHEME
from scalable.domain.schemas import Strategy

ChangeKind = Literal["layout", "configuration"]

MAX_LISTED_FIELDS = 3
MAX_VALUE_CHARACTERS = 40


class Action(NamedTuple):
    """What an audit action is called, and the kinds of problems that it can cause."""

    title: str
    may_cause: tuple[ProblemKind, ...]


_DECLARED = {
    (f"{level}.{setting.action}", setting.field): setting
    for setting in SETTINGS.values()
    for level in setting.levels
    if setting.is_inherited
}
"""The settings by their audit action and their field in its events."""
_GROUPS = {
    "consumer_limits": Action("Consumer limits changed", ()),
    "policy": Action("Autoscaling policy changed", POLICY.may_cause),
    "quota": Action("Quota changed", ()),
    "thresholds": Action("Problem thresholds changed", ()),
}
_EXPIRY_FIELDS = {MESSAGE_TTL.field, SUBSCRIPTION_EXPIRY.field}
"""These are stored with the quotas, but limit nothing."""
_LIMITS_MAY_CAUSE: tuple[ProblemKind, ...] = ("quota", "capacity", "overload", "replication", "lag")
SETTING_ACTIONS = {
    **{action: Action(f"{setting.label} changed", ()) for (action, _), setting in _DECLARED.items()},
    **{f"{level}.{name}": group for level in ("topic", "namespace") for name, group in _GROUPS.items()},
    "namespace.limits": Action("Limits changed", _LIMITS_MAY_CAUSE),
    "subscription.consumer_limits": _GROUPS["consumer_limits"],
    "subscription.thresholds": _GROUPS["thresholds"],
}
"""The audit actions that record the old and the new fields of a setting.

An event can also cause what the declarations of its changed fields say.
"""
RESOURCE_ACTIONS = {
    **SETTING_ACTIONS,
    "replication.enable": Action("Replication enabled", ("replication", "quota")),
    "replication.pause": Action("Replication paused", ("replication", "quota", "lag")),
    "replication.remove": Action("Replication removed", ("replication", "lag")),
    "replication.resume": Action("Replication resumed", ("replication",)),
    "schema.delete": Action("Schemas deleted", ("replication", "lag", "dead_letters")),
    "schema.register": Action("New schema version", ("replication", "lag", "dead_letters")),
    "subscription.clear_backlog": Action("Backlog cleared", ()),
    "subscription.exclusive": Action("Sharing of segments changed", EXCLUSIVE.may_cause),
    "subscription.pause": Action("Subscription paused", ("lag", "quota")),
    "subscription.rate_limit": Action("Rate limit changed", RATE_LIMIT.may_cause),
    "subscription.resume": Action("Subscription resumed", ("lag", "overload")),
    "subscription.seek": Action("Subscription reset", ("lag", "quota", "overload", "dead_letters")),
    "subscription.type": Action("Subscription type changed", ("lag",)),
    "subscription.undo": Action("Reset or clearing undone", ("lag", "quota", "overload", "dead_letters")),
    "topic.pause_writes": Action("Writes paused", ("quota", "replication", "idle", "lag")),
    "topic.resume_writes": Action("Writes resumed", ("lag", "overload")),
    "topic.properties": Action("Properties changed", PROPERTIES.may_cause),
}
"""The audit actions on a topic or namespace whose results a role with `lookup` there can read."""
CLUSTER_ACTIONS = {
    "grant.end": Action("Temporary grant ended", GRANT.may_cause),
    "grant.remove": Action("Grant removed", GRANT.may_cause),
    "grant.set": Action("Grant changed", GRANT.may_cause),
    "grant.set_temporary": Action("Temporary grant set", ()),
    "peer.delete": Action("Peer deleted", ("replication",)),
    "peer.set": Action("Peer changed", ("replication",)),
    "schedule.pause": Action("Periodic task paused", ("service",)),
    "schedule.resume": Action("Periodic task resumed", ()),
    "tenant.limits": Action("Tenant's limits changed", _LIMITS_MAY_CAUSE),
    "token.revoke": Action("Token revoked", ("lag",)),
}
"""The audit actions that only a superuser sees."""

OPERATION_MAY_CAUSE: tuple[ProblemKind, ...] = ("overload", "lag")
"""After a split or merge, a segment has another load, and its consumers wait for the parents."""
MOVE_MAY_CAUSE: tuple[ProblemKind, ...] = ("service", "overload", "lag")
"""A topic can saturate its new node."""


class Change(NamedTuple):
    """`resource` is a topic, namespace or tenant, or empty for the cluster. A concealed `actor` is None."""

    at_ms: int
    kind: ChangeKind
    action: str
    resource: str
    subscription: str | None
    text: str
    actor: str | None
    may_cause: Collection[ProblemKind]


def describe_event(
    action: str, target: str, *, at_ms: int, actor: str, before: Any, after: Any, may_read_audit: bool
) -> Change:
    """Describe an audit event. Without `may_read_audit`, it has neither the actor nor any value."""
    shown_actor = actor if may_read_audit else None
    path = target.removeprefix(TOPIC_SCHEME)
    if action in CLUSTER_ACTIONS:
        title, may_cause = CLUSTER_ACTIONS[action]
        if action == "grant.set" and _only_adds_actions(before, after):
            may_cause = ()
        scope = path.rpartition("/permissions/")[0].strip("/") if action.startswith("grant.") else ""
        return Change(at_ms, "configuration", action, scope, None, f"{title}: {path}", shown_actor, may_cause)

    # A subscription's target is `tenant/namespace/topic/subscriptions/name`, and its name can have slashes.
    parts = path.split("/", 4)
    subscription = parts[4] if action.startswith("subscription.") else None

    text, may_cause = RESOURCE_ACTIONS[action]
    if action in SETTING_ACTIONS:
        text = _describe_settings(action, before or {}, after or {}, with_values=may_read_audit)
        for name in _list_changed_fields(before or {}, after or {}):
            if setting := _DECLARED.get((action, name)):
                may_cause += setting.may_cause

    resource = "/".join(parts[:3])
    return Change(at_ms, "configuration", action, resource, subscription, text, shown_actor, may_cause)


def _only_adds_actions(before: Any, after: Any) -> bool:
    """Such a grant stops no application."""
    return set((before or {}).get("actions", ())) <= set((after or {}).get("actions", ()))


def describe_rival(action: str, before: Any, after: Any) -> str:
    """Describe any audit event for a caller who may make the same change."""
    text = _describe_change(action, before, after)
    # A form shows this, so `maxSegments` becomes two words. Quoted values stay as they are.
    return re.sub(r'"(?:\\.|[^"\\])*"|(?<=[a-z])([A-Z])(?=[a-z])', _lower_letter, text)


def _lower_letter(match: re.Match[str]) -> str:
    return f" {match[1].lower()}" if match[1] else match[0]


def _describe_change(action: str, before: Any, after: Any) -> str:
    if action in SETTING_ACTIONS:
        return _describe_settings(action, before or {}, after or {}, with_values=True)

    known = RESOURCE_ACTIONS.get(action) or CLUSTER_ACTIONS.get(action)
    title = known.title if known else action.replace(".", ": ").replace("_", " ").capitalize()
    if not (before and after) or action.startswith(("subscription.", "topic.pause")):
        return title  # The values of these are offsets and timestamps.

    names = [name for name in _list_changed_fields(before, after) if name in before or after[name]]
    described = [name + _describe_values(None, before.get(name), after.get(name)) for name in names]
    return ", ".join([title, *described[:MAX_LISTED_FIELDS]])


def _list_changed_fields(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[str]:
    return sorted(name for name in {*before, *after} if before.get(name) != after.get(name))


def _describe_settings(
    action: str, before: Mapping[str, Any], after: Mapping[str, Any], *, with_values: bool
) -> str:
    title = SETTING_ACTIONS[action].title
    names = _list_changed_fields(before, after)

    if names and action.endswith(".quota") and _EXPIRY_FIELDS.issuperset(names):
        title = "Expiry changed"

    described = []
    for name in names[:MAX_LISTED_FIELDS]:
        setting = _DECLARED.get((action, name))
        values = _describe_values(setting, before.get(name), after.get(name)) if with_values else ""
        if setting and not setting.key:  # It is the action's only setting, so the title would repeat it.
            return setting.label + values if values else title
        described.append((setting.label if setting else name) + values)

    more = f" and {len(names) - MAX_LISTED_FIELDS} more" if len(names) > MAX_LISTED_FIELDS else ""
    return f"{title}: {', '.join(described)}{more}" if described else title


def _describe_values(setting: Setting | None, before: Any, after: Any) -> str:
    """The fields of policies and limits have no declaration. The console replaces their JSON with words."""
    if setting is SCHEMA_STRATEGY:  # Its events have Pulsar's word for a value that is not set.
        before, after = (None if value == Strategy.UNDEFINED else value for value in (before, after))

    old, new = (setting.describe(value) if setting else json.dumps(value) for value in (before, after))
    if max(len(old), len(new)) > MAX_VALUE_CHARACTERS:
        return ""
    if before is None:
        return f" set to {new}"
    if after is None:
        return f" no longer {old}"
    return f" from {old} to {new}"
