"""The first page of a queue's jobs, and an action on one job, cost no more behind a long backlog."""

import time
from collections.abc import Callable
from functools import partial

import pytest

from scalable.db.prepared import execute
from scalable.domain.subscriptions.queue_jobs import STATES
from scalable.services.queue_jobs import listing as queue_jobs
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from tests.support.growth import assert_flat, assert_not_grown, count_work, find_lowest
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.topology import make_topic
from tools.waiting_jobs import add_jobs

pytestmark = [pytest.mark.django_db, pytest.mark.slow]

COUNTS = ("statements", "buffers", "examined_rows")


def make_queues(rest: Rest, scheduled: int) -> str:
    """Return the path of two queues. Consumers have passed the scheduled jobs of only the first."""
    topic = make_topic(f"with-{scheduled}", segments=1)
    path = f"{NAMESPACE}/{topic.name.name}/subscriptions"
    rest.call("PUT", f"{path}/reached?type=QUEUE")

    add_jobs(topic.incarnation, scheduled, "delayed")
    add_jobs(topic.incarnation, 30, "retrying")
    add_jobs(topic.incarnation, 60, "new")
    get_storage().claim(
        SegmentKey(topic.incarnation, 0),
        subscription="reached",
        consumer="c",
        session="c",
        max_messages=30,
        max_bytes=2**20,
        lease_seconds=3_600,
    )

    rest.call("PUT", f"{path}/unreached?type=QUEUE")
    return path


def measure(action: Callable[[], object]) -> float:
    started_at = time.perf_counter()
    action()
    return (time.perf_counter() - started_at) * 1_000


@pytest.mark.nightly
@pytest.mark.parametrize("scheduled", [6_000, pytest.param(1_000_000, marks=pytest.mark.nightly)])
def test_first_pages_ignore_scheduled_jobs(
    rest: Rest, scheduled: int, record_property: Callable[..., None]
) -> None:
    paths = [make_queues(rest, size) for size in (1_000, scheduled)]
    counts = rest.json(f"{paths[1]}/reached/jobs")["counts"]
    assert [count["jobs"] for count in counts.values()] == [30, 30, 30, scheduled]

    for queue in "reached", "unreached":
        for state in STATES:
            reads = [partial(rest.json, f"{path}/{queue}/jobs?state={state}") for path in paths]
            small, large = (find_lowest([count_work(read) for _ in range(2)], COUNTS) for read in reads)
            times_ms = [round(min(measure(read) for _ in range(3)), 1) for read in reads]
            record_property(f"{queue} {state}", (small, large, times_ms))
            assert_not_grown(small, large, factor=2)


@pytest.mark.nightly
def test_actions_and_sweeps_ignore_scheduled_jobs(rest: Rest) -> None:
    paths = [make_queues(rest, size) for size in (1_000, 4_000)]
    execute(
        "INSERT INTO segment_failure "
        "SELECT cursor_id, 0, first_offset, 'error', now(), due_at FROM segment_pending",
        [],
    )
    offsets = iter(range(500, 600))

    def act(path: str) -> None:
        for action in "run", "cancel":
            body = {"jobs": [{"segmentId": 0, "offset": next(offsets)}]}
            assert rest.call("POST", f"{path}/reached/jobs/{action}", body).json()["changed"] == 1

    assert_flat(paths, act, counts=COUNTS, factor=2, rounds=2)
    assert min(count_work(queue_jobs.expire_failures)["examined_rows"] for _ in range(2)) < 100
