"""Read the stats of an attached topic from its last poll.

Pulsar reports no offsets or registration times, so those are 0. Its backlogs count entries, each of which can
be a batch, so they are not exact. Asking for one topic's stats makes the next poll read that topic directly.
"""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace

from scalable.domain.attached.lag import measure_lag
from scalable.domain.attached.topics import (
    Attachment,
    Observation,
    RemoteStats,
    RemoteSubscription,
    find_ack_rate,
)
from scalable.domain.autoscale.policy import EffectivePolicy
from scalable.domain.names import TopicName
from scalable.domain.stats import (
    Levels,
    Measurement,
    Rates,
    SubscriptionLevels,
)
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.backlog import drained_segments
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.topics import Layout
from scalable.metadata import attached, subscriptions
from scalable.metadata.subscriptions import AssignedConsumer, SubscriptionRecord
from scalable.metadata.topics import TopicRecord
from scalable.services.stats import attached_clients
from scalable.services.stats.local import LocalStats
from scalable.services.stats.local_measurements import DividedCounter
from scalable.services.stats.results import Activity, SubscriptionStats, TopicStats
from scalable.services.subscriptions.backlog import (
    Backlog,
    SegmentBacklog,
    SegmentUsage,
)
from scalable.services.subscriptions.counting import RangeBacklog
from scalable.storage.types import CursorBacklog

_NO_CURSOR = CursorBacklog(
    segment_id=0,
    subscription="",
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


class AttachedStats:
    """The `StatsBackend` of attached topics."""

    def measure(
        self, active_segments: Mapping[int, int], *, now_ms: int, counter: DividedCounter
    ) -> dict[int, Measurement]:
        """A stale topic has no rates. Nothing needs the `counter`."""
        observations = attached.read_observations(list(active_segments))
        records_by_topic = defaultdict(list)
        for record in subscriptions.list_for_topics(list(active_segments)):
            records_by_topic[record.incarnation].append(record)

        measured = {}
        for incarnation, attachment in attached.read_mirrors(list(observations)).items():
            stats = observations[incarnation].stats
            by_subscription = {
                record.subscription_id: _to_levels(
                    observations[incarnation], record, is_stale=attachment.stale, now_ms=now_ms
                )
                for record in records_by_topic[incarnation]
            }

            backlog = sum(subscription.backlog for subscription in by_subscription.values())
            levels = Levels(backlog, max(0, stats.storage_size), active_segments[incarnation])
            rates = None if attachment.stale else observations[incarnation].rates
            measured[incarnation] = Measurement(
                rates, levels, by_subscription, is_stale=attachment.stale, counts_entries=True
            )
        return measured

    def read_topic(self, name: TopicName) -> TopicStats:
        """A mirror has a layout, subscriptions and loads like a local topic. The rest is Pulsar's."""
        stats = LocalStats().read_topic(name)
        topic = stats.topic
        attached.request_reading(topic.incarnation)
        attachment = attached.read_mirror(topic.incarnation)
        observation = attached.read_observation(topic.incarnation)

        remote = observation.stats
        rates = None if attachment.stale else observation.rates  # It is newer than the segments' loads.
        return replace(
            stats,
            counts_entries=True,
            has_segment_sizes=False,
            is_stale=attachment.stale,
            policy=self.policy_in_force(topic.incarnation, stats.policy),
            loads=replace(stats.loads, loads={}, known=False) if attachment.stale else stats.loads,
            rates=rates or Rates(),
            are_rates_known=rates is not None,
            storage_bytes=remote.storage_size,
            node_urls={},
            brokers={key: segment.owner_broker for key, segment in remote.layout.segments.items()},
            connected_producers=attached_clients.list_producers(remote),
            subscriptions=tuple(
                _to_stats(topic, entry.subscription, attachment, observation) for entry in stats.subscriptions
            ),
        )

    def read_subscription(self, topic: TopicRecord, record: SubscriptionRecord) -> SubscriptionStats:
        attached.request_reading(topic.incarnation)
        observation = attached.read_observation(topic.incarnation)
        return _to_stats(topic, record, attached.read_mirror(topic.incarnation), observation)

    def read_activity(self, incarnation: int) -> Activity:
        attached.request_reading(incarnation)
        return Activity(producers=len(attached.read_observation(incarnation).stats.producers))

    def policy_in_force(self, incarnation: int, own: EffectivePolicy) -> EffectivePolicy:
        return attached.read_pulsar_policies([incarnation]).get(incarnation, own)


def _to_stats(
    topic: TopicRecord, record: SubscriptionRecord, attachment: Attachment, observation: Observation
) -> SubscriptionStats:
    remote = _find_subscription(observation.stats, record)
    consumers = () if record.type is SubscriptionType.QUEUE else _to_consumers(remote)
    return SubscriptionStats(
        subscription=record,
        backlog=_to_backlog(remote, topic.layout),
        usage=_to_usage(remote),
        consumers=consumers,
        clients=attached_clients.list_consumers(remote),
        reported_owners={
            segment_id: consumer.name for consumer in consumers for segment_id in consumer.segment_ids
        },
        leader_url=None,
        counts_entries=True,
        has_offsets=False,
        is_stale=attachment.stale,
        is_backlog_known=record.name not in observation.missing_cursors,
    )


def _to_levels(
    observation: Observation, record: SubscriptionRecord, *, is_stale: bool, now_ms: int
) -> SubscriptionLevels:
    remote = _find_subscription(observation.stats, record)
    has_all_cursors = record.name not in observation.missing_cursors
    levels = SubscriptionLevels(
        max(0, remote.msg_backlog), None, None, backlog_exact=False, is_backlog_known=has_all_cursors
    )
    if is_stale:
        return levels

    lag = measure_lag(observation.waits.get(record.name, {}), now_ms=now_ms)
    has_ack_rate = observation.has_rates or not remote.consumers
    return levels._replace(
        lag_ms=lag.lag_ms if has_all_cursors or lag.lag_ms else None,
        lag_exact=has_all_cursors and lag.is_exact and bool(lag.lag_ms or not levels.backlog),
        ack_rate=find_ack_rate(remote) if has_ack_rate else None,
    )


def _find_subscription(stats: RemoteStats, record: SubscriptionRecord) -> RemoteSubscription:
    return stats.subscriptions.get(record.name, RemoteSubscription())


def _to_backlog(remote: RemoteSubscription, layout: Layout) -> Backlog:
    unacknowledged = {
        segment_id: segment.msg_backlog
        for segment_id, segment in remote.segments.items()
        if segment_id in layout.segments
    }
    drained = drained_segments(layout, unacknowledged)
    segments = {
        segment_id: SegmentBacklog(
            layout.segments[segment_id],
            (_NO_CURSOR,),
            count,
            (RangeBacklog(KeyRange(segment_id), count, 0, segment_id in drained),),
            exact=False,
        )
        for segment_id, count in unacknowledged.items()
    }

    if remote.type is not SubscriptionType.STREAM:
        return Backlog(segments)
    ordered_segments = [segment for _, segment in sorted(layout.segments.items())]
    return Backlog(segments, ordered_segments, frozenset(unacknowledged) - drained)


def _to_usage(remote: RemoteSubscription) -> dict[int, SegmentUsage]:
    return {
        segment_id: SegmentUsage(segment.backlog_size, segment.unacked_messages)
        for segment_id, segment in remote.segments.items()
    }


def _to_consumers(remote: RemoteSubscription) -> tuple[AssignedConsumer, ...]:
    return tuple(
        AssignedConsumer(
            consumer.consumer_name,
            0,
            tuple(KeyRange(segment_id) for segment_id in consumer.segment_ids),
            not consumer.segment_ids,
        )
        for consumer in remote.consumers
    )
