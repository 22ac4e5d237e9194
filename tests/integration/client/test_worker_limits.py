"""A worker's time limit, prefetch and database connections."""

import asyncio
import os
import subprocess
import sys
import threading
import uuid
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from asgiref.sync import sync_to_async

from scalable.client import (
    Admin,
    AsyncMultiTopicQueueConsumer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
    HandlerStuck,
    ShutdownTimeout,
    TopicNotFound,
    Worker,
    extend_deadline,
)
from scalable.client.worker import handler as handler_module
from scalable.client.worker import worker as worker_module
from tests.support.client import queues
from tests.support.client.proxy import TcpProxy
from tests.support.client.streams import fill
from tests.support.client.workers import publish, running
from tests.support.paths import ROOT
from tests.support.processes import LiveNode
from tests.support.waiting import eventually

LIMIT_SECONDS = 2
REASON = "The handler exceeded its time limit of 2 s"


class Jobs:
    """Handlers that record each start, and wait for `release` if the value is `hang`."""

    def __init__(self) -> None:
        self.starts: Counter[bytes] = Counter()
        self.release = threading.Event()

    def blocking(self, message: Any) -> None:
        self.starts[message.value] += 1
        if message.value == b"hang":
            self.release.wait()

    async def to_thread(self, message: Any) -> None:
        await asyncio.to_thread(self.blocking, message)

    async def own_executor(self, message: Any) -> None:
        await asyncio.get_running_loop().run_in_executor(ThreadPoolExecutor(), self.blocking, message)

    async def sync_to_async(self, message: Any) -> None:
        await sync_to_async(self.blocking, thread_sensitive=False)(message)

    async def own_timeout(self, message: Any) -> None:
        await asyncio.wait_for(self.to_thread(message), LIMIT_SECONDS / 2)

    async def cancellable(self, message: Any) -> None:
        self.starts[message.value] += 1
        if message.value == b"hang":
            await eventually(self.release.is_set)


@pytest.fixture
def jobs() -> Iterator[Jobs]:
    yield (jobs := Jobs())
    jobs.release.set()


def limited(node: LiveNode, topic: str, kind: str, max_deliveries: int | None) -> dict[str, Any]:
    """Return the arguments of a worker with a short time limit."""
    times = {"time_limit_seconds": LIMIT_SECONDS, "shutdown_timeout_seconds": queues.WAIT_SECONDS}
    if kind == "queue":
        consumer = queues.member(node, topic, uuid.uuid4().hex, max_deliveries=max_deliveries)
        return {"consumer": consumer, **times}
    stream = AsyncStreamConsumer(node.url, topic, "tasks", node.admin_token)
    return {"consumer": stream, **times, "max_deliveries": max_deliveries}


def backlog(admin: Admin, topic: str) -> int:
    return admin.get_subscription(topic, "tasks")["msgBacklog"]


def dead_letters(admin: Admin, topic: str) -> list[tuple[Any, str]]:
    letters = admin.browse_messages(f"{topic}-tasks-DLQ")["messages"]
    return [(each["value"], each["properties"]["failure-reason"]) for each in letters]


# The time limit


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["queue", "stream"])
async def test_cancelled_job_becomes_the_only_dead_letter(
    live_node: LiveNode, admin: Admin, topic: str, jobs: Jobs, kind: str
) -> None:
    await publish(live_node, topic, [("k", "hang"), ("k", "next"), ("other", "other")])
    async with running(handler=jobs.cancellable, concurrency=2, **limited(live_node, topic, kind, 2)):
        await eventually(lambda: jobs.starts and backlog(admin, topic) == 0)
    assert jobs.starts == {b"hang": 2, b"next": 1, b"other": 1}
    assert dead_letters(admin, topic) == [("hang", REASON)]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["queue", "stream"])
async def test_stuck_thread_holds_only_its_own_work_until_it_ends(
    live_node: LiveNode, admin: Admin, topic: str, jobs: Jobs, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    await publish(live_node, topic, [("k", "hang"), ("k", "next")])
    async with running(handler=jobs.blocking, concurrency=2, **limited(live_node, topic, kind, 1)):
        await eventually(lambda: "self.release.wait()" in caplog.text)
        async with running(handler=jobs.blocking, **limited(live_node, topic, kind, 1)):
            await fill(live_node, topic, 0, 20, keys=20)
            await eventually(lambda: len(jobs.starts) > 20)
            assert kind == "queue" or b"next" not in jobs.starts
            jobs.release.set()
            await eventually(lambda: backlog(admin, topic) == 0)
    assert jobs.starts.total() == 22
    with pytest.raises(TopicNotFound):
        dead_letters(admin, topic)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(("kind", "max_deliveries"), [("queue", 2), ("stream", 1), ("stream", None)])
async def test_next_worker_leaves_only_a_stuck_message_waiting(
    live_node: LiveNode,
    admin: Admin,
    topic: str,
    jobs: Jobs,
    monkeypatch: pytest.MonkeyPatch,
    kind: str,
    max_deliveries: int | None,
) -> None:
    monkeypatch.setattr(handler_module, "STUCK_SECONDS", 0)
    monkeypatch.setattr(worker_module, "STUCK_EXIT_SECONDS", 3_600)
    monkeypatch.setattr(worker_module, "STUCK_DELAY_SECONDS", 7_200)
    await publish(live_node, topic, [("k", "hang")])
    with pytest.raises(HandlerStuck, match="message 0:0"):
        await Worker(
            handler=jobs.blocking, concurrency=2, **limited(live_node, topic, kind, max_deliveries)
        ).run_async()
    await publish(live_node, topic, [("k", "next"), ("other", "other")])
    async with running(handler=jobs.blocking, **limited(live_node, topic, kind, max_deliveries)):
        await eventually(lambda: b"other" in jobs.starts)
    assert (jobs.starts[b"hang"], backlog(admin, topic)) == (1, 1 if kind == "queue" else 2)
    if kind == "queue":
        (subscription,) = admin.list_subscriptions(topic)
        assert admin.run_queue_jobs(topic, subscription["name"], state="retrying")["running"] == 1


@pytest.mark.sweep(rest="nightly")
@pytest.mark.slow
@pytest.mark.parametrize("handler", ["to_thread", "own_executor", "sync_to_async", "own_timeout"])
async def test_retry_waits_for_the_thread_of_a_failed_async_handler(
    live_node: LiveNode,
    admin: Admin,
    topic: str,
    jobs: Jobs,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    handler: str,
) -> None:
    monkeypatch.setattr(handler_module, "CANCELLATION_SECONDS", 0)
    await publish(live_node, topic, [("k", "hang"), ("k", "next")])
    options = limited(live_node, topic, "stream", None)
    async with running(handler=getattr(jobs, handler), concurrency=2, **options):
        await eventually(lambda: "cannot be stopped" in caplog.text or jobs.starts.total() > 1)
        starts = jobs.starts.copy()
        jobs.release.set()
        await eventually(lambda: backlog(admin, topic) == 0)
    assert starts == {b"hang": 1}


@pytest.mark.sweep(rest="nightly")
@pytest.mark.slow
@pytest.mark.parametrize(("kind", "handler"), [("queue", "blocking"), ("stream", "to_thread")])
async def test_next_worker_does_not_overlap_a_thread_that_outlasts_the_shutdown(
    live_node: LiveNode, topic: str, jobs: Jobs, monkeypatch: pytest.MonkeyPatch, kind: str, handler: str
) -> None:
    monkeypatch.setattr(worker_module, "STUCK_EXIT_SECONDS", 3_600)
    monkeypatch.setattr(worker_module, "STUCK_DELAY_SECONDS", 7_200)
    await publish(live_node, topic, [("k", "hang")])
    first, second = (limited(live_node, topic, kind, None)["consumer"] for _ in range(2))
    worker = Worker(first, getattr(jobs, handler), shutdown_timeout_seconds=0)
    task = asyncio.create_task(worker.run_async())
    await eventually(lambda: jobs.starts)
    worker.stop()
    with pytest.raises(ShutdownTimeout):
        await task
    await publish(live_node, topic, [("other", "other")])
    async with running(second, jobs.blocking, concurrency=2):
        await eventually(lambda: b"other" in jobs.starts)
        await asyncio.sleep(3)  # Longer than the delay of an ordinary retry.
        jobs.release.set()
    assert jobs.starts[b"hang"] == 1


@pytest.mark.nightly
async def test_consumer_of_a_worker_refuses_to_extend_a_deadline(
    live_node: LiveNode, topic: str, caplog: pytest.LogCaptureFixture
) -> None:
    await publish(live_node, topic, [(None, "")])
    consumer = queues.member(live_node, topic, "a")
    async with running(consumer, lambda message: consumer.extend_deadline(message, 60)):
        await eventually(lambda: "Call scalable.client.extend_deadline" in caplog.text)


@pytest.mark.nightly
async def test_handler_can_extend_its_time_limit(live_node: LiveNode, topic: str) -> None:
    await publish(live_node, topic, [(None, "extended"), (None, "ordinary")])
    cancelled, finished = asyncio.Event(), []

    async def handle(message: Any) -> None:
        if message.value == b"extended":
            extend_deadline(600)
        try:
            await cancelled.wait()
            finished.append((message.value, message.deliveries))
        finally:
            cancelled.set()

    async with running(queues.member(live_node, topic, "a"), handle, concurrency=2, time_limit_seconds=0.1):
        await eventually(lambda: finished)
    assert finished[0] == (b"extended", 1)


async def test_running_job_is_not_started_again_after_a_reconnect(
    live_node: LiveNode, admin: Admin, topic: str, jobs: Jobs
) -> None:
    await publish(live_node, topic, [(None, "hang")])
    async with TcpProxy(live_node.url) as proxy:
        consumer = AsyncQueueConsumer(proxy.url, topic, "tasks", live_node.admin_token)
        async with running(consumer, jobs.cancellable, concurrency=3):
            await eventually(lambda: jobs.starts)
            proxy.block("/")
            await eventually(lambda: not admin.get_subscription(topic, "tasks")["unackedMessages"])
            await publish(live_node, topic, [(None, "later")])
            proxy.unblock_except()
            await eventually(lambda: b"later" in jobs.starts)
            jobs.release.set()
    assert (jobs.starts[b"hang"], backlog(admin, topic)) == (1, 0)


# Prefetch


@pytest.mark.nightly
async def test_jobs_behind_a_long_one_go_to_another_worker_without_losing_an_attempt(
    live_node: LiveNode, admin: Admin, topic: str, jobs: Jobs
) -> None:
    await publish(live_node, topic, [(None, "hang" if each == 50 else str(each)) for each in range(100)])
    async with running(queues.member(live_node, topic, "a", max_deliveries=1), jobs.cancellable):
        await eventually(lambda: b"hang" in jobs.starts)
        async with running(queues.member(live_node, topic, "b", max_deliveries=1), jobs.cancellable):
            await eventually(lambda: len(jobs.starts) == 100)
        jobs.release.set()
    assert (jobs.starts.total(), backlog(admin, topic)) == (100, 0)


@pytest.mark.nightly
@pytest.mark.slow
async def test_slow_worker_serves_every_topic_and_segment(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    for name in f"{topic}-a", f"{topic}-b":
        admin.create_topic(name, initial_segments=2, properties={"test": topic})
        await fill(live_node, name, 0, 1_000, keys=100)
    sources = set()

    async def handle(message: Any) -> None:
        sources.add((message.topic, message.message_id.segment_id))
        await asyncio.sleep(0.7)

    consumer = AsyncMultiTopicQueueConsumer(
        live_node.url, "public/default", "tasks", live_node.admin_token, properties={"test": topic}
    )
    async with running(consumer, handle):
        await eventually(lambda: len(sources) == 4)


# Django

APPLICATION = """
import sys, threading, django
from concurrent.futures import ThreadPoolExecutor
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.db import connection
from scalable.client import AsyncQueueConsumer, Worker
from scalable.client.worker import handler, worker

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}})
django.setup()
consumer = AsyncQueueConsumer(topic=sys.argv[1], subscription="tasks")
hang = threading.Event().wait

def query(message):
    if message.value == b"last":
        runner.stop()
    connection.cursor().execute("SELECT 1")
    connection.connection.close()

async def block_loop():
    hang()

async def query_async(message):
    await sync_to_async(query)(message)
"""


def run_application(node: LiveNode, topic: str, directory: Path, code: str) -> tuple[int, str]:
    asyncio.run(publish(node, topic, [(None, "first"), (None, "last")]))
    settings = {"SCALABLE_URL": node.url, "SCALABLE_TOKEN": node.admin_token, "PYTHONPATH": str(ROOT)}
    result = subprocess.run(
        [sys.executable, "-c", APPLICATION + code, topic],
        cwd=directory,
        env=os.environ | settings,
        capture_output=True,
        text=True,
        timeout=2 * queues.WAIT_SECONDS,
        check=False,
    )
    return result.returncode, result.stderr


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("handler", "run"),
    [
        ("query", "runner.run"),
        ("query_async", "runner.run"),
        ("query_async", "async_to_sync(runner.run_async)"),
    ],
)
def test_broken_database_connection_is_replaced(
    live_node: LiveNode, admin: Admin, topic: str, tmp_path: Path, handler: str, run: str
) -> None:
    status, log = run_application(
        live_node, topic, tmp_path, f"runner = Worker(consumer, {handler}); {run}()"
    )
    assert (status, backlog(admin, topic)) == (0, 0), log


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    "call", ["block_loop()", "sync_to_async(hang)()", "ThreadPoolExecutor().submit(hang).result()"]
)
def test_process_exits_wherever_a_handler_hangs(
    live_node: LiveNode, topic: str, tmp_path: Path, call: str
) -> None:
    code = "handler.CANCELLATION_SECONDS, worker.EXIT_SECONDS, worker.STUCK_EXIT_SECONDS = 0.5, 1, 1\n"
    code += f"Worker(consumer, lambda _: {call}, time_limit_seconds=0.1).run()"
    status, log = run_application(live_node, topic, tmp_path, code)
    assert (status, "HandlerStuck" in log) == (1, True), log


@pytest.mark.nightly
@pytest.mark.slow
def test_worker_in_an_async_django_test_keeps_the_transaction_of_the_test(
    live_node: LiveNode, topic: str, tmp_path: Path
) -> None:
    code = """
async def stop(message):
    runner.stop()

runner = Worker(consumer, stop)
with django.db.transaction.atomic():
    async_to_sync(runner.run_async)()
    connection.cursor().execute("SELECT 1")
"""
    status, log = run_application(live_node, topic, tmp_path, code)
    assert status == 0, log


@pytest.mark.nightly
@pytest.mark.slow
def test_handler_can_terminate_a_process_that_it_has_forked(
    live_node: LiveNode, topic: str, tmp_path: Path
) -> None:
    code = """
import multiprocessing, signal
context = multiprocessing.get_context("fork")
child = context.Process(target=signal.raise_signal, args=[signal.SIGTERM])

def fork(message):
    child.start()
    child.join()
    runner.stop()

runner = Worker(consumer, fork)
runner.run()
assert child.exitcode == -signal.SIGTERM
"""
    status, log = run_application(live_node, topic, tmp_path, code)
    assert status == 0, log
