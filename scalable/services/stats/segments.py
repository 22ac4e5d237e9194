"""Describe a topic's segments: their load, lineage and keys."""

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from scalable.domain.keyspace import bucket_hash, segment_hash
from scalable.domain.load import (
    BAND_HASHES,
    MINUTE_MS,
    TIERS,
    Cell,
    LoadRecord,
    Row,
    SegmentHistory,
    SegmentRates,
    Stretch,
    ThresholdPeriod,
    active_duration_ms,
    build_load_map_rows,
    compare_with_thresholds,
    rates_of_a_minute,
)
from scalable.domain.names import TopicName, segment_suffix
from scalable.domain.stats import TimeRange
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.topics import Segment
from scalable.metadata import load, presence, subscriptions, topics
from scalable.metadata import segments as segment_metadata
from scalable.metadata.clock import database_now, milliseconds, to_datetime
from scalable.metadata.load import RollupRecord, newest_watermark_ms
from scalable.metadata.presence import ConnectedClient
from scalable.metadata.segments import PrunedSegmentRecord
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.metadata.topics import TopicRecord
from scalable.services.controller.assignment import current_placement
from scalable.services.load import topic_loads
from scalable.services.policies import resolve_auto_scale_policy
from scalable.services.policy_history import read_policy_periods, to_thresholds
from scalable.services.stats.backends import stats_backend_for
from scalable.services.subscriptions.backlog import Backlog, SegmentBacklog, read_backlogs
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey, SegmentStats

# Segment details

_NO_LOAD = LoadRecord(SegmentRates(), 0)


@dataclass(frozen=True, slots=True)
class SegmentSubscription:
    """A subscription's backlog and consumers in one segment.

    `backlog_bytes` is estimated from the mean stored message size.
    """

    subscription: SubscriptionRecord
    backlog: SegmentBacklog
    backlog_bytes: int
    consumers: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class SegmentDetails:
    """A segment's stats. `load` is the last reported value, and is stale unless `load_known` is True."""

    topic: TopicName
    segment: Segment
    store: SegmentStats
    load: LoadRecord
    load_known: bool
    subscriptions: tuple[SegmentSubscription, ...]
    node_url: str | None
    producers: tuple[str, ...]


def get_segment_details(*, name: TopicName, segment_id: int) -> SegmentDetails:
    """Return a segment's stats. Raises TopicNotFound, SegmentNotFound or SegmentStoreMissing."""
    topic = topics.read(name)
    loads = topic_loads(name=name)
    segment = topic.layout.get(segment_id)
    store = get_storage().stats(SegmentKey(topic.incarnation, segment_id))

    records = subscriptions.list_for_topic(topic.incarnation)
    consumers = subscriptions.list_consumers(topic.incarnation)
    connected = presence.list_consumers(topic.incarnation)

    subscription_stats = []
    for subscription, backlog in zip(records, read_backlogs(topic, records), strict=True):
        segment_backlog = backlog.segments.get(segment_id)
        if segment_backlog is None:
            continue
        backlog_bytes = _estimate_bytes(store, segment_backlog.messages)
        names = _readers(consumers, subscription, segment_id)
        names += _queue_consumers(connected, subscription, segment_id)
        subscription_stats.append(SegmentSubscription(subscription, segment_backlog, backlog_bytes, names))

    node_url = current_placement(topic).get(segment_id)
    suffix = segment_suffix(segment_id)
    producers = tuple(
        producer.name
        for producer in presence.list_producers(topic.incarnation)
        if producer.client_version and producer.name.endswith(suffix)
    )

    return SegmentDetails(
        topic=name,
        segment=segment,
        store=store,
        load=loads.loads.get(segment_id, _NO_LOAD),
        load_known=loads.known and (segment_id in loads.loads or not segment.is_active),
        subscriptions=tuple(subscription_stats),
        node_url=node_url,
        producers=producers,
    )


def _estimate_bytes(store: SegmentStats, messages: int) -> int:
    stored_count = max(1, store.end_offset - store.start_offset)
    return round(store.bytes_stored * min(1.0, messages / stored_count))


def _queue_consumers(
    connected: Mapping[int, Sequence[ConnectedClient]], subscription: SubscriptionRecord, segment_id: int
) -> tuple[str, ...]:
    """Return the names under which a queue's consumers read the segment."""
    if subscription.type is not SubscriptionType.QUEUE:
        return ()

    names = []
    for consumer in connected.get(subscription.subscription_id, ()):
        if not consumer.segment_ids:  # It reads the whole topic.
            names.append(consumer.name)
        elif segment_id in consumer.segment_ids:
            names.append(consumer.name + segment_suffix(segment_id))
    return tuple(names)


def _readers(
    consumers: Mapping[int, tuple[subscriptions.AssignedConsumer, ...]],
    subscription: SubscriptionRecord,
    segment_id: int,
) -> tuple[str, ...]:
    assigned = consumers.get(subscription.subscription_id, ())
    return tuple(consumer.name for consumer in assigned if segment_id in consumer.segment_ids)


# Key lookups and lineage

LINEAGE_LIMIT = 1_000
"""The maximum number of segments returned for a key. The newest are kept."""

AnySegment = Segment | PrunedSegmentRecord


@dataclass(frozen=True, slots=True)
class KeyReading:
    """The position, backlog and owner of the key's range in one segment."""

    segment_id: int
    position: int
    end_offset: int
    messages: int
    owner: str | None


@dataclass(frozen=True, slots=True)
class KeyLocation:
    """The segment that held a key at the requested time, and all segments that have held it.

    `segment` is None for a time before the oldest known segment. `bucket` is the key's entry bucket, or
    None if the segment was pruned. `lineage` is ordered oldest first.
    """

    epoch: int
    hash32: int
    segment: AnySegment | None
    bucket: int | None
    lineage: tuple[AnySegment, ...]
    readings: tuple[tuple[SubscriptionRecord, tuple[KeyReading, ...]], ...]


@dataclass(frozen=True, slots=True)
class Lineage:
    """All retained segments and a page of pruned ones, ordered by id."""

    epoch: int
    segments: tuple[AnySegment, ...]
    pruned_total: int

    @property
    def edges(self) -> list[tuple[int, int]]:
        """The (parent, child) pairs among the included segments."""
        included = {segment.segment_id for segment in self.segments}
        edges: list[tuple[int, int]] = []
        for segment in self.segments:
            edges += [
                (segment.segment_id, child_id) for child_id in segment.child_ids if child_id in included
            ]
        return edges


def locate(*, name: TopicName, hash32: int, at_time_ms: int | None = None) -> KeyLocation:
    """Find the segment for a key hash, now or at `at_time_ms`. Raises TopicNotFound."""
    topic = topics.read(name)
    hash16 = segment_hash(hash32)
    retained = [segment for segment in topic.layout.segments.values() if segment.hash_range.contains(hash16)]
    pruned = segment_metadata.pruned_containing_hash(topic.incarnation, hash16, limit=LINEAGE_LIMIT)
    candidates: list[AnySegment] = [*pruned, *retained]
    segments = sorted(candidates, key=_creation_order)[-LINEAGE_LIMIT:]

    segment = _active_at(segments, at_time_ms)
    bucket = _bucket(segment, hash32) if isinstance(segment, Segment) else None

    records = subscriptions.list_for_topic(topic.incarnation)
    owners = segment_metadata.owners(topic.incarnation, [segment.segment_id for segment in retained])
    readings = tuple(
        (subscription, _readings(subscription, backlog, hash32, segments, owners))
        for subscription, backlog in zip(records, read_backlogs(topic, records), strict=True)
    )
    return KeyLocation(topic.epoch, hash32, segment, bucket, tuple(segments), readings)


def lineage(*, name: TopicName, pruned_limit: int, pruned_offset: int = 0) -> Lineage:
    """Return a topic's segment graph. Raises TopicNotFound."""
    topic = topics.read(name)
    pruned, total = segment_metadata.list_pruned(topic.incarnation, limit=pruned_limit, offset=pruned_offset)
    retained = topic.layout.segments
    included: list[AnySegment] = [
        *retained.values(),
        *(segment for segment in pruned if segment.segment_id not in retained),
    ]
    segments = sorted(included, key=lambda segment: segment.segment_id)
    return Lineage(topic.epoch, tuple(segments), total)


def pruned_segments(*, name: TopicName, limit: int, offset: int = 0) -> tuple[list[PrunedSegmentRecord], int]:
    """Return a page of pruned segments, most recent first, and their total. Raises TopicNotFound."""
    return segment_metadata.list_pruned(subscriptions.get_incarnation(name), limit=limit, offset=offset)


def _creation_order(segment: AnySegment) -> tuple[int, int]:
    return segment.created_epoch, segment.segment_id


def _active_at(segments: Sequence[AnySegment], time_ms: int | None) -> AnySegment | None:
    """Return the segment that was active at `time_ms`, or the current one for None."""
    if time_ms is None:
        return segments[-1]
    created = [segment for segment in segments if segment.created_at_ms <= time_ms]
    return created[-1] if created else None


def _bucket(segment: Segment, hash32: int) -> int:
    return bisect_right(segment.entry_bucket_splits, bucket_hash(hash32))


def _readings(
    subscription: SubscriptionRecord,
    backlog: Backlog,
    hash32: int,
    segments: Iterable[AnySegment],
    owners: dict[tuple[int, int, int], str],
) -> tuple[KeyReading, ...]:
    readings = []
    for segment in segments:
        segment_backlog = backlog.segments.get(segment.segment_id)
        if not isinstance(segment, Segment) or segment_backlog is None:
            continue

        for range_backlog in segment_backlog.ranges:
            if range_backlog.key.has_hash(bucket_hash(hash32)):
                first_hash, _ = range_backlog.key.hashes
                readings.append(
                    KeyReading(
                        segment_id=segment.segment_id,
                        position=range_backlog.position,
                        end_offset=segment_backlog.end_offset,
                        messages=range_backlog.messages,
                        owner=owners.get((subscription.subscription_id, segment.segment_id, first_hash)),
                    )
                )
    return tuple(readings)


# Load map

MAX_LOAD_MAP_ROLLUPS = 200_000


def list_split_thresholds(*, name: TopicName, from_ms: int) -> list[ThresholdPeriod]:
    """Return the split thresholds since a time, as far as they are known. Raises TopicNotFound."""
    return _read_split_thresholds(topics.read(name), from_ms, milliseconds(database_now()))


def _read_split_thresholds(topic: TopicRecord, from_ms: int, now_ms: int) -> list[ThresholdPeriod]:
    own_policy = resolve_auto_scale_policy(topic=topic.auto_scale_policy, namespace=topic.namespace_policy)
    in_force = stats_backend_for(topic.name.tenant).policy_in_force(topic.incarnation, own_policy)
    if in_force is not own_policy:
        return []  # Pulsar keeps no history of its policy.

    return to_thresholds(read_policy_periods(topic, from_ms, now_ms))


@dataclass(frozen=True, slots=True)
class LoadMap:
    """Rows of ratios in steps of `step_ms` from `from_ms`. Load after `watermark_ms` is unknown."""

    from_ms: int
    to_ms: int
    step_ms: int
    watermark_ms: int | None
    rows: list[Row]


def get_load_map(*, name: TopicName, window: TimeRange, within_segments: bool) -> LoadMap:
    """Return the map of a time range, from the finest tier that covers it.

    Raises TopicNotFound.
    """
    topic = topics.read(name)
    now_ms = milliseconds(database_now())
    start_ms, to_ms = window.resolve(now_ms)
    tier = next((tier for tier in TIERS if tier.retention_ms >= now_ms - start_ms), TIERS[-1])
    from_ms = tier.block_ms(start_ms)
    periods = _read_split_thresholds(topic, from_ms, now_ms)

    segments: dict[int, AnySegment] = dict(topic.layout.segments)
    pruned = segment_metadata.sealed_since([topic.incarnation], to_datetime(max(0, min(from_ms, now_ms))))
    segments |= {segment.segment_id: segment for segment in pruned[topic.incarnation]}
    sealed_at_ms = {
        segment_id: segment.sealed_at_ms
        for segment_id, segment in segments.items()
        if segment.sealed_at_ms >= 0
    }

    wide_ids = [
        segment_id for segment_id, segment in segments.items() if segment.hash_range.size > BAND_HASHES
    ]
    rollups = load.read_totals(
        topic.incarnation,
        tier,
        # The first and the last step may need their neighbours.
        from_ms=max(0, from_ms - tier.width_ms),
        to_ms=min(to_ms, now_ms) + tier.width_ms,
        with_parts=wide_ids if within_segments else [],
        limit=MAX_LOAD_MAP_ROLLUPS,
    )

    step_count = (to_ms - from_ms) // tier.width_ms + 1
    by_step = {
        (rollup.segment_id, (rollup.minute_ms - from_ms) // tier.width_ms): rollup
        for rollup in rollups
        if rollup.segment_id in segments and rollup.minute_ms <= sealed_at_ms.get(rollup.segment_id, now_ms)
    }
    stretches = {key: _to_stretch(rollup, segments[rollup.segment_id]) for key, rollup in by_step.items()}

    cells: dict[int, dict[int, Cell]] = {}
    for (segment_id, step), rollup in by_step.items():
        if not 0 <= step < step_count:
            continue
        adjacent = stretches.get((segment_id, step - 1)) or stretches.get((segment_id, step + 1))
        rates = rates_of_a_minute(stretches[segment_id, step], adjacent)

        # The last step of a sealed segment is thus judged by the thresholds at which it was split.
        end_ms = min(rollup.minute_ms + tier.width_ms - 1, sealed_at_ms.get(segment_id, now_ms))
        ratio = compare_with_thresholds(rates, periods, at_ms=end_ms)
        cells.setdefault(segment_id, {})[step] = Cell(ratio, rates[0], rollup.mean)

    histories = (
        SegmentHistory(
            segment.hash_range, segment.created_at_ms, sealed_at_ms.get(segment_id, now_ms), cells[segment_id]
        )
        for segment_id, segment in sorted(segments.items())
        if segment_id in cells
    )
    rows = build_load_map_rows(histories, steps=step_count, within_segments=within_segments)
    return LoadMap(from_ms, to_ms, tier.width_ms, newest_watermark_ms(), rows)


def _to_stretch(rollup: RollupRecord, segment: AnySegment) -> Stretch:
    duration_ms = active_duration_ms(
        rollup.observed_ms,
        start_ms=rollup.minute_ms,
        width_ms=rollup.span_minutes * MINUTE_MS,
        created_ms=segment.created_at_ms,
        sealed_ms=segment.sealed_at_ms,
    )
    duration_ms = max(1, duration_ms)

    # All messages came in before the seal, but consumers went on reading after it.
    factor = rollup.observed_ms / duration_ms
    messages_in, bytes_in, *outbound = rollup.rates
    return Stretch((messages_in * factor, bytes_in * factor, *outbound), duration_ms)
