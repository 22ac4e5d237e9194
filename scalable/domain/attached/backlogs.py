"""Gather evidence of how old the backlogs of an attached topic are. `lag.py` turns it into a lag.

By default, Pulsar reports the size of a backlog, but not its age. The poller therefore *tracks* the backlog
of each subscription in each segment, from the poll that first finds it until it is empty:

1. Every poll notes the number of entries, and whether the subscription has consumers (`track_backlog`).
2. If the backlog lasts, the poller *inspects* it, by reading the segment's own stats (`add_inspection`).
   Two inspections show whether anything was acknowledged in between, and how many bytes were consumed.

For example, an inspection at 10:00:00 finds 600 kB. By 10:02:30, another 300 kB have arrived, and the backlog
has 700 kB. So 200 kB were consumed, oldest first, and 400 kB of the backlog of 10:00:00 remain. That is
remembered as `Remainder(10:00:00, 400 kB)`: it shows that some message has waited since 10:00:00.

An inspection also notes the *quota age*, which is no part of the lag. It is the broker's age of the segment's
oldest unacknowledged entry. `quotas.py` compares it with a backlog quota on age, as the broker does.
"""

from typing import NamedTuple

from msgspec import Struct, field
from msgspec.structs import replace

from scalable.domain.attached.segment_stats import RemoteCursor, RemoteSegmentStats

FIRST_INSPECTION_MS = 15_000
INSPECTION_INTERVAL_MS = 25_000
MAX_INSPECTION_INTERVAL_MS = 600_000
"""A backlog that neither changes nor has consumers only gets older, and is inspected less and less often."""
BROKER_DELAY_MS = 90_000
"""A broker refreshes its rates and ages every 60 seconds. With a margin, they prove no shorter lag."""
MAX_REMAINDERS = 16


class _Struct(Struct, frozen=True, rename="camel", omit_defaults=True):
    """These are stored as JSON. A field with an explicit `name` keeps the key of earlier versions."""


class Remainder(NamedTuple):
    """Of the backlog that there was at `at_ms`, `remaining_bytes` still wait."""

    at_ms: int
    remaining_bytes: int


class Inspection(_Struct, frozen=True):
    """The last inspection of a backlog, and how it compares with the one before.

    The broker's times of acknowledgements are only compared for equality, so its clock does not matter.

    Attributes:
        growth_bytes: The change of `backlog_bytes` since the inspection before.
        age_ms: The broker's age of the oldest entry, if it has one that can be trusted.
        remainders: What is left of the backlogs of earlier inspections and of this one, oldest first.
        last_acked_time: When any consumer last acknowledged a message.
        busy_consumers: The time of the last acknowledgement of each consumer with unacknowledged messages.
        stalled_consumers: Those of them that have acknowledged nothing since the inspection before.
        withheld_messages: Whether the broker seemed to keep messages back, as it does with delayed ones.
        has_delays: `withheld_messages`, except that it changes only when two inspections in a row agree.
            A message in flight can mislead a single one.
        is_idle: Whether the consumers had nothing to do, because all messages were withheld.
        has_caught_up: Whether all of the backlog of the inspection before has left.
        quota_age_ms: The age that Pulsar compares with a quota. Only a segment's oldest backlog has one.
    """

    at_ms: int
    backlog_bytes: int
    growth_bytes: int = 0
    age_ms: int | None = None
    remainders: tuple[Remainder, ...] = field(default=(), name="marks")
    last_acked_time: str | None = None
    busy_consumers: dict[str, str | None] = field(default_factory=dict, name="holders")
    stalled_consumers: tuple[str, ...] = field(default=(), name="stalled")
    withheld_messages: bool = False
    has_delays: bool = False
    is_idle: bool = False
    has_caught_up: bool = False
    quota_age_ms: int | None = None


class TrackedBacklog(_Struct, frozen=True):
    """A subscription's backlog in one segment.

    Attributes:
        entries: Its size at the last poll.
        inspect_at_ms: When the next inspection is due.
        no_progress_since_ms: No message has been acknowledged since then. None if there has been progress.
        shrank_at_ms: The last poll that found fewer entries than the poll before.
        cleared_at_ms: What was in the backlog before this time has left. Version 0.7 did not record it.
    """

    entries: int
    inspect_at_ms: int
    no_progress_since_ms: int | None = field(default=None, name="stillSinceMs")
    shrank_at_ms: int = field(default=0, name="fellAtMs")
    cleared_at_ms: int | None = None
    inspection: Inspection | None = None

    def is_unchanged_since(self, inspection: Inspection) -> bool:
        return self.no_progress_since_ms is not None and self.no_progress_since_ms <= inspection.at_ms

    def estimate_quota_age_ms(self, *, now_ms: int) -> int | None:
        """Return the quota age at `now_ms`, or None if the last inspection found none."""
        inspection = self.inspection
        if inspection is None or inspection.quota_age_ms is None:
            return None

        # The oldest entry is known to have aged only if nothing has been acknowledged since the inspection.
        elapsed_ms = max(0, now_ms - inspection.at_ms) if self.is_unchanged_since(inspection) else 0
        return inspection.quota_age_ms + elapsed_ms


TrackedBacklogs = dict[str, dict[int, TrackedBacklog]]
"""The backlogs of a topic, by subscription and segment id."""

# Step 1: every poll


def track_backlog(
    previous: TrackedBacklog | None, entries: int, *, has_consumers: bool, at_ms: int
) -> TrackedBacklog:
    """Add a poll that found a backlog. The result equals `previous` while nothing happens."""
    backlog = previous or TrackedBacklog(
        entries, inspect_at_ms=at_ms + FIRST_INSPECTION_MS, cleared_at_ms=at_ms
    )

    # A backlog that was left alone may have a distant inspection, which any activity brings forward.
    if backlog.inspection and (has_consumers or entries != backlog.entries):
        due_at_ms = backlog.inspection.at_ms + INSPECTION_INTERVAL_MS
        backlog = replace(backlog, inspect_at_ms=min(backlog.inspect_at_ms, due_at_ms))

    if entries < backlog.entries:
        backlog = replace(backlog, no_progress_since_ms=None, shrank_at_ms=at_ms)
    if not has_consumers and backlog.no_progress_since_ms is None:
        backlog = replace(backlog, no_progress_since_ms=at_ms)
    return replace(backlog, entries=entries)


def list_due_segments(backlogs: TrackedBacklogs, *, now_ms: int) -> list[int]:
    """Return the segments to inspect, the most overdue first."""
    due = sorted(
        (backlog.inspect_at_ms, segment_id)
        for by_segment in backlogs.values()
        for segment_id, backlog in by_segment.items()
        if backlog.inspect_at_ms <= now_ms
    )
    return list(dict.fromkeys(segment_id for _, segment_id in due))


def next_inspection_ms(backlogs: TrackedBacklogs) -> int | None:
    times_ms = (backlog.inspect_at_ms for by_segment in backlogs.values() for backlog in by_segment.values())
    return min(times_ms, default=None)


# Step 2: inspections


def add_inspection(
    backlogs: TrackedBacklogs, segment_id: int, stats: RemoteSegmentStats | None, *, at_ms: int
) -> TrackedBacklogs:
    """Add a segment's stats to the backlogs that are due. None means that the stats could not be read."""
    updated = {subscription: dict(by_segment) for subscription, by_segment in backlogs.items()}
    for subscription, by_segment in updated.items():
        backlog = by_segment.get(segment_id)
        if backlog is None or backlog.inspect_at_ms > at_ms:
            continue

        if stats is None:
            by_segment[segment_id] = replace(backlog, inspect_at_ms=at_ms + INSPECTION_INTERVAL_MS)
        elif (cursor := stats.subscriptions.get(subscription)) and cursor.msg_backlog > 0:
            by_segment[segment_id] = _inspect(backlog, cursor, stats, at_ms)
        else:
            del by_segment[segment_id]
    return updated


def _inspect(
    backlog: TrackedBacklog, cursor: RemoteCursor, stats: RemoteSegmentStats, at_ms: int
) -> TrackedBacklog:
    inspection = _read_cursor(cursor, at_ms)
    if backlog.inspection:
        inspection = _compare(backlog.inspection, inspection, stats.byte_rate_in)
        backlog = replace(backlog, cleared_at_ms=_find_cleared_at_ms(backlog, backlog.inspection, inspection))

    if cursor.consumers:
        no_progress_since_ms = _find_start_of_standstill(backlog, inspection)
        interval_ms = INSPECTION_INTERVAL_MS
    else:
        no_progress_since_ms = backlog.no_progress_since_ms or at_ms
        unread_ms = at_ms - no_progress_since_ms
        interval_ms = min(max(INSPECTION_INTERVAL_MS, unread_ms), MAX_INSPECTION_INTERVAL_MS)

    backlog = replace(backlog, no_progress_since_ms=no_progress_since_ms, inspect_at_ms=at_ms + interval_ms)
    quota_age_ms = _read_quota_age_ms(backlog, cursor, stats, at_ms)
    return replace(backlog, inspection=replace(inspection, quota_age_ms=quota_age_ms))


def _read_quota_age_ms(
    backlog: TrackedBacklog, cursor: RemoteCursor, stats: RemoteSegmentStats, at_ms: int
) -> int | None:
    """Return the segment's quota age if this backlog causes it. `backlog.inspection` is the previous one."""
    # A size counts all bytes from the oldest entry on, so the largest backlog is also the oldest.
    if any(other.backlog_size > cursor.backlog_size for other in stats.subscriptions.values()):
        return None
    if stats.oldest_backlog_message_age_seconds >= 0:
        return stats.oldest_backlog_message_age_seconds * 1000

    # A broker that has just loaded the segment reports no age until its next check.
    previous = backlog.inspection
    if previous and backlog.is_unchanged_since(previous):
        return backlog.estimate_quota_age_ms(now_ms=at_ms)
    return None


def _read_cursor(cursor: RemoteCursor, at_ms: int) -> Inspection:
    """Return what one inspection shows by itself."""
    age_ms = cursor.oldest_backlog_message_age_seconds * 1000
    return Inspection(
        at_ms=at_ms,
        backlog_bytes=cursor.backlog_size,
        age_ms=age_ms if age_ms >= BROKER_DELAY_MS else None,
        remainders=(Remainder(at_ms, cursor.backlog_size),),
        last_acked_time=cursor.last_acked_time,
        busy_consumers=cursor.list_busy_consumers(),
        withheld_messages=cursor.withholds_messages,
        has_delays=cursor.withholds_messages,
        is_idle=cursor.withholds_messages and not cursor.unacked_messages,
    )


def _compare(previous: Inspection, current: Inspection, byte_rate_in: float) -> Inspection:
    """Add what only two inspections can show."""
    stalled_consumers = [
        name
        for name, last_acked_time in current.busy_consumers.items()
        if name in previous.busy_consumers and previous.busy_consumers[name] == last_acked_time
    ]
    do_both_agree = current.withheld_messages == previous.withheld_messages
    remainders = _update_remainders(previous, current, byte_rate_in)

    return replace(
        current,
        growth_bytes=current.backlog_bytes - previous.backlog_bytes,
        remainders=remainders,
        has_caught_up=previous.backlog_bytes > 0 and remainders[0].at_ms == current.at_ms,
        stalled_consumers=tuple(stalled_consumers),
        has_delays=current.withheld_messages if do_both_agree else previous.has_delays,
    )


def _find_cleared_at_ms(backlog: TrackedBacklog, previous: Inspection, current: Inspection) -> int | None:
    """Return the time of the newest remainder that has left, or the earlier result if none has."""
    times_ms = (
        remainder.at_ms
        for remainder in previous.remainders
        if remainder.remaining_bytes > 0 and remainder.at_ms < current.remainders[0].at_ms
    )
    return max(times_ms, default=backlog.cleared_at_ms)


def _find_start_of_standstill(backlog: TrackedBacklog, current: Inspection) -> int | None:
    """Return since when the connected consumers have had work but acknowledged nothing, if that is so."""
    previous = backlog.inspection
    if previous is None or previous.is_idle or current.is_idle:
        return None

    has_shrunk = backlog.shrank_at_ms > previous.at_ms
    # `last_acked_time` becomes None when that consumer disconnects, which is not progress.
    has_acknowledged = current.last_acked_time not in {None, previous.last_acked_time}
    if has_shrunk or has_acknowledged:
        return None
    return backlog.no_progress_since_ms or previous.at_ms


def _update_remainders(
    previous: Inspection, current: Inspection, byte_rate_in: float
) -> tuple[Remainder, ...]:
    """Subtract the consumed bytes from each remainder, and add one for the present backlog.

    Bytes are the only unit that Pulsar's backlogs and rates share.
    """
    arrived_bytes = byte_rate_in * (current.at_ms - previous.at_ms) / 1000
    consumed_bytes = max(0, round(previous.backlog_bytes + arrived_bytes - current.backlog_bytes))

    remainders = [
        Remainder(at_ms, remaining_bytes - consumed_bytes)
        for at_ms, remaining_bytes in previous.remainders
        if remaining_bytes > consumed_bytes
    ]
    if not remainders or remainders[-1].remaining_bytes < current.backlog_bytes:
        remainders.append(Remainder(current.at_ms, current.backlog_bytes))

    if len(remainders) > MAX_REMAINDERS:
        del remainders[_find_most_crowded(remainders)]
    return tuple(remainders)


def _find_most_crowded(remainders: list[Remainder]) -> int:
    """Return the index of the remainder whose neighbours are closest in time. It adds the least precision."""
    inner_indexes = range(1, len(remainders) - 1)
    return min(inner_indexes, key=lambda index: remainders[index + 1].at_ms - remainders[index - 1].at_ms)
