"""One autoscaler tick among 20,000 topics of 64 segments, of which 200 have changed.

This checks that unchanged topics cost nothing; it does not rate the speed of an evaluation. The baseline is
the tick in a database with only the 200 changed topics. It runs first, so the rounds are not interleaved.
"""

from collections.abc import Iterator, Sequence
from time import perf_counter

from django.db import connection, transaction

from scalable.domain.names import TopicName
from scalable.metadata import autoscale
from scalable.metadata.clock import database_now, milliseconds
from scalable.services.autoscale import evaluate as autoscaler
from scalable.services.load import advance_watermark
from scalable.services.topics import lifecycle as topics
from tools.bench.harness import ROUNDS, Bench
from tools.bench.results import Comparison

TOPICS = 20_000
SEGMENTS = 64
CHANGED = 200
RATE = 5_000.0
PATTERN = TopicName("public", "default", "tick-pattern")

_TOPICS = """
INSERT INTO scalable_topic (name, namespace_id, epoch, revision, next_segment_id, properties, created_at,
                            active_segments)
SELECT 'tick-' || n, namespace_id, 0, 1, {segments}, '{{}}', created_at, {segments}
  FROM scalable_topic, generate_series({first}, {last}) AS n
 WHERE name = '{pattern}'
RETURNING id
"""
_SEGMENTS = """
INSERT INTO scalable_segment
       (topic_id, segment_id, hash_start, hash_end, state, parent_ids, child_ids, entry_bucket_splits,
        created_epoch, sealed_epoch, created_at)
SELECT topic, n, n * {width}, (n + 1) * {width} - 1, 'ACTIVE', '{{}}', '{{}}', '{{}}', 0, 0, now()
  FROM unnest(%s::bigint[]) AS topic, generate_series(0, {segments} - 1) AS n
"""
_LOADS = """
INSERT INTO scalable_segmentload
       (topic_id, segment_id, msg_rate_in, bytes_rate_in, msg_rate_out, bytes_rate_out, modified_at)
SELECT topic, n, {rate}, 1000, 1000, 1000, now()
  FROM unnest(%s::bigint[]) AS topic, generate_series(0, {segments} - 1) AS n
"""
_EVALUATIONS = """
INSERT INTO scalable_evaluation (topic_id, due_at, not_before, load_known, stale_after_seconds)
SELECT topic, now() + interval '1 day', now(), true, 180 FROM unnest(%s::bigint[]) AS topic
"""


def add_topics(first: int, last: int) -> list[int]:
    """Insert topics with steady load. Layout triggers are disabled for speed."""
    shape = {"segments": SEGMENTS, "width": 65_536 // SEGMENTS, "rate": RATE}
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SET LOCAL session_replication_role = replica")
        cursor.execute(_TOPICS.format(first=first, last=last, pattern=PATTERN.name, **shape))
        keys = [key for (key,) in cursor.fetchall()]
        for statement in (_SEGMENTS, _LOADS, _EVALUATIONS):
            cursor.execute(statement.format(**shape), [keys])
    with connection.cursor() as cursor:
        cursor.execute(
            "VACUUM ANALYZE scalable_topic, scalable_segment, scalable_segmentload, scalable_evaluation"
        )
    return keys


def mark_changed(keys: Sequence[int]) -> None:
    """Mark the topics' loads as changed so that they are due for evaluation."""
    advance_watermark(reporter="bench", watermark_ms=milliseconds(database_now()))
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE scalable_evaluation SET not_before = now() WHERE topic_id = ANY(%s)", [list(keys)]
        )
    autoscale.schedule_for_loads(keys)


def tick(keys: Sequence[int]) -> float:
    """Mark the topics as changed and return the duration of the next tick in milliseconds."""
    mark_changed(keys)
    started_at = perf_counter()
    evaluated = autoscaler.evaluate_due_topics()
    elapsed_ms = (perf_counter() - started_at) * 1000
    if set(evaluated) != set(keys):
        raise RuntimeError(f"{len(evaluated)} topics were evaluated, {len(keys)} had changed")
    return elapsed_ms


def steady_ticks(keys: Sequence[int]) -> list[float]:
    """Time several ticks after a warm-up tick that records each topic's first decision."""
    tick(keys)
    return [tick(keys) for _ in range(ROUNDS)]


def idle_tick() -> float:
    """Return the milliseconds of a tick with no changed topics."""
    started_at = perf_counter()
    autoscaler.evaluate_due_topics()
    return (perf_counter() - started_at) * 1000


def run(bench: Bench) -> Iterator[Comparison]:
    """Measure with only the changed topics in the database, then with all topics."""
    topics.create_topic(name=PATTERN, actor="bench")
    with connection.cursor() as cursor:
        cursor.execute("DELETE FROM scalable_evaluation")  # The pattern topic must not become due.
    total = bench.size(TOPICS, quick=2 * CHANGED)
    changed = add_topics(1, CHANGED)
    alone = steady_ticks(changed)
    bench.report(f"  alone: {[round(each) for each in alone]}")
    for first in range(CHANGED + 1, total, 1_800):
        add_topics(first, min(first + 1_799, total))
        bench.report(f"  {min(first + 1_799, total):,} topics")
    sides = (f"Only {CHANGED} changed topics", f"{total:,} topics")
    yield Comparison(
        label=f"{CHANGED} topics changed",
        unit="ms",
        sides=sides,
        baseline=alone,
        product=steady_ticks(changed),
        required="<= 3",
    )
    yield Comparison(
        label="Nothing changed",
        unit="ms",
        sides=sides,
        baseline=alone,
        product=[idle_tick() for _ in range(ROUNDS)],
        required="<= 0.1",
    )
