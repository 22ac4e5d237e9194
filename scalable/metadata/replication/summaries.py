"""Queries that cover the replicated subscriptions of many topics at once."""

from collections.abc import Collection, Mapping
from sys import maxsize
from typing import NamedTuple

import msgspec

from scalable.db import prepared
from scalable.domain.names import TopicName
from scalable.domain.ranges import Ranges, merge_ranges, subtract_ranges
from scalable.domain.subscriptions.standby import Activity
from scalable.models import ReplicationSource

# The times and lags in the peers' reports are left out, because they change while nothing happens.
_STATES = """
SELECT s.id, s.topic_id, s.name, s.replicated,
       ROW(s.id, s.type, s.roles, s.pairing, s.paused_at, r.id, r.created_by_peer, r.conflict,
           r.consumer_term, r.has_consumers,
           ARRAY(SELECT value - 'received_at_ms' #- '{activity,lagMs}'
                 FROM jsonb_each(r.peer_reports)))::text,
       ROW(r.revision, (SELECT max(version) FROM scalable_originprogress WHERE subscription_id = s.id))::text,
       coalesce(r.finished_segments, '[]')::text, ARRAY(SELECT jsonb_object_keys(r.scans)::bigint)
FROM scalable_subscription s LEFT JOIN scalable_subscriptionreplication r ON r.subscription_id = s.id
WHERE s.topic_id = ANY (%s::bigint[]) ORDER BY s.id
"""
# Skipping locked rows keeps this statement out of the lock order. The next renewal gets them.
_RENEW_REPORTS = """
WITH renewed AS (
    SELECT r.id, activity
    FROM jsonb_each(%(activity)s::jsonb) AS topic (incarnation, subscriptions)
    CROSS JOIN LATERAL jsonb_each(subscriptions) AS reported (name, activity)
    JOIN scalable_subscription s ON s.topic_id = incarnation::bigint AND s.name = reported.name
    JOIN scalable_subscriptionreplication r ON r.subscription_id = s.id
    WHERE r.peer_reports -> %(lineage_id)s::text ->> 'status' = 'shared'
    FOR NO KEY UPDATE OF r SKIP LOCKED
)
UPDATE scalable_subscriptionreplication r
SET exchanged_at = clock_timestamp(),
    peer_reports = jsonb_set(
        peer_reports, ARRAY[%(lineage_id)s::text],
        (peer_reports -> %(lineage_id)s::text) || jsonb_build_object(
            'activity', activity,
            'received_at_ms', floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint))
FROM renewed WHERE r.id = renewed.id
"""


class SubscriptionState(NamedTuple):
    """`setup` and `progress` only serve comparisons. `unfinished` has ranges of segment ids."""

    subscription_id: int
    incarnation: int
    name: str
    is_replicated: bool
    setup: str
    progress: str
    unfinished: Ranges


def read_states(incarnations: Collection[int]) -> list[SubscriptionState]:
    """Return all subscriptions of these topics, because even an unreplicated one can cause a conflict."""
    states = []
    for *fields, finished, scanned_ids in prepared.run(_STATES, [list(incarnations)], prepare=False):
        unfinished = subtract_ranges([(0, maxsize)], msgspec.json.decode(finished))
        # A seek reopens a segment by giving it a scan.
        reopened = [(segment_id, segment_id + 1) for segment_id in scanned_ids]
        states.append(SubscriptionState._make([*fields, merge_ranges([*unfinished, *reopened])]))
    return states


def find_received_topics(paths: Collection[str], *, lineage_id: str, role: str) -> dict[int, TopicName]:
    """Return those of the topics in which the role stands for this source, by incarnation."""
    local_names = {path.rpartition("/")[2] for path in paths}
    sources = ReplicationSource.objects.filter(lineage_id=lineage_id, role=role, topic__name__in=local_names)
    rows = sources.values_list(
        "topic_id", "topic__namespace__tenant", "topic__namespace__name", "topic__name"
    )

    names = {incarnation: TopicName(tenant, namespace, name) for incarnation, tenant, namespace, name in rows}
    return {incarnation: name for incarnation, name in names.items() if name.path in paths}


def renew_reports(lineage_id: str, activity: Mapping[int, Mapping[str, Activity]]) -> None:
    """Record that a peer's last reports still hold. `activity` is by incarnation and subscription name."""
    if activity:
        parameters = {"lineage_id": lineage_id, "activity": msgspec.json.encode(activity).decode()}
        prepared.run(_RENEW_REPORTS, parameters, prepare=False)
