"""Decide when the collector measures each topic. The longer a topic is idle, the less often it is due.

This is apart from `stats`, which depends on the modules that schedule measurements.
"""

from collections.abc import Collection

from django.db import connection, transaction

from scalable.db import prepared
from scalable.domain.attached.topics import STALE_AFTER_SECONDS
from scalable.domain.stats import RATE_WINDOW_MS, STEP_MS

MAX_MEASUREMENT_INTERVAL_MS = 1_800_000
MAX_DISCOVERED_TOPICS = 5_000
MAX_UNSETTLED_TOPICS = 1_000
ACTIVE_TOPICS_PER_IDLE_TOPIC = 4
SEALED_CURSORS_PER_STEP = 10_000
"""A measurement reads every cursor. A topic skips a step for every this many in its sealed segments."""

# The key share lock conflicts only with the deletion of the topic.
_SCHEDULE = """
INSERT INTO scalable_topicstats AS stats (topic_id, due_at_ms, active_at_ms)
SELECT id, now_ms, now_ms
FROM scalable_topic, (SELECT floor(extract(epoch FROM statement_timestamp()) * 1000) AS now_ms) AS clock
WHERE id = ANY(%s::bigint[]) ORDER BY id FOR KEY SHARE OF scalable_topic SKIP LOCKED
ON CONFLICT (topic_id) DO UPDATE
SET due_at_ms = least(stats.due_at_ms, excluded.due_at_ms), active_at_ms = excluded.active_at_ms
RETURNING topic_id
"""
_DISCOVER = """
SELECT topic.id FROM scalable_topic topic LEFT JOIN scalable_topicstats stats ON stats.topic_id = topic.id
WHERE stats.active_segments IS DISTINCT FROM topic.active_segments
UNION
SELECT topic_id FROM scalable_attachedtopic attached JOIN scalable_topicstats stats USING (topic_id)
WHERE NOT stats.is_stale AND attached.polled_at <= statement_timestamp() - make_interval(secs => %s)
LIMIT %s
"""
_IS_RESTING = """coalesce((
    SELECT steps > 0 AND measured_at_ms + (steps + 0.5) * %(step_ms)s > %(now_ms)s
    FROM scalable_topic topic, LATERAL (
        SELECT sealed_segments * count(*) / %(cursors)s AS steps
        FROM scalable_subscription WHERE topic_id = topic.id) AS rest
    WHERE topic.id = stats.topic_id AND sealed_segments > 0), false)"""
_IS_ACTIVE = """backlog > 0 OR coalesce((
    SELECT true FROM scalable_topicdelta
    WHERE topic_id = stats.topic_id AND step_ms = %(step_ms)s AND messages_in + messages_out > 0
      AND start_ms >= coalesce(stats.measured_at_ms, 0) - %(window_ms)s LIMIT 1), false)"""
_LIST_DUE = f"""
SELECT ARRAY(
    WITH due AS MATERIALIZED (
        SELECT topic_id, due_at_ms, {_IS_ACTIVE} AS is_active FROM scalable_topicstats stats
        WHERE due_at_ms <= %(now_ms)s AND NOT {_IS_RESTING})
    SELECT topic_id FROM due
    ORDER BY row_number() OVER (PARTITION BY is_active ORDER BY due_at_ms)
             * CASE WHEN is_active THEN 1 ELSE %(active_per_idle)s END,
             is_active DESC
) || ARRAY(
    SELECT topic_id FROM scalable_topicstats stats
    WHERE due_at_ms > %(now_ms)s AND NOT {_IS_RESTING}
      AND (backlog > 0 OR topic_id IN (SELECT incarnation FROM scalable_problem))
    ORDER BY measured_at_ms LIMIT %(limit)s)
"""
_POSTPONE = """
UPDATE scalable_topicstats SET due_at_ms = %s WHERE topic_id = ANY(ARRAY(
    SELECT topic_id FROM scalable_topicstats WHERE topic_id = ANY(%s::bigint[]) FOR UPDATE SKIP LOCKED))
"""


def schedule_measurement(incarnations: Collection[int]) -> list[int]:
    """Schedule an immediate measurement of topics and lock their stats rows. Return those that exist."""
    return [key for (key,) in prepared.execute(_SCHEDULE, [list(incarnations)], prepare=False)]


def schedule_measurement_on_commit(incarnation: int) -> None:
    """Call `schedule_measurement` after the commit, so that the caller holds no locks if it has to wait."""
    transaction.on_commit(lambda: schedule_measurement([incarnation]), robust=True)


def discover_topics() -> None:
    """Schedule a measurement of the topics that are new, have another segment count or became stale."""
    with connection.cursor() as cursor:
        cursor.execute(_DISCOVER, [STALE_AFTER_SECONDS, MAX_DISCOVERED_TOPICS])
        schedule_measurement([key for (key,) in cursor.fetchall()])


def list_due(*, now_ms: int) -> list[int]:
    """Return the due topics, and then some others that have a backlog or a problem.

    Among the due topics, those with recent traffic or a backlog go first, but every fifth place is for an
    idle one. Both kinds have the most overdue first.

    The lag of a topic that is not due can change without traffic: a delayed message becomes due, or a
    late acknowledgement arrives.
    """
    values = {
        "now_ms": now_ms,
        "limit": MAX_UNSETTLED_TOPICS,
        "step_ms": STEP_MS,
        "window_ms": RATE_WINDOW_MS,
        "active_per_idle": ACTIVE_TOPICS_PER_IDLE_TOPIC,
        "cursors": SEALED_CURSORS_PER_STEP,
    }
    with connection.cursor() as cursor:
        cursor.execute(_LIST_DUE, values)
        (incarnations,) = cursor.fetchone()
    return list(incarnations)


def next_due_ms(*, measured_at_ms: int, active_at_ms: int) -> int:
    """Wait for a quarter of the time that the topic has been idle."""
    idle_ms = measured_at_ms - active_at_ms
    wait_ms = min(max(idle_ms // 4, 1), MAX_MEASUREMENT_INTERVAL_MS)
    return measured_at_ms + wait_ms


def postpone(incarnations: Collection[int], *, until_ms: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute(_POSTPONE, [until_ms, list(incarnations)])
