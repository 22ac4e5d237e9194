"""What a topic's administrator sees of the audit log, and the changes that restore earlier values."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from scalable.domain.configuration.changes import Change, parse_scope
from scalable.domain.configuration.descriptions import RESOURCE_ACTIONS, SETTING_ACTIONS, describe_event
from scalable.domain.configuration.settings import CHANGEABLE, GRANT, Setting
from scalable.domain.configuration.values import Fields
from scalable.domain.names import TOPIC_SCHEME, SettingScope
from scalable.domain.schemas import Strategy

_RECORDED = [
    (f"{level}.{setting.action}", setting)
    for setting in CHANGEABLE.values()
    for level in setting.levels
    if setting.action
]
"""Each audit action with each setting whose values it records."""
_TITLES = {
    "producer.delete": "Producer's state deleted",
    "schema.import": "Schemas imported",
    "schema.prune": "Deleted schemas erased",
    "subscription.cancel_jobs": "Jobs cancelled",
    "subscription.create": "Subscription created",
    "subscription.dead_letter_jobs": "Jobs kept as dead letters",
    "subscription.dead_letter_key": "Blocked message kept as a dead letter",
    "subscription.delete": "Subscription deleted",
    "subscription.disconnect": "Consumer disconnected",
    "subscription.expire": "Subscription expired",
    "subscription.redrive": "Dead letters redriven",
    "subscription.release_key": "Blocked key released",
    "subscription.retry_keys": "Failed keys retried",
    "subscription.run_jobs": "Jobs run early",
    "subscription.skip": "Messages skipped",
    "topic.create": "Topic created",
    "topic.discard_dead_letters": "Dead letters discarded",
    "topic.skip_corrupt_batch": "Corrupt batch skipped",
    "topic.skip_lost_batches": "Lost batches skipped",
}

TOPIC_ACTIONS = sorted({*RESOURCE_ACTIONS, *_TITLES, *dict(_RECORDED), "grant.set", "grant.remove"})
INHERITED_ACTIONS = sorted(
    {action for action, setting in _RECORDED if action.startswith("namespace.") and "topic" in setting.levels}
)
NAMESPACE_ACTIONS = sorted(
    {*INHERITED_ACTIONS, *(action for action in SETTING_ACTIONS if action.startswith("namespace."))}
)


@dataclass(frozen=True, slots=True)
class PastChange:
    """An audit event in words. `restore` brings back the values that it replaced."""

    scope: SettingScope
    subscription: str | None
    text: str
    restore: list[Change]


def explain(
    action: str, target: str, before: Mapping[str, Any], after: Mapping[str, Any], *, incarnation: int | None
) -> PastChange:
    """Explain an event with one of `TOPIC_ACTIONS`, on the topic with this incarnation or its namespace.

    Without an incarnation, the event is about a namespace.
    """
    # The target can go on with `/subscriptions/NAME` or `/permissions/ROLE`.
    depth = 2 if incarnation is None else 3
    parts = target.removeprefix(TOPIC_SCHEME).split("/", depth + 1)
    scope = parse_scope("/".join(parts[:depth]))
    subscription = parts[-1] if action.startswith("subscription.") else None
    role = parts[-1] if action.startswith("grant.") else None
    expected = None if action.startswith("namespace.") else incarnation

    settings = [GRANT] if role else [setting for recorded, setting in _RECORDED if recorded == action]
    restore = []
    for setting in settings:
        old = _read(setting, before)
        is_settable = old is not None or setting.is_removable  # A subscription cannot lose its last role.
        if is_settable and old != _read(setting, after):
            restore.append(
                Change(scope, setting, old, subscription=subscription, role=role, incarnation=expected)
            )

    if settings and action not in SETTING_ACTIONS and (role or subscription):
        (setting,) = settings
        label = f"{setting.label} of {role}" if role else setting.label
        old_text, new_text = (setting.describe(_read(setting, recorded)) for recorded in (before, after))
        text = f"{label} from {old_text} to {new_text}"
    else:
        text = _describe(action, target, before, after)
    return PastChange(scope, subscription, text, restore)


def _read(setting: Setting, recorded: Mapping[str, Any]) -> Any:
    if isinstance(setting.type, Fields):
        return {key: value for key, value in recorded.items() if key not in setting.type.kept} or None

    value = recorded.get(setting.field)
    return None if value in (Strategy.UNDEFINED, []) else value


def _describe(action: str, target: str, before: Mapping[str, Any], after: Mapping[str, Any]) -> str:
    if action == "subscription.redrive" and "redriven" in after:
        count = after["redriven"]
        return f"{count:,} dead letter{'' if count == 1 else 's'} redriven"
    if action == "subscription.skip" and "offset" in after:
        return f"Message {after['segmentId']}:{after['offset']} skipped"
    if action in _TITLES:
        return _TITLES[action]
    return describe_event(
        action, target, at_ms=0, actor="", before=before, after=after, may_read_audit=True
    ).text
