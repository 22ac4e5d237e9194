"""Describe the changes of layouts and settings that may explain a problem."""

import json
from collections.abc import Mapping
from typing import Any, Literal, NamedTuple

from scalable.domain.names import TOPIC_SCHEME

ChangeKind = Literal["layout", "configuration"]

MAX_LISTED_FIELDS = 3
MAX_VALUE_CHARACTERS = 40

_SETTINGS = {
    "policy": "Autoscaling policy changed",
    "quota": "Quota changed",
    "retention": "Retention changed",
    "schema_strategy": "Schema strategy changed",
    "session_grace": "Session grace changed",
    "storage": "Storage policy changed",
    "thresholds": "Problem thresholds changed",
}
SETTING_ACTIONS = {
    **{f"{level}.{name}": text for level in ("topic", "namespace") for name, text in _SETTINGS.items()},
    "namespace.auto_create_topics": "Automatic creation of topics changed",
    "namespace.deduplication": "Deduplication changed",
    "namespace.limits": "Limits changed",
}
"""The audit actions that record the old and the new fields of a setting."""
RESOURCE_ACTIONS = {
    **SETTING_ACTIONS,
    "replication.enable": "Replication enabled",
    "replication.pause": "Replication paused",
    "replication.remove": "Replication removed",
    "replication.resume": "Replication resumed",
    "schema.delete": "Schemas deleted",
    "schema.register": "New schema version",
    "subscription.clear_backlog": "Backlog cleared",
    "subscription.exclusive": "Sharing of segments changed",
    "subscription.pause": "Subscription paused",
    "subscription.resume": "Subscription resumed",
    "subscription.seek": "Subscription reset",
    "subscription.type": "Subscription type changed",
    "subscription.undo": "Reset or clearing undone",
    "topic.properties": "Properties changed",
}
"""The audit actions on a topic or namespace whose results a role with `lookup` there can read."""
CLUSTER_ACTIONS = {
    "grant.remove": "Grant removed",
    "grant.set": "Grant changed",
    "peer.delete": "Peer deleted",
    "peer.set": "Peer changed",
    "schedule.pause": "Periodic task paused",
    "schedule.resume": "Periodic task resumed",
    "tenant.limits": "Tenant's limits changed",
    "token.revoke": "Token revoked",
}
"""The audit actions that only a superuser sees."""


class Change(NamedTuple):
    """`resource` is a topic or namespace, or empty for the cluster. `actor` is None if it is concealed."""

    at_ms: int
    kind: ChangeKind
    action: str
    resource: str
    subscription: str | None
    text: str
    actor: str | None


def describe_event(
    action: str, target: str, *, at_ms: int, actor: str, before: Any, after: Any, may_read_audit: bool
) -> Change:
    """Describe an audit event. Without `may_read_audit`, it has neither the actor nor any value."""
    shown_actor = actor if may_read_audit else None
    path = target.removeprefix(TOPIC_SCHEME)
    if action in CLUSTER_ACTIONS:
        text = f"{CLUSTER_ACTIONS[action]}: {path}"
        return Change(at_ms, "configuration", action, "", None, text, shown_actor)

    # A subscription's target is `tenant/namespace/topic/subscriptions/name`, and its name can have slashes.
    parts = path.split("/", 4)
    subscription = parts[4] if action.startswith("subscription.") else None

    text = RESOURCE_ACTIONS[action]
    if action in SETTING_ACTIONS:
        fields = _describe_fields(before or {}, after or {}, with_values=may_read_audit)
        text = f"{text}: {fields}" if fields else text
    return Change(at_ms, "configuration", action, "/".join(parts[:3]), subscription, text, shown_actor)


def _describe_fields(before: Mapping[str, Any], after: Mapping[str, Any], *, with_values: bool) -> str:
    names = sorted(name for name in {*before, *after} if before.get(name) != after.get(name))

    described = [
        _describe_field(name, before.get(name), after.get(name)) if with_values else name
        for name in names[:MAX_LISTED_FIELDS]
    ]

    more = f" and {len(names) - MAX_LISTED_FIELDS} more" if len(names) > MAX_LISTED_FIELDS else ""
    return ", ".join(described) + more


def _describe_field(name: str, before: Any, after: Any) -> str:
    old = json.dumps(before)
    new = json.dumps(after)
    if max(len(old), len(new)) > MAX_VALUE_CHARACTERS:
        return name
    if before is None:
        return f"{name} set to {new}"
    if after is None:
        return f"{name} no longer {old}"
    return f"{name} from {old} to {new}"
