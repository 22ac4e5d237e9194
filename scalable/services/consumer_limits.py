"""Change the minimum and the maximum of suggested consumers, for a namespace, topic or subscription."""

from collections.abc import Mapping

from django.db import transaction

from scalable.domain.access import Subject
from scalable.domain.names import SettingScope, TopicName
from scalable.metadata import sizing
from scalable.metadata.configuration import overrides
from scalable.services import audit
from scalable.services.quotas import to_json
from scalable.services.subscriptions.access import access_subscription


@transaction.atomic
def set_limit(*, scope: SettingScope, key: str, value: int | None) -> None:
    """Store a validated limit. None inherits. Raises TopicNotFound or NamespaceNotFound."""
    stored = overrides.lock(scope, "consumer_limits")
    before = stored.own or {}
    after = _replace(before, key, value)

    audit.record(f"{stored.level}.consumer_limits", scope, before=to_json(before), after=to_json(after))
    overrides.write(stored, after or None)
    sizing.resize_on_commit(stored.level, stored.key)


@transaction.atomic
def set_subscription_limit(
    *, name: TopicName, subscription: str, key: str, value: int | None, subject: Subject
) -> None:
    """Like `set_limit`. Raises SubscriptionNotFound or SubscriptionForbidden."""
    record = access_subscription(name, subscription, subject, lock=True)

    before = sizing.read_own_limits(record.subscription_id)
    after = _replace(before, key, value)

    target = f"{name}/subscriptions/{subscription}"
    audit.record("subscription.consumer_limits", target, before=to_json(before), after=to_json(after))
    sizing.write_own_limits(record.subscription_id, after or None)
    sizing.resize_on_commit("topic", record.incarnation)


def _replace(stored: Mapping[str, int], key: str, value: int | None) -> dict[str, int]:
    return {name: limit for name, limit in {**stored, key: value}.items() if limit is not None}
