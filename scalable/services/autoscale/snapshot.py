"""What decisions are made from, read for many topics at once: the number of statements is that of one.

How long merged segments had lived that were parted lately, for policies with `mergeRepeatSeconds`.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from django.conf import settings

from scalable.domain.autoscale.backoff import FailureBackoffs
from scalable.domain.autoscale.evaluate import Snapshot
from scalable.domain.autoscale.flapping import merged_for_ms
from scalable.domain.autoscale.policy import AutoScalePolicy, bounded_seconds
from scalable.domain.load.history import Recent
from scalable.domain.load.rates import stale_after_seconds
from scalable.domain.topics.segment import Segment
from scalable.metadata.autoscale import decisions as metadata
from scalable.metadata.autoscale.decisions import Consumers
from scalable.metadata.clock import moment
from scalable.metadata.load import reports as load_reports
from scalable.metadata.topics import operations, pruned_segments
from scalable.metadata.topics.topics import TopicRecord
from scalable.services.load.history import recent_loads, wants_recent
from scalable.services.load.reports import load_known
from scalable.services.policies.autoscale import UNREADABLE, resolve


def lives_of_merges(
    topics: Sequence[TopicRecord], policies: Mapping[int, AutoScalePolicy], *, now_ms: int
) -> dict[int, dict[int, int]]:
    """Read for how long each merged segment lived that was parted lately, by topic and by who came of it.

    In milliseconds. Only what holds a merge back is told: what is young itself, and came of a life as short.
    Most topics have nothing young, and ask nothing of the database.
    """
    spans_ms = {
        key: round(bounded_seconds(policy.merge_repeat_seconds) * 1000) for key, policy in policies.items()
    }
    young = {each.incarnation: _young(each, now_ms - spans_ms[each.incarnation]) for each in topics}
    wanting = {each.incarnation: each for each in topics if young[each.incarnation]}
    if not wanting:
        return {}
    # Who is young came when its parent was sealed; what that was merged of was sealed one such life before.
    since_ms = max(0, now_ms - 2 * max(spans_ms[key] for key in wanting))
    pruned = pruned_segments.sealed_since(wanting, moment(since_ms))
    return {
        key: _short_lives(topic, young[key], pruned.get(key, ()), spans_ms[key])
        for key, topic in wanting.items()
    }


def _young(topic: TopicRecord, since_ms: int) -> list[Segment]:
    """Give the active segments that an operation made after an instant."""
    return [each for each in topic.layout.active if each.created_epoch and each.created_at_ms > since_ms]


def _short_lives(
    topic: TopicRecord, young: Sequence[Segment], pruned: Sequence[pruned_segments.PastSegment], span_ms: int
) -> dict[int, int]:
    sealed = [each for each in topic.layout.segments.values() if not each.is_active]
    lives = merged_for_ms(young, [*sealed, *pruned])
    return {key: lived_ms for key, lived_ms in lives.items() if lived_ms < span_ms}


Complaint = Callable[[TopicRecord, Exception], None]


@dataclass(frozen=True, slots=True)
class Inputs:
    """A topic with what is known of it; the loads are trusted until the watermark is older than this."""

    topic: TopicRecord
    snapshot: Snapshot
    stale_after_seconds: float
    wants_tiles: bool


def read_inputs(topics: Sequence[TopicRecord], *, now_ms: int, complain: Complaint) -> list[Inputs]:
    """Read what is known of topics; one whose policy cannot be read is told to `complain` and left out."""
    policies = _policies(topics, complain)
    ruled = [topic for topic in topics if topic.incarnation in policies]
    facts = _read_facts(ruled, policies, now_ms)
    return [_inputs(topic, policies[topic.incarnation], facts, now_ms) for topic in ruled]


def inputs_under(topic: TopicRecord, policy: AutoScalePolicy, *, now_ms: int) -> Inputs:
    """Read what is known of one topic, judged under a policy that need not be its own."""
    return _inputs(topic, policy, _read_facts([topic], {topic.incarnation: policy}, now_ms), now_ms)


@dataclass(frozen=True, slots=True)
class _Facts:
    watermark_ms: int | None
    loads: Mapping[int, Mapping[int, Any]]
    consumers: Mapping[int, Consumers]
    in_flight: Mapping[int, int]
    recent: Mapping[int, Recent]
    backoffs: Mapping[int, FailureBackoffs]
    merged_for_ms: Mapping[int, Mapping[int, int]]


def _policies(topics: Collection[TopicRecord], complain: Complaint) -> dict[int, AutoScalePolicy]:
    policies = {}
    for topic in topics:
        try:
            resolved = resolve(topic=topic.auto_scale_policy, namespace=topic.namespace_policy)
            policies[topic.incarnation] = resolved.policy
        except UNREADABLE as error:
            complain(topic, error)
    return policies


def _read_facts(
    topics: Sequence[TopicRecord], policies: Mapping[int, AutoScalePolicy], now_ms: int
) -> _Facts:
    keys = [topic.incarnation for topic in topics]
    by_topic: dict[int, dict[int, Any]] = {key: {} for key in keys}
    for (incarnation, segment_id), record in load_reports.load_records(keys).items():
        by_topic[incarnation][segment_id] = record
    return _Facts(
        watermark_ms=load_reports.newest_watermark_ms(),
        loads=by_topic,
        consumers=metadata.consumers(keys),
        in_flight=metadata.operations_in_flight(keys),
        recent=recent_loads(topics, policies, by_topic, now_ms=now_ms),
        backoffs=operations.backoffs(keys, actor=metadata.AUTOSCALER),
        merged_for_ms=lives_of_merges(topics, policies, now_ms=now_ms),
    )


def _inputs(topic: TopicRecord, policy: AutoScalePolicy, facts: _Facts, now_ms: int) -> Inputs:
    key = topic.incarnation
    stale_after = stale_after_seconds(bounded_seconds(policy.rate_window_seconds))
    recent = facts.recent.get(key, Recent())
    active = {segment.segment_id for segment in topic.layout.active}
    known = load_known(
        watermark_ms=facts.watermark_ms, now_ms=now_ms, rate_window_seconds=policy.rate_window_seconds
    )
    snapshot = Snapshot(
        layout=topic.layout,
        policy=policy,
        loads={key: record for key, record in facts.loads[key].items() if key in active},
        load_known=known,
        load_unknown_since_ms=_unknown_since(facts.watermark_ms, stale_after, known),
        stream_consumers=facts.consumers.get(key, Consumers()).assigned,
        bucket_consumers=facts.consumers.get(key, Consumers()).sharing,
        last_split_at_ms=topic.last_split_at_ms,
        last_merge_at_ms=topic.last_merge_at_ms,
        last_rebucket_at_ms=topic.last_rebucket_at_ms,
        operations_in_flight=facts.in_flight.get(key, 0),
        heat=recent.heat,
        trends=recent.trends,
        peaks=recent.peaks,
        max_buckets=settings.SCALABLE_ENTRY_BUCKET_MAX_PER_SEGMENT,
        backoffs=facts.backoffs.get(key, {}),
        merged_for_ms=facts.merged_for_ms.get(key, {}),
    )
    return Inputs(topic, snapshot, stale_after, wants_recent(policy))


def _unknown_since(watermark_ms: int | None, stale_after_seconds: float, known: bool) -> int | None:
    if known or watermark_ms is None:
        return None
    return watermark_ms + round(stale_after_seconds * 1000)
