"""Work out how far behind the subscriptions of attached topics are. See docs/design/attached-clusters.md.

By default, Pulsar does not say how old a backlog is. Each poll therefore *follows* the backlog of every
subscription in every segment. If a backlog lasts, the poller *inspects* the segment, by reading the segment's
own stats. Together, they give a lower bound of the lag, or the broker's own figure if it has one.
"""

from collections.abc import Mapping
from itertools import islice
from typing import Annotated, NamedTuple

from msgspec import Meta, Struct
from msgspec.structs import force_setattr, replace

from scalable.domain.names import strip_segment_suffix
from scalable.domain.subscriptions.lag import Cause
from scalable.domain.untrusted import Amount, Rate, clean_fields, clean_keys

FIRST_INSPECTION_MS = 15_000
INSPECTION_INTERVAL_MS = 25_000
MAX_INSPECTION_INTERVAL_MS = 600_000
"""A backlog that neither changes nor has consumers only gets older, and is inspected less and less often."""
BROKER_DELAY_MS = 90_000
"""A broker refreshes its rates and ages every 60 seconds, so they say nothing about a shorter lag."""
MAX_MARKS = 16
MAX_HOLDERS = 50


class _Struct(Struct, frozen=True, rename="camel", omit_defaults=True):
    pass


# A segment's stats in Pulsar


class CursorConsumer(_Struct, frozen=True):
    consumer_name: str = ""
    available_permits: int = 0
    unacked_messages: int = 0
    blocked_consumer_on_unacked_msgs: bool = False
    last_acked_time: str | None = None

    def __post_init__(self) -> None:
        clean_fields(self, "consumer_name", "last_acked_time")


class RemoteCursor(_Struct, frozen=True):
    """A subscription in one segment. `backlog_size` has all bytes from its oldest unacknowledged entry on."""

    type: str | None = None
    msg_backlog: int = 0
    backlog_size: Amount = 0
    unacked_messages: int = 0
    oldest_backlog_message_age_seconds: Annotated[int, Meta(le=10**10)] = -1
    blocked_subscription_on_unacked_msgs: bool = False
    last_acked_time: str | None = None
    consumers: tuple[CursorConsumer, ...] = ()

    def __post_init__(self) -> None:
        clean_fields(self, "last_acked_time")

    @property
    def withholds_messages(self) -> bool:
        """Whether the broker keeps entries from a queue's consumers although all of them ask for more.

        Such entries are usually delayed. They count as backlog, but nobody is behind on them.
        """
        if self.type != "Shared" or self.blocked_subscription_on_unacked_msgs or not self.consumers:
            return False

        has_room = all(
            consumer.available_permits > 0 and not consumer.blocked_consumer_on_unacked_msgs
            for consumer in self.consumers
        )
        return has_room and self.msg_backlog > self.unacked_messages

    def list_holders(self) -> dict[str, str | None]:
        """Return when each consumer that has unacknowledged messages last acknowledged one."""
        # Pulsar does not count the unacknowledged messages of a segment's sole consumer.
        is_counted = self.type in {"Shared", "Key_Shared"}
        holders = (consumer for consumer in self.consumers if consumer.unacked_messages or not is_counted)
        return {
            strip_segment_suffix(consumer.consumer_name): consumer.last_acked_time
            for consumer in islice(holders, MAX_HOLDERS)
        }


class RemoteSegmentStats(_Struct, frozen=True):
    byte_rate_in: Rate = 0
    subscriptions: dict[str, RemoteCursor] = {}

    def __post_init__(self) -> None:
        force_setattr(self, "subscriptions", clean_keys(self.subscriptions))


# What the polls remember


class Mark(NamedTuple):
    """Of the backlog that there was at `at_ms`, `remaining_bytes` still wait."""

    at_ms: int
    remaining_bytes: int


class Inspection(_Struct, frozen=True):
    """The last inspection of a backlog, and how it compares with the one before.

    The broker's times of acknowledgements are only compared for equality, so its clock does not matter.

    Attributes:
        age_ms: The broker's age of the oldest entry, if it has one that can be trusted.
        holders: See `RemoteCursor.list_holders`.
        stalled: The holders that have acknowledged nothing since the inspection before.
        is_idle: Whether the consumers had nothing to do, because all messages were withheld.
        withheld_messages: What this inspection saw. One sighting can be a message on its way to a consumer.
        has_delays: What the last two inspections that agreed have seen.
    """

    at_ms: int
    backlog_bytes: int
    growth_bytes: int = 0
    age_ms: int | None = None
    marks: tuple[Mark, ...] = ()
    last_acked_time: str | None = None
    holders: dict[str, str | None] = {}
    stalled: tuple[str, ...] = ()
    is_idle: bool = False
    withheld_messages: bool = False
    has_delays: bool = False


class Wait(_Struct, frozen=True):
    """A subscription's backlog in one segment. It ends when a poll or an inspection finds no backlog.

    No message has been acknowledged since `still_since_ms`, if that is set. The number of entries last fell
    at `fell_at_ms`.
    """

    entries: int
    inspect_at_ms: int
    still_since_ms: int | None = None
    fell_at_ms: int = 0
    inspection: Inspection | None = None


Waits = dict[str, dict[int, Wait]]
"""The backlogs of a topic, by subscription and segment id."""


def follow_backlog(previous: Wait | None, entries: int, *, has_consumers: bool, at_ms: int) -> Wait:
    """Add a poll that found a backlog. The result equals `previous` while nothing happens."""
    wait = previous or Wait(entries, inspect_at_ms=at_ms + FIRST_INSPECTION_MS)

    if wait.inspection and (has_consumers or entries != wait.entries):
        due_at_ms = wait.inspection.at_ms + INSPECTION_INTERVAL_MS
        wait = replace(wait, inspect_at_ms=min(wait.inspect_at_ms, due_at_ms))
    if entries < wait.entries:
        wait = replace(wait, still_since_ms=None, fell_at_ms=at_ms)
    if not has_consumers and wait.still_since_ms is None:
        wait = replace(wait, still_since_ms=at_ms)
    return replace(wait, entries=entries)


def list_due_segments(waits: Waits, *, now_ms: int) -> list[int]:
    """Return the segments to inspect, the most overdue first."""
    due = sorted(
        (wait.inspect_at_ms, segment_id)
        for by_segment in waits.values()
        for segment_id, wait in by_segment.items()
        if wait.inspect_at_ms <= now_ms
    )
    return list(dict.fromkeys(segment_id for _, segment_id in due))


def next_inspection_ms(waits: Waits) -> int | None:
    times_ms = (wait.inspect_at_ms for by_segment in waits.values() for wait in by_segment.values())
    return min(times_ms, default=None)


def add_inspection(waits: Waits, segment_id: int, stats: RemoteSegmentStats | None, *, at_ms: int) -> Waits:
    """Add a segment's stats to the backlogs that are due. None means that the stats could not be read."""
    updated: Waits = {}
    for name, by_segment in waits.items():
        updated[name] = dict(by_segment)
        wait = by_segment.get(segment_id)
        if wait is None or wait.inspect_at_ms > at_ms:
            continue

        if stats is None:
            updated[name][segment_id] = replace(wait, inspect_at_ms=at_ms + INSPECTION_INTERVAL_MS)
        elif (cursor := stats.subscriptions.get(name)) and cursor.msg_backlog > 0:
            updated[name][segment_id] = _inspect(wait, cursor, stats.byte_rate_in, at_ms)
        else:
            del updated[name][segment_id]
    return updated


def _inspect(wait: Wait, cursor: RemoteCursor, byte_rate_in: float, at_ms: int) -> Wait:
    previous = wait.inspection
    withheld_messages = cursor.withholds_messages
    holders = cursor.list_holders()
    age_ms = cursor.oldest_backlog_message_age_seconds * 1000

    current = Inspection(
        at_ms=at_ms,
        backlog_bytes=cursor.backlog_size,
        age_ms=age_ms if age_ms >= BROKER_DELAY_MS else None,
        marks=(Mark(at_ms, cursor.backlog_size),),
        last_acked_time=cursor.last_acked_time,
        holders=holders,
        is_idle=withheld_messages and not cursor.unacked_messages,
        withheld_messages=withheld_messages,
        has_delays=withheld_messages,
    )
    if previous:
        stalled = (
            name for name, acked_time in holders.items() if previous.holders.get(name, "") == acked_time
        )
        is_confirmed = withheld_messages == previous.withheld_messages
        current = replace(
            current,
            growth_bytes=current.backlog_bytes - previous.backlog_bytes,
            marks=_move_marks(previous, current, byte_rate_in),
            stalled=tuple(stalled),
            has_delays=withheld_messages if is_confirmed else previous.has_delays,
        )

    if not cursor.consumers:
        still_since_ms = wait.still_since_ms or at_ms
    elif previous and previous.at_ms >= wait.fell_at_ms and _stood_still(previous, current):
        still_since_ms = wait.still_since_ms or previous.at_ms
    else:
        still_since_ms = None

    unread_ms = 0 if cursor.consumers else at_ms - (still_since_ms or at_ms)
    interval_ms = min(max(INSPECTION_INTERVAL_MS, unread_ms), MAX_INSPECTION_INTERVAL_MS)
    return replace(wait, inspect_at_ms=at_ms + interval_ms, still_since_ms=still_since_ms, inspection=current)


def _stood_still(previous: Inspection, current: Inspection) -> bool:
    # The broker forgets the time when the consumer that acknowledged disconnects.
    has_acknowledged = current.last_acked_time not in {None, previous.last_acked_time}
    return not (has_acknowledged or previous.is_idle or current.is_idle)


def _move_marks(previous: Inspection, current: Inspection, byte_rate_in: float) -> tuple[Mark, ...]:
    """Subtract what has left the backlog from each mark, and add a mark for the present backlog.

    Marks count bytes, because Pulsar's backlogs count entries whereas its other rates count messages.
    """
    arrived_bytes = byte_rate_in * (current.at_ms - previous.at_ms) / 1000
    left_bytes = max(0, round(previous.backlog_bytes + arrived_bytes - current.backlog_bytes))
    marks = [
        Mark(at_ms, remaining_bytes - left_bytes)
        for at_ms, remaining_bytes in previous.marks
        if remaining_bytes > left_bytes
    ]
    if not marks or marks[-1].remaining_bytes < current.backlog_bytes:
        marks.append(Mark(current.at_ms, current.backlog_bytes))

    if len(marks) > MAX_MARKS:
        inner_indexes = range(1, len(marks) - 1)
        del marks[min(inner_indexes, key=lambda index: marks[index + 1].at_ms - marks[index - 1].at_ms)]
    return tuple(marks)


# Lag


class AttachedLag(NamedTuple):
    """Unless `is_exact` is set, the oldest message has waited for at least `lag_ms`, and perhaps longer."""

    lag_ms: int
    is_exact: bool


def measure_lag(by_segment: Mapping[int, Wait], *, now_ms: int) -> AttachedLag:
    """Return the lag of a subscription, given its backlogs by segment id."""
    lags = [_measure_segment(wait, now_ms) for wait in by_segment.values()]
    return max(lags, default=AttachedLag(0, is_exact=True))


def _measure_segment(wait: Wait, now_ms: int) -> AttachedLag:
    still_ms = 0 if wait.still_since_ms is None else max(0, now_ms - wait.still_since_ms)
    inspection = wait.inspection
    if inspection is None or inspection.has_delays:
        return AttachedLag(still_ms, is_exact=False)

    # The oldest message has become older since the inspection only if it is still the same one.
    is_same_message = wait.still_since_ms is not None and wait.still_since_ms <= inspection.at_ms
    known_at_ms = max(now_ms, inspection.at_ms) if is_same_message else inspection.at_ms
    marked_ms = known_at_ms - inspection.marks[0].at_ms - BROKER_DELAY_MS
    bound_ms = max(still_ms, marked_ms)
    if inspection.age_ms is None:
        return AttachedLag(bound_ms, is_exact=False)

    # Without `preciseTimeBasedBacklogQuotaCheck`, the broker's age can be far too low.
    age_ms = inspection.age_ms + known_at_ms - inspection.at_ms
    is_plausible = age_ms >= bound_ms - INSPECTION_INTERVAL_MS
    return AttachedLag(age_ms if is_plausible else bound_ms, is_exact=is_plausible)


def explain_lag(
    by_segment: Mapping[int, Wait], *, has_consumers: bool, absent_owners: Mapping[int, str]
) -> tuple[Cause, str | None]:
    """Return the cause of a subscription's lag, and the name of the consumer if one is to blame.

    `absent_owners` has, by segment id, the stream consumers that are in their grace period.
    """
    if not has_consumers:
        return "no_consumers", None
    if unread_ids := absent_owners.keys() & by_segment.keys():
        return "disconnected_consumer", absent_owners[min(unread_ids)]

    inspections = [wait.inspection for wait in by_segment.values() if wait.inspection]
    stalled: set[str] = set()
    working: set[str] = set()
    for inspection in inspections:
        stalled.update(inspection.stalled)
        working.update(inspection.holders.keys() - set(inspection.stalled))

    # A consumer may neglect one segment only because it is busy with another.
    if stalled - working:
        return "stalled_consumer", min(stalled - working)

    growth_bytes = sum(inspection.growth_bytes for inspection in inspections)
    return "catching_up" if growth_bytes < 0 else "slow_consumers", None
