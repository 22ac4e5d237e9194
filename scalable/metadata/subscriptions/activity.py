"""Track since when a subscription has had no consumer.

The expiry sweep starts the clock. Every consumer that connects resets it, however briefly it stays.
So does a seek or skip, because REST clients can consume that way without connecting.
"""

from scalable.metadata.clock import ClockTimestamp, optional_milliseconds
from scalable.models import Subscription


def mark_active(subscription_id: int) -> None:
    Subscription.objects.filter(pk=subscription_id, idle_since__isnull=False).update(idle_since=None)


def mark_idle(subscription_id: int) -> None:
    Subscription.objects.filter(pk=subscription_id, idle_since=None).update(idle_since=ClockTimestamp())


def idle_since_ms(subscription_id: int) -> int | None:
    rows = Subscription.objects.filter(pk=subscription_id)
    return optional_milliseconds(rows.values_list("idle_since", flat=True).first())
