"""Queries for the rate limits of subscriptions. See docs/design/ordered-delivery.md#rate-limits."""

from collections.abc import Collection

from django.db.models import Exists, OuterRef

from scalable.db import prepared
from scalable.metadata.clock import ClockTimestamp, seconds_from_now
from scalable.models import RateBooking, Subscription

BINDING_SECONDS = 10
"""A limit counts as what holds the rate for this long after a node has had to wait for it."""
IS_AT_RATE_LIMIT = Exists(
    RateBooking.objects.filter(subscription=OuterRef("pk"), waited_at__gt=seconds_from_now(-BINDING_SECONDS))
)

MAX_STALE_SECONDS = 0.125
"""The most that a node books at once while it has not heard of a new limit."""

_BOOK = """
UPDATE scalable_ratebooking AS booking
SET booked_until = greatest(booked_until, clock_timestamp() - make_interval(secs => %(past_seconds)s))
                   + make_interval(secs => CASE
                         WHEN subscription.rate_limit = %(rate)s THEN %(seconds)s::float8
                         ELSE least(%(seconds)s::float8, %(stale_seconds)s::float8) END),
    waited_at = CASE WHEN booked_until > clock_timestamp() THEN clock_timestamp() ELSE waited_at END
FROM scalable_subscription AS subscription
WHERE booking.subscription_id = %(subscription_id)s AND subscription.id = %(subscription_id)s
  AND subscription.rate_limit IS NOT NULL
RETURNING date_part('epoch', booked_until - clock_timestamp())
"""


def write(subscription_id: int, messages_per_second: int | None) -> None:
    """Change or remove the limit of a locked subscription. Bookings at the old rate lapse."""
    Subscription.objects.filter(pk=subscription_id).update(rate_limit=messages_per_second)

    # Replace the row. A booking that waits for it has read the old limit, and must not find the new row.
    RateBooking.objects.filter(pk=subscription_id).delete()
    if messages_per_second is not None:
        RateBooking.objects.create(subscription_id=subscription_id, booked_until=ClockTimestamp())


def list_at_limit(subscription_ids: Collection[int]) -> set[int]:
    """Return those of the subscriptions whose limit holds their rate."""
    rows = Subscription.objects.filter(IS_AT_RATE_LIMIT, pk__in=subscription_ids)
    return set(rows.values_list("pk", flat=True))


def book(subscription_id: int, messages: int, *, messages_per_second: int, past_seconds: float) -> float:
    """Book the next free time for some messages, starting at most `past_seconds` ago.

    `messages_per_second` is the limit for which the node has chosen the number of messages.
    Return the seconds until the end of that time, or 0 if the limit is gone.
    """
    values = {
        "subscription_id": subscription_id,
        "rate": messages_per_second,
        "seconds": messages / messages_per_second,
        "stale_seconds": MAX_STALE_SECONDS,
        "past_seconds": past_seconds,
    }
    rows = prepared.execute(_BOOK, values)
    return float(rows[0][0]) if rows else 0.0
