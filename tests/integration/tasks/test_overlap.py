"""Periodic tasks do not overlap within a worker."""

import threading

import pytest

from tasks.jobs import skip_if_running

pytestmark = pytest.mark.core


def test_running_task_is_not_started_again() -> None:
    started, release = threading.Event(), threading.Event()
    done: list[str] = []

    @skip_if_running
    def tick() -> None:
        started.set()
        assert release.wait(60)
        done.append("swept")

    first = threading.Thread(target=tick)
    first.start()
    assert started.wait(60)
    tick()  # Would block if it ran.
    assert done == []
    release.set()
    first.join(60)
    tick()
    assert done == ["swept", "swept"]


def test_task_runs_again_after_failure() -> None:
    failures = iter([OSError("unreachable"), None])

    @skip_if_running
    def tick() -> None:
        if failure := next(failures):
            raise failure

    with pytest.raises(OSError, match="unreachable"):
        tick()
    tick()
