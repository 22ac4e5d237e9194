"""Store Pulsar's stats, and turn its rates into samples for the load pipeline and the stats history."""

from collections.abc import Sequence
from itertools import islice

import msgspec
from django.conf import settings
from django.db import transaction

from scalable.domain.attached.stats import Observation, RemoteStats, observe
from scalable.domain.names import MAX_NAME_LENGTH
from scalable.domain.stats import STEP_MS, Traffic, step_start
from scalable.metadata import stats_schedule
from scalable.metadata.attached import clusters, mirrors
from scalable.metadata.attached.clusters import PollLease
from scalable.metadata.topics import topics
from scalable.services.attached.mirror import publish_changes
from scalable.services.messaging import load_samples
from scalable.services.messaging.load_samples import TopicSampling
from scalable.services.stats.collector import record_traffic
from scalable.wire.loads import ROLLUP_PARTS
from scalable.wire.samples import MAX_SAMPLES, POLLER_PREFIX, Sample, SampleMessage, encode_message

MAX_SUBSCRIPTIONS = 1_000
MAX_PRODUCERS = 1_000


def record_stats(lease: PollLease, incarnation: int, stats: RemoteStats, *, at_ms: int) -> list[Sample]:
    """Store a successful poll, and return samples for the time since the last one. Raises LeaseLost."""
    with transaction.atomic():
        clusters.renew(lease)
        layout, attachment = topics.lock_incarnation(incarnation).layout, mirrors.read(incarnation)
        previous = Observation() if attachment.stale else mirrors.read_observation(incarnation)
        current = observe(_truncate(stats), layout, previous=previous, at_ms=at_ms)
        sampled = sorted(current.loads.keys() & previous.loads.keys())
        mirrors.write_observation(incarnation, current)
        consumers_changed = mirrors.write_subscriptions(incarnation, current.stats.subscriptions)
        loads_changed = mirrors.delete_loads(incarnation, keep=sampled)
        if attachment.stale or consumers_changed or loads_changed:
            publish_changes([attachment])
    stats_schedule.mark_active([incarnation])
    sampling = load_samples.topic_sampling(incarnation=incarnation)
    if sampling is None or not 0 < previous.at_ms < at_ms:
        return []
    for start_ms in range(step_start(previous.at_ms) + STEP_MS, at_ms + 1, STEP_MS):
        record_traffic(traffic={incarnation: stats.traffic(STEP_MS)}, at_ms=start_ms)
    interval_ms = at_ms - previous.at_ms
    return [
        _sample(sampling, key, current.loads[key].traffic(interval_ms), interval_ms)
        for key in sampled
        if key in sampling.ranges
    ]


def _truncate(stats: RemoteStats) -> RemoteStats:
    names = (name for name in sorted(stats.subscriptions) if len(name) <= MAX_NAME_LENGTH)
    subscriptions = {name: stats.subscriptions[name] for name in islice(names, MAX_SUBSCRIPTIONS)}
    return msgspec.structs.replace(
        stats, subscriptions=subscriptions, producers=stats.producers[:MAX_PRODUCERS]
    )


def _sample(topic: TopicSampling, segment_id: int, traffic: Traffic, interval_ms: int) -> Sample:
    # Pulsar does not report the load within a segment, so the parts are equal.
    share, remainder = divmod(traffic.messages_in, ROLLUP_PARTS)
    return Sample(
        topic=str(topic.name),
        incarnation=topic.incarnation,
        segment_id=segment_id,
        interval_ms=interval_ms,
        every_ms=interval_ms,
        window_ms=topic.window_ms,
        msg_in=traffic.messages_in,
        bytes_in=traffic.bytes_in,
        msg_out=traffic.messages_out,
        bytes_out=traffic.bytes_out,
        parts=[share + (part < remainder) for part in range(ROLLUP_PARTS)],
        hash_start=topic.ranges[segment_id].start,
        hash_end=topic.ranges[segment_id].end,
        active_segments=topic.active_segments,
    )


def publish_samples(lease: PollLease, samples: Sequence[Sample], *, at_ms: int) -> None:
    """Append the samples of one poll to the samples topic. Raises LeaseLost."""
    for start in range(0, len(samples), MAX_SAMPLES):
        with transaction.atomic():
            message = SampleMessage(
                node=f"{POLLER_PREFIX}{lease.cluster_id}",
                sequence=clusters.take_sample_sequence(lease),
                at_ms=at_ms,
                every_ms=round(settings.SCALABLE_ATTACHED_POLL_SECONDS * 1000),
                complete=True,
                samples=samples[start : start + MAX_SAMPLES],
            )
            load_samples.publish_samples(node_id=message.node, batch=encode_message(message))
