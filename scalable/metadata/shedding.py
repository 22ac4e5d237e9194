"""Read what a full node must know to give topics away."""

from collections.abc import Sequence

from scalable.db import prepared
from scalable.domain.moves import MoveReason
from scalable.domain.shedding import PAUSE_MS, MeasuredTopic
from scalable.domain.usage import TopicWork
from scalable.metadata.clock import optional_milliseconds, to_datetime
from scalable.metadata.nodes import NODE_IS_ALIVE
from scalable.metadata.segments import SEGMENTS_AS_JSON, parse_segments
from scalable.models import TopicMove

# Only a topic that has had classic Pulsar clients has stamps.
_TOPICS = f"""
SELECT topic.id,
       ({SEGMENTS_AS_JSON} FROM scalable_find_segments(topic.id, ARRAY[]::bigint[], true)),
       (SELECT node.url
          FROM scalable_controllerlease AS lease JOIN scalable_node AS node ON node.id = lease.node_id
         WHERE lease.topic_id = topic.id AND {NODE_IS_ALIVE}),
       (SELECT max(moved_at) FROM scalable_topicmove WHERE topic_id = topic.id AND reason <> %(hand_back)s),
       segment_newest_stamp(topic.id) IS NOT NULL
  FROM scalable_topic AS topic WHERE topic.id = ANY(%(incarnations)s::bigint[])
"""


def read_topics(busiest: Sequence[TopicWork], *, timeout_seconds: float) -> list[MeasuredTopic]:
    """Return those of the topics that still exist, largest first."""
    work = {topic.incarnation: topic for topic in busiest}
    values = {
        "incarnations": list(work),
        "hand_back": MoveReason.HAND_BACK.value,
        "node_timeout_seconds": timeout_seconds,
    }

    measured = [
        MeasuredTopic(
            work=work[incarnation],
            active=list(parse_segments(segments).values()),
            leader=leader,
            moved_at_ms=optional_milliseconds(moved_at),
            has_classic_clients=has_stamps,
        )
        for incarnation, segments, leader, moved_at, has_stamps in prepared.execute(_TOPICS, values)
    ]
    return sorted(measured, key=lambda topic: -topic.work.ratio)


def has_just_shed(*, now_ms: int) -> bool:
    # The upper end includes a concurrent round, but not all the time by which a clock was set back.
    recent = (to_datetime(now_ms - PAUSE_MS), to_datetime(now_ms + PAUSE_MS))
    return TopicMove.objects.filter(reason=MoveReason.SHED, moved_at__range=recent).exists()


def lock_rounds() -> None:
    """Let one node at a time start a round of moves. This lock precedes that of a topic."""
    prepared.execute("SELECT pg_advisory_xact_lock('scalable_topicmove'::regclass::bigint)")
