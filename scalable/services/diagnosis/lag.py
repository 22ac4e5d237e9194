"""Find the lagging subscriptions and their causes."""

import logging
from collections.abc import Iterator, Sequence
from time import monotonic

from msgspec import ValidationError, convert
from msgspec.structs import replace

from scalable.domain.diagnosis.problems import Finding, Problem, describe_lag
from scalable.domain.entries import MAX_UNACKNOWLEDGED_ENTRIES
from scalable.domain.errors import ScalableError
from scalable.domain.keyspace import bucket_hash
from scalable.domain.names import is_attached
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.claimants import to_client_id, to_name
from scalable.domain.subscriptions.lag import (
    QUEUE_CAUSES,
    Blockage,
    Explanation,
    Lag,
    Obstacle,
    OldestKey,
    QueueProgress,
    RangeProgress,
    WaitingKey,
    Watch,
    find_oldest,
)
from scalable.domain.subscriptions.pending import MAX_HELD_MESSAGES, MAX_LOOK_AHEAD, PendingKey
from scalable.domain.subscriptions.queue_jobs import JobState, QueueJobs
from scalable.domain.topics import Layout
from scalable.metadata import pending, presence, subscriptions
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.diagnosis import problems as facts
from scalable.metadata.stats import SubscriptionSummary
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services.controller import blocked_keys
from scalable.services.decoding import Scan, is_encrypted_batch
from scalable.services.diagnosis.attached import (
    explain_attached_lags,
    find_missing_cursors,
    keep_unrecovered_lags,
)
from scalable.services.stats.subscriptions import is_at_range_limit, read_progress
from scalable.services.subscriptions.backlog import Backlog, read_backlog
from scalable.services.subscriptions.counting import read_batches
from scalable.services.subscriptions.key_ranges import sample_hashes
from scalable.storage.pulsar import payloads
from scalable.storage.registry import get_storage
from scalable.storage.types import MAX_UNACKNOWLEDGED_RANGES, SegmentKey
from scalable.wire.records.batch import decode_batch

logger = logging.getLogger(__name__)

WORK_SECONDS = 2.0
"""How long one run inspects key ranges. The other subscriptions keep their causes, and go first next time."""
SCAN_CPU_SECONDS = 0.1


def find_lag_problems(*, now_ms: int, stored: Sequence[Problem]) -> Iterator[Finding]:
    """`stored` are the lag problems of the last run."""
    last_explanations = {
        (problem.incarnation, problem.subject): _read_explanation(problem) for problem in stored
    }

    def find_last_check_ms(row: tuple[object, SubscriptionSummary]) -> int:
        _, summary = row
        explanation = last_explanations.get((summary.incarnation, summary.name))
        return explanation.watch.checked_at_ms if explanation and explanation.watch else 0

    local = []
    attached = []
    lagging_rows = list(facts.read_lagging())
    for resource, summary in lagging_rows:
        if is_attached(resource.tenant):
            attached.append((resource, summary, _to_lag(summary)))
        else:
            local.append((resource, summary))

    lagging = {(summary.incarnation, summary.name) for _, summary in lagging_rows}
    ending = [problem for problem in stored if (problem.incarnation, problem.subject) not in lagging]
    yield from keep_unrecovered_lags(ending, now_ms=now_ms)
    yield from explain_attached_lags(attached)
    yield from find_missing_cursors()

    deadline = monotonic() + WORK_SECONDS
    for resource, summary in sorted(local, key=find_last_check_ms):
        lag = _to_lag(summary)
        explanation = None
        if summary.consumers:
            explanation = last_explanations.get((summary.incarnation, summary.name))
            # The subscription may have been a queue at the last run.
            if explanation and not lag.is_queue and explanation.cause in QUEUE_CAUSES:
                explanation = None
            if monotonic() < deadline:
                explanation = _update_explanation(summary, lag, explanation, now_ms)

        yield describe_lag(resource, summary.name, lag, lag.update(explanation))


def _read_explanation(problem: Problem) -> Explanation | None:
    """Return None if a later version has stored a cause or an obstacle that this version does not know."""
    try:
        return convert(problem.details, Explanation)
    except ValidationError:
        return None


def _update_explanation(
    summary: SubscriptionSummary, lag: Lag, last_explanation: Explanation | None, now_ms: int
) -> Explanation | None:
    """Inspect a subscription again. If that is not possible, return its last explanation."""
    record = subscriptions.find(summary.incarnation, summary.name)
    if record is None:
        return last_explanation

    explanation = last_explanation
    try:
        with payloads.optional():
            explanation = _inspect(record, lag, last_explanation.watch if last_explanation else None, now_ms)
    except ScalableError as error:
        logger.info("Could not inspect subscription %s of %s: %s", summary.name, summary.topic, error)
    return explanation


def _to_lag(summary: SubscriptionSummary) -> Lag:
    return Lag(
        lag_ms=summary.lag_ms or 0,
        threshold_ms=summary.thresholds.lag_seconds * 1000,
        backlog=summary.backlog or 0,
        consumers=summary.consumers,
        suggested_consumers=summary.suggested_consumers,
        capacity=summary.consumer_capacity,
        clears_in_seconds=summary.clears_in_seconds,
        job=None if summary.consumers else summary.job,
        sharing=summary.sharing,
        need=summary.suggestion.need,
        is_at_maximum=summary.suggestion.reason == "maximum",
        is_queue=summary.type == SubscriptionType.QUEUE,
        rate_limit=summary.rate_limit if summary.is_at_rate_limit else None,
    )


def _inspect(record: SubscriptionRecord, lag: Lag, previous: Watch | None, now_ms: int) -> Explanation | None:
    if record.type is SubscriptionType.QUEUE:
        return _inspect_queue(record, lag, previous, now_ms)

    layout = subscriptions.read_layout(record.incarnation)
    backlog = read_backlog(record, layout, Scan(cpu_seconds=SCAN_CPU_SECONDS))
    # The pending messages are aged last, so that they come first among messages of the same batch.
    ranges = read_progress(record, backlog)
    blockage = _read_blockage(record, backlog)
    disconnected = subscriptions.disconnected_consumers(record.subscription_id)

    explanation = None
    if blockage:
        explanation = lag.explain_blockage(
            blockage, ranges, disconnected=disconnected, previous=previous, now_ms=now_ms
        )
    if explanation is None:
        oldest = find_oldest(ranges)
        explanation = lag.explain(
            ranges,
            obstacle=_find_obstacle(record, ranges),
            keys=_sample_keys(record, oldest) if oldest else (),
            disconnected=disconnected,
            previous=previous,
            now_ms=now_ms,
        )
    if explanation.cause not in ("held_keys", "stuck_message"):
        return explanation

    # If a limit has been reached, that is the more precise cause.
    reached_limit = _find_entry_limit(record)
    if not reached_limit and explanation.consumer and backlog.set_aside >= MAX_HELD_MESSAGES:
        reached_limit = _find_held_limit(record, explanation.consumer)
    if not reached_limit and backlog.set_aside >= MAX_LOOK_AHEAD:
        reached_limit = _find_look_ahead_limit(record, layout, ranges)
    return replace(reached_limit or explanation, watch=explanation.watch)


def _inspect_queue(record: SubscriptionRecord, lag: Lag, previous: Watch | None, now_ms: int) -> Explanation:
    may_be_at_limit = lag.backlog >= min(MAX_UNACKNOWLEDGED_RANGES, MAX_UNACKNOWLEDGED_ENTRIES)
    if may_be_at_limit and (reached_limit := _find_claim_limit(record) or _find_entry_limit(record)):
        return replace(reached_limit, watch=Watch(None, 0, now_ms, now_ms))

    storage = get_storage()
    incarnation, name = record.incarnation, record.name

    def find_first(state: JobState) -> QueueJobs | None:
        jobs = storage.list_queue_jobs(incarnation=incarnation, subscription=name, state=state, limit=1)
        return jobs[0] if jobs else None

    running = find_first("running")
    claimed = 0
    if running and running.claimant and _is_connected(record, running.claimant):
        claimed = storage.count_claimed(incarnation=incarnation, subscription=name, consumer=running.claimant)

    counts, _ = storage.count_queue_jobs(incarnation=incarnation, subscription=name)
    progress = QueueProgress(running, claimed, find_first("ready"), counts["retrying"].jobs)
    return lag.explain_queue(progress, previous=previous, now_ms=now_ms)


def _is_connected(record: SubscriptionRecord, claimant: str) -> bool:
    """The claims of a dead node's consumers stay until they expire, and nobody can disconnect those."""
    return presence.has_consumer(
        record.incarnation, record.subscription_id, name=to_name(claimant), client_id=to_client_id(claimant)
    )


def _find_claim_limit(record: SubscriptionRecord) -> Explanation | None:
    claims = get_storage().count_claims(incarnation=record.incarnation, subscription=record.name)
    for segment_id, count in claims.items():
        if count >= MAX_UNACKNOWLEDGED_RANGES:
            return Explanation("unacknowledged_limit", segment_id, limit=MAX_UNACKNOWLEDGED_RANGES)
    return None


def _find_entry_limit(record: SubscriptionRecord) -> Explanation | None:
    if name := presence.find_at_entry_limit(record.incarnation, record.subscription_id):
        return Explanation("unacknowledged_limit", consumer=name, limit=MAX_UNACKNOWLEDGED_ENTRIES)
    return None


def _find_held_limit(record: SubscriptionRecord, consumer: str) -> Explanation | None:
    keys = pending.list_held(record.subscription_id, consumer, limit=MAX_HELD_MESSAGES)
    if _has_messages(record, keys, MAX_HELD_MESSAGES, held=True):
        return Explanation("held_limit", consumer=consumer, limit=MAX_HELD_MESSAGES)
    return None


def _find_look_ahead_limit(
    record: SubscriptionRecord, layout: Layout, ranges: Sequence[RangeProgress]
) -> Explanation | None:
    """Find the consumer that holds the next key of the oldest range.

    That consumer is the cause only if the range's owner has set aside as many messages as it may.
    """
    oldest = find_oldest(ranges)
    if oldest is None or oldest.owner is None:
        return None

    owned_ranges = [progress.key for progress in ranges if progress.owner == oldest.owner]
    keys = pending.list_foreign(
        record.subscription_id, oldest.owner, layout, owned_ranges, limit=MAX_HELD_MESSAGES
    )
    if not _has_messages(record, keys, MAX_LOOK_AHEAD, held=False):
        return None

    holders = {bucket_hash(key.key_hash): key.holder for key in keys}
    next_key = min(_sample_keys(record, oldest), key=lambda key: key.offset, default=None)
    if next_key and (holder := holders.get(next_key.bucket_hash)):
        return Explanation("look_ahead_limit", consumer=holder, limit=MAX_LOOK_AHEAD)
    return None


def _has_messages(record: SubscriptionRecord, keys: Sequence[PendingKey], count: int, *, held: bool) -> bool:
    """Return whether the keys have at least `count` pending messages."""
    found_count = get_storage().count_key_messages(
        incarnation=record.incarnation, subscription=record.name, keys=keys, held=held, limit=count
    )
    return found_count == count


def _read_blockage(record: SubscriptionRecord, backlog: Backlog) -> Blockage | None:
    if not backlog.set_aside:
        return None

    waits = blocked_keys.list_waits(record, backlog)
    awaited = {wait.consumer: wait.amount for wait in waits if wait.reason == "keys"}
    return Blockage(blocked_keys.read_counts(record, backlog.set_aside), awaited, _find_oldest_key(record))


def _find_oldest_key(record: SubscriptionRecord) -> OldestKey | None:
    key_id = get_storage().find_oldest_key(incarnation=record.incarnation, subscription=record.name)
    stored = [] if key_id is None else pending.read_keys(record.subscription_id, [key_id])
    keys_by_position = {key.oldest: key for key in blocked_keys.describe_keys(record, stored) if key.oldest}

    heads = get_storage().find_heads(incarnation=record.incarnation, positions=keys_by_position)
    for (segment_id, offset), head in heads.items():
        since_ms = max(head.stored_at_ms, head.deliver_at_ms if record.has_deferred else 0)
        age_ms = milliseconds(database_now()) - since_ms
        return OldestKey(
            keys_by_position[segment_id, offset], segment_id, offset, age_ms, head.retained_bytes
        )
    return None


def _find_obstacle(record: SubscriptionRecord, ranges: Sequence[RangeProgress]) -> Obstacle | None:
    if record.type is SubscriptionType.CHECKPOINT:
        return "checkpoint_group"
    if subscriptions.sole_consumer(record.subscription_id):
        return "sole_consumer"
    if record.exclusive:
        return "encrypted_batches" if _hides_keys(record, find_oldest(ranges)) else "exclusive"
    return "range_limit" if is_at_range_limit(record, ranges) else None


def _hides_keys(record: SubscriptionRecord, oldest: RangeProgress | None) -> bool:
    if oldest is None:
        return False

    store = SegmentKey(record.incarnation, oldest.key.segment_id)
    batches = read_batches(store, range(oldest.position, oldest.position + 1), Scan())
    return any(any(map(is_encrypted_batch, decode_batch(batch.payload))) for batch in batches)


def _sample_keys(record: SubscriptionRecord, progress: RangeProgress) -> list[WaitingKey]:
    counts, first_offsets, _ = sample_hashes(record, progress.key, Scan(cpu_seconds=SCAN_CPU_SECONDS))
    total = counts.total()
    return [WaitingKey(hash16, first_offsets[hash16], count / total) for hash16, count in counts.items()]
