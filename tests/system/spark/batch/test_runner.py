"""Locking and progress counting in the batch job runner."""

import threading
from pathlib import Path
from unittest.mock import Mock

import pytest

from spark.batch.runner import stage_counts, take_lock

pytestmark = pytest.mark.core


def test_lock_waits_until_released_or_timeout(tmp_path: Path) -> None:
    path = tmp_path / "report.lock"
    taken: list[bool] = []
    with path.open("w") as later:
        with path.open("w") as holder:
            assert take_lock(holder, seconds=0)
            assert not take_lock(later, seconds=0)
            waiting = threading.Thread(target=lambda: taken.append(take_lock(later, seconds=60)))
            waiting.start()
        waiting.join(60)
        assert taken == [True]


def test_rerun_tasks_are_counted_once() -> None:
    """After losing an executor, Spark reports more completed tasks than the stage has."""
    context = Mock()
    tracker = context.statusTracker()
    tracker.getJobIdsForGroup.return_value = [0]
    tracker.getJobInfo.return_value = Mock(status="RUNNING", stageIds=[0, 1])
    stages = {0: Mock(numTasks=8, numCompletedTasks=11), 1: Mock(numTasks=2, numCompletedTasks=1)}
    tracker.getStageInfo.side_effect = stages.get
    assert stage_counts(context, "job") == {
        "stages": {"done": 1, "total": 2},
        "tasks": {"done": 9, "total": 10},
    }
    tracker.getJobInfo.return_value.status = "SUCCEEDED"
    assert stage_counts(context, "job")["tasks"] == {"done": 10, "total": 10}


def test_skipped_stages_are_left_out_and_finished_jobs_are_asked_once() -> None:
    context = Mock()
    tracker = context.statusTracker()
    tracker.getJobIdsForGroup.return_value = [0]
    tracker.getJobInfo.return_value = Mock(status="SUCCEEDED", stageIds=[0, 1])
    skipped = Mock(numTasks=8, numCompletedTasks=0, numActiveTasks=0)
    tracker.getStageInfo.side_effect = [skipped, Mock(numTasks=2, numCompletedTasks=2)]
    finished_jobs: dict[int, list[int]] = {}

    counts = [stage_counts(context, "job", finished_jobs)["tasks"] for _ in range(2)]

    assert counts == [{"done": 2, "total": 2}] * 2
    assert tracker.getJobInfo.call_count == 1
