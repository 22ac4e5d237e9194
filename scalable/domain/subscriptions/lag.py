"""Decide why a subscription lags.

A periodic *diagnosis* first asks `Lag.explain_blockage`, and then `Lag.explain`. For a queue, it asks
`Lag.explain_queue`. One look cannot tell whether a consumer is stuck, so each diagnosis leaves a `Watch` for
the next.

* A *key range* is the part of a segment's message keys that one consumer, its *owner*, reads.
* A *pending* message is unacknowledged, but its range has passed it, so that other keys can go on. The
  consumer that has a key's oldest pending messages is the key's *holder*.
* A key is *blocked* while its next messages wait for a retry or for another holder. A *bound* limits the
  blocked keys and the pending messages.
* A *hot* key has so much of the backlog that more consumers would not help.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Literal, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from scalable.domain.keyspace import bucket_hash
from scalable.domain.sizing import CATCH_UP_SECONDS, Need
from scalable.domain.subscriptions.backlog import Blockers
from scalable.domain.subscriptions.balance import MIN_HOT_MESSAGES
from scalable.domain.subscriptions.blocked_keys import MANY_KEYS, BlockedKey, PendingCounts
from scalable.domain.subscriptions.claimants import to_client_id, to_name
from scalable.domain.subscriptions.jobs import StreamJob
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.subscriptions.pending import Bound
from scalable.domain.subscriptions.queue_jobs import QueueJobs
from scalable.domain.subscriptions.standby import Sharing

OBSERVATION_MS = 8_000
"""A little less than the time between two diagnoses."""
STANDSTILL_MESSAGES = 5
"""A position stands still if its consumer normally handles this many messages in the same time."""
PAUSE_THRESHOLDS = 2
"""A consumer that was seen working may pause for this many lag thresholds."""
HOT_SHARE = 0.5
STANDSTILL_HOLDS = 3
"""While other jobs wait too, a job is stuck only after this many times the usual time of a claim."""
FAILING_ATTEMPTS = 3

Obstacle = Literal["sole_consumer", "exclusive", "encrypted_batches", "checkpoint_group", "range_limit"]
"""What keeps consumers from sharing a segment."""
Cause = Literal[
    "paused",
    "rate_limit",
    "no_consumers",
    "stopped_job",
    "slow_job",
    "disconnected_consumer",
    "blocked_limit",
    "unacknowledged_limit",
    "held_limit",
    "look_ahead_limit",
    "failing_keys",
    "failing_jobs",
    "failing_message",
    "open_transaction",
    "held_keys",
    "stuck_message",
    "stalled_consumer",
    "hot_key",
    "idle_consumers",
    "too_few_consumers",
    "max_consumers",
    "no_gain",
    "node_saturated",
    "catching_up",
    "slow_consumers",
]
PREDICTABLE_CAUSES: frozenset[Cause] = frozenset(
    {
        "rate_limit",
        "slow_job",
        "idle_consumers",
        "too_few_consumers",
        "max_consumers",
        "no_gain",
        "node_saturated",
        "catching_up",
        "slow_consumers",
    }
)
"""With any other cause, a subscription's total rates do not tell when its lag ends."""
QUEUE_CAUSES: frozenset[Cause] = frozenset({"failing_jobs", "open_transaction"})
_CAUSES_BEFORE_RATE_LIMIT: frozenset[Cause] = frozenset(
    {"disconnected_consumer", "blocked_limit", "unacknowledged_limit", "failing_keys", "failing_message"}
)
"""The others look the same when consumers just wait for their turn."""


class RangeProgress(NamedTuple):
    """A key range's owner and backlog. `position` and `lag_ms` describe the oldest of its `messages`.

    Those do not include the pending ones, which it has `set_aside`.
    """

    key: KeyRange
    owner: str | None
    next_owner: str | None
    messages: int
    set_aside: int
    position: int
    lag_ms: int | None
    retained_bytes: int | None
    is_drained: bool
    is_sealed: bool
    blockers: Blockers


class WaitingKey(NamedTuple):
    """A key's hash, the offset of its oldest waiting message, and its share of its range's backlog."""

    bucket_hash: int
    offset: int
    share: float


class OldestKey(NamedTuple):
    """The key with the oldest pending message, and that message's age and retained storage."""

    key: BlockedKey
    segment_id: int
    offset: int
    lag_ms: int
    retained_bytes: int


class Blockage(NamedTuple):
    """A subscription's pending messages. `awaited` counts each holder's keys that others wait for."""

    counts: PendingCounts
    awaited: Mapping[str, int]
    oldest: OldestKey | None


class QueueProgress(NamedTuple):
    """A queue's longest held job, the next one to run, and the number of those that wait for a retry.

    The consumer of the `running` job has `claimed` jobs in all. That is 0 if it is no longer connected.
    """

    running: QueueJobs | None
    claimed: int
    ready: QueueJobs | None
    retrying: int


class Watch(Struct, frozen=True, rename="camel"):
    """What one diagnosis leaves for the next: `consumer` has been at `positions` since `since_ms`.

    `positions` is an offset or a sum of offsets, and only its changes matter. `has_moved` says whether an
    earlier diagnosis saw other positions or another consumer.
    """

    consumer: str | None
    positions: int
    since_ms: int
    checked_at_ms: int
    has_moved: bool = False


class Explanation(Struct, frozen=True, rename="camel", omit_defaults=True):
    """The details of a lag problem. `segment_id` and `offset` name the message that shows the cause.

    A stuck message `is_awaited` if a handover or a later segment waits for it. For a queue's stuck job,
    `client_id` tells its consumer from namesakes, and `held_ms` is how long that has had it.
    """

    cause: Cause
    segment_id: int | None = None
    offset: int | None = None
    consumer: str | None = None
    retained_bytes: int | None = None
    is_awaited: bool = False
    bucket_hash: int | None = None
    idle_consumers: int | None = None
    obstacle: Obstacle | None = None
    keys: int | None = None
    attempts: int | None = None
    bound: Bound | None = None
    limit: int | None = None
    jobs: int | None = None
    client_id: str | None = None
    held_ms: int | None = None
    watch: Watch | None = None


def find_oldest(ranges: Sequence[RangeProgress]) -> RangeProgress | None:
    """Return the range with the oldest message that a consumer can have."""
    waiting_ranges = (progress for progress in ranges if progress.owner and progress.messages)
    return max(waiting_ranges, key=lambda progress: (progress.lag_ms or 0, -progress.position), default=None)


def _continue_watch(previous: Watch | None, consumer: str | None, positions: int, now_ms: int) -> Watch:
    """Return the previous watch if nothing has moved, and otherwise one that starts now."""
    if previous and (previous.consumer, previous.positions) == (consumer, positions):
        return replace(previous, checked_at_ms=now_ms)
    return Watch(consumer, positions, since_ms=now_ms, checked_at_ms=now_ms, has_moved=previous is not None)


def _blame(cause: Cause, progress: RangeProgress, key: WaitingKey) -> Explanation:
    return Explanation(
        cause, progress.key.segment_id, key.offset, progress.owner, bucket_hash=key.bucket_hash
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Lag:
    """The stats of a lagging subscription. `capacity` is one consumer's rate, or 0 if that is unknown.

    `need` is why the load asks for the consumers that it does, or None if that is unknown.
    """

    lag_ms: int
    threshold_ms: int
    backlog: int
    consumers: int
    suggested_consumers: int
    capacity: float
    clears_in_seconds: int | None
    job: StreamJob | None = None
    sharing: Sharing | None = None
    rate_limit: int | None = None
    """The subscription's limit in messages per second, if that is what holds its rate."""
    need: Need | None = None
    is_at_maximum: bool = False
    is_queue: bool = False

    @property
    def _needs_consumers(self) -> bool:
        """A minimum or a scaling window also suggests more consumers, but says nothing about the lag."""
        has_too_few = self.suggested_consumers > self.consumers or self.is_at_maximum
        return has_too_few and self.need in {"falling_behind", None}

    def update(self, known: Explanation | None) -> Explanation:
        """Return the `known` explanation from an earlier diagnosis, or a new one from the current rates.

        An explanation that names a consumer, a message, keys or a limit came from a closer look than the
        rates allow, so it stays.
        """
        # A queue's consumer gets a job only after the rate limit has let it pass.
        precedes_limit = known and (known.cause in _CAUSES_BEFORE_RATE_LIMIT or known.held_ms)
        if self.rate_limit and self.consumers and not precedes_limit:
            return Explanation("rate_limit")
        if known is None:
            return self._explain_by_rates()

        evidence = (known.consumer, known.obstacle, known.keys, known.jobs, known.limit)
        has_evidence = any(evidence) or known.offset is not None
        return known if has_evidence else replace(self._explain_by_rates(), watch=known.watch)

    def _explain_by_rates(self) -> Explanation:
        if self.job:
            return Explanation("slow_job" if self.job.state == "running" else "stopped_job")
        if not self.consumers:
            return Explanation("no_consumers")
        if self._needs_consumers:
            has_room = self.suggested_consumers > self.consumers
            return Explanation("too_few_consumers" if has_room else "max_consumers")
        if self.need == "no_gain" or self.need == "node_saturated":
            return Explanation(self.need)
        return Explanation("slow_consumers" if self.clears_in_seconds is None else "catching_up")

    def explain_blockage(
        self,
        blockage: Blockage,
        ranges: Sequence[RangeProgress],
        *,
        disconnected: Collection[str],
        previous: Watch | None,
        now_ms: int,
    ) -> Explanation | None:
        """Return the cause of the lag if it lies in the pending messages, or None to leave it to `explain`.

        The causes are tried in this order: a bound that is reached, many failing keys, a disconnected holder
        of the oldest pending message, and a problem with that message's key. If none applies and only pending
        messages lag, the rates decide.

        `previous` is the last diagnosis's watch. `disconnected` has the consumers in their grace period.
        """
        counts = blockage.counts
        # Until a message is found to watch, the watch records only when the subscription was examined.
        watch = _continue_watch(previous, consumer=None, positions=0, now_ms=now_ms)
        if counts.bound:
            return Explanation("blocked_limit", keys=counts.blocked_keys, bound=counts.bound, watch=watch)
        if self._needs_consumers:  # The keys that are not blocked are behind too.
            return None
        if counts.failing_keys >= MANY_KEYS:
            return Explanation("failing_keys", keys=counts.failing_keys, watch=watch)

        # The oldest pending message is the cause only if no range has an older message.
        oldest_pending = blockage.oldest
        oldest_range = find_oldest(ranges)
        if oldest_pending is None:
            return None
        if oldest_range and (oldest_range.lag_ms or 0) > oldest_pending.lag_ms:
            return None

        holder = oldest_pending.key.stored.holder
        if holder in disconnected:
            return Explanation("disconnected_consumer", consumer=holder, watch=watch)

        watch = _continue_watch(previous, holder, oldest_pending.offset, now_ms)
        if explanation := self._explain_key(oldest_pending, blockage, watch):
            return replace(explanation, watch=watch)

        # Nothing is wrong with the key so far. If a range lags too, `explain` may find the cause there.
        # Otherwise, keep the watch on this message, so that a later diagnosis can tell whether it is stuck.
        if oldest_range and self._is_lagging(oldest_range):
            return None
        return replace(self._explain_by_rates(), watch=watch)

    def _explain_key(self, oldest: OldestKey, blockage: Blockage, watch: Watch) -> Explanation | None:
        """Return what is wrong with the key of the oldest pending message, or None if nothing is."""
        key = oldest.key
        holder = oldest.key.stored.holder
        blame = partial(
            Explanation,
            segment_id=oldest.segment_id,
            offset=oldest.offset,
            consumer=holder,
            bucket_hash=bucket_hash(key.stored.key_id),
        )

        if key.failures:
            return blame("failing_message", attempts=key.failures, retained_bytes=oldest.retained_bytes)
        # Another consumer waits for the holder's keys, or this key is held for messages that are gone.
        if holder and (holder in blockage.awaited or key.state == "held_after_drop"):
            return Explanation("held_keys", consumer=holder, keys=blockage.awaited.get(holder, 1))

        # While many keys are blocked, a held message may stand still only because its holder is busy with the
        # others. But a holder that has paused this key is known to be working on it.
        has_turn = key.stored.is_paused or blockage.counts.blocked_keys < MANY_KEYS
        if holder and has_turn and self._stands_still(watch):
            return blame("stuck_message", retained_bytes=oldest.retained_bytes)

        # The count is inexact if the key has more messages than could be counted.
        is_hot = not key.is_exact or key.messages > max(MIN_HOT_MESSAGES, HOT_SHARE * self.backlog)
        return blame("hot_key") if is_hot else None

    def explain(
        self,
        ranges: Sequence[RangeProgress],
        *,
        obstacle: Obstacle | None,
        keys: Sequence[WaitingKey],
        disconnected: Collection[str],
        previous: Watch | None,
        now_ms: int,
    ) -> Explanation:
        """Return why an ordered subscription lags, judging by the range with the oldest message.

        `keys` is a sample of that range's waiting message keys. The causes are tried in this order: a
        disconnected owner, a stuck message, a hot key, and consumers that the `obstacle` keeps idle. If none
        applies, the rates decide.
        """
        if (oldest := find_oldest(ranges)) is None:
            return self._explain_by_rates()

        watch = _continue_watch(previous, oldest.owner, self._sum_positions(oldest, ranges), now_ms)
        if oldest.owner in disconnected:  # The wait for a stuck message starts again when it returns.
            return Explanation(
                "disconnected_consumer", consumer=oldest.owner, watch=replace(watch, consumer=None)
            )

        lagging_owners = [
            progress.next_owner or progress.owner
            for progress in ranges
            if progress.owner and self._is_lagging(progress)
        ]
        idle_count = max(0, self.consumers - len(set(lagging_owners)))
        first_key = min(keys, key=lambda key: key.offset, default=None)
        busiest_key = max(keys, key=lambda key: key.share, default=None)

        # The cursors of a checkpoint group move only when its application commits, so they may stand still.
        # An encrypted batch hides all of its keys but the first, so a sample of those proves no hot key.
        if first_key and obstacle != "checkpoint_group" and self._stands_still(watch):
            explanation = replace(
                _blame("stuck_message", oldest, first_key),
                retained_bytes=oldest.retained_bytes,
                is_awaited=oldest.is_sealed or oldest.next_owner is not None,
            )
        elif (
            busiest_key
            and obstacle != "encrypted_batches"
            and self._is_hot(oldest, busiest_key, has_idle=idle_count > 0)
        ):
            explanation = _blame("hot_key", oldest, busiest_key)
        elif obstacle and lagging_owners and (idle_count or self._cannot_grow(obstacle, len(lagging_owners))):
            explanation = Explanation("idle_consumers", idle_consumers=idle_count, obstacle=obstacle)
        else:
            explanation = self._explain_by_rates()
        return replace(explanation, watch=watch)

    def explain_queue(self, queue: QueueProgress, *, previous: Watch | None, now_ms: int) -> Explanation:
        """Return why a queue lags: a stuck job, or else the rates, or else why its jobs do not end."""
        job = queue.running
        held_ms = now_ms - job.claimed_at_ms if job and job.claimed_at_ms else None
        is_recent = held_ms is not None and held_ms < min(OBSERVATION_MS, self.threshold_ms)
        if not (job and job.claimant and queue.claimed) or is_recent:
            # This watch records only when the subscription was examined.
            return replace(self._explain_waiting_jobs(queue), watch=Watch(None, 0, now_ms, now_ms))

        # A consumer that works through its prefetched jobs holds them for long too, but its oldest changes.
        last_watch = previous if previous and previous.consumer else None
        watch = _continue_watch(last_watch, job.claimant, (job.segment_id << 40) + job.first, now_ms)
        if held_ms is None:  # The job was claimed before the upgrade.
            held_ms = now_ms - watch.since_ms

        if held_ms < self._allow_hold_ms(queue, now_ms) or not self._stands_still(watch):
            return replace(self._explain_waiting_jobs(queue), watch=watch)
        return Explanation(
            "stuck_message",
            job.segment_id,
            job.first,
            to_name(job.claimant),
            client_id=to_client_id(job.claimant) or None,
            held_ms=held_ms,
            watch=watch,
        )

    def _allow_hold_ms(self, queue: QueueProgress, now_ms: int) -> float:
        """If ready jobs lag too, a job that is merely long must not hide that consumers are missing."""
        has_late_jobs = queue.ready is not None and now_ms - queue.ready.due_at_ms >= self.threshold_ms
        usual_ms = 1000 * queue.claimed / self.capacity if has_late_jobs and self.capacity else 0
        return max(self.threshold_ms, STANDSTILL_HOLDS * usual_ms)

    def _explain_waiting_jobs(self, queue: QueueProgress) -> Explanation:
        by_rates = self._explain_by_rates()
        if by_rates.cause != "slow_consumers":
            return by_rates

        if queue.retrying >= MANY_KEYS:
            return Explanation("failing_jobs", jobs=queue.retrying)
        # A job that crashes its consumers never waits for a retry.
        for job in filter(None, (queue.ready, queue.running)):
            failures = job.attempts - (job is queue.running)
            if failures >= FAILING_ATTEMPTS:
                return Explanation("failing_message", job.segment_id, job.first, attempts=failures)

        if queue.running and queue.running.is_reserved and not queue.ready:
            return Explanation("open_transaction", queue.running.segment_id, queue.running.first)
        return by_rates

    def _stands_still(self, watch: Watch) -> bool:
        """Return whether the watched position has not moved for unusually long.

        A consumer that was seen working gets more time, which covers a restart. This does not tell why the
        position stands still: a consumer that hangs and one that fills a batch look the same.
        """
        if watch.has_moved:
            patience_ms: float = PAUSE_THRESHOLDS * self.threshold_ms
        else:
            usual_ms = 1000 * STANDSTILL_MESSAGES / self.capacity if self.capacity else 0
            patience_ms = min(self.threshold_ms, max(OBSERVATION_MS, usual_ms))
        return watch.checked_at_ms - watch.since_ms >= patience_ms

    def _is_lagging(self, progress: RangeProgress) -> bool:
        return (progress.lag_ms or 0) >= self.threshold_ms

    def _sum_positions(self, oldest: RangeProgress, ranges: Sequence[RangeProgress]) -> int:
        """Return a sum that changes when the owner of the `oldest` range advances in any lagging range.

        A message may only be waiting for its turn, while its consumer works through another range's backlog.
        """
        own_ranges = (progress for progress in ranges if progress.owner == oldest.owner)
        return sum(
            progress.position for progress in own_ranges if progress is oldest or self._is_lagging(progress)
        )

    def _is_hot(self, oldest: RangeProgress, busiest: WaitingKey, *, has_idle: bool) -> bool:
        """Return whether one key has most of the backlog, or of its range's while a consumer is idle."""
        total = oldest.messages if has_idle else self.backlog
        return busiest.share * oldest.messages > max(MIN_HOT_MESSAGES, HOT_SHARE * total)

    def _cannot_grow(self, obstacle: Obstacle, lagging_ranges: int) -> bool:
        """Return whether more consumers are needed, but would get no work."""
        clears_soon = self.clears_in_seconds is not None and self.clears_in_seconds <= CATCH_UP_SECONDS
        return not clears_soon and (obstacle == "sole_consumer" or self.consumers >= lagging_ranges)
