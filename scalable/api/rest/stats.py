"""Statistics and their history, for a segment, a topic or all of the caller's topics."""

import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Literal

from rest_framework.request import Request

from scalable.api.core.parsing import Query
from scalable.api.rest.autoscale import serialize_policy
from scalable.api.rest.common import TOPIC, Identifier, NamespaceText, PageQuery, TimeRangeQuery
from scalable.api.rest.diagnosis.problems import serialize_status
from scalable.api.rest.pauses import serialize_pause
from scalable.api.rest.router import Router
from scalable.api.rest.subscriptions import (
    serialize_actions,
    serialize_flags,
    serialize_readers,
    serialize_subscription_stats,
    session_lookup,
)
from scalable.api.rest.topics import parse_filters, serialize_range
from scalable.domain.access import Permission, Subject
from scalable.domain.annotations import Annotation
from scalable.domain.errors import (
    InvalidFilter,
    SegmentNotFound,
    SegmentStoreMissing,
    SubscriptionNotFound,
    TopicNotFound,
)
from scalable.domain.load import LoadRecord
from scalable.domain.names import NamespaceName, SegmentName, TopicName, strip_segment_suffix
from scalable.domain.operations import Outcome
from scalable.domain.segments import Segment
from scalable.domain.stats import Levels, Rates
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.backlog import NO_BLOCKERS
from scalable.domain.subscriptions.dead_letters import is_record
from scalable.domain.subscriptions.jobs import StreamJob
from scalable.metadata.applications import Surroundings
from scalable.metadata.operations import NewestOperation
from scalable.metadata.stats import SubscriptionFilter, SubscriptionSummary, Totals
from scalable.node.forwarding import forward_to_leader
from scalable.services import annotations, applications
from scalable.services.diagnosis.reports import Status, read_subscription_statuses
from scalable.services.stats import collector
from scalable.services.stats import segments as segment_stats
from scalable.services.stats import subscriptions as subscription_stats
from scalable.services.stats.collector import History, StatsSummary
from scalable.services.stats.results import SubscriptionStats, TopicStats
from scalable.services.stats.segments import SegmentDetails, SegmentSubscription
from scalable.services.subscriptions.access import ActionJudge
from scalable.storage.types import Block
from scalable.wire import rest

api = Router("Topics")

MAX_CONSUMER_NAMES = 3


@api.get(f"{TOPIC}/stats", Permission.LOOKUP, errors=[TopicNotFound], attached=True, tag="Subscriptions")
def get_stats(topic: TopicName, request: Request) -> rest.TopicStats:
    """Get a topic's layout, rates and subscription statistics."""
    stats = subscription_stats.topic_stats(name=topic)
    return forward_to_leader(request, stats.leader_url) or serialize_topic_stats(stats)


def serialize_topic_stats(stats: TopicStats) -> rest.TopicStats:
    """Serialize topic statistics under the field names of Pulsar 5.0."""
    topic = stats.topic
    segments = {
        str(segment_id): _serialize_layout_segment(stats, segment)
        for segment_id, segment in sorted(topic.layout.segments.items())
    }

    subscriptions = serialize_readers(stats.readers)
    for subscription in stats.subscriptions:
        record = subscription.subscription
        subscriptions[record.name] = serialize_subscription_stats(subscription, session_lookup(record))

    rates = stats.rates
    return {
        **serialize_flags(stats),
        "layout": {
            "epoch": topic.epoch,
            "lastOperation": _serialize_operation(stats.newest_operation),
            "segments": segments,
        },
        "controllerBroker": stats.leader_url,
        "autoScale": {
            **serialize_policy(stats.policy),
            "lastSplitAt": _format_time(topic.last_split_at_ms) if topic.last_split_at_ms else None,
            "lastMergeAt": _format_time(topic.last_merge_at_ms) if topic.last_merge_at_ms else None,
            "lastRebucketAt": _format_time(topic.last_rebucket_at_ms) if topic.last_rebucket_at_ms else None,
        },
        "loadKnown": stats.are_rates_known,
        "segmentSizesKnown": stats.has_segment_sizes,
        "msgRateIn": rates.msg_rate_in,
        "byteRateIn": rates.byte_rate_in,
        "msgRateOut": rates.msg_rate_out,
        "byteRateOut": rates.byte_rate_out,
        "averageMsgSize": round(rates.byte_rate_in / rates.msg_rate_in, 3) if rates.msg_rate_in else 0.0,
        "storageSize": stats.storage_bytes,
        "backlogSize": _backlog_bytes(stats),
        "producers": _serialize_producers(stats),
        "connectedProducers": [
            {
                "producerName": producer.name,
                "connectedAtMs": producer.connected_at_ms,
                "clientVersion": producer.client_version or None,
                "address": producer.address or None,
            }
            for producer in stats.connected_producers
        ],
        "subscriptions": subscriptions,
    }


def _serialize_layout_segment(stats: TopicStats, segment: Segment) -> rest.LayoutSegment:
    segment_id = segment.segment_id
    node_url = stats.node_urls.get(segment_id)

    return {
        "name": str(SegmentName(stats.topic.name, segment.hash_range, segment_id)),
        "state": segment.state.value,
        "terminated": not segment.is_active,
        "createdAt": _format_time(segment.created_at_ms),
        "sealedAt": None if segment.is_active else _format_time(segment.sealed_at_ms),
        "ownerBroker": stats.brokers.get(segment_id, node_url),
        "parentIds": list(segment.parent_ids),
        "childIds": list(segment.child_ids),
        "entryBuckets": len(segment.entry_bucket_splits) + 1,
        "nodeUrl": node_url,
        "storageSize": stats.sizes.get(segment_id, 0),
        "load": _serialize_load(stats.loads.loads.get(segment_id)),
    }


def _serialize_producers(stats: TopicStats) -> list[rest.ProducerStats]:
    """List a connected V5 producer once, as Pulsar does, although it has a name for each segment."""
    producers: dict[str, rest.ProducerStats] = {}
    for client in stats.connected_producers:
        if client.client_version:
            name = strip_segment_suffix(client.name)
            producers[name] = {
                "producerName": name,
                "lastSequence": -1,
                "clientVersion": client.client_version,
                "address": client.address,
            }

    connected_names = set(producers)
    for stored_name, last_sequence in stats.last_sequences.items():
        base_name = strip_segment_suffix(stored_name)
        name = base_name if base_name in connected_names else stored_name
        producer = producers.setdefault(name, {"producerName": name, "lastSequence": last_sequence})
        producer["lastSequence"] = max(producer["lastSequence"], last_sequence)

    return [producers[name] for name in sorted(producers)]


def _format_time(time_ms: int) -> str:
    moment = datetime.fromtimestamp(time_ms / 1_000, UTC)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _serialize_operation(newest: NewestOperation | None) -> rest.LastOperation | None:
    if newest is None:
        return None

    status: Literal["running", "success", "failure"]
    if newest.outcome is None:
        status = "running"
    elif newest.outcome is Outcome.SUCCEEDED:
        status = "success"
    else:
        status = "failure"

    return {
        "operation": newest.plan.kind.value.lower(),
        "trigger": "manual" if newest.reason == "manual" else "auto",
        "status": status,
        "segmentIds": list(newest.plan.parent_ids),
        "error": newest.error,
    }


def _serialize_load(load: LoadRecord | None) -> rest.LayoutSegmentLoad | None:
    if load is None:
        return None
    return {
        "msgRateIn": load.rates.msg_rate_in,
        "byteRateIn": load.rates.bytes_rate_in,
        "msgRateOut": load.rates.msg_rate_out,
        "byteRateOut": load.rates.bytes_rate_out,
        "ageSeconds": round(max(0.0, time.time() - load.modified_at_ms / 1000), 3),
    }


def _backlog_bytes(stats: TopicStats) -> int:
    """Sum the largest subscription backlog of each segment."""
    largest_bytes: dict[int, int] = {}
    for subscription in stats.subscriptions:
        for segment_id, usage in subscription.usage.items():
            largest_bytes[segment_id] = max(largest_bytes.get(segment_id, 0), usage.backlog_bytes)
    return sum(largest_bytes.values())


@api.get(f"{TOPIC}/stats/summary", Permission.LOOKUP, errors=[TopicNotFound], attached=True)
def get_stats_summary(topic: TopicName, subject: Subject) -> rest.StatsSummary:
    """Get a topic's rates, size and lag, without per-segment detail."""
    return serialize_stats_summary(collector.topic_summary(name=topic), subject)


def serialize_stats_summary(summary: StatsSummary, subject: Subject) -> rest.StatsSummary:
    measured = summary.measurement
    return {
        **_serialize_measurement(
            measured.rates,
            measured.levels,
            counts_entries=measured.counts_entries,
            is_backlog_known=measured.is_backlog_known,
            is_stale=measured.is_stale,
        ),
        "producerCount": summary.producers,
        "subscriptions": _serialize_subscriptions(summary.subscriptions, subject),
        "blockedBy": _serialize_block(summary.block) if summary.block else None,
    }


def _serialize_block(block: Block) -> rest.BlockingTransaction:
    return {
        "transactionId": block.transaction_id,
        "msgWaiting": block.messages,
        "waitingMs": block.waiting_ms,
    }


def _serialize_subscriptions(
    summaries: Sequence[SubscriptionSummary], subject: Subject
) -> list[rest.SubscriptionSummary]:
    statuses = read_subscription_statuses([(summary.topic, summary.name) for summary in summaries])
    judge = ActionJudge(subject)

    serialized: list[rest.SubscriptionSummary] = []
    for summary in summaries:
        refused = judge.list_refused(
            TopicName.resolve(summary.topic),
            summary.name,
            kind=SubscriptionType(summary.type),
            owners=summary.roles,
            job_engine=summary.job.engine if summary.job and not summary.consumers else None,
        )
        status = statuses[summary.topic, summary.name]
        serialized.append(serialize_subscription_summary(summary, status, serialize_actions(refused)))
    return serialized


def _serialize_rates(rates: Rates | None) -> rest.TrafficRates:
    return {
        "msgRateIn": rates.msg_rate_in if rates else None,
        "byteRateIn": rates.byte_rate_in if rates else None,
        "msgRateOut": rates.msg_rate_out if rates else None,
        "byteRateOut": rates.byte_rate_out if rates else None,
    }


def _serialize_measurement(
    rates: Rates | None, levels: Levels, *, counts_entries: bool, is_backlog_known: bool, is_stale: bool
) -> rest.Measurement:
    return {
        **_serialize_rates(rates),
        "backlogInEntries": counts_entries,
        "backlogKnown": is_backlog_known,
        "stale": is_stale,
        "msgBacklog": levels.backlog,
        "storageSize": levels.storage_bytes,
        "activeSegments": levels.active_segments,
    }


def serialize_subscription_summary(
    summary: SubscriptionSummary, status: Status, actions: rest.SubscriptionActions
) -> rest.SubscriptionSummary:
    if not summary.is_backlog_known:
        status = status._replace(is_current=False)

    return {
        "name": summary.name,
        "topic": summary.topic,
        **serialize_status(status),
        **actions,
        "type": SubscriptionType(summary.type).value,
        "exclusive": summary.exclusive,
        "pause": serialize_pause(summary.pause),
        "rateLimit": summary.rate_limit,
        "consumerCount": summary.consumers,
        "consumersLastSeenAtMs": summary.consumers_seen_at_ms,
        "job": _serialize_job(summary.job) if summary.job else None,
        "msgBacklog": summary.backlog,
        "backlogExact": summary.backlog_exact,
        "backlogInEntries": summary.counts_entries,
        "backlogKnown": summary.is_backlog_known,
        "stale": summary.is_stale,
        "lagMs": summary.lag_ms,
        "lagSeconds": summary.lag_seconds,
        "lagExact": summary.lag_exact,
        "suggestedConsumers": summary.suggested_consumers,
        "suggestionReason": summary.suggestion.reason,
        "suggestionText": summary.suggestion.text,
        "minConsumers": summary.suggestion.limits.fewest,
        "maxConsumers": summary.suggestion.limits.maximum,
        "msgAckRate": summary.ack_rate,
        "lagging": summary.is_lagging,
        "pace": summary.pace,
        "lagThresholdSeconds": summary.thresholds.lag_seconds,
        "clearsInSeconds": summary.clears_in_seconds if status.is_predictable else None,
        "standby": summary.sharing.is_standby if summary.sharing else False,
        "peers": summary.sharing.peer_names if summary.sharing else [],
    }


def _serialize_job(job: StreamJob) -> rest.StreamJob:
    return {
        "engine": job.engine,
        "lastSeenAtMs": job.seen_at_ms,
        "intervalMs": job.interval_ms,
        "running": job.state == "running",
        "finished": job.state == "finished",
    }


class StatsHistoryQuery(TimeRangeQuery):
    """Without `subscription`, the six with the largest backlogs are included."""

    subscription: str | None = None


@api.get(
    f"{TOPIC}/stats/history", Permission.LOOKUP, errors=[TopicNotFound, SubscriptionNotFound], attached=True
)
def get_stats_history(topic: TopicName, query: StatsHistoryQuery) -> rest.StatsHistory:
    """Get a topic's throughput, backlog, storage and segment count over time."""
    history = collector.topic_history(name=topic, window=query.window, subscription=query.subscription)
    return serialize_history(history)


def serialize_history(history: History) -> rest.StatsHistory:
    def where_measured(values: Iterable[int | None]) -> list[int | None]:
        """Take one value for each point, and replace it with None if the point has no measured levels."""
        return [value if point.levels else None for point, value in zip(history.points, values, strict=True)]

    return {
        "stepMs": history.step_ms,
        "points": [
            {
                "timeMs": time_ms,
                "partial": is_partial,
                **_serialize_rates(rates),
                "msgBacklog": levels.backlog if levels else None,
                "storageSize": levels.storage_bytes if levels else None,
                "activeSegments": levels.active_segments if levels else None,
            }
            for time_ms, rates, levels, is_partial in history.points
        ],
        "subscriptions": {
            name: {
                "msgBacklog": where_measured(backlog for backlog, _ in pairs),
                "lagMs": where_measured(lag_ms for _, lag_ms in pairs),
                "consumerCount": where_measured(counts.consumers for counts in history.consumers[name]),
                "suggestedConsumers": where_measured(counts.suggested for counts in history.consumers[name]),
            }
            for name, pairs in history.subscriptions.items()
        },
    }


@api.get(f"{TOPIC}/annotations", Permission.LOOKUP, errors=[TopicNotFound], attached=True)
def list_annotations(topic: TopicName, query: TimeRangeQuery) -> rest.Annotations:
    """List a topic's problems, layout and policy changes, scaling windows and periods without autoscaling."""
    listing = annotations.list_annotations(name=topic, window=query.window)
    return {
        "annotations": [_serialize_annotation(annotation) for annotation in listing.items],
        "truncated": listing.is_truncated,
    }


def _serialize_annotation(annotation: Annotation) -> rest.Annotation:
    body: rest.Annotation = {
        "kind": annotation.kind,
        "fromMs": annotation.from_ms,
        "toMs": annotation.to_ms,
        "text": annotation.text,
    }
    if annotation.changes:
        body["count"] = annotation.changes
    if annotation.subscription:
        body["subscription"] = annotation.subscription
    return body


class ClusterStatsQuery(Query):
    """`namespace` is `tenant/namespace`. The default is all namespaces outside the system tenant."""

    namespace: NamespaceText = ""


@api.get("admin/v2/scalable-stats", Permission.AUTHENTICATED)
def get_cluster_stats(query: ClusterStatsQuery, subject: Subject) -> rest.ClusterStats:
    """Get the total rates, backlog and size of the caller's topics."""
    namespace = _parse_namespace_filter(query.namespace)
    totals = collector.cluster_totals(subject=subject, namespace=namespace)
    return serialize_totals(totals)


def _parse_namespace_filter(text: str) -> NamespaceName | None:
    return NamespaceName.parse(text) if text else None


def serialize_totals(totals: Totals) -> rest.ClusterStats:
    return {
        **_serialize_measurement(
            totals.rates,
            totals.levels,
            counts_entries=totals.counts_entries,
            is_backlog_known=totals.is_backlog_known,
            is_stale=totals.stale_topics > 0,
        ),
        "topicCount": totals.topics,
        "unknownRateTopicCount": totals.topics_without_rates,
        "subscriptionCount": totals.subscriptions,
        "laggingCount": totals.lagging_subscriptions,
        "measuredAtMs": totals.measured_at_ms,
    }


class ClusterHistoryQuery(TimeRangeQuery):
    """`namespace` is `tenant/namespace`."""

    namespace: NamespaceText = ""


@api.get("admin/v2/scalable-stats/history", Permission.AUTHENTICATED)
def get_cluster_stats_history(query: ClusterHistoryQuery, subject: Subject) -> rest.StatsHistory:
    """Get the totals of the caller's topics over time."""
    history = collector.cluster_history(
        subject=subject,
        namespace=_parse_namespace_filter(query.namespace),
        window=query.window,
    )
    return serialize_history(history)


class SearchSubscriptionsQuery(PageQuery):
    """`search` matches part of the name, ignoring case. With a slash, it also matches the topic's full name.

    `name` selects the subscriptions of one application. `property` is `key=value`, and filters by the
    topic's properties. `topicSearch` matches any part of the topic's full name.
    `withoutConsumers` leaves out those with a consumer or a running job, and the server's own.
    `sort=rate` uses the acknowledgement rate.
    """

    namespace: NamespaceText = ""
    search: NamespaceText = ""
    name: NamespaceText = ""
    topic_search: NamespaceText = ""
    property: list[str] = []
    lagging: bool = False
    without_consumers: bool = False
    sort: Literal["name", "topic", "rate", "backlog", "lag", "deadLetters"] = "name"
    descending: bool = False


@api.get(
    "admin/v2/scalable-subscriptions", Permission.AUTHENTICATED, errors=[InvalidFilter], tag="Subscriptions"
)
def search_subscriptions(query: SearchSubscriptionsQuery, subject: Subject) -> rest.SubscriptionSummaryPage:
    """Search the subscriptions of the caller's topics in all namespaces."""
    criteria = SubscriptionFilter(
        search=query.search,
        name=query.name,
        topic_search=query.topic_search,
        topic_properties=parse_filters(query.property),
        lagging=query.lagging,
        without_consumers=query.without_consumers,
        sort=query.sort,
        descending=query.descending,
    )
    summaries, total = collector.search_subscriptions(
        subject=subject,
        namespace=_parse_namespace_filter(query.namespace),
        criteria=criteria,
        limit=query.fetch_limit,
        offset=query.offset,
    )

    page = summaries[: query.limit]
    ids = [summary.subscription_id for summary in page]
    surroundings = applications.read_surroundings(subject=subject, subscription_ids=ids)
    listed = [
        _serialize_listed(summary, surroundings[subscription_id])
        for subscription_id, summary in zip(ids, _serialize_subscriptions(page, subject), strict=True)
        if subscription_id in surroundings  # The subscription may have been deleted.
    ]
    return {"subscriptions": listed, "nextOffset": query.next_offset(summaries), "total": total}


def _serialize_listed(
    summary: rest.SubscriptionSummary, surroundings: Surroundings
) -> rest.ListedSubscription:
    dead_letter_topic = surroundings.dead_letter_topic
    if dead_letter_topic:
        namespace, _, _ = summary["topic"].rpartition("/")
        dead_letter_topic = f"{namespace}/{dead_letter_topic}"

    return {
        **summary,
        "topicProperties": dict(surroundings.topic_properties),
        "deadLetterTopic": dead_letter_topic,
        "deadLetters": surroundings.dead_letters,
    }


class BacklogsQuery(Query):
    """`segmentId` selects the segment that `subscriptions` describes."""

    segment_id: Identifier | None = None


@api.get(f"{TOPIC}/backlogs", Permission.LOOKUP, errors=[TopicNotFound], attached=True, tag="Load")
def get_backlogs(topic: TopicName, query: BacklogsQuery, subject: Subject) -> rest.Backlogs:
    """Get each segment's largest backlog, size and consumers."""
    stats = subscription_stats.topic_stats(name=topic)
    readers = [each for each in stats.subscriptions if not is_record(each.subscription.name)]
    stats = replace(stats, subscriptions=tuple(readers))

    lagging_summaries = []
    if query.segment_id is not None:
        lagging = collector.lagging_subscriptions(incarnation=stats.topic.incarnation)
        if lagging:
            lagging_summaries = _serialize_subscriptions(list(lagging.values()), subject)

    lagging_by_name = {summary["name"]: summary for summary in lagging_summaries}
    return serialize_backlogs(stats, query.segment_id, lagging_by_name)


def serialize_backlogs(
    stats: TopicStats, selected_id: int | None, lagging: Mapping[str, rest.SubscriptionSummary]
) -> rest.Backlogs:
    """Serialize the backlogs of all segments, and of each subscription in the selected segment."""
    totals = {}
    in_selected_segment = []
    for subscription in stats.subscriptions:
        name = subscription.subscription.name
        totals[name] = subscription.backlog.messages
        if selected_id is not None and selected_id in subscription.backlog.segments:
            backlog = _serialize_subscription_backlog(subscription, selected_id, lagging.get(name))
            in_selected_segment.append(backlog)

    return {
        **serialize_flags(stats),
        "storageSize": stats.storage_bytes,
        "segmentSizesKnown": stats.has_segment_sizes,
        "totals": totals,
        "segments": _serialize_segment_backlogs(stats),
        "subscriptions": in_selected_segment,
    }


def _serialize_segment_backlogs(stats: TopicStats) -> list[rest.SegmentBacklogSummary]:
    owners: defaultdict[int, list[str]] = defaultdict(list)
    blocked_ids: set[int] = set()
    blocking_ids: set[int] = set()
    for subscription in stats.subscriptions:
        for consumer in subscription.consumers:
            for segment_id in consumer.segment_ids:
                owners[segment_id].append(consumer.name)
        blocked_ids.update(subscription.backlog.blockers)
        blocking_ids.update(subscription.backlog.find_blocking())

    unacknowledged = [subscription.backlog.unacknowledged for subscription in stats.subscriptions]
    queues = [subscription for subscription in stats.subscriptions if subscription.queue_consumers]
    segments: list[rest.SegmentBacklogSummary] = []
    for segment_id in sorted(stats.topic.layout.segments):
        queue_readers = [name for queue in queues for name in queue.list_queue_readers(segment_id)]
        consumers = owners[segment_id] + queue_readers
        segments.append(
            {
                "segmentId": segment_id,
                "msgBacklog": max((counts.get(segment_id, 0) for counts in unacknowledged), default=0),
                "storageSize": stats.sizes.get(segment_id, 0),
                "nodeUrl": stats.node_urls.get(segment_id),
                "broker": stats.brokers.get(segment_id),
                "blocked": segment_id in blocked_ids,
                "blocking": segment_id in blocking_ids,
                "consumers": consumers[:MAX_CONSUMER_NAMES],
                "consumerCount": len(consumers),
            }
        )
    return segments


def _serialize_subscription_backlog(
    stats: SubscriptionStats, segment_id: int, lagging: rest.SubscriptionSummary | None
) -> rest.SubscriptionBacklog:
    if not stats.backlog.messages:
        lagging = None  # The subscription has caught up since its lag was measured.

    blockers = stats.backlog.blockers.get(segment_id, NO_BLOCKERS)
    owners = [consumer.name for consumer in stats.consumers if segment_id in consumer.segment_ids]

    return {
        "name": stats.subscription.name,
        "msgBacklog": stats.backlog.segments[segment_id].messages,
        "consumers": owners + stats.list_queue_readers(segment_id),
        "waitsFor": list(blockers.oldest_ids),
        "ancestorBacklog": blockers.messages,
        "ancestorCount": blockers.segments,
        "lagging": lagging is not None,
        "clearsInSeconds": lagging["clearsInSeconds"] if lagging else None,
    }


@api.get(
    f"{TOPIC}/segments/<str:segment_id>/stats",
    Permission.LOOKUP,
    errors=[TopicNotFound, SegmentNotFound, SegmentStoreMissing],
    tag="Load",
)
def get_segment_stats(topic: TopicName, segment_id: int) -> rest.SegmentStats:
    """Get a segment's offsets, size, rates and subscriptions."""
    return serialize_segment_stats(segment_stats.get_segment_details(name=topic, segment_id=segment_id))


def serialize_segment_stats(stats: SegmentDetails) -> rest.SegmentStats:
    segment = stats.segment
    store = stats.store
    rates = stats.load.rates
    subscriptions = {
        progress.subscription.name: _serialize_segment_subscription(progress)
        for progress in stats.subscriptions
    }
    backlog_sizes = [subscription["backlogSize"] for subscription in subscriptions.values()]

    return {
        "name": str(SegmentName(stats.topic, segment.hash_range, segment.segment_id)),
        "segmentId": segment.segment_id,
        "hashRange": serialize_range(segment.hash_range),
        "state": segment.state.value,
        "nodeUrl": stats.node_url,
        "ownerBroker": stats.node_url,
        "producers": [{"producerName": name} for name in stats.producers],
        "terminated": store.terminated,
        "startOffset": store.start_offset,
        "stableOffset": store.stable_offset,
        "endOffset": store.end_offset,
        "topicCreationTimeMs": store.created_at_ms,
        "storageSize": store.bytes_stored,
        "backlogSize": max(backlog_sizes, default=0),
        "msgRateIn": round(rates.msg_rate_in, 3),
        "byteRateIn": round(rates.bytes_rate_in, 3),
        "msgRateOut": round(rates.msg_rate_out, 3),
        "byteRateOut": round(rates.bytes_rate_out, 3),
        "averageMsgSize": round(rates.bytes_rate_in / rates.msg_rate_in, 3) if rates.msg_rate_in else 0.0,
        "loadKnown": stats.load_known,
        "loadModifiedAtMs": stats.load.modified_at_ms,
        "subscriptions": subscriptions,
    }


def _serialize_segment_subscription(progress: SegmentSubscription) -> rest.SegmentSubscriptionStats:
    return {
        "type": progress.subscription.type.value,
        "msgBacklog": progress.backlog.messages,
        "backlogExact": progress.backlog.exact,
        "backlogSize": progress.backlog_bytes,
        "position": progress.backlog.position,
        "endOffset": progress.backlog.end_offset,
        "consumers": [{"consumerName": name} for name in progress.consumers],
    }
