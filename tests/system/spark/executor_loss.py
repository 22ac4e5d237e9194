"""A driver that kills one of its executors, then prints Spark's task counts and those of `stage_counts`.

Usage: `python -m tests.system.spark.executor_loss MASTER DIRECTORY`. The cluster needs two free cores.
"""

import json
import os
import sys
import threading
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import psutil
from pyspark import SparkContext, TaskContext

from spark.batch.runner import stage_counts
from spark.session import make_session
from tests.system.spark.waiting import wait_until

GROUP = "executor-loss"
TASKS = 8
EXECUTORS = 2
UNBLOCKED_TASKS = TASKS - EXECUTORS


def main() -> None:
    master, directory = sys.argv[1], Path(sys.argv[2])
    session = make_session(name=GROUP, master=master, directory=directory)
    context = session.sparkContext
    release = directory / "release"
    shuffle = threading.Thread(target=_shuffle, args=(context, directory, release), daemon=True)
    shuffle.start()
    wait_until(
        lambda: stage_counts(context, GROUP)["tasks"]["done"] == UNBLOCKED_TASKS, "the unblocked tasks"
    )
    python_worker = psutil.Process(int((directory / "done-0").read_text()))
    python_worker.parent().parent().kill()  # The executor starts a daemon, which forks the Python workers.
    wait_until(lambda: any(directory.glob("rerun-*")), "Spark to rerun a task")
    release.touch()
    shuffle.join()
    tracker = context.statusTracker()
    jobs = [tracker.getJobInfo(job_id) for job_id in tracker.getJobIdsForGroup(GROUP)]
    stages = [tracker.getStageInfo(stage_id) for job in jobs if job for stage_id in job.stageIds]
    raw = [[stage.numCompletedTasks, stage.numTasks] for stage in stages if stage]
    sys.stdout.write(json.dumps({"spark": raw, "counts": stage_counts(context, GROUP)}))
    session.stop()


def _shuffle(context: SparkContext, directory: Path, release: Path) -> None:
    """Run a shuffle whose last map tasks block until `release` exists."""
    context.setJobGroup(GROUP, GROUP)

    def task(number: int, rows: Iterable[int]) -> Iterator[tuple[int, int]]:
        # A retry must not block, or no core would be free to rerun the lost tasks.
        if number >= UNBLOCKED_TASKS and _attempt_number() == 0:
            wait_until(release.exists, "the release file")
        done = directory / f"done-{number}"
        if done.exists():
            (directory / f"rerun-{number}").touch()
        else:
            done.write_text(str(os.getpid()))
        return ((number, row) for row in rows)

    rows: Any = context.parallelize(range(TASKS), TASKS).mapPartitionsWithIndex(task)
    rows.groupByKey(EXECUTORS).count()


def _attempt_number() -> int:
    task = TaskContext.get()
    assert task is not None
    return task.attemptNumber()


if __name__ == "__main__":
    main()
