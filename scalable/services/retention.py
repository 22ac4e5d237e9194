"""Delete expired, consumed messages by pruning sealed segments and trimming the start of others.

Eligibility is checked first without a lock, then again under the topic lock in the deleting transaction.
Seeks and new subscriptions take the same lock, so they cannot race with a deletion.
"""

import logging
import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from sys import maxsize
from typing import NamedTuple

from django.conf import settings
from django.db import transaction
from psycopg.errors import LockNotAvailable

from scalable import events
from scalable.domain.errors import (
    SegmentClaimed,
    SegmentNotPrunable,
    TopicNotFound,
)
from scalable.domain.names import SegmentName
from scalable.domain.ranges import count_offsets
from scalable.domain.replication import GapCause, is_reserved
from scalable.domain.retention import (
    MAX_PAUSE_INTERVALS,
    Keeper,
    find_prunable,
    is_past_retention,
    pause_seconds,
    resolve,
)
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.topics import Layout, Segment
from scalable.metadata import checkpoints, operations, quotas, subscriptions, topics
from scalable.metadata import retention as retention_metadata
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.dead_letters import read_handlers
from scalable.metadata.replication import links
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.metadata.topics import TopicRecord
from scalable.services import audit
from scalable.services.decoding import Scan
from scalable.services.policies import resolve_retention
from scalable.services.replication.progress import preserve
from scalable.services.subscriptions.backlog import count_backlogs, count_divided, index_backlogs
from scalable.services.subscriptions.dead_letters import Unhandled, find_unhandled
from scalable.services.subscriptions.failed_messages import recognize_topic
from scalable.services.subscriptions.reconcile import reconcile_subscriptions
from scalable.services.topics.lifecycle import delete_stores
from scalable.storage.postgres.trim_search import TrimSearch
from scalable.storage.registry import get_storage
from scalable.storage.types import CursorBacklog, Ranges, SegmentStats, Spare

logger = logging.getLogger(__name__)

TOPICS_PER_BATCH = 50
ROUNDS_PER_SWEEP = 100
SEGMENTS_PER_ROUND = 100
BATCHES_PER_ROUND = 2_000
CANDIDATES_PER_ROUND = 20_000
"""A round selects its batches from at most about this many."""
TRICKLE_MESSAGES = 100

Batches = Mapping[int, Ranges]
"""The offsets of the batches to delete, by segment id."""


class Deleted(NamedTuple):
    messages: int
    unacknowledged: int


class TrimResult(NamedTuple):
    rounds: int
    has_work: bool
    is_revisiting: bool


def _no_probe() -> None:
    pass


@dataclass(frozen=True)
class Constraints:
    """The retention period, cursors and unfinished operations that protect a topic's messages.

    Attributes:
        cursors: By segment id and subscription name.
        stores: By segment id.
        expired_offsets: The offset below which messages are past retention, by segment id.
        claimed: The segments that an unfinished split or merge has claimed.
        delayed: The segments with a delayed message that waits for a future queue. It is empty once a queue
            retains messages.
        dead_letters: The unhandled dead letters, or None if this is no dead-letter topic.
        unchecked: The offset from which messages may turn out to be dead letters, by segment id.
    """

    retention_seconds: int
    now_ms: int
    subscriptions: list[SubscriptionRecord]
    cursors: Mapping[tuple[int, str], Sequence[CursorBacklog]]
    stores: Mapping[int, SegmentStats]
    expired_offsets: Mapping[int, int]
    claimed: frozenset[int]
    delayed: frozenset[int]
    dead_letters: Unhandled | None = None
    unchecked: Mapping[int, int] = field(default_factory=dict)

    @cached_property
    def holders(self) -> list[SubscriptionRecord]:
        """The subscriptions that keep their unacknowledged messages from being deleted."""
        return [subscription for subscription in self.subscriptions if subscription.holds_pruning]

    @cached_property
    def is_unsubscribed(self) -> bool:
        """Replication does not count as a subscriber. The backlog of a dead-letter topic does."""
        return self.dead_letters is None and all(is_reserved(holder.name) for holder in self.holders)

    @cached_property
    def spare(self) -> Spare:
        """A trim keeps unfinished jobs, and delayed messages, whose retention starts when they are due."""
        due_after_ms = self.now_ms - self.retention_seconds * 1000
        return Spare(queue_names(self.holders), queue_names(self.subscriptions), due_after_ms)

    def may_prune(self, segment: Segment) -> bool:
        """Return whether a settled segment is drained and has no delayed message for a future queue."""
        is_drained = all(
            cursor and cursor.next_offset >= cursor.end_offset for cursor in self._cursors(segment)
        )
        return is_drained and segment.segment_id not in self.delayed and self.is_settled(segment)

    def is_settled(self, segment: Segment) -> bool:
        """Return whether only delayed or unfinished jobs can keep a sealed segment from being pruned."""
        is_expired = is_past_retention(
            self.retention_seconds, since_ms=segment.sealed_at_ms, now_ms=self.now_ms
        )
        store = self.stores.get(segment.segment_id)
        if not is_expired or segment.segment_id in self.claimed or (store and store.is_pinned):
            return False
        if segment.segment_id in (self.dead_letters or ()) or segment.segment_id in self.unchecked:
            return False

        return all(cursor and self._has_passed(cursor) for cursor in self._cursors(segment))

    def find_keeper(self, segment_id: int) -> Keeper | None:
        """Explain why a sealed segment outlasts its retention period."""
        store = self.stores.get(segment_id)
        if store and store.is_pinned:
            return Keeper("transaction", segment_id)

        # Links come first, so that nobody clears a backlog while a link would keep the segment anyway.
        for holder in sorted(self.holders, key=lambda holder: not is_reserved(holder.name)):
            for cursor in self.cursors.get((segment_id, holder.name), ()):
                if cursor.next_offset < cursor.end_offset:
                    is_job = self._has_passed(cursor)
                    return Keeper(
                        "job" if is_job else "subscription", segment_id, holder.name, holder.replicated
                    )

        if segment_id in (self.dead_letters or ()):
            return Keeper("dead_letters", segment_id)
        return Keeper("job", segment_id) if segment_id in self.delayed else None

    def trim_point(self, segment: Segment) -> int:
        """Return the offset below which the messages that `spare` does not cover can be deleted.

        Without a retention period or any subscription, messages are kept for the first subscriber.
        """
        if self.retention_seconds < 0 or (self.retention_seconds == 0 and self.is_unsubscribed):
            return 0

        points = [self._needed_from(cursor) if cursor else 0 for cursor in self._cursors(segment)]
        if self.retention_seconds > 0:
            points.append(self.expired_offsets.get(segment.segment_id, 0))
        if self.dead_letters is not None:
            points.append(self._handled_until(self.dead_letters, segment.segment_id))
        return min(min(points, default=0), self.unchecked.get(segment.segment_id, maxsize))

    def count_trimmable(self, segment: Segment) -> int:
        """Count the offsets from the segment's first stored message to its trim point."""
        store = self.stores.get(segment.segment_id)
        return max(0, self.trim_point(segment) - store.first_offset) if store else 0

    def _handled_until(self, dead_letters: Unhandled, segment_id: int) -> int:
        if offsets := dead_letters.get(segment_id):
            first, _ = offsets[0]
            return first
        store = self.stores.get(segment_id)
        return store.stable_offset if store else 0

    def _has_passed(self, cursor: CursorBacklog) -> bool:
        """Return whether the subscription needs nothing more from the segment, apart from unfinished jobs."""
        return max(cursor.passed, self._needed_from(cursor)) >= cursor.end_offset

    def _needed_from(self, cursor: CursorBacklog) -> int:
        """Return the offset from which the cursor protects all messages."""
        if cursor.subscription in self.spare.holders:  # A queue's earlier jobs are protected by `spare`.
            return max(cursor.frontier, cursor.next_offset)
        # A checkpoint's reader would report deleted messages as lost even if they were aborted.
        return cursor.position if cursor.subscription in self._checkpoint_groups else cursor.next_offset

    @cached_property
    def _checkpoint_groups(self) -> frozenset[str]:
        return frozenset(holder.name for holder in self.holders if holder.type is SubscriptionType.CHECKPOINT)

    def _cursors(self, segment: Segment) -> list[CursorBacklog | None]:
        """Return the cursors that block deletion. A missing cursor (None) protects the whole segment."""
        return [
            cursor
            for holder in self.holders
            for cursor in self.cursors.get((segment.segment_id, holder.name), [None])
        ]


@dataclass(frozen=True)
class RetentionState:
    """A topic's layout and retention constraints, read without a lock."""

    layout: Layout
    constraints: Constraints

    @cached_property
    def prunable(self) -> list[int]:
        return find_prunable(self.layout, self.constraints.may_prune)


def sweep_due_topics(*, seconds: float = 0) -> list[int]:
    """Sweep batches of due topics for about `seconds`, and return their incarnations.

    At least one batch is swept. Each topic is rescheduled first, so a failing topic cannot starve the
    others. The topics of a batch share the time, and one with more work is due again in the next batch.
    """
    swept: list[int] = []
    deadline = time.monotonic() + seconds

    while due := retention_metadata.take_due(limit=TOPICS_PER_BATCH, interval_seconds=_interval_seconds()):
        expired = _skip_unexpired(due)
        for index, (incarnation, idle_sweeps) in enumerate(expired.items()):
            share_seconds = (deadline - time.monotonic()) / (len(expired) - index)
            _try_to_sweep(incarnation, idle_sweeps, share_seconds)

        swept += due
        if time.monotonic() >= deadline:
            break
    return swept


def _skip_unexpired(due: Mapping[int, int]) -> dict[int, int]:
    """Reschedule the topics in which nothing is old enough to delete, all together. Return the others.

    `due` and the result have each topic's number of idle sweeps, by incarnation.
    """
    periods = {
        incarnation: resolve(topic_seconds, namespace_seconds, settings.SCALABLE_RETENTION_SECONDS).value
        for incarnation, topic_seconds, namespace_seconds in retention_metadata.find_trim_only(due)
    }
    now_ms = milliseconds(database_now())
    cutoffs_ms = {
        incarnation: now_ms - seconds * 1000 for incarnation, seconds in periods.items() if seconds > 0
    }
    expired = get_storage().find_topics_stored_before(cutoffs_ms)

    to_sweep = dict(due)
    skipped: dict[tuple[int, int], list[int]] = defaultdict(list)
    for incarnation, seconds in periods.items():
        # Without a retention period, a message of any age can be deleted once it is acknowledged.
        if seconds != 0 and incarnation not in expired:
            idle_sweeps = to_sweep.pop(incarnation)
            skipped[idle_sweeps, seconds].append(incarnation)

    for (idle_sweeps, seconds), incarnations in skipped.items():
        _reschedule(incarnations, idle_sweeps + 1, retention_seconds=seconds)
    return to_sweep


def sweep_topic(*, incarnation: int, idle_sweeps: int = 0, seconds: float = math.inf) -> None:
    """Trim and prune for about `seconds`. If work remains, the topic stays due.

    `idle_sweeps` counts the consecutive sweeps that found little or nothing to do.

    Raises TopicNotFound.
    """
    deadline = time.monotonic() + seconds
    state = _read_state(incarnation, seconds=seconds / 4)

    trimmed = trim_topic(incarnation=incarnation, state=state, seconds=seconds / 2)
    pruned = prune_topic(incarnation=incarnation, state=state, seconds=deadline - time.monotonic())
    retention_metadata.trim_operations(incarnation)

    is_partly_pruned = 0 < len(pruned) < len(state.prunable)
    if trimmed.has_work or is_partly_pruned or state.constraints.unchecked:
        retention_metadata.sweep_soon(incarnation)
        return

    has_sealed = len(state.layout.active) < len(state.layout.segments)
    is_busy = has_sealed or trimmed.is_revisiting or (trimmed.rounds > 0 and not _is_trickle(state))
    new_idle_sweeps = 0 if is_busy else idle_sweeps + 1
    if new_idle_sweeps != idle_sweeps:
        _reschedule([incarnation], new_idle_sweeps, retention_seconds=state.constraints.retention_seconds)


def _is_trickle(state: RetentionState) -> bool:
    """Return whether so few messages have left a retention period that fewer, larger trims will do."""
    constraints = state.constraints
    messages = sum(map(constraints.count_trimmable, state.layout.segments.values()))
    return constraints.retention_seconds > 0 and messages < TRICKLE_MESSAGES


def _try_to_sweep(incarnation: int, idle_sweeps: int, seconds: float) -> None:
    try:
        sweep_topic(incarnation=incarnation, idle_sweeps=idle_sweeps, seconds=seconds)
    except TopicNotFound:
        logger.info("Topic %s was deleted before its sweep", incarnation)
    except Exception as error:
        if isinstance(error.__cause__, LockNotAvailable):
            logger.warning("Topic %s is locked. Its next retention sweep will continue", incarnation)
        else:
            logger.exception("Retention sweep of topic %s failed", incarnation)


def _reschedule(incarnations: Sequence[int], idle_sweeps: int, *, retention_seconds: int) -> None:
    pause = pause_seconds(
        idle_sweeps=idle_sweeps, interval_seconds=_interval_seconds(), retention_seconds=retention_seconds
    )
    retention_metadata.write_idle_sweeps(
        incarnations, min(idle_sweeps, MAX_PAUSE_INTERVALS), pause_seconds=pause
    )


def _interval_seconds() -> float:
    seconds: float = settings.SCALABLE_RETENTION_SWEEP_SECONDS
    return seconds


# Pruning


def prune_topic(
    *,
    incarnation: int,
    state: RetentionState | None = None,
    seconds: float = math.inf,
    probe: Callable[[], object] = _no_probe,
) -> tuple[int, ...]:
    """Prune eligible sealed segments in rounds, for about `seconds`, and return their ids.

    `probe` lets tests act between the unlocked and the locked check.

    Raises TopicNotFound.
    """
    state = state or _read_state(incarnation)
    deadline = time.monotonic() + seconds

    pruned: list[int] = []
    for start in range(0, len(state.prunable), SEGMENTS_PER_ROUND):
        probe()
        group = state.prunable[start : start + SEGMENTS_PER_ROUND]
        removed = _prune_round(incarnation, [state.layout.get(segment_id) for segment_id in group])
        _finish(incarnation, removed)
        pruned += removed
        if time.monotonic() >= deadline:
            break
    return tuple(pruned)


@transaction.atomic
def _prune_round(incarnation: int, candidates: Sequence[Segment]) -> list[int]:
    topics.lock_row(incarnation)
    candidate_ids = {segment.segment_id for segment in candidates}
    with_children = candidate_ids.union(*(segment.child_ids for segment in candidates))
    layout = subscriptions.read_layout(incarnation, with_children)
    constraints = read_constraints(incarnation, candidate_ids)

    # An owner can still have messages that were evicted or skipped, so the children must wait for it.
    candidate_ids -= subscriptions.list_owned_segments(incarnation, candidate_ids)

    pruned = find_prunable(
        layout, lambda segment: segment.segment_id in candidate_ids and constraints.may_prune(segment)
    )
    if pruned:
        _remove_segments(incarnation, layout, pruned)
    return pruned


def prune_segment(*, incarnation: int, segment_id: int, force: bool = False) -> None:
    """Prune one sealed segment. `force` ignores subscriptions and the retention period.

    Raises TopicNotFound, SegmentNotFound, SegmentNotPrunable or SegmentClaimed.
    """
    with transaction.atomic():
        topic = topics.lock_incarnation(incarnation)
        segment = topic.layout.get(segment_id)
        topic.layout.prune(segment_id)  # Report first what `force` cannot override.

        claimed = operations.find_claims(incarnation, [segment_id])
        if claimed:
            raise SegmentClaimed(segment_id=segment_id, operation_id=claimed[segment_id].operation_id)
        if not force and not read_constraints(incarnation, [segment_id]).may_prune(segment):
            raise SegmentNotPrunable(
                segment_id=segment_id,
                problem="it has unacknowledged or uncommitted messages or is within its retention period",
            )

        _remove_segments(incarnation, topic.layout, [segment_id])
        _record_replication_gaps(incarnation, segment_id)
        name = SegmentName(topic.name, segment.hash_range, segment_id)
        audit.record("segment.delete", f"{topic.name}/segments/{name.descriptor}")

    _finish(incarnation, (segment_id,))


def _record_replication_gaps(incarnation: int, segment_id: int) -> None:
    for link in links.lock_for_topic(incarnation):
        cursors = get_storage().backlogs(
            incarnation=incarnation, subscription=link.subscription, segment_ids=[segment_id]
        )
        for cursor in cursors:
            if count := cursor.end_offset - cursor.next_offset:
                detail = f"Segment {segment_id} was deleted before it was replicated."
                links.record_gap(link.link_id, GapCause.DROPPED, messages=count, detail=detail)


def _remove_segments(incarnation: int, layout: Layout, pruned: Sequence[int]) -> None:
    # Lock all subscriptions first. `preserve` locks only the replicated ones, which would break the id order.
    subscription_ids = [record.subscription_id for record in subscriptions.list_for_topic(incarnation)]
    records = subscriptions.lock_many(subscription_ids)
    preserve(records, dict.fromkeys(pruned, ((0, maxsize),)))

    cursors = get_storage().backlogs(incarnation=incarnation, segment_ids=pruned)
    backlogs = count_backlogs(incarnation, layout, cursors, Scan())
    quotas.add_missed(incarnation, +backlogs)  # The plus sign drops the counts of zero.
    for group in records:
        if group.type is SubscriptionType.CHECKPOINT:
            _record_lost_segments(group, [cursor for cursor in cursors if cursor.subscription == group.name])

    stores = get_storage().segment_stats(incarnation=incarnation, segment_ids=pruned)
    # A missing store must not block pruning.
    ends = {segment_id: stores[segment_id].end_offset if segment_id in stores else 0 for segment_id in pruned}
    _record_deletion(incarnation, ends)

    for subscription_id in retention_metadata.delete_segment_state(incarnation, pruned):
        subscriptions.increment_generations([subscription_id])
        events.publish(events.AssignmentChanged(subscription_id, incarnation))

    revision = topics.prune(incarnation, layout, ends)
    events.publish(events.TopicChanged(incarnation, str(topics.find_name(incarnation)), revision))


def _record_lost_segments(group: SubscriptionRecord, cursors: Sequence[CursorBacklog]) -> None:
    """Note the segments that a checkpoint group has not read to the end, for its next member."""
    unfinished = [cursor for cursor in cursors if cursor.missed_from is not None or cursor.backlog]
    if not unfinished:
        return

    stopped_at = subscriptions.checkpoint_positions(
        group.subscription_id, [cursor.segment_id for cursor in unfinished]
    )
    lost_ids = {
        cursor.segment_id for cursor in unfinished if stopped_at.get(cursor.segment_id, 0) < cursor.end_offset
    }
    checkpoints.write_lost_segments(group.subscription_id, lost_ids.union(group.lost_segment_ids))


def _finish(incarnation: int, pruned: Sequence[int]) -> None:
    """Delete the stores of the pruned segments and unblock their children."""
    delete_stores(incarnation, pruned)
    if pruned:
        reconcile_subscriptions(topic_id=incarnation)


# Trimming


def trim_topic(
    *, incarnation: int, state: RetentionState | None = None, seconds: float = math.inf
) -> TrimResult:
    """Delete eligible messages from the start of each segment, for at least a round and about `seconds`.

    Each round holds the topic lock only briefly.

    Raises TopicNotFound.
    """
    state = state or _read_state(incarnation)
    search = TrimSearch(incarnation, "retention")
    deadline = time.monotonic() + seconds

    rounds = 0
    for group in _plan_rounds(state, search):
        if rounds >= ROUNDS_PER_SWEEP or (rounds and time.monotonic() >= deadline):
            break
        rounds += 1

        if group:
            deleted_count = _trim_round(incarnation, group, search)
            if not deleted_count:
                break  # The state is out of date.

    return TrimResult(rounds, search.has_work, search.is_revisiting)


def _plan_rounds(state: RetentionState, search: TrimSearch) -> Iterator[list[Segment]]:
    """Yield the segments of each round: many with a few expired messages, or a few with many.

    A round has no segments if the search has only skipped waiting jobs.
    """
    constraints = state.constraints
    segments = state.layout.segments
    trim_points = {
        segment_id: constraints.trim_point(segment)
        for segment_id, segment in segments.items()
        if constraints.count_trimmable(segment)
    }

    search.advance(trim_points, constraints.spare)
    while search.has_work:
        group: list[Segment] = []
        candidates = 0
        for segment_id, ranges in sorted(search.list_found(trim_points).items()):
            if len(group) >= SEGMENTS_PER_ROUND or candidates >= CANDIDATES_PER_ROUND:
                yield group
                group, candidates = [], 0
            group.append(segments[segment_id])
            candidates += min(count_offsets(ranges), BATCHES_PER_ROUND)
        yield group

        search.advance(trim_points, constraints.spare)


@transaction.atomic
def _trim_round(incarnation: int, group: Sequence[Segment], search: TrimSearch) -> int:
    topics.lock_row(incarnation)
    constraints = read_constraints(incarnation, [segment.segment_id for segment in group])
    trim_points = {segment.segment_id: constraints.trim_point(segment) for segment in group}

    batches = get_storage().find_deletable(
        incarnation=incarnation,
        ranges=search.list_found(trim_points),
        max_batches=BATCHES_PER_ROUND,
        spare=constraints.spare,
    )
    return delete_batches(incarnation, batches).messages


def delete_batches(incarnation: int, batches: Batches) -> Deleted:
    """Delete batches of a locked topic, and count what each subscription and replication link missed."""
    if not batches:
        return Deleted(0, 0)

    subscription_ids = [record.subscription_id for record in subscriptions.list_for_topic(incarnation)]
    records = subscriptions.lock_many(subscription_ids)
    topic_links = links.lock_for_topic(incarnation)
    preserve(records, batches)

    _record_deletion(incarnation, {segment_id: ranges[-1][1] for segment_id, ranges in batches.items()})
    divided_losses = count_divided_losses(incarnation, batches)
    trimmed = get_storage().delete_batches(
        incarnation=incarnation, batches=batches, queues=queue_names(records)
    )

    missed: Counter[str] = Counter()
    unacknowledged = 0
    for segment_id, result in trimmed.items():
        counts = {
            name: divided_losses.get((segment_id, name), count) for name, count in result.missed.items()
        }
        missed += Counter(counts)
        if records:
            unacknowledged += min(result.visible, max(counts.values(), default=0))
        else:  # Without a subscription, nobody has acknowledged anything.
            unacknowledged += result.visible
        events.publish(events.SegmentTrimmed(incarnation, segment_id))

    quotas.add_missed(incarnation, missed)
    for link in topic_links:
        if count := missed[link.subscription]:
            detail = "The topic's quota or message TTL deleted messages before they were replicated."
            links.record_gap(link.link_id, GapCause.DROPPED, messages=count, detail=detail)
    return Deleted(sum(result.messages for result in trimmed.values()), unacknowledged)


def _record_deletion(incarnation: int, ends: Mapping[int, int]) -> None:
    """Note the time of the newest message below these offsets, so that a seek can say what is gone."""
    last_positions = [(segment_id, end - 1) for segment_id, end in ends.items() if end]
    if heads := get_storage().find_heads(incarnation=incarnation, positions=last_positions):
        retention_metadata.raise_deleted_until(incarnation, max(head.stored_at_ms for head in heads.values()))


def count_divided_losses(incarnation: int, batches: Batches) -> dict[tuple[int, str], int]:
    """Count the unacknowledged messages in batches of divided segments, by segment id and subscription."""
    end_offsets = {segment_id: ranges[-1][1] for segment_id, ranges in batches.items()}
    return count_divided(incarnation, end_offsets)


def queue_names(records: Sequence[SubscriptionRecord]) -> list[str]:
    return [record.name for record in records if record.type is SubscriptionType.QUEUE]


def has_holding_queue(records: Sequence[SubscriptionRecord]) -> bool:
    return any(record.holds_pruning and record.type is SubscriptionType.QUEUE for record in records)


def find_settled(topic: TopicRecord) -> frozenset[int]:
    """Return the segments that would be pruned if it were not for delayed or unfinished jobs."""
    retention_seconds = resolve_retention(incarnation=topic.incarnation).value
    now_ms = milliseconds(database_now())

    def is_expired(segment: Segment) -> bool:
        return is_past_retention(retention_seconds, since_ms=segment.sealed_at_ms, now_ms=now_ms)

    expired_ids = set(find_prunable(topic.layout, is_expired))
    if not expired_ids:
        return frozenset()

    constraints = read_constraints(topic.incarnation, expired_ids)
    settled_ids = find_prunable(
        topic.layout, lambda segment: segment.segment_id in expired_ids and constraints.is_settled(segment)
    )
    return frozenset(settled_ids)


def find_keeper(incarnation: int, *, sealed_segments: int) -> Keeper:
    """Return what keeps most of a topic's sealed segments. Raises TopicNotFound."""
    retention_seconds = resolve_retention(incarnation=incarnation).value
    cutoff_ms = milliseconds(database_now()) - retention_seconds * 1000
    expired_count, roots = retention_metadata.read_expired(incarnation, sealed_by_ms=cutoff_ms)
    if retention_seconds < 0 or 2 * expired_count < sealed_segments:
        return Keeper("retention")

    # Parents are pruned first, so whatever keeps the oldest segments keeps their descendants too.
    oldest_ids = roots[:SEGMENTS_PER_ROUND]
    constraints = read_constraints(incarnation, oldest_ids)
    for segment_id in oldest_ids:
        if keeper := constraints.find_keeper(segment_id):
            return keeper
    return Keeper("sweep")


def _handles_every_message(holder: SubscriptionRecord) -> bool:
    has_consumers = holder.type is not SubscriptionType.CHECKPOINT and not is_reserved(holder.name)
    return has_consumers and not holder.started_late


def _read_state(incarnation: int, *, seconds: float = math.inf) -> RetentionState:
    state = RetentionState(subscriptions.read_layout(incarnation), read_constraints(incarnation))
    constraints = state.constraints
    if constraints.dead_letters is not None or any(map(_handles_every_message, constraints.holders)):
        return state

    # No consumer may have acknowledged the expiring messages, so make sure that they are no dead letters.
    expiring = _find_expiring(state)
    if not expiring:
        return state

    unchecked = recognize_topic(incarnation, expiring, seconds=seconds)
    if read_handlers([incarnation]):
        return RetentionState(state.layout, read_constraints(incarnation))
    return RetentionState(state.layout, replace(constraints, unchecked=unchecked))


def _find_expiring(state: RetentionState) -> dict[int, range]:
    """Return the offsets that a sweep would delete, by segment id."""
    prunable_ids = set(state.prunable)
    expiring = {}
    for segment_id, segment in state.layout.segments.items():
        if store := state.constraints.stores.get(segment_id):
            end = store.stable_offset if segment_id in prunable_ids else state.constraints.trim_point(segment)
            if store.first_offset < end:
                expiring[segment_id] = range(store.first_offset, end)
    return expiring


def read_constraints(incarnation: int, segment_ids: Collection[int] | None = None) -> Constraints:
    """With `segment_ids`, the result applies only to those segments."""
    storage = get_storage()
    retention_seconds = resolve_retention(incarnation=incarnation).value
    now_ms = milliseconds(database_now())
    cutoff_ms = now_ms - retention_seconds * 1000

    running = operations.unfinished([incarnation])
    records = subscriptions.list_for_topic(incarnation)
    cursors = index_backlogs(storage.backlogs(incarnation=incarnation, segment_ids=segment_ids))
    stores = storage.segment_stats(incarnation=incarnation, segment_ids=segment_ids)

    expired_offsets: Mapping[int, int] = {}
    if retention_seconds > 0:
        expired_offsets = storage.offsets_at(
            incarnation=incarnation, segment_ids=segment_ids, time_ms=cutoff_ms
        )

    delayed: frozenset[int] = frozenset()
    if not has_holding_queue(records):
        delayed = storage.find_delayed(
            incarnation=incarnation, segment_ids=segment_ids, due_after_ms=cutoff_ms
        )

    handlers = read_handlers([incarnation]).get(incarnation)
    return Constraints(
        retention_seconds=retention_seconds,
        now_ms=now_ms,
        subscriptions=records,
        cursors=cursors,
        stores=stores,
        expired_offsets=expired_offsets,
        claimed=frozenset(segment_id for operation in running for segment_id in operation.plan.parent_ids),
        delayed=delayed,
        dead_letters=None if handlers is None else find_unhandled(incarnation, handlers, cursors, stores),
    )
