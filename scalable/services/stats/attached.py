"""Present Pulsar's stats of an attached topic in the form of local ones.

Pulsar reports no offsets or registration times, so those are 0.
"""

from collections.abc import Mapping, Sequence

from scalable.domain.attached.stats import RemoteStats, RemoteSubscription
from scalable.domain.stats import Levels, Measurement, Progress, Rates
from scalable.domain.subscriptions.assignment import BucketKey, SubscriptionType
from scalable.domain.subscriptions.backlog import blocking_ancestors, drained_segments
from scalable.domain.topics.layout import Layout
from scalable.metadata.attached import mirrors
from scalable.metadata.subscriptions.assignments import AssignedConsumer
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.services.subscriptions.backlog import WAITS_LIMIT, Backlog, SegmentBacklog, SegmentUsage
from scalable.storage.base import CursorBacklog

_NO_CURSOR = CursorBacklog(
    segment_id=0,
    cursor="",
    position=0,
    acknowledged=0,
    start_offset=0,
    end_offset=0,
    terminated=False,
    stable_offset=0,
    aborted=0,
    next_offset=0,
    frontier=0,
    first_offset=0,
)


def measure(
    active_segments: Mapping[int, int], records: Sequence[SubscriptionRecord]
) -> dict[int, Measurement]:
    """Measure attached topics, given their segment counts by incarnation. A stale topic has no rates."""
    observations, measured = mirrors.read_observations(list(active_segments)), {}
    for key, attachment in mirrors.read_many(list(observations)).items():
        stats = observations[key].stats
        progress = {
            record.subscription_id: Progress(max(0, find_subscription(stats, record).msg_backlog), 0, {})
            for record in records
            if record.incarnation == key
        }
        backlog = sum(each.backlog for each in progress.values())
        levels = Levels(backlog, max(0, stats.storage_size), active_segments[key])
        measured[key] = Measurement(Rates() if attachment.stale else stats.rates, levels, progress)
    return measured


def find_subscription(stats: RemoteStats, record: SubscriptionRecord) -> RemoteSubscription:
    return stats.subscriptions.get(record.name, RemoteSubscription())


def to_backlog(remote: RemoteSubscription, layout: Layout) -> Backlog:
    pending = {key: each.msg_backlog for key, each in remote.segments.items() if key in layout.segments}
    segments = {key: SegmentBacklog(layout.segments[key], (_NO_CURSOR,), pending[key]) for key in pending}
    if remote.type is not SubscriptionType.STREAM:
        return Backlog(segments, {})
    drained = drained_segments(layout, pending)
    waits = blocking_ancestors(layout, pending, drained, limit=WAITS_LIMIT)
    return Backlog(segments, {key: waits[key] for key in waits if key in pending and key not in drained})


def to_usage(remote: RemoteSubscription) -> dict[int, SegmentUsage]:
    return {
        key: SegmentUsage(each.backlog_size, each.unacked_messages) for key, each in remote.segments.items()
    }


def to_consumers(remote: RemoteSubscription) -> tuple[AssignedConsumer, ...]:
    return tuple(
        AssignedConsumer(
            each.consumer_name, 0, tuple(BucketKey(key, 0) for key in each.segment_ids), not each.segment_ids
        )
        for each in remote.consumers
    )
