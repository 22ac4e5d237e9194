"""Preview the children, rates and reassignments that a split, merge or rebucket would produce."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from scalable.domain.access import SYSTEM_TENANT
from scalable.domain.autoscale.split import balanced_cuts
from scalable.domain.errors import SegmentsProtected
from scalable.domain.load import (
    Reassignment,
    SegmentRates,
    estimate_share,
    predict_reassignments,
    scale_rates,
    sum_rates,
)
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.topics import Layout, LayoutChange, PlannedSegment, Segment
from scalable.metadata import load, subscriptions, topics
from scalable.metadata.clock import database_now, milliseconds, to_datetime
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.metadata.topics import TopicRecord
from scalable.services.load import loads_for_decision
from scalable.services.operations.backends import operation_backend_for
from scalable.services.operations.requests import (
    Planner,
    merge_planner,
    rebucket_planner,
    split_planner,
)
from scalable.services.subscriptions.reconcile import build_plan
from scalable.wire.rest import RateBasis

SUBSCRIPTIONS_LIMIT = 100
"""The maximum number of subscriptions in a preview, taken in name order."""
HISTORY_MINUTES = 15
MAX_ROLLUPS = 2_000


@dataclass(frozen=True, slots=True)
class Child:
    """A planned segment and its estimated rates, or None if there is no load data."""

    planned: PlannedSegment
    rates: SegmentRates | None


@dataclass(frozen=True, slots=True)
class Preview:
    """The predicted result of a layout change.

    `basis` is the source of the rate estimates: history, width or unknown. `moves` lists the reassignments
    of each subscription.
    """

    epoch: int
    plan: LayoutChange
    children: tuple[Child, ...]
    basis: RateBasis
    moves: tuple[tuple[SubscriptionRecord, tuple[Reassignment, ...]], ...]
    subscriptions_total: int


def preview_split(
    *,
    name: TopicName,
    segment_id: int,
    boundaries: Sequence[int] | None = None,
    expected_epoch: int | None = None,
) -> Preview:
    """Preview a split. Raises the errors of `request_split`, except SegmentClaimed."""
    return _preview(name, split_planner(segment_id, boundaries), expected_epoch)


def preview_merge(
    *, name: TopicName, segment_ids: Sequence[int], expected_epoch: int | None = None
) -> Preview:
    """Preview a merge. Raises the errors of `request_merge`, except SegmentClaimed."""
    return _preview(name, merge_planner(segment_ids), expected_epoch)


def preview_rebucket(
    *, name: TopicName, segment_id: int, bucket_count: int, expected_epoch: int | None = None
) -> Preview:
    """Preview a rebucket. Raises the errors of `request_rebucket`, except SegmentClaimed."""
    return _preview(name, rebucket_planner(segment_id, bucket_count), expected_epoch)


def find_split_points(
    *, name: TopicName, segment_id: int, parts: int
) -> tuple[tuple[int, ...], Literal["history", "width"]]:
    """Return split points that divide a segment's incoming messages equally, and how they were chosen.

    The second value is "history" if recent load was used, or "width" if the range was divided evenly.

    Raises TopicNotFound, SegmentNotFound, SegmentNotActive or SegmentTooNarrow.
    """
    topic = topics.read(name)
    split_planner(segment_id, None)(topic.layout)  # Rejects a segment that cannot be split.

    segment = topic.layout.segments[segment_id]
    heat = _measured(topic, [segment], milliseconds(database_now())).get(segment_id)
    return balanced_cuts(segment.hash_range, heat or [1.0], parts), "history" if heat else "width"


def _preview(name: TopicName, planner: Planner, expected_epoch: int | None) -> Preview:
    topic = topics.read(name)
    if name.tenant == SYSTEM_TENANT:
        raise SegmentsProtected(topic=str(name))
    topic.check_epoch(expected_epoch)

    plan = planner(topic.layout)
    now_ms = milliseconds(database_now())
    operation_backend_for(name).check_plan(topic, plan)
    after = topic.layout.apply(plan, now_ms)
    children, basis = _children(topic, plan, now_ms)

    assigned_subscriptions = [
        record for record in subscriptions.list_for_topic(topic.incarnation) if _is_assigned(record)
    ]
    moves = tuple(
        (record, _reassignments(record, after, plan))
        for record in assigned_subscriptions[:SUBSCRIPTIONS_LIMIT]
    )
    return Preview(topic.epoch, plan, children, basis, moves, len(assigned_subscriptions))


def _is_assigned(subscription: SubscriptionRecord) -> bool:
    return subscription.type is not SubscriptionType.QUEUE


def _children(topic: TopicRecord, plan: LayoutChange, now_ms: int) -> tuple[tuple[Child, ...], RateBasis]:
    parents = [topic.layout.segments[parent_id] for parent_id in plan.parent_ids]
    loads = loads_for_decision(incarnation=topic.incarnation, rate_window_seconds=0, now_ms=now_ms).loads
    if not all(parent.segment_id in loads for parent in parents):
        return tuple(Child(child, None) for child in plan.children), "unknown"

    parts = _measured(topic, parents, now_ms)
    children = []
    for child in plan.children:
        inherited_rates = [
            scale_rates(loads[parent.segment_id].rates, _share(child, parent, parts)) for parent in parents
        ]
        children.append(Child(child, sum_rates(inherited_rates)))
    return tuple(children), "history" if parts else "width"


def _share(child: PlannedSegment, parent: Segment, parts: Mapping[int, Sequence[float]]) -> float:
    return estimate_share(child.hash_range, parent.hash_range, parts.get(parent.segment_id, ()))


def _measured(topic: TopicRecord, parents: Sequence[Segment], now_ms: int) -> dict[int, tuple[float, ...]]:
    """Return each parent's latest nonzero load distribution from the last 15 minutes."""
    if not operation_backend_for(topic.name).measures_load_within_segments:
        return {}

    first = to_datetime(max(0, now_ms - HISTORY_MINUTES * 60_000))
    parent_ids = {parent.segment_id for parent in parents}
    rollups = load.read_rollups(topic.incarnation, first=first, last=to_datetime(now_ms), limit=MAX_ROLLUPS)
    return {
        rollup.segment_id: rollup.mean
        for rollup in rollups
        if rollup.segment_id in parent_ids and sum(rollup.mean) > 0
    }


def _reassignments(
    subscription: SubscriptionRecord, after: Layout, plan: LayoutChange
) -> tuple[Reassignment, ...]:
    window = subscriptions.Window(
        layout=after,
        segment_ids=frozenset(after.segments),
        stored=subscriptions.ownerships(subscription.subscription_id),
        consumers=dict.fromkeys(subscriptions.consumers(subscription.subscription_id), True),
    )
    return predict_reassignments(build_plan(subscription, window), plan.parent_ids)
