"""Workers against a live node."""

import asyncio
import logging
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from scalable.client import (
    JSON,
    Admin,
    AsyncCheckpointConsumer,
    AsyncMultiTopicQueueConsumer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
    DeadLetterFailed,
    Producer,
    QueueConsumer,
    QueueMessage,
    Reject,
    ShutdownTimeout,
    TopicDeleted,
    TopicNotFound,
    TransactionClient,
    Worker,
    extend_deadline,
)
from tests.support.client import queues
from tests.support.client.queues import WAIT_SECONDS
from tests.support.paths import ROOT
from tests.support.processes import LiveNode
from tests.support.waiting import wait_until

pytestmark = pytest.mark.core

NO_DELAY = (0.0, 0.0, 1.0)


def publish(node: LiveNode, topic: str, *messages: tuple[str | None, str]) -> None:
    with Producer(node.url, topic, node.admin_token) as producer:
        producer.send_batch(messages)


def backlog(admin: Admin, topic: str, subscription: str = "tasks") -> int:
    return admin.get_subscription(topic, subscription)["msgBacklog"]


def dead_letters(node: LiveNode, admin: Admin, topic: str, number: int) -> list[QueueMessage]:
    name = f"{topic}-tasks-DLQ"
    wait_until(lambda: name in admin.list_topics("public/default"))
    with QueueConsumer(node.url, name, "inspector", node.admin_token) as inspector:
        return [inspector.receive(WAIT_SECONDS) for _ in range(number)]


def make_consumer(node: LiveNode, admin: Admin, topic: str, is_multi_topic: bool) -> Any:
    options: dict[str, Any] = {"negative_ack_backoff": NO_DELAY, **queues.LONG_ACK_TIMEOUT}
    if not is_multi_topic:
        return queues.member(node, topic, "a", **options)
    admin.set_properties(topic, properties := {"test": topic})
    return AsyncMultiTopicQueueConsumer(
        node.url, "public/default", "tasks", node.admin_token, properties=properties, **options
    )


def test_blocking_handlers_run_concurrently_and_are_acknowledged(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    publish(live_node, topic, *[("same-key", str(number)) for number in range(12)])
    together, handled = threading.Barrier(4, timeout=WAIT_SECONDS), []

    def handle(message: QueueMessage[bytes]) -> None:
        together.wait()
        handled.append((int(message.value), threading.get_ident()))

    with Worker(queues.member(live_node, topic, "a"), handle, concurrency=4):
        wait_until(lambda: len(handled) == 12)
    assert sorted(number for number, _ in handled) == list(range(12))
    assert len({thread for _, thread in handled}) == 4
    assert backlog(admin, topic) == 0


@pytest.mark.parametrize("is_multi_topic", [False, True])
@pytest.mark.parametrize("ending", ["abort", "later abort", "later commit"])
def test_transaction_decides_about_the_job_although_the_handler_returns(
    live_node: LiveNode, admin: Admin, topic: str, ending: str, is_multi_topic: bool
) -> None:
    publish(live_node, topic, (None, "0"), (None, "1"))
    consumer = make_consumer(live_node, admin, topic, is_multi_topic)
    handled: list[int] = []
    with TransactionClient(live_node.url, live_node.admin_token) as client:
        transaction = client.begin()

        def handle(message: QueueMessage[bytes]) -> None:
            if message.value == b"0" and 0 not in handled:
                consumer.acknowledge(message, transaction=transaction)
                if ending == "abort":
                    transaction.abort()
            handled.append(int(message.value))

        with Worker(consumer, handle):
            wait_until(lambda: len(handled) >= 2 and backlog(admin, topic) < 2)
            (transaction.commit if ending == "later commit" else transaction.abort)()
            wait_until(lambda: backlog(admin, topic) == 0)
    assert handled.count(0) == 1 if ending == "later commit" else handled.count(0) > 1


@pytest.mark.parametrize(("cause", "is_multi_topic"), [("abort", False), ("abort", True), ("seek", False)])
def test_job_that_is_redelivered_while_its_handler_runs_gets_its_attempt(
    live_node: LiveNode, admin: Admin, topic: str, cause: str, is_multi_topic: bool
) -> None:
    publish(live_node, topic, (None, "job"))
    consumer = make_consumer(live_node, admin, topic, is_multi_topic)
    attempts: list[int] = []
    redelivered = threading.Event()

    def handle(message: QueueMessage[bytes]) -> None:
        if message.value == b"later":
            redelivered.set()
            return
        attempts.append(message.deliveries)
        if len(attempts) > 1:
            return
        if cause == "seek":
            admin.seek(topic, "tasks", 0)
        else:
            transaction = client.begin()
            consumer.acknowledge(message, transaction=transaction)
            transaction.flush()
            transaction.abort()
        publish(live_node, topic, (None, "later"))
        redelivered.wait(WAIT_SECONDS)

    client = TransactionClient(live_node.url, live_node.admin_token)
    with client, Worker(consumer, handle, concurrency=2):
        wait_until(lambda: backlog(admin, topic) == 0)
    assert len(attempts) == 2
    assert attempts[1] <= 2


def test_dead_letter_keeps_the_last_reason_and_a_redrive_drops_it(
    live_node: LiveNode, admin: Admin, topic: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("CRITICAL", "scalable.client")  # pytest-xdist cannot send a log that has a surrogate.
    errors: dict[str, Callable[[int], BaseException]] = {
        "rejected": lambda attempt: Reject(f"attempt {attempt}"),
        "raised": lambda _: KeyError("customer"),
        "huge": lambda _: Reject("\ud800" + "x" * 100_000),
        "exit": lambda _: SystemExit(3),
        "iteration": lambda _: StopIteration(),
        "cancelled": lambda _: asyncio.CancelledError(),
        "group": lambda _: ExceptionGroup("a", [OSError("down"), ExceptionGroup("b", [KeyError(1)] * 2)]),
        "rejected in a group": lambda _: ExceptionGroup("a", [Reject("declined")]),
    }
    publish(live_node, topic, *[(key, "1") for key in errors], ("undecodable", "{"))

    def handle(message: QueueMessage) -> None:
        raise errors[str(message.key)](message.deliveries)

    options = {"serializer": JSON, "max_deliveries": 2, "negative_ack_backoff": NO_DELAY}
    with Worker(queues.member(live_node, topic, "a", **options), handle, concurrency=3):
        letters = dead_letters(live_node, admin, topic, len(errors) + 1)
    assert {each.key: each.properties["failure-reason"] for each in letters} == {
        "rejected": "attempt 2",
        "raised": "KeyError: 'customer'",
        "huge": "\\ud800" + "x" * 993 + "…",
        "exit": "SystemExit: 3",
        "iteration": "StopIteration",
        "cancelled": "asyncio.exceptions.CancelledError",
        "group": "OSError: down; KeyError: 1",
        "rejected in a group": "declined",
        "undecodable": "msgspec.DecodeError: Input data was truncated",
    }
    assert {(each.value, each.properties["deliveries"]) for each in letters} == {(b"1", "2"), (b"{", "2")}
    assert backlog(admin, topic) == 0
    assert admin.redrive(topic, "tasks")["redriven"] == len(letters)
    redriven = admin.peek(topic, "tasks", count=len(letters))
    assert [list(message["properties"]) for message in redriven] == [["redrive-of"]] * len(letters)


def test_rejection_just_before_closing_keeps_its_reason(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    publish(live_node, topic, ("k", "poison"))
    with QueueConsumer(
        live_node.url, topic, "tasks", live_node.admin_token, max_deliveries=1, ack_timeout_seconds=600
    ) as consumer:
        message = consumer.receive(WAIT_SECONDS)
        assert consumer.extend_deadline(message, 3_600)
        with pytest.raises(ValueError, match="7 days"):
            consumer.negative_acknowledge(message, delay_seconds=-1)
        consumer.negative_acknowledge(message, reason="out of stock")
        consumer.close(WAIT_SECONDS)
    assert dead_letters(live_node, admin, topic, 1)[0].properties["failure-reason"] == "out of stock"
    assert backlog(admin, topic) == 0


def test_rejection_chooses_the_delay_on_any_topic(live_node: LiveNode, admin: Admin, topic: str) -> None:
    admin.set_properties(topic, {"worker": "delays"})
    publish(live_node, topic, ("later", ""), ("now", ""))
    attempts = []

    async def handle(message: QueueMessage) -> None:
        attempts.append(message.key)
        if message.deliveries < 3:
            raise Reject("busy", delay_seconds=0 if message.key == "now" else 3_600)

    consumer = AsyncMultiTopicQueueConsumer(
        live_node.url,
        "public/default",
        "tasks",
        live_node.admin_token,
        properties={"worker": "delays"},
        ack_timeout_seconds=600,
        negative_ack_backoff=(3_600, 3_600, 1),
    )
    with Worker(consumer, lambda message: handle(message)):  # noqa: PLW0108 - it returns a coroutine
        wait_until(lambda: len(attempts) >= 4)
    assert attempts == ["later", "now", "now", "now"]
    assert backlog(admin, topic) == 1


@pytest.mark.sweep(rest="nightly")
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["queue", "limited-queue", "stream"])
def test_slow_handler_and_waiting_messages_do_not_time_out(
    live_node: LiveNode, admin: Admin, topic: str, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    def outlasts_its_deadline(name: str) -> bool:
        admin.create_topic(name)
        publish(live_node, name, ("k", "slow"), ("k", "waiting"))
        handled: list[tuple[bytes, int]] = []

        def handle(message: Any) -> None:
            if not handled:
                time.sleep(4.5)
            handled.append((message.value, getattr(message, "deliveries", 1)))

        url, token, limit = live_node.url, live_node.admin_token, 1 if kind == "limited-queue" else None
        consumer: Any = (
            AsyncStreamConsumer(url, name, "tasks", token, max_poll_interval_seconds=1)
            if kind == "stream"
            else AsyncQueueConsumer(url, name, "tasks", token, ack_timeout_seconds=1, max_deliveries=limit)
        )
        caplog.clear()
        with Worker(consumer, handle):
            wait_until(lambda: backlog(admin, name) == 0)
        has_dead_letters = f"{name}-tasks-DLQ" in admin.list_topics("public/default")
        warnings = [each for each in caplog.records if each.levelno >= logging.WARNING]
        return handled == [(b"slow", 1), (b"waiting", 1)] and not has_dead_letters and not warnings

    # A pause of the machine can end any claim, so one undisturbed run is enough.
    numbers = count()
    wait_until(lambda: outlasts_its_deadline(f"{topic}-{next(numbers)}"))


def test_worker_that_may_not_store_dead_letters_stops(live_node: LiveNode, admin: Admin, topic: str) -> None:
    def handle(_: object) -> None:
        raise Reject("always", delay_seconds=0)

    publish(live_node, topic, (None, "job"))
    admin.grant_on_topic(topic, "reader", ["consume"])
    token = admin.mint_token("reader")["token"]
    with pytest.raises(DeadLetterFailed):
        Worker(AsyncQueueConsumer(live_node.url, topic, "tasks", token, max_deliveries=1), handle).run()
    assert backlog(admin, topic) == 1


@pytest.mark.nightly
def test_dead_letter_in_a_background_thread_does_not_warn_about_sigterm(
    live_node: LiveNode, topic: str
) -> None:
    publish(live_node, topic, (None, "job"))
    code = f"""
import threading
from scalable.client import AsyncQueueConsumer, Reject, Worker
called = threading.Event()
def handle(message):
    called.set()
    raise Reject("always")
with Worker(AsyncQueueConsumer(topic={topic!r}, subscription="tasks", max_deliveries=1), handle):
    called.wait()
"""
    settings = {"SCALABLE_URL": live_node.url, "SCALABLE_TOKEN": live_node.admin_token}
    command = [sys.executable, "-c", code]
    assert b"SIGTERM" not in subprocess.check_output(
        command, env=os.environ | settings, stderr=subprocess.STDOUT
    )


@pytest.mark.nightly
def test_handler_that_outlasts_the_shutdown_is_redelivered_without_losing_an_attempt(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    publish(live_node, topic, ("k", "job"))

    async def hang(_: QueueMessage) -> None:
        runner.stop()
        await asyncio.Event().wait()

    runner = Worker(queues.member(live_node, topic, "a"), hang, shutdown_timeout_seconds=0.1)
    before = signal.getsignal(signal.SIGTERM)
    with pytest.raises(ShutdownTimeout):
        runner.run()
    assert (backlog(admin, topic), signal.getsignal(signal.SIGTERM)) == (1, before)
    with QueueConsumer(live_node.url, topic, "tasks", live_node.admin_token) as consumer:
        assert consumer.receive(WAIT_SECONDS).deliveries == 1


def test_worker_raises_what_stops_its_consumer(live_node: LiveNode, admin: Admin, topic: str) -> None:
    with pytest.raises(TopicNotFound), Worker(queues.member(live_node, "missing", "a"), print):
        pass
    publish(live_node, topic, ("k", "1"))
    with pytest.raises(TopicDeleted):
        Worker(queues.member(live_node, topic, "a"), lambda _: admin.delete_topic(topic, force=True)).run()


def test_misuse_is_rejected() -> None:
    def generator(message: QueueMessage) -> Any:
        yield

    consumer = AsyncQueueConsumer(topic="t", subscription="s", token="token")
    with pytest.raises(ValueError, match="handler must be"):
        Worker(consumer, generator)  # Calling it would do nothing, and the message would be acknowledged.
    with pytest.raises(ValueError, match="concurrency"):
        Worker(consumer, print, concurrency=0)
    with pytest.raises(ValueError, match="time_limit_seconds"):
        Worker(consumer, print, time_limit_seconds=0)
    with pytest.raises(ValueError, match="AsyncQueueConsumer"):
        Worker(AsyncCheckpointConsumer(topic="t", group="g", token="token"), print)
    with pytest.raises(ValueError, match="to the consumer"):
        Worker(consumer, print, max_deliveries=1)
    stream = AsyncStreamConsumer(topic="t", subscription="s", token="token")
    with pytest.raises(ValueError, match="must differ"):
        Worker(stream, print, max_deliveries=1, dead_letter_topic="t")
    with pytest.raises(RuntimeError, match="in a worker's handler"):
        extend_deadline(1)


HANDLER = """
import sys

def handle(message):
    print(message.value["job"], "opentelemetry" in sys.modules, flush=True)
    sys.stdin.readline()
"""


@pytest.mark.slow
def test_command_finishes_the_running_handler_on_sigterm(
    live_node: LiveNode, admin: Admin, topic: str, tmp_path: Path
) -> None:
    publish(live_node, topic, *[("k", f'{{"job": {number}}}') for number in range(3)])
    (tmp_path / "jobs.py").write_text(HANDLER)
    arguments = (
        f"worker {topic} jobs:handle -s tasks --serializer json --time-limit 10min --shutdown-timeout 10min"
    )
    settings = {"SCALABLE_URL": live_node.url, "SCALABLE_TOKEN": live_node.admin_token}
    with subprocess.Popen(
        [sys.executable, "-P", "-m", "scalable.cli", *arguments.split()],
        cwd=tmp_path,
        env={**os.environ, **settings, "PYTHONPATH": str(ROOT)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "0 False\n"
            process.terminate()
            assert "waits for its handlers" in process.stdout.readline()
            assert process.communicate("\n", timeout=WAIT_SECONDS)[0] == ""
        finally:
            process.kill()
    assert (process.returncode, backlog(admin, topic)) == (0, 2)
    with QueueConsumer(live_node.url, topic, "tasks", live_node.admin_token) as consumer:
        assert consumer.receive(WAIT_SECONDS).deliveries == 1


@pytest.mark.nightly
def test_command_dead_letters_on_an_exclusive_stream(live_node: LiveNode, admin: Admin, topic: str) -> None:
    publish(live_node, topic, ("k", "job"))
    arguments = f"worker {topic} builtins:int -s tasks --type stream --exclusive --max-deliveries 1"
    settings = {"SCALABLE_URL": live_node.url, "SCALABLE_TOKEN": live_node.admin_token}
    command = [sys.executable, "-m", "scalable.cli", *arguments.split()]
    with subprocess.Popen(command, env={**os.environ, **settings}) as process:
        try:
            assert dead_letters(live_node, admin, topic, 1)[0].value == b"job"
        finally:
            process.terminate()
    assert (process.returncode, backlog(admin, topic)) == (0, 0)
    assert admin.get_subscription(topic, "tasks")["exclusive"]
