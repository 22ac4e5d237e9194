"""Seek, skip or clear a subscription's backlog atomically across all segments.

The lock order is topic, subscription, then cursors. A seek restarts the delivery, so earlier messages can no
longer be acknowledged. A skip only acknowledges messages for their consumers, and therefore repeats nothing.

Each operation reads the backlog, makes a `_Plan` from it, and applies the plan unless it is a *preview*.

* A *divided* segment has several *key ranges*, each with a cursor. A message's *bucket hash*, which comes
  from its key, decides its range. Each cursor counts the offsets of all ranges.
* A *run* is an interval [first, end) of offsets.
* A *pending* message is unacknowledged, although its range has read past it. It is stored under a *key id*.
* Readers stop at a segment's *stable offset*: the start of its oldest open transaction, or else its end.
* A `Cursor` only names a cursor, and its `key` names the segment. `SegmentBacklog.cursors` has the offsets.

See docs/design/ordered-delivery.md.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from sys import maxsize
from typing import Literal

from django.db import transaction

from scalable import events
from scalable.domain import ranges as offset_sets
from scalable.domain.access import Subject
from scalable.domain.errors import (
    InvalidParameter,
    SegmentStoreMissing,
    SubscriptionTypeMismatch,
    UndoUnavailable,
)
from scalable.domain.keyspace import bucket_hash
from scalable.domain.names import TopicName
from scalable.domain.ranges import (
    Range,
    clip_ranges,
    count_offsets,
    intersect_ranges,
    merge_ranges,
    subtract_ranges,
)
from scalable.domain.segments import SegmentState
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.backlog import next_messages, position_after
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.subscriptions.pending import identify_delayed, identify_key
from scalable.domain.subscriptions.undo import LastMove, Mark, SeekKind
from scalable.domain.topics import Layout
from scalable.metadata import dead_letters, quotas, subscriptions, topics
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.pending import delete_suspects
from scalable.metadata.replication.failover import forget_advances
from scalable.metadata.stats_schedule import schedule_measurement_on_commit
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.metadata.topics import TopicRecord
from scalable.metadata.undo import read_last_move, write_last_move
from scalable.pulsar.client import is_configured
from scalable.services import audit
from scalable.services.decoding import Scan
from scalable.services.replication import progress
from scalable.services.subscriptions import pending
from scalable.services.subscriptions.access import access_subscription
from scalable.services.subscriptions.backlog import (
    Backlog,
    SegmentBacklog,
    count_divided,
    read_backlog,
)
from scalable.services.subscriptions.counting import Unacknowledged, read_batch
from scalable.services.subscriptions.cursors import (
    AtTime,
    CopiedPosition,
    Extent,
    Move,
    Start,
    acknowledge_runs,
    lock_cursors,
    move_cursors,
    resolve_start,
)
from scalable.services.subscriptions.reconcile import change_assignment, reconcile_after_seek
from scalable.storage.pulsar import payloads
from scalable.storage.registry import get_storage
from scalable.storage.types import MAX_UNACKNOWLEDGED_RANGES, Cursor, Ranges, SegmentKey
from scalable.wire.records.slices import record_keys

SKIP_BYTES = 64 * 1024 * 1024
SKIP_RECORDS = 1_000_000
SKIP_CPU_SECONDS = 2.0
"""The budget for finding the targets of a skip in divided segments. Beyond it, fewer are skipped."""


@dataclass(frozen=True, slots=True)
class SegmentMove:
    """One segment's position and backlog before and after a seek."""

    segment_id: int
    state: SegmentState
    from_position: int
    to_position: int
    backlog_before: int
    backlog_after: int


@dataclass(frozen=True, slots=True)
class SeekResult:
    """The effect of a seek on every segment, changed or not. `applied` is False for a preview.

    Only the preview of an undo has `skipped`, the number of unacknowledged messages that it passes.
    """

    applied: bool
    epoch: int
    segments: tuple[SegmentMove, ...]
    subscription: SubscriptionRecord = field(compare=False)
    skipped: int | None = None

    @property
    def backlog_before(self) -> int:
        return sum(segment.backlog_before for segment in self.segments)

    @property
    def backlog_after(self) -> int:
        return sum(segment.backlog_after for segment in self.segments)


@dataclass(frozen=True, slots=True)
class _Plan:
    """What a seek or skip will do.

    Attributes:
        moves: The new position of each cursor that moves.
        remaining: The backlog afterwards, by segment id.
        skipped: For a skip by count, the number of messages that it takes, by segment id.
        replays_from_ms: For a seek by time, the time from which every stored message is delivered.
        source: The subscription whose position is copied.
        acknowledged: What the source has acknowledged beyond each cursor's new position.
    """

    moves: Mapping[Cursor, Move]
    remaining: Mapping[int, int]
    skipped: Mapping[int, int] = field(default_factory=dict)
    replays_from_ms: int | None = None
    source: str | None = None
    acknowledged: Mapping[Cursor, offset_sets.Ranges] = field(default_factory=dict)


_Verb = SeekKind | Literal["undo"]
_Planner = Callable[[TopicRecord, SubscriptionRecord, Backlog], _Plan]


def seek(
    *, name: TopicName, subscription: str, start: Start, preview: bool = False, subject: Subject | None = None
) -> SeekResult:
    """Move a STREAM or QUEUE subscription to `start`. A preview changes nothing.

    Seeking back into a sealed segment blocks its descendants for STREAM consumers until it is drained
    again.

    Raises TopicNotFound, SubscriptionNotFound, SubscriptionForbidden, SubscriptionTypeMismatch,
    SegmentNotFound, PositionInvalid or InvalidParameter.
    """

    def plan(topic: TopicRecord, record: SubscriptionRecord, backlog: Backlog) -> _Plan:
        extents = {segment_id: _extent(record, entry) for segment_id, entry in backlog.segments.items()}
        positions = resolve_start(topic, start, extents)
        seek_plan = _plan_seek(record, backlog, positions, forward_only=_is_end(start))
        if isinstance(start, CopiedPosition):
            return _plan_copy(record, backlog, seek_plan, start, extents)
        return replace(seek_plan, replays_from_ms=_find_start_time(start))

    return _move(name, subscription, plan, verb="seek", preview=preview, subject=subject)


def clear_backlog(
    *,
    name: TopicName,
    subscription: str,
    up_to: Mapping[int, int] | None = None,
    preview: bool = False,
    subject: Subject | None = None,
) -> SeekResult:
    """Skip all messages below the stable offsets. Raises the same errors as `seek`.

    With `up_to`, only those below its offsets are skipped, and none in the segments that it omits.
    """

    def plan(topic: TopicRecord, record: SubscriptionRecord, backlog: Backlog) -> _Plan:
        ends = {segment_id: entry.stable_offset for segment_id, entry in backlog.segments.items()}
        if up_to is not None:
            for segment_id, entry in backlog.segments.items():
                ends[segment_id] = min(ends[segment_id], max(up_to.get(segment_id, 0), entry.position))
        return _plan_seek(record, backlog, ends, forward_only=True)

    return _move(name, subscription, plan, verb="clear_backlog", preview=preview, subject=subject)


def skip(
    *, name: TopicName, subscription: str, count: int, preview: bool = False, subject: Subject | None = None
) -> SeekResult:
    """Skip up to `count` messages, ancestors first and evenly across readable segments.

    A divided segment skips its oldest messages, whatever their keys.

    Raises the same errors as `seek`.
    """

    def plan(topic: TopicRecord, record: SubscriptionRecord, backlog: Backlog) -> _Plan:
        return _plan_skip(record, backlog, topic.layout, count)

    return _move(name, subscription, plan, verb="skip", preview=preview, subject=subject)


def undo(
    *,
    name: TopicName,
    subscription: str,
    moved_at_ms: int | None = None,
    preview: bool = False,
    subject: Subject | None = None,
) -> SeekResult:
    """Seek to where the subscription was before its last move, as far as the messages are still stored.

    Raises UndoUnavailable or an error of `seek`.
    """

    def plan(topic: TopicRecord, record: SubscriptionRecord, backlog: Backlog) -> _Plan:
        move = require_last_move(record, moved_at_ms)
        if move.is_uncovered and moved_at_ms is None and not preview:
            problem = "its last skip is already undone, and the move before that needs its movedAtMs"
            raise UndoUnavailable(subscription=record.name, problem=problem)

        positions = {
            segment_id: move.find_position(entry.segment) for segment_id, entry in backlog.segments.items()
        }
        return _plan_seek(record, backlog, positions, forward_only=False)

    return _move(name, subscription, plan, verb="undo", preview=preview, subject=subject)


def find_last_move(record: SubscriptionRecord) -> LastMove | None:
    return read_last_move(record.subscription_id)


def require_last_move(record: SubscriptionRecord, moved_at_ms: int | None) -> LastMove:
    """Raise UndoUnavailable if there is none, or if the caller expects a move of another time."""
    move = find_last_move(record)
    if move is None:
        raise UndoUnavailable(subscription=record.name, problem="none is recorded")
    if moved_at_ms not in {None, move.moved_at_ms}:
        raise UndoUnavailable(subscription=record.name, problem="it has been moved again")
    return move


def skip_message(
    *,
    name: TopicName,
    subscription: str,
    segment_id: int,
    offset: int,
    preview: bool = False,
    subject: Subject | None = None,
) -> SeekResult:
    """Acknowledge one message for its consumer, which continues with the next message of the same key.

    Raises InvalidParameter unless the message is in the backlog, BatchInvalid, or an error of `seek`.
    """
    topic = topics.read(name)
    record = _access(topic, subscription, subject)

    # Looking the segment up in the layout rejects an unknown id.
    store = SegmentKey(topic.incarnation, topic.layout.get(segment_id).segment_id)
    key_id = _read_key_id(store, offset)
    backlog = read_backlog(record, topic.layout)

    with transaction.atomic():
        locked = _access(topic, subscription, subject, lock=True, subscription_id=record.subscription_id)
        lock_cursors(locked, subscriptions.read_layout(topic.incarnation))
        _require_waiting(store, subscription, offset, bucket_hash(key_id))

        if not preview:
            _record_move(topic, locked, "skip", backlog, {segment_id: 1})
            acknowledge_message(locked, store, offset, key_id)
            quotas.add_skipped(locked.subscription_id, 1)
            subscriptions.mark_active(locked.subscription_id)
            audit.record(
                "subscription.skip",
                f"{name}/subscriptions/{subscription}",
                after={"segmentId": segment_id, "offset": offset},
            )
            schedule_measurement_on_commit(topic.incarnation)

    remaining = backlog.unacknowledged
    remaining[segment_id] = max(0, remaining.get(segment_id, 0) - 1)
    return _build_result(topic, record, backlog, _Plan({}, remaining), applied=not preview)


def acknowledge_message(locked: SubscriptionRecord, store: SegmentKey, offset: int, key_id: int) -> None:
    """Acknowledge a message in the cursor that has its key, and let the key's next message follow."""
    storage = get_storage()
    hash16 = bucket_hash(key_id)
    cursors = storage.cursors(store, subscription=locked.name, max_ranges=0)
    # The ranges cover all hashes, so the last one that starts at or below the message's hash has the message.
    hashes = max(cursor.hashes for cursor in cursors if cursor.hashes[0] <= hash16)

    run = (offset, offset + 1)
    storage.acknowledge_ranges(
        store,
        subscription=locked.name,
        hashes=hashes,
        generation=None,  # An operator's skip applies whoever owns the range.
        ranges=[run],
        max_ahead=MAX_UNACKNOWLEDGED_RANGES,
    )
    _announce_skips(locked, {Cursor(store, locked.name, hashes): run})

    # If the message is delayed, it is pending under a key id of its own.
    pending.release_skipped_key(locked, key_id)
    pending.release_skipped_key(locked, identify_delayed(key_id, (store.segment_id, offset)))


def _read_key_id(store: SegmentKey, offset: int) -> int:
    batch = read_batch(store, offset)
    if batch is None:
        raise InvalidParameter(parameter="offset", value=offset, problem="the segment has no such message")

    key = record_keys(batch.payload)[offset - batch.base_offset]
    return identify_key(key, (store.segment_id, offset))


def _require_waiting(store: SegmentKey, subscription: str, offset: int, hash16: int) -> None:
    """Raise InvalidParameter if the message is acknowledged, even by a transaction that is still open."""
    states = get_storage().offset_states(store, cursors=[subscription], offsets=[offset], bucket_hash=hash16)
    state = states.get((subscription, offset))
    if state is None or state.is_acknowledged:
        raise InvalidParameter(parameter="offset", value=offset, problem="the message has left the backlog")
    if state.reserved_by:
        problem = f"transaction {state.reserved_by} has reserved the message, so commit or abort that first"
        raise InvalidParameter(parameter="offset", value=offset, problem=problem)


def _announce_skips(locked: SubscriptionRecord, skipped: Mapping[Cursor, Range]) -> None:
    """Tell the consumers about the run of offsets that was skipped in each cursor.

    A stream's consumers find the runs in their assignment, and drop the messages that they have received.
    """
    if locked.type is SubscriptionType.STREAM:
        pending.end_retry_delays(locked, {cursor.key.segment_id: (run,) for cursor, run in skipped.items()})
        # A pending message can be in a segment that has long been drained, so the plan needs every segment.
        with change_assignment(locked, everything=True) as plan:
            for cursor, offsets in skipped.items():
                key_range = KeyRange(cursor.key.segment_id, cursor.hashes)
                plan.owned[key_range] = plan.owned[key_range].after_skip(offsets)
    else:
        _wake_queue(locked)


def _restart_at(
    locked: SubscriptionRecord,
    moves: Mapping[Cursor, Move],
    acknowledged: Mapping[Cursor, offset_sets.Ranges] | None = None,
) -> None:
    """Carry out a seek: move the cursors, and start the delivery again from there.

    A stream's pending messages return to their ranges in all segments, even if no cursor moves. Any such
    message restarts the delivery of the whole subscription, and not only that of the moved segments.
    """
    move_cursors(moves)
    if acknowledged:
        acknowledge_runs(locked, acknowledged)
    if moves:
        # Consumers that read in commit order keep a position of their own. This makes them discard it.
        subscriptions.record_seek(locked)
        offsets = {cursor.key.segment_id: move.position for cursor, move in moves.items()}
        dead_letters.lower_start(locked.subscription_id, offsets)

    if locked.type is SubscriptionType.STREAM:
        moved_segment_ids = {cursor.key.segment_id for cursor in moves}
        # Suspects are the messages that may have crashed a consumer.
        delete_suspects(locked.subscription_id, moved_segment_ids)
        locked = pending.restore_order(locked)
        # The moved segments count as undrained again, and their owners must drop what they have received.
        reconcile_after_seek(locked, segment_ids=moved_segment_ids)
    else:
        _wake_queue(locked)


def _wake_queue(locked: SubscriptionRecord) -> None:
    """Make a queue's consumers look at their cursors again."""
    subscriptions.increment_generations([locked.subscription_id])
    events.publish(events.AssignmentChanged(locked.subscription_id, locked.incarnation))


def move_segment(*, name: TopicName, subscription: str, segment_id: int, start: Start) -> SeekResult:
    """Seek within one segment. Raises SegmentStoreMissing and the errors of `seek`."""

    def plan(topic: TopicRecord, record: SubscriptionRecord, backlog: Backlog) -> _Plan:
        entry = backlog.segments.get(segment_id)
        if entry is None:
            raise SegmentStoreMissing(segment_id=segment_id)

        positions = resolve_start(topic, start, {segment_id: _extent(record, entry)})
        # Plan as if the topic had only this segment. The other segments keep their backlogs.
        segment_backlog = replace(backlog, segments={segment_id: entry})
        segment_plan = _plan_seek(record, segment_backlog, positions, forward_only=_is_end(start))
        return _Plan(segment_plan.moves, {**backlog.unacknowledged, **segment_plan.remaining})

    verb: _Verb = "clear_backlog" if start == "latest" else "seek"
    return _move(name, subscription, plan, verb=verb, preview=False, subject=None)


def _list_cursors(subscription: SubscriptionRecord, entry: SegmentBacklog) -> list[Cursor]:
    store = SegmentKey(subscription.incarnation, entry.segment.segment_id)
    return [Cursor(store, subscription.name, cursor.hashes) for cursor in entry.cursors]


def _extent(subscription: SubscriptionRecord, entry: SegmentBacklog) -> Extent:
    # Only a queue can read the batches that a trim has kept below the start offset.
    is_queue = subscription.type is SubscriptionType.QUEUE
    start_offset = entry.cursors[0].first_offset if is_queue else entry.start_offset
    return Extent(start_offset, entry.stable_offset)


def _is_end(start: Start) -> bool:
    """Return whether `start` is "latest" or a future timestamp."""
    if isinstance(start, AtTime):
        return not start.overrides and start.time_ms > milliseconds(database_now())
    return start == "latest"


def _find_start_time(start: Start) -> int | None:
    """Return the time from which a seek to `start` delivers every stored message, if there is one."""
    if isinstance(start, AtTime):
        return None if start.overrides else start.time_ms
    return 0 if start == "earliest" else None


def _move(
    name: TopicName,
    subscription: str,
    planner: _Planner,
    *,
    verb: _Verb,
    preview: bool,
    subject: Subject | None,
) -> SeekResult:
    """Run `_plan_and_move`, after fetching any payloads that it needs from Pulsar storage."""
    with payloads.retain():
        if is_configured() and not preview:
            # A plan can read messages, but its transaction must not wait for Pulsar. So a preview reads them
            # first, and `retain` keeps them in memory for the real run.
            _plan_and_move(name, subscription, planner, verb=verb, preview=True, subject=subject)
        return _plan_and_move(name, subscription, planner, verb=verb, preview=preview, subject=subject)


def _plan_and_move(
    name: TopicName,
    subscription: str,
    planner: _Planner,
    *,
    verb: _Verb,
    preview: bool,
    subject: Subject | None,
) -> SeekResult:
    """Make a plan with `planner`, apply it unless this is a `preview`, and return its effect.

    The `verb` names the audit entry. "seek" and "undo" restart the delivery at the new positions. "skip" and
    "clear_backlog" acknowledge the messages below them.
    """
    if preview:
        topic = topics.read(name)
        record = _access(topic, subscription, subject)
        backlog = read_backlog(record, topic.layout)
        plan = planner(topic, record, backlog)
        result = _build_result(topic, record, backlog, plan, applied=False)
        if verb == "undo":
            return replace(result, skipped=sum(_count_skipped(topic, record, plan, backlog).values()))
        return result

    with transaction.atomic():
        topic = topics.lock(name)
        locked = _access(topic, subscription, subject, lock=True)

        backlog = read_backlog(locked, topic.layout)
        plan = planner(topic, locked, backlog)

        # Both steps need the cursors before the move: a replicated subscription saves its progress for its
        # peers, and the statistics count the messages that are passed.
        progress.store_locked(locked, replay_ends=_replay_ends(plan, backlog))
        lock_cursors(locked, topic.layout)
        skipped = _count_skipped(topic, locked, plan, backlog)
        quotas.add_skipped(locked.subscription_id, sum(skipped.values()))

        if verb == "undo":
            # If an undo could be undone, a retry of the request would skip the messages again.
            write_last_move(locked.subscription_id, require_last_move(locked, None).uncover_earlier())
        elif any(skipped.values()) or plan.remaining != backlog.unacknowledged:
            # A repeated clearing must not replace the checkpoint that matters.
            _record_move(topic, locked, verb, backlog, skipped)

        if locked.replicated and plan.replays_from_ms is not None:
            forget_advances(locked.subscription_id, from_ms=plan.replays_from_ms)

        if verb in {"seek", "undo"}:
            _restart_at(locked, plan.moves, plan.acknowledged)
        else:
            ends = {cursor: move.position for cursor, move in plan.moves.items() if move.position}
            get_storage().acknowledge_below(ends)
            _announce_skips(locked, {cursor: (0, end) for cursor, end in ends.items()})

        subscriptions.mark_active(locked.subscription_id)
        audit.record(
            f"subscription.{verb}",
            f"{name}/subscriptions/{subscription}",
            before={str(segment_id): entry.position for segment_id, entry in backlog.segments.items()},
            after={"positionOf": plan.source} if plan.source else None,
        )
        schedule_measurement_on_commit(topic.incarnation)
        return _build_result(topic, locked, backlog, plan, applied=True)


def _record_move(
    topic: TopicRecord,
    locked: SubscriptionRecord,
    kind: SeekKind,
    backlog: Backlog,
    skipped: Mapping[int, int],
) -> None:
    move = LastMove(kind, milliseconds(database_now()), topic.epoch, _mark_segments(locked, backlog, skipped))
    write_last_move(locked.subscription_id, move.follow(find_last_move(locked)))


def _mark_segments(
    subscription: SubscriptionRecord, backlog: Backlog, skipped: Mapping[int, int]
) -> dict[int, Mark]:
    """Describe the segments that have, or can still get, unacknowledged messages."""
    spans = {
        segment_id: range(min(entry.position, entry.stable_offset), entry.stable_offset)
        for segment_id, entry in backlog.segments.items()
        if not entry.cursors[0].terminated or entry.position < entry.end_offset
    }
    stored = get_storage().count_visible_many(
        incarnation=subscription.incarnation, spans=spans, subscription=subscription.name
    )
    return {
        segment_id: Mark(
            span.start,
            span.stop,
            stored[segment_id],
            backlog.segments[segment_id].messages,
            skipped.get(segment_id, 0),
        )
        for segment_id, span in spans.items()
    }


def _count_skipped(
    topic: TopicRecord, subscription: SubscriptionRecord, plan: _Plan, backlog: Backlog
) -> dict[int, int]:
    """Count the unacknowledged messages that the cursors will pass, by segment."""
    # `starts` and `ends` have the positions before and after the move, by segment id.
    positions = {cursor: move.position for cursor, move in sorted(plan.moves.items())}
    ends = {cursor.key.segment_id: position for cursor, position in positions.items()}
    starts = {
        segment_id: min(cursor.position for cursor in backlog.segments[segment_id].cursors)
        for segment_id in ends
    }
    forward_moves = {cursor: end for cursor, end in positions.items() if end > starts[cursor.key.segment_id]}
    counts_by_cursor = get_storage().count_unacknowledged_many(forward_moves)
    counts = {cursor.key.segment_id: count for cursor, count in counts_by_cursor.items()}

    # The cursors of a divided segment also count the offsets of other ranges, so their figures are replaced.
    if any(len(entry.cursors) > 1 for entry in backlog.segments.values()):
        divided_counts = count_divided(topic.incarnation, ends, subscription=subscription.name)
        for (segment_id, _), count in divided_counts.items():
            # That count can be an estimate. A skip by count already knows its exact number.
            counts[segment_id] = plan.skipped.get(segment_id, count)

    if plan.acknowledged:
        snapshots = get_storage().read_snapshot(incarnation=topic.incarnation, subscription=subscription.name)
        for store, runs in {cursor.key: runs for cursor, runs in plan.acknowledged.items()}.items():
            waiting = _remove_invisible(store, subscription, runs)
            for snapshot in snapshots[store.segment_id]:
                waiting = intersect_ranges(waiting, snapshot.unacknowledged)
            counts[store.segment_id] = counts.get(store.segment_id, 0) + count_offsets(waiting)

    return counts


def _replay_ends(plan: _Plan, backlog: Backlog) -> dict[int, int]:
    """Return the end of each segment that a seek replays, by segment id.

    The acknowledgements of a replication peer are ignored below that end, or they would cut the replay short.
    Every move that may go back counts. The cursor cannot tell whether it really does, because a peer may have
    acknowledged messages beyond the cursor.
    """
    return {
        cursor.key.segment_id: backlog.segments[cursor.key.segment_id].stable_offset
        for cursor, move in plan.moves.items()
        if not move.forward_only
    }


def _access(
    topic: TopicRecord,
    name: str,
    subject: Subject | None,
    *,
    lock: bool = False,
    subscription_id: int | None = None,
) -> SubscriptionRecord:
    """Return a subscription that can be moved. That of a replication link can, to give up its backlog."""
    record = access_subscription(
        topic.name,
        name,
        subject,
        lock=lock,
        incarnation=topic.incarnation,
        subscription_id=subscription_id,
        allow_reserved=True,
    )
    if record.type is SubscriptionType.CHECKPOINT:
        raise SubscriptionTypeMismatch(
            subscription=name, current_type=record.type.value, requested_type="STREAM or QUEUE"
        )
    return record


def _plan_seek(
    subscription: SubscriptionRecord, backlog: Backlog, positions: Mapping[int, int], *, forward_only: bool
) -> _Plan:
    """Plan a move to `positions`. `forward_only` preserves concurrent acknowledgements."""
    moves: dict[Cursor, Move] = {}
    remaining_offsets = {}
    for segment_id, entry in backlog.segments.items():
        # Clamp to the backlog that was read, so that messages appended since then are not skipped.
        extent = _extent(subscription, entry)
        position = min(max(positions[segment_id], extent.start_offset), extent.end_offset)
        remaining_offsets[segment_id] = range(position, entry.stable_offset)

        # A sealed segment that is drained before and after the seek needs no move.
        is_at_end = entry.position >= entry.stable_offset and position == entry.stable_offset
        if entry.segment.is_active or not is_at_end:
            moves |= dict.fromkeys(_list_cursors(subscription, entry), Move(position, forward_only))

    remaining = get_storage().count_visible_many(
        incarnation=subscription.incarnation, spans=remaining_offsets, subscription=subscription.name
    )
    return _Plan(moves, remaining)


def _plan_copy(
    subscription: SubscriptionRecord,
    backlog: Backlog,
    seek_plan: _Plan,
    start: CopiedPosition,
    extents: Mapping[int, Extent],
) -> _Plan:
    """Add the source's single acknowledgements to a seek to its oldest unacknowledged messages."""
    acknowledged: dict[Cursor, offset_sets.Ranges] = {}
    remaining = dict(seek_plan.remaining)
    for segment_id, runs in start.list_acknowledged(extents).items():
        cursors = _list_cursors(subscription, backlog.segments[segment_id])
        acknowledged |= dict.fromkeys(cursors, runs)

        waiting = clip_ranges(start.unacknowledged[segment_id], *extents[segment_id])
        remaining[segment_id] = count_offsets(_remove_invisible(cursors[0].key, subscription, waiting))

    return _Plan(seek_plan.moves, remaining, source=start.source, acknowledged=acknowledged)


def _remove_invisible(
    store: SegmentKey, subscription: SubscriptionRecord, runs: offset_sets.Ranges
) -> offset_sets.Ranges:
    """Remove the offsets that are aborted, or addressed to another subscription."""
    if not runs:
        return runs

    (first, _), (_, end) = runs[0], runs[-1]
    invisible = get_storage().invisible_ranges(store, subscription=subscription.name, first=first, end=end)
    return subtract_ranges(runs, tuple(invisible))


def _plan_skip(subscription: SubscriptionRecord, backlog: Backlog, layout: Layout, total: int) -> _Plan:
    """Plan to skip the next `total` messages.

    The backlog of a divided segment can be an estimate. That must not decide what is skipped, or when the
    segment is exhausted and its children follow. The oldest messages of such a segment are therefore read.
    """
    scan = Scan(
        size_bytes=SKIP_BYTES,
        records=SKIP_RECORDS,
        batches=SKIP_RECORDS,
        cpu_seconds=SKIP_CPU_SECONDS,
    )

    # Find out how many messages each segment can give. For a divided one, that means reading its oldest.
    available_counts = backlog.reachable
    oldest_by_segment: dict[int, _Oldest] = {}
    exact_counts: dict[int, int] = {}
    for segment_id, count in backlog.reachable.items():
        entry = backlog.segments[segment_id]
        if not count or len(entry.cursors) == 1:
            continue

        oldest = _Oldest(Unacknowledged(subscription.incarnation, entry.cursors), total, scan)
        oldest_by_segment[segment_id] = oldest
        if oldest.is_all:
            exact_counts[segment_id] = count_offsets(oldest.offsets)
        elif not entry.exact:
            available_counts[segment_id] = maxsize  # No count exhausts it, so its children get none.

    # Share the total among the segments, and turn each share into positions.
    moves: dict[Cursor, Move] = {}
    skipped_counts = next_messages(layout, available_counts | exact_counts, total)
    for segment_id, count in skipped_counts.items():
        entry = backlog.segments[segment_id]
        cursors = _list_cursors(subscription, entry)
        is_count_exact = entry.exact or segment_id in exact_counts
        if is_count_exact and count >= exact_counts.get(segment_id, entry.messages):
            # The share is the segment's whole backlog.
            moves |= dict.fromkeys(cursors, Move(entry.stable_offset, forward_only=True))
        elif segment_id in oldest_by_segment:
            # A divided segment gives fewer messages than its share if the scan has ended early.
            end, taken_count = oldest_by_segment[segment_id].take(count)
            skipped_counts[segment_id] = taken_count
            moves |= _skip_below(cursors, entry, end)
        else:
            moves[cursors[0]] = Move(_position_after_skip(cursors[0], entry, count), forward_only=True)

    remaining = {
        segment_id: max(0, count - skipped_counts.get(segment_id, 0))
        for segment_id, count in (backlog.unacknowledged | exact_counts).items()
    }
    return _Plan(moves, remaining, skipped_counts)


def _position_after_skip(cursor: Cursor, entry: SegmentBacklog, count: int) -> int:
    """Return the position of an undivided segment's cursor after `count` more messages."""
    ignored_runs = list(_invisible_ahead(cursor, entry))
    if entry.cursors[0].acknowledged:
        # Each acknowledged run follows an unacknowledged message, so at most `count` runs matter.
        max_ranges = min(count, MAX_UNACKNOWLEDGED_RANGES)
        for state in get_storage().cursors(cursor.key, subscription=cursor.name, max_ranges=max_ranges):
            ignored_runs += [(0, state.position), *state.acknowledged]

    return min(position_after(entry.position, ignored_runs, count), entry.stable_offset)


def _invisible_ahead(cursor: Cursor, entry: SegmentBacklog) -> Ranges:
    """Return the offsets in the backlog that are aborted, or addressed to another subscription."""
    if not any(row.aborted for row in entry.cursors):
        return ()
    return get_storage().invisible_ranges(
        cursor.key, subscription=cursor.name, first=entry.position, end=entry.stable_offset
    )


def _skip_below(cursors: list[Cursor], entry: SegmentBacklog, end: int) -> dict[Cursor, Move]:
    """Return a move to `end` for each cursor that is still below it. `cursors` names those of `entry`."""
    cursors_behind = (
        cursor for cursor, row in zip(cursors, entry.cursors, strict=True) if row.next_offset < end
    )
    return dict.fromkeys(cursors_behind, Move(end, forward_only=True))


class _Oldest:
    """Finds the oldest `limit` unacknowledged messages of a divided segment, as far as a scan reaches.

    Attributes:
        offsets: The offsets of the messages that it has found.
        is_all: Whether the segment has no others.
    """

    def __init__(self, unread: Unacknowledged, limit: int, scan: Scan) -> None:
        visible = unread.read_visible()

        # Where the cursors disagree, only a message's key tells whether it is acknowledged.
        disputed = subtract_ranges(visible, unread.agreed)
        disputed_end = disputed[-1][1] if disputed else 0

        found_offsets: list[int] = []
        self._scanned_to = 0
        """The offset up to which the messages were read."""
        if disputed:
            for batch, offsets in unread.read_messages(scan):
                found_offsets += offsets
                self._scanned_to = batch.base_offset + batch.count
                if self._scanned_to >= disputed_end or len(found_offsets) >= limit:
                    break

        # After the last disputed offset, every visible message is unacknowledged.
        self.is_all = self._scanned_to >= disputed_end
        runs = [(offset, offset + 1) for offset in found_offsets]
        if self.is_all:
            runs += clip_ranges(visible, self._scanned_to, maxsize)
        self.offsets = merge_ranges(runs)

    def take(self, count: int) -> tuple[int, int]:
        """Return the offset just after the first `count` messages, and their number.

        If fewer were found, return the offset at which the scan has ended, and that smaller number.
        """
        position = 0
        taken_count = 0
        for first, end in self.offsets:
            if taken_count < count:
                position = min(end, first + count - taken_count)
                taken_count += position - first

        if taken_count < count:
            return self._scanned_to, taken_count
        return position, taken_count


def _build_result(
    topic: TopicRecord, subscription: SubscriptionRecord, backlog: Backlog, plan: _Plan, *, applied: bool
) -> SeekResult:
    """Describe each segment before and after a plan. A divided segment shows its lowest position."""
    targets: dict[int, int] = {}
    for cursor, move in plan.moves.items():
        segment_id = cursor.key.segment_id
        targets[segment_id] = min(move.position, targets.get(segment_id, move.position))

    segment_moves = tuple(
        SegmentMove(
            segment_id=segment_id,
            state=entry.segment.state,
            from_position=entry.position,
            to_position=targets.get(segment_id, entry.position),
            backlog_before=entry.messages,
            backlog_after=plan.remaining[segment_id],
        )
        for segment_id, entry in backlog.segments.items()
    )
    return SeekResult(applied, topic.epoch, segment_moves, subscription)
