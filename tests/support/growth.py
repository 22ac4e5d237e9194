"""Compare the work of an action on a small and a large state, by counts instead of times.

Outside tests/integration/growth, a test that counts rows or buffers needs the fixture `without_autovacuum`.
"""

import cProfile
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Literal, TypeVar

from django.db import connection

from scalable.domain.configuration.settings import RETENTION
from scalable.services import policies
from tests.support.topology import make_topic
from tools.old_topic import OldTopic, add_history

State = TypeVar("State")
Count = Literal["statements", "rows", "buffers", "examined_rows", "calls"]
IN_ANY_PROCESS: tuple[Count, ...] = ("statements", "rows", "buffers")
"""PostgreSQL reports these at once for all connections, so they also show the work of a live node."""
IN_THIS_THREAD: tuple[Count, ...] = (*IN_ANY_PROCESS, "examined_rows", "calls")
SLACK: dict[Count, int] = {"statements": 2, "rows": 20, "buffers": 50, "examined_rows": 100, "calls": 300}
"""Differences that are too small to mean growth."""
ACTIVE_SEGMENTS, YOUNG_SEGMENTS, OLD_SEGMENTS = 16, 50, 1_000

# PostgreSQL lists its own checks of deferred foreign keys as statements. It keeps a connection's examined
# rows apart until the transaction has ended, and adds them to the shared statistics up to ten seconds later.
_COUNTERS = """
SELECT coalesce(sum(calls) FILTER (WHERE query !~ 'FOR KEY SHARE OF x$'), 0), coalesce(sum(rows), 0),
       coalesce(sum(shared_blks_hit + shared_blks_read), 0),
       (SELECT sum(pg_stat_get_xact_tuples_returned(oid)
                   + CASE WHEN %(with_shared)s THEN pg_stat_get_tuples_returned(oid) ELSE 0 END)
          FROM pg_class WHERE relnamespace = current_schema()::regnamespace)
  FROM pg_stat_statements JOIN pg_database ON oid = dbid
 WHERE datname = current_database() AND toplevel AND query !~ 'pg_stat_statements'
"""


def make_old_topic(
    name: str = "old", *, segments: int = OLD_SEGMENTS, messages_per_segment: int = 2
) -> OldTopic:
    """Create a topic that keeps its history for a day, as by default."""
    topic = make_topic(name, segments=ACTIVE_SEGMENTS)
    policies.set_setting(scope=topic.name, setting=RETENTION, value=86_400)
    return add_history(topic.name, segments=segments, messages_per_segment=messages_per_segment)


def make_young_and_old() -> tuple[OldTopic, OldTopic]:
    return make_old_topic("young", segments=YOUNG_SEGMENTS), make_old_topic()


def count_work(action: Callable[[], object]) -> dict[Count, int]:
    """Run an action, and return what the database and this thread did meanwhile."""
    # Within a transaction, the shared statistics could only add the late reports of other connections.
    parameters = {"with_shared": not connection.in_atomic_block}
    with connection.cursor() as cursor:
        cursor.execute("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
        cursor.execute("SELECT pg_stat_statements_reset()")  # A full table would evict counts meanwhile.
        cursor.execute(_COUNTERS, parameters)
        before = cursor.fetchone()

    with cProfile.Profile() as profile:
        action()

    with connection.cursor() as cursor:
        cursor.execute(_COUNTERS, parameters)
        added = [int(after - earlier) for earlier, after in zip(before, cursor.fetchone(), strict=True)]
    calls = sum(entry.callcount for entry in profile.getstats())
    return dict(zip(IN_THIS_THREAD, [*added, calls], strict=True))


def assert_flat(
    states: Sequence[State],
    action: Callable[[State], object],
    *,
    counts: Sequence[Count] = IN_THIS_THREAD,
    factor: float = 1.5,
    rounds: int = 3,
) -> None:
    """Check that an action takes at most `factor` times as much work on the second state as on the first.

    The lowest count of all rounds is compared, because warm-ups and a node's background work only add to it.
    For work that may be linear, compare only the statements.
    """
    measured = [[count_work(partial(action, state)) for state in states] for _ in range(rounds)]
    small, large = (find_lowest(side, counts) for side in zip(*measured, strict=True))
    assert_not_grown(small, large, factor=factor)


def find_lowest(rounds: Sequence[Mapping[Count, int]], counts: Sequence[Count]) -> dict[Count, int]:
    return {count: min(work[count] for work in rounds) for count in counts}


def assert_not_grown(small: Mapping[Count, int], large: Mapping[Count, int], *, factor: float) -> None:
    grown = [count for count in small if large[count] > small[count] * factor + SLACK[count]]
    assert not grown, f"{', '.join(grown)} grew from {small} to {large}"
