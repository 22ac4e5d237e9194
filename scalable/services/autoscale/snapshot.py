"""Read the autoscaler's inputs for many topics with a constant number of queries."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from django.conf import settings

from scalable.domain.attached.topics import Attachment, restrict_policy
from scalable.domain.autoscale.decision import FailureBackoffs, GuardCode, merged_for_ms
from scalable.domain.autoscale.evaluate import Snapshot
from scalable.domain.autoscale.policy import AutoScalePolicy, bounded_seconds
from scalable.domain.autoscale.snapshot import NodeLoad
from scalable.domain.load import LoadCoverage, LoadRecord, RecentLoad, stale_after_seconds
from scalable.domain.names import is_attached
from scalable.domain.segments import Segment
from scalable.metadata import attached, autoscale, controller, load, operations, segments, stats
from scalable.metadata.autoscale import ConsumerCounts
from scalable.metadata.clock import to_datetime
from scalable.metadata.topics import TopicRecord
from scalable.services.controller.sessions import MAX_NODES, list_nodes
from scalable.services.load import load_known, recent_loads
from scalable.services.policies import MALFORMED_POLICY_ERRORS, resolve_auto_scale_policy
from scalable.services.retention import find_settled

ErrorHandler = Callable[[TopicRecord, Exception], None]


@dataclass(frozen=True, slots=True)
class Inputs:
    """A topic's snapshot. Its loads are valid until the watermark is `stale_after_seconds` old.

    If `advisory` is set, the decision is recorded but not carried out.
    """

    topic: TopicRecord
    snapshot: Snapshot
    stale_after_seconds: float
    uses_rollups: bool
    advisory: bool = False


def read_inputs(topics: Sequence[TopicRecord], *, now_ms: int, on_error: ErrorHandler) -> list[Inputs]:
    """Read the inputs of each topic. A topic with a malformed policy goes to `on_error` instead."""
    policies = _policies(topics, on_error)
    valid = [topic for topic in topics if topic.incarnation in policies]
    data = _read_batch(valid, policies, now_ms)
    return [_inputs(topic, policies[topic.incarnation], data, now_ms) for topic in valid]


def read_inputs_with_policy(topic: TopicRecord, policy: AutoScalePolicy, *, now_ms: int) -> Inputs:
    """Read the inputs of one topic as if it had this policy."""
    data = _read_batch([topic], {topic.incarnation: policy}, now_ms)
    return _inputs(topic, policy, data, now_ms)


@dataclass(frozen=True, slots=True)
class _BatchData:
    coverage: LoadCoverage
    loads: Mapping[int, Mapping[int, Any]]
    consumers: Mapping[int, ConsumerCounts]
    in_flight: Mapping[int, int]
    recent: Mapping[int, RecentLoad]
    backoffs: Mapping[int, FailureBackoffs]
    lagging: Mapping[int, Mapping[str, float]]
    merged_for_ms: Mapping[int, Mapping[int, int]]
    attachments: Mapping[int, Attachment]
    settled: Mapping[int, frozenset[int]]
    nodes: Mapping[str, NodeLoad]
    leader_urls: Mapping[int, str]


def _policies(topics: Collection[TopicRecord], on_error: ErrorHandler) -> dict[int, AutoScalePolicy]:
    policies = {}
    for topic in topics:
        try:
            resolved = resolve_auto_scale_policy(
                topic=topic.auto_scale_policy, namespace=topic.namespace_policy
            )
            policies[topic.incarnation] = resolved.policy
        except MALFORMED_POLICY_ERRORS as error:
            on_error(topic, error)
    return policies


def _read_batch(
    topics: Sequence[TopicRecord], policies: Mapping[int, AutoScalePolicy], now_ms: int
) -> _BatchData:
    incarnations = [topic.incarnation for topic in topics]
    attached_incarnations = {topic.incarnation for topic in topics if is_attached(topic.name.tenant)}
    loads: dict[int, dict[int, Any]] = {incarnation: {} for incarnation in incarnations}
    for (incarnation, segment_id), record in load.load_records(incarnations).items():
        loads[incarnation][segment_id] = record

    needs_nodes = any(
        _has_heavy_segment(topic, loads[topic.incarnation], policies[topic.incarnation]) for topic in topics
    )
    return _BatchData(
        coverage=load.read_coverage(),
        loads=loads,
        consumers=autoscale.count_consumers(incarnations),
        in_flight=autoscale.operations_in_flight(incarnations),
        recent=recent_loads(topics, policies, loads, now_ms=now_ms),
        backoffs=operations.backoffs(incarnations, actor=autoscale.AUTOSCALER),
        lagging=stats.lagging_with_consumers(
            [incarnation for incarnation in incarnations if policies[incarnation].merge_waits_for_lag]
        ),
        merged_for_ms=_reverted_merges(topics, policies, now_ms=now_ms),
        attachments=attached.read_mirrors(attached_incarnations),
        settled={
            topic.incarnation: find_settled(topic)
            for topic in topics
            if topic.incarnation not in attached_incarnations and _is_deep(topic, policies[topic.incarnation])
        },
        nodes=_read_nodes() if needs_nodes else {},
        leader_urls=controller.read_leader_urls(incarnations) if needs_nodes else {},
    )


def _has_heavy_segment(topic: TopicRecord, loads: Mapping[int, LoadRecord], policy: AutoScalePolicy) -> bool:
    """Return whether the nodes' load could cause a split. Only such topics cost extra queries."""
    for segment in topic.layout.active:
        record = loads.get(segment.segment_id)
        if record and 0 < policy.split_node_share_threshold < (record.node_share or 0):
            return True
    return False


def _read_nodes() -> dict[str, NodeLoad]:
    urls = controller.placement_urls(timeout_seconds=settings.SCALABLE_NODE_TIMEOUT_SECONDS)
    page = list_nodes(limit=MAX_NODES, offset=0)
    return {
        node.url: NodeLoad(node.usage.load_ratio, node.usage.is_saturated) if node.usage else NodeLoad(None)
        for node in page.nodes
        if page.is_alive(node) and node.url in urls
    }


def _is_deep(topic: TopicRecord, policy: AutoScalePolicy) -> bool:
    """Return whether `maxDagDepth` could prevent a merge. Only such topics cost extra queries."""
    merge_count = sum(len(segment.parent_ids) >= 2 for segment in topic.layout.segments.values())
    return 0 < policy.max_dag_depth <= merge_count


def _inputs(topic: TopicRecord, policy: AutoScalePolicy, data: _BatchData, now_ms: int) -> Inputs:
    incarnation = topic.incarnation
    consumers = data.consumers.get(incarnation, ConsumerCounts())
    recent = data.recent.get(incarnation, RecentLoad())

    coverage = data.coverage
    stale_after = stale_after_seconds(bounded_seconds(policy.rate_window_seconds))
    is_load_known = load_known(
        watermark_ms=coverage.watermark_ms, now_ms=now_ms, rate_window_seconds=policy.rate_window_seconds
    )
    active_ids = {segment.segment_id for segment in topic.layout.active}
    active_loads = {
        segment_id: coverage.since_outage(record)
        for segment_id, record in data.loads[incarnation].items()
        if segment_id in active_ids
    }

    snapshot = Snapshot(
        layout=topic.layout,
        policy=policy,
        loads=active_loads,
        load_known=is_load_known,
        load_unknown_since_ms=_unknown_since(coverage.watermark_ms, stale_after, is_load_known),
        stream_consumers=consumers.assigned,
        bucket_consumers=consumers.sharing,
        joined_at_ms=consumers.joined_at_ms,
        last_split_at_ms=topic.last_split_at_ms,
        last_merge_at_ms=topic.last_merge_at_ms,
        last_rebucket_at_ms=topic.last_rebucket_at_ms,
        operations_in_flight=data.in_flight.get(incarnation, 0),
        heat=recent.heat,
        trends=recent.trends,
        peaks={} if coverage.lacks_rollups else recent.peaks,
        max_buckets=settings.SCALABLE_ENTRY_BUCKET_MAX_PER_SEGMENT,
        backoffs=data.backoffs.get(incarnation, {}),
        lagging=data.lagging.get(incarnation, {}),
        merged_for_ms=data.merged_for_ms.get(incarnation, {}),
        settled=data.settled.get(incarnation, frozenset()),
        nodes=data.nodes,
        leader_url=data.leader_urls.get(incarnation),
        incarnation=incarnation,
    )

    inputs = Inputs(topic, snapshot, stale_after, policy.uses_history)
    if incarnation in data.attachments:
        return _for_attached(inputs, data.attachments[incarnation])
    return inputs


def _for_attached(inputs: Inputs, attachment: Attachment) -> Inputs:
    suspended_by = None
    if attachment.stale:
        suspended_by = GuardCode.CLUSTER_STALE
    elif attachment.mode == "observe":
        suspended_by = GuardCode.OBSERVE_ONLY

    snapshot = replace(
        inputs.snapshot,
        policy=restrict_policy(inputs.snapshot.policy, inputs.topic.name.tenant),
        halves_only=True,
        bucket_consumers=None,  # All of Pulsar's stream consumers can share entry buckets.
        suspended_by=suspended_by,
    )
    return replace(inputs, snapshot=snapshot, advisory=not attachment.managed)


def _unknown_since(watermark_ms: int | None, stale_after_seconds: float, is_known: bool) -> int | None:
    if is_known or watermark_ms is None:
        return None
    return watermark_ms + round(stale_after_seconds * 1000)


def _reverted_merges(
    topics: Sequence[TopicRecord], policies: Mapping[int, AutoScalePolicy], *, now_ms: int
) -> dict[int, dict[int, int]]:
    """Find recent splits that reverted a merge within the policy's `mergeRepeatSeconds`.

    Returns how long the merged segment existed, in milliseconds, by topic and by child of the split. No
    query is made if the topics have no new segments.
    """
    spans_ms = {
        incarnation: round(bounded_seconds(policy.merge_repeat_seconds) * 1000)
        for incarnation, policy in policies.items()
    }
    new_segments = {
        topic.incarnation: _created_since(topic, now_ms - spans_ms[topic.incarnation]) for topic in topics
    }
    selected = {topic.incarnation: topic for topic in topics if new_segments[topic.incarnation]}
    if not selected:
        return {}

    # The split is at most one window old, and the merge at most one window older.
    since_ms = max(0, now_ms - 2 * max(spans_ms[incarnation] for incarnation in selected))
    pruned = segments.sealed_since(selected, to_datetime(since_ms))
    return {
        incarnation: _short_merges(
            topic, new_segments[incarnation], pruned.get(incarnation, ()), spans_ms[incarnation]
        )
        for incarnation, topic in selected.items()
    }


def _created_since(topic: TopicRecord, since_ms: int) -> list[Segment]:
    """Return the active segments that an operation created after `since_ms`."""
    return [
        segment
        for segment in topic.layout.active
        if segment.created_epoch and segment.created_at_ms > since_ms
    ]


def _short_merges(
    topic: TopicRecord,
    new_segments: Sequence[Segment],
    pruned: Sequence[segments.PrunedSegmentRecord],
    span_ms: int,
) -> dict[int, int]:
    sealed = [segment for segment in topic.layout.segments.values() if not segment.is_active]
    durations_ms = merged_for_ms(new_segments, [*sealed, *pruned])
    return {
        segment_id: duration_ms for segment_id, duration_ms in durations_ms.items() if duration_ms < span_ms
    }
