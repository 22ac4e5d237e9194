"""Limit the rate of a subscription's deliveries. See docs/design/ordered-delivery.md#rate-limits."""

from django.db import transaction

from scalable import events
from scalable.domain.access import Subject
from scalable.domain.errors import InvalidParameter
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.actions import find_own_reader
from scalable.metadata import pauses as pause_metadata
from scalable.metadata import rate_limits, subscriptions
from scalable.metadata.stats_schedule import schedule_measurement_on_commit
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services import audit
from scalable.services.subscriptions.access import access_subscription


@transaction.atomic
def set_limit(
    *, name: TopicName, subscription: str, messages_per_second: int | None, subject: Subject
) -> int:
    """Set the limit, or remove it with None. Return the version for `pauses.is_confirmed`.

    Raises the errors of `check_limit`.
    """
    locked = access_subscription(name, subscription, subject, lock=True)
    if messages_per_second is not None:
        _require_limitable(name, locked)

    if messages_per_second != locked.rate_limit:
        rate_limits.write(locked.subscription_id, messages_per_second)
        audit.record(
            "subscription.rate_limit",
            f"{name}/subscriptions/{subscription}",
            before={"messagesPerSecond": locked.rate_limit},
            after={"messagesPerSecond": messages_per_second},
        )
        schedule_measurement_on_commit(locked.incarnation)

    events.publish(events.PausesChanged())
    return pause_metadata.increment_version()


def check_limit(*, name: TopicName, subscription: str, subject: Subject) -> SubscriptionRecord:
    """Return the subscription if `set_limit` would accept a limit.

    Raises TopicNotFound, InvalidName, SubscriptionNotFound, SubscriptionForbidden, SubscriptionReserved or
    InvalidParameter.
    """
    record = access_subscription(name, subscription, subject)
    _require_limitable(name, record)
    return record


def _require_limitable(name: TopicName, subscription: SubscriptionRecord) -> None:
    engine = subscriptions.find_job_engine(subscription.subscription_id)
    if reader := find_own_reader(name.tenant, subscription.name, engine):
        raise InvalidParameter(parameter="subscription", value=subscription.name, problem=reader.problem)
