"""Limit the rate of a subscription's deliveries. See docs/design/ordered-delivery.md#rate-limits."""

from django.db import transaction

from scalable import events
from scalable.domain.access import Subject
from scalable.domain.errors import InvalidParameter
from scalable.domain.names import TopicName
from scalable.domain.subscription_actions import find_own_reader
from scalable.metadata import pauses, rate_limits, subscriptions
from scalable.metadata.stats_schedule import schedule_measurement_on_commit
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services import audit
from scalable.services.subscriptions.access import access_subscription


@transaction.atomic
def set_limit(
    *, name: TopicName, subscription: str, messages_per_second: int | None, subject: Subject
) -> None:
    """None removes the limit. Raises InvalidParameter or an error of `access_subscription`."""
    locked = access_subscription(name, subscription, subject, lock=True)
    if messages_per_second is not None:
        require_limitable(name, subscription, locked)

    rate_limits.write(locked.subscription_id, messages_per_second)
    audit.record(
        "subscription.rate_limit",
        f"{name}/subscriptions/{subscription}",
        before={"messagesPerSecond": locked.rate_limit},
        after={"messagesPerSecond": messages_per_second},
    )
    schedule_measurement_on_commit(locked.incarnation)

    # The nodes learn of limits together with the pauses.
    events.publish(events.PausesChanged())
    pauses.increment_version()


def require_limitable(name: TopicName, subscription: str, record: SubscriptionRecord | None) -> None:
    """`record` is None for a subscription that is yet to be created. Raises InvalidParameter."""
    engine = subscriptions.find_job_engine(record.subscription_id) if record else None
    if reader := find_own_reader(name.tenant, subscription, engine):
        raise InvalidParameter(parameter="subscription", value=subscription, problem=reader.problem)
