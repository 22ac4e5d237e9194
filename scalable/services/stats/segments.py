"""One segment in numbers: where it stands, what passes through it, and how far each subscription is."""

from collections.abc import Mapping
from dataclasses import dataclass

from scalable.domain.load.rates import LoadRecord, SegmentRates
from scalable.domain.names import TopicName
from scalable.domain.topics.layout import Segment
from scalable.metadata.subscriptions import assignments, subscriptions
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.metadata.topics import topics
from scalable.services.load.reports import topic_loads
from scalable.services.subscriptions.backlog import SegmentBacklog, backlogs_of
from scalable.storage.base import SegmentKey, SegmentStats
from scalable.storage.registry import get_storage

_NO_LOAD = LoadRecord(SegmentRates(), 0)


@dataclass(frozen=True, slots=True)
class InSegment:
    """A subscription in one segment; `consumers` are those that own something of it.

    `backlog_bytes` takes messages to be of the mean size of those that are still there, as stored.
    """

    subscription: SubscriptionRecord
    backlog: SegmentBacklog
    backlog_bytes: int
    consumers: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class SegmentFigures:
    """All that is told of one segment; `load` is what was last reported, and may be out of date."""

    topic: TopicName
    segment: Segment
    store: SegmentStats
    load: LoadRecord
    load_known: bool
    subscriptions: tuple[InSegment, ...]


def segment_figures(*, name: TopicName, segment_id: int) -> SegmentFigures:
    """Tell all of one segment; raises TopicNotFound, SegmentNotFound, SegmentStoreMissing."""
    topic, loads = topics.read(name), topic_loads(name=name)
    segment = topic.layout.get(segment_id)
    store = get_storage().stats(SegmentKey(topic.incarnation, segment_id))
    found = subscriptions.of_topic(topic.incarnation)
    present = assignments.attendants(topic.incarnation)
    inside = tuple(
        InSegment(
            subscription,
            backlog.segments[segment_id],
            _bytes_of(store, backlog.segments[segment_id].messages),
            _readers(present, subscription, segment_id),
        )
        for subscription, backlog in zip(found, backlogs_of(topic, found), strict=True)
        if segment_id in backlog.segments
    )
    return SegmentFigures(name, segment, store, loads.loads.get(segment_id, _NO_LOAD), loads.known, inside)


def _bytes_of(store: SegmentStats, messages: int) -> int:
    stored = max(1, store.end_offset - store.start_offset)
    return round(store.bytes_stored * min(1.0, messages / stored))


def _readers(
    present: Mapping[int, tuple[assignments.Attendant, ...]],
    subscription: SubscriptionRecord,
    segment_id: int,
) -> tuple[str, ...]:
    attendants = present.get(subscription.subscription_id, ())
    return tuple(each.name for each in attendants if segment_id in each.segment_ids)
