"""Read and change the thresholds of a namespace, topic or subscription."""

from collections.abc import Mapping

from django.db import transaction

from scalable.domain.access import Subject
from scalable.domain.diagnosis.problems import Thresholds
from scalable.domain.names import SettingScope, TopicName
from scalable.metadata import subscriptions
from scalable.metadata.configuration import overrides
from scalable.services import audit
from scalable.services.quotas import to_json
from scalable.services.subscriptions.access import access_subscription


def get_thresholds(*, scope: SettingScope) -> tuple[Mapping[str, int], Mapping[str, int], Thresholds]:
    """Return the scope's own values, those of a topic's namespace, and those in effect.

    Raises TopicNotFound or NamespaceNotFound.
    """
    stored = overrides.read(scope, "thresholds")
    inherited = stored.namespace if stored.level == "topic" else None
    return stored.own or {}, inherited or {}, Thresholds.resolve(stored.topic, stored.namespace)


@transaction.atomic
def set_threshold(*, scope: SettingScope, key: str, value: int | None) -> None:
    """Store a validated threshold. None inherits. Raises TopicNotFound or NamespaceNotFound."""
    stored = overrides.lock(scope, "thresholds")
    before = stored.own or {}
    after = _replace(before, key, value)

    audit.record(f"{stored.level}.thresholds", scope, before=to_json(before), after=to_json(after))
    overrides.write(stored, after or None)


@transaction.atomic
def set_subscription_threshold(
    *, name: TopicName, subscription: str, key: str, value: int | None, subject: Subject
) -> None:
    """Like `set_threshold`. Raises SubscriptionNotFound or SubscriptionForbidden."""
    record = access_subscription(name, subscription, subject, lock=True)

    before = subscriptions.read_thresholds(record.subscription_id)
    after = _replace(before, key, value)

    target = f"{name}/subscriptions/{subscription}"
    audit.record("subscription.thresholds", target, before=to_json(before), after=to_json(after))
    subscriptions.write_thresholds(record.subscription_id, after or None)


def _replace(stored: Mapping[str, int], key: str, value: int | None) -> dict[str, int]:
    return {name: threshold for name, threshold in {**stored, key: value}.items() if threshold is not None}
