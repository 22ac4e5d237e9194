"""The choice of the topics that the daily report replays."""

import pytest

from scalable.domain.reports.advice import ExportedTopic, PolicyExport, PolicyGroup
from spark.batch.suspects import ROWS_PER_TASK, Summary, Suspect, Week, count_readable, rank_suspects

pytestmark = pytest.mark.core

WEEK = Week(from_ms=1_000, to_ms=2_000, is_complete=True, nodes=1, change_threshold=0.25)


def rank(overloads: dict[str, int], *, rows: int = 1) -> list[Suspect]:
    topics = [
        ExportedTopic(topic=f"topic://{name}", incarnation=number, segments=1, created_at_ms=0)
        for number, name in enumerate(overloads)
    ]
    summaries = {number: Summary(0, rows, minutes, 2.0) for number, minutes in enumerate(overloads.values())}
    return rank_suspects(PolicyExport(groups=(PolicyGroup({}, topics),)), summaries, WEEK, recorded_from_ms=0)


def test_tenants_take_turns() -> None:
    ranked = rank(
        {"a/n/second": 50, "a/n/first": 90, "b/n/only": 2, "b/n/calm": 1, "system/load/samples": 99}
    )

    assert [suspect.topic.topic.rpartition("/")[2] for suspect in ranked] == ["first", "only", "second"]


@pytest.mark.parametrize(("rows", "per_task"), [(1, 25), (ROWS_PER_TASK // 10, 10)])
def test_more_tasks_read_more_topics(rows: int, per_task: int) -> None:
    ranked = rank({f"a/n/{number}": 9 for number in range(300)}, rows=rows)

    assert [count_readable(ranked, tasks=tasks) for tasks in (2, 8)] == [2 * per_task, 8 * per_task]
