"""Messages that end a worker's process."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable

import pytest

from scalable.client import Admin
from tests.support.client.queues import WAIT_SECONDS
from tests.support.client.workers import publish
from tests.support.paths import ROOT
from tests.support.processes import LiveNode

pytestmark = pytest.mark.slow

APPLICATION = """
import contextlib, os, sys, threading, time
from scalable.client import *
from scalable.client.consumer.queue import isolation
from scalable.client.worker import worker

isolation.MAX_WAIT_SECONDS = 0
topic, hang = sys.argv[1], threading.Event().wait
source = {"topic": topic, "subscription": "tasks"}

def handle(message):
    os.write(1, message.value + b" ")
    if message.value == b"crash":
        os._exit(9)
    if message.value == b"hang":
        hang()
    if message.value == b"slow":
        time.sleep(1)

def drain(consumer, **options):
    with Worker(consumer, handle, concurrency=4, **options), Admin() as admin:
        while admin.get_subscription(topic, "tasks")["msgBacklog"]:
            time.sleep(0.2)
"""

Run = Callable[[str], tuple[int, list[str]]]


@pytest.fixture
def run(live_node: LiveNode, topic: str) -> Run:
    """Return a function that runs a process, and returns its status and the values that it has started."""
    settings = {"SCALABLE_URL": live_node.url, "SCALABLE_TOKEN": live_node.admin_token}

    def run(code: str) -> tuple[int, list[str]]:
        result = subprocess.run(
            [sys.executable, "-c", APPLICATION + code, topic],
            cwd=ROOT,
            env=os.environ | settings,
            stdout=subprocess.PIPE,
            text=True,
            timeout=2 * WAIT_SECONDS,
            check=False,
        )
        return result.returncode, result.stdout.split()

    return run


def dead_letters(admin: Admin, topic: str) -> set[tuple[object, str | None]]:
    letters = admin.browse_messages(f"{topic}-tasks-DLQ")["messages"]
    return {(each["value"], each["properties"].get("failure-reason")) for each in letters}


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("consumer", "grace_seconds", "limit"),
    [
        ("AsyncStreamConsumer(**source, name='same')", 600, 2),
        ("AsyncMultiTopicStreamConsumer(None, 'public/default', 'tasks', properties={'test': topic})", 0, 1),
    ],
    ids=["replaced", "expired"],
)
def test_message_that_crashes_an_ordered_worker_becomes_the_only_dead_letter(
    live_node: LiveNode, admin: Admin, topic: str, run: Run, consumer: str, grace_seconds: int, limit: int
) -> None:
    admin.create_subscription(topic, "tasks")
    admin.create_subscription(topic, "keeper")
    admin.set_properties(topic, {"test": topic})
    admin.set_session_grace(topic, grace_seconds)
    asyncio.run(publish(live_node, topic, [("a", "slow"), ("k", "crash"), ("k", "next"), ("b", "slow")]))
    runs = [run(f"drain({consumer}, max_deliveries={limit})") for _ in range(limit + 3)]
    assert [(status, "next" in started) for status, started in runs] == [(9, False)] * (limit + 2) + [
        (0, True)
    ]
    assert dead_letters(admin, topic) == {("crash", "The worker's process ended while the handler ran")}
    admin.seek(topic, "tasks", 0)
    assert "crash" in run(f"drain({consumer}, max_deliveries={limit})")[1]


def test_job_that_crashes_a_queue_worker_spares_its_slow_neighbours(
    live_node: LiveNode, admin: Admin, topic: str, run: Run
) -> None:
    asyncio.run(publish(live_node, topic, [(None, "slow"), (None, "crash"), (None, "slow")]))
    statuses = [run("drain(AsyncQueueConsumer(**source, max_deliveries=1))")[0] for _ in range(3)]
    assert (statuses, dead_letters(admin, topic)) == ([9, 9, 0], {("crash", None)})


@pytest.mark.nightly
@pytest.mark.parametrize(
    "arguments",
    ["AsyncQueueConsumer(**source, max_deliveries=2)", "AsyncStreamConsumer(**source), max_deliveries=2"],
    ids=["queue", "stream"],
)
def test_message_that_always_hangs_becomes_a_dead_letter_across_restarts(
    live_node: LiveNode, admin: Admin, topic: str, run: Run, arguments: str
) -> None:
    asyncio.run(publish(live_node, topic, [("k", "hang")]))
    code = f"""
worker.STUCK_DELAY_SECONDS = 0
with contextlib.suppress(HandlerStuck):
    Worker({arguments}, handler=handle, time_limit_seconds=1).run()
"""
    assert [run(code), run(code)] == [(0, ["hang"])] * 2
    assert run(f"drain({arguments}, time_limit_seconds=1)") == (0, [])
    assert dead_letters(admin, topic) == {("hang", "The handler exceeded its time limit of 1 s")}


def test_stuck_thread_ends_a_process_that_carries_on(live_node: LiveNode, topic: str, run: Run) -> None:
    asyncio.run(publish(live_node, topic, [("k", "hang")]))
    code = """
worker.STUCK_EXIT_SECONDS = 1
with Worker(AsyncStreamConsumer(**source), handle, time_limit_seconds=1):
    hang()
"""
    assert run(code) == (1, ["hang"])


@pytest.mark.nightly
def test_stuck_thread_is_reported_during_garbage_collection(
    live_node: LiveNode, topic: str, run: Run
) -> None:
    asyncio.run(publish(live_node, topic, [("k", "hang")]))
    code = """
import gc

def leave_garbage(event, arguments):
    if event == "sys._current_frames":
        gc.collect()
        cycle = [threading.local()]
        cycle.append(cycle)
        gc.set_threshold(gc.get_count()[0] + 3)

sys.addaudithook(leave_garbage)
with contextlib.suppress(HandlerStuck):
    for _ in range(10):
        threading.Thread(target=hang, daemon=True).start()
    Worker(AsyncStreamConsumer(**source), handle, time_limit_seconds=1).run()
assert gc.isenabled()
"""
    assert run(code) == (0, ["hang"])


@pytest.mark.nightly
def test_thread_that_outlasts_the_shutdown_ends_a_process_that_carries_on(
    live_node: LiveNode, topic: str, run: Run
) -> None:
    asyncio.run(publish(live_node, topic, [("k", "hang")]))
    code = """
worker.STUCK_EXIT_SECONDS = 1
runner = Worker(
    AsyncStreamConsumer(**source), lambda each: (runner.stop(), handle(each)), shutdown_timeout_seconds=0
)
with contextlib.suppress(TimeoutError):
    runner.run()
hang()
"""
    assert run(code) == (1, ["hang"])
