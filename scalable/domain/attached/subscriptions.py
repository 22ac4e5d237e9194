"""What a user's change does to a subscription in Pulsar, and whether Pulsar has made it."""

import re
from collections.abc import Collection, Iterable, Iterator

from scalable.domain.attached.topics import (
    OWN_SUBSCRIPTION_PREFIX,
    RemoteStats,
    RemoteSubscription,
    user_subscriptions,
)
from scalable.domain.errors import InvalidName
from scalable.domain.names import validate_part
from scalable.domain.topics import Layout, Segment

MAX_NAMED_CLIENTS = 3
NO_UNDO = "The figures are estimates, in entries, each of which can be a batch. Pulsar has no undo."

_SENDABLE_NAME = re.compile(r"[\w.:=@,-]+", re.ASCII)


def is_sendable(subscription: str) -> bool:
    """Return whether a subscription's name may be part of a request to Pulsar, or of a command for it.

    Brokers pass the name on to each other, and can then take other characters for a part of the URL.
    """
    return _SENDABLE_NAME.fullmatch(subscription) is not None and subscription not in {".", ".."}


def validate_subscription(name: str) -> str:
    """Return a subscription's name if it `is_sendable`, whoever has chosen it. Raises InvalidName."""
    if not is_sendable(validate_part(name, "subscription")):
        problem = (
            "Pulsar's brokers could take it for another name, so this server sends only names of ASCII"
            " letters, digits and the characters -_.:=@,"
        )
        raise InvalidName(field="subscription", value=name, problem=problem)
    return name


def check_not_reserved(name: str) -> None:
    """Raise InvalidName if users may not create a subscription with this name."""
    if name.startswith(OWN_SUBSCRIPTION_PREFIX):
        problem = f"names that begin with '{OWN_SUBSCRIPTION_PREFIX}' are reserved for this server's own use"
        raise InvalidName(field="subscription", value=name, problem=problem)


def describe_consumers(subscriptions: Iterable[RemoteSubscription]) -> str:
    """Name the consumers, or return "" if there are none."""
    return _name_some(_list_consumers(subscriptions))


def describe_clients(stats: RemoteStats) -> str:
    """Name a topic's consumers and producers, or return "". This server's own readers do not count."""
    subscriptions = user_subscriptions(stats).values()
    producers = [f"producer {producer.producer_name}" for producer in stats.producers]
    return _name_some([*_list_consumers(subscriptions), *producers])


def _list_consumers(subscriptions: Iterable[RemoteSubscription]) -> Iterator[str]:
    for subscription in subscriptions:
        yield from (f"consumer {consumer.consumer_name}" for consumer in subscription.consumers)


def _name_some(clients: Iterable[str]) -> str:
    distinct = sorted(set(clients))
    named = ", ".join(distinct[:MAX_NAMED_CLIENTS])
    other_count = len(distinct) - MAX_NAMED_CLIENTS
    return f"{named} and {other_count} more" if other_count > 0 else named


# Moves. A `time_ms` of None stands for the end, to which clearing a backlog moves.


def is_passed(segment: Segment, time_ms: int | None) -> bool:
    """Return whether Pulsar moves a cursor to the end of this segment."""
    return time_ms is None or (not segment.is_active and segment.sealed_at_ms <= time_ms)


def may_skip(
    subscription: RemoteSubscription, layout: Layout, time_ms: int | None, *, partition_ids: Collection[int]
) -> bool:
    """Return whether a move can pass messages that are not acknowledged. Pulsar does not tell their times.

    `partition_ids` are the old partitions of a migrated topic. Their creation time is that of the migration,
    so their messages can have any earlier time.
    """
    if time_ms is None:
        return True

    for segment_id, cursor in subscription.segments.items():
        earliest_ms = 0 if segment_id in partition_ids else layout.segments[segment_id].created_at_ms
        if cursor.msg_backlog > 0 and earliest_ms < time_ms:
            return True
    return False


def list_replayed(layout: Layout, time_ms: int | None) -> list[Segment]:
    """Return the segments that can have messages from this time on."""
    return [segment for _, segment in sorted(layout.segments.items()) if not is_passed(segment, time_ms)]


def has_pruned_child(segment: Segment, layout: Layout) -> bool:
    """Return whether Pulsar has lost the path from a sealed segment to some of its keys' later segments."""
    if segment.is_active:
        return False

    children = [layout.segments[child_id] for child_id in segment.child_ids if child_id in layout.segments]
    return sum(child.hash_range.size for child in children) < segment.hash_range.size


def find_unmoved(
    subscription: str, time_ms: int | None, *, before: RemoteStats, after: RemoteStats, layout: Layout
) -> list[int]:
    """Return the segments that should have no backlog after a move, but have kept all of theirs."""
    # New messages could explain the backlog of an active segment.
    is_quiet = before.storage_size == after.storage_size
    old_cursors = before.subscriptions[subscription].segments

    unmoved_ids = []
    for segment_id, cursor in sorted(after.subscriptions[subscription].segments.items()):
        if segment_id not in old_cursors:
            continue

        segment = layout.segments[segment_id]
        has_kept_backlog = 0 < old_cursors[segment_id].msg_backlog <= cursor.msg_backlog
        if has_kept_backlog and is_passed(segment, time_ms) and (is_quiet or not segment.is_active):
            unmoved_ids.append(segment_id)
    return unmoved_ids
