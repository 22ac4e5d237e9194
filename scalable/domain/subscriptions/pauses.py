"""Paused subscriptions, and what a pause can cost. See docs/design/ordered-delivery.md#pauses."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal, NamedTuple

from scalable.domain.pause_requests import OverlapCode
from scalable.domain.quotas import Quota

WarningCode = Literal[
    "messages_expire",
    "messages_dropped",
    "producers_rejected",
    "not_retained",
    "local",
    "prefetched",
    OverlapCode,
]


class Pause(NamedTuple):
    """A pause without `until_ms` lasts until someone resumes the subscription. `actor` is a role."""

    since_ms: int
    until_ms: int | None
    actor: str


class PauseWarning(NamedTuple):
    code: WarningCode
    message: str


@dataclass(frozen=True, slots=True, kw_only=True)
class PausePlan:
    """A pause that has not begun, and the state of its subscription.

    Attributes:
        duration_seconds: None if the pause has no end.
        lag_seconds: The age of the oldest unacknowledged message.
        shared_room_bytes: The space that is left in the namespace and the tenant, if either has a limit.
        holds_pruning: Whether the subscription keeps retention from deleting its unread messages.
        prefetched_messages: How many messages the consumers that cannot be told of a pause may hold, or None
            if that is unknown.
    """

    duration_seconds: float | None
    quota: Quota
    lag_seconds: float
    backlog_bytes: int
    byte_rate_in: float
    shared_room_bytes: int | None
    holds_pruning: bool
    is_replicated: bool
    prefetched_messages: int | None


def find_warnings(plan: PausePlan) -> Iterator[PauseWarning]:
    """Yield the limits that a pause would reach at the current rates. Without an end, it reaches all."""
    ttl_seconds = plan.quota.message_ttl_seconds
    if ttl_seconds is not None:
        seconds = ttl_seconds - plan.lag_seconds
        if _outlasts(plan, seconds):
            message = f"The topic's message TTL deletes unread messages{_describe_start(seconds)}."
            yield PauseWarning("messages_expire", message)

    if plan.holds_pruning:
        yield from _check_quotas(plan)
    else:
        yield PauseWarning(
            "not_retained", "The subscription retains no messages, so retention can delete unread ones."
        )

    if plan.is_replicated:
        yield PauseWarning("local", "The pause applies only here. Consumers on the topic's peers continue.")

    if plan.prefetched_messages != 0:
        yield PauseWarning("prefetched", _describe_prefetched(plan.prefetched_messages))


def _describe_prefetched(count: int | None) -> str:
    if count is None:
        return (
            "Consumers may go on with the messages that they have prefetched."
            " Their number is unknown until every node has counted them."
        )

    messages = "1 message" if count == 1 else f"{count:,} messages"
    return (
        f"Clients that ignore pauses, such as Pulsar's, are connected, and may still hold up to {messages}."
        " They process those during the pause, unless you stop them."
    )


def _check_quotas(plan: PausePlan) -> Iterator[PauseWarning]:
    # A full topic deletes its acknowledged messages first, so only the backlog counts for its storage quota.
    if plan.quota.limits_topic_size:
        seconds = _seconds_to_fill(plan, plan.quota.smallest_limit_bytes - plan.backlog_bytes)
        if _outlasts(plan, seconds):
            cause = f"The backlog fills the topic's quota{_describe_start(seconds)}."
            if plan.quota.action == "reject":
                yield PauseWarning("producers_rejected", f"{cause} Producers are then rejected.")
            else:
                yield PauseWarning("messages_dropped", f"{cause} The oldest messages are then dropped.")

    # This gives no time, from which a role with one topic could work out the size of its tenant.
    if plan.shared_room_bytes is not None and _outlasts(plan, _seconds_to_fill(plan, plan.shared_room_bytes)):
        yield PauseWarning(
            "producers_rejected",
            "The backlog can fill the storage quota of the namespace or tenant."
            " The producers of all its topics are then rejected.",
        )


def _seconds_to_fill(plan: PausePlan, room_bytes: int) -> float | None:
    """Return when the room is used up at the current rate, or None if no messages are arriving."""
    if room_bytes <= 0:
        return 0
    return room_bytes / plan.byte_rate_in if plan.byte_rate_in else None


def _outlasts(plan: PausePlan, seconds: float | None) -> bool:
    if plan.duration_seconds is None:
        return True
    return seconds is not None and plan.duration_seconds >= seconds


def _describe_start(seconds: float | None) -> str:
    if seconds is None:
        return " if enough messages arrive"
    for unit, unit_seconds in (("days", 86_400), ("hours", 3_600), ("minutes", 60)):
        if seconds >= 2 * unit_seconds:
            return f" in about {round(seconds / unit_seconds):,} {unit}"
    return " within two minutes"
