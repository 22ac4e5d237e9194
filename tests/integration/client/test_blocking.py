"""The blocking clients against a live node."""

import logging
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from queue import SimpleQueue

import pytest
from freezegun import freeze_time

from scalable.client import (
    Admin,
    BatchLimits,
    CheckpointConsumer,
    ConnectionLost,
    Producer,
    StreamConsumer,
    TransactionClient,
)
from scalable.client.blocking import consumer_portal
from scalable.client.blocking.loop import LoopThread
from scalable.domain.errors import CheckpointSuperseded, MessageTooLarge, TopicDeleted, TopicNotFound
from tests.support.client.topic_reader import stored_records
from tests.support.processes import LiveNode
from tests.support.waiting import wait_until


@pytest.mark.core
def test_producer_can_be_shared_by_threads(live_node: LiveNode, admin: Admin, topic: str) -> None:
    with Producer(live_node.url, topic, live_node.admin_token) as producer:
        with ThreadPoolExecutor(4) as pool:
            message_ids = list(pool.map(lambda n: producer.send(f"k{n % 3}", str(n).encode()), range(40)))
        durable = [producer.submit("k", b"x") for _ in range(10)]
        producer.flush(timeout_seconds=60)
        assert len({future.result(timeout=0) for future in durable} | set(message_ids)) == 50
        with pytest.raises(MessageTooLarge):
            producer.send("k", b"x" * (6 * 1024 * 1024))
    assert len(stored_records(admin, topic)) == 50
    with StreamConsumer(live_node.url, topic, "s", live_node.admin_token) as consumer:
        for count, message in enumerate(consumer, 1):
            assert consumer.acknowledge(message)
            if count == 50:
                break
        consumer.flush()
        with pytest.raises(TimeoutError):
            consumer.receive(timeout_seconds=0.1)


def fill(node: LiveNode, topic: str, count: int) -> None:
    with Producer(node.url, topic, node.admin_token) as producer:
        for number in range(count):
            producer.submit(f"k{number % 7}", str(number).encode())


@pytest.mark.nightly
def test_individual_acknowledgement(live_node: LiveNode, admin: Admin, topic: str) -> None:
    fill(live_node, topic, 60)
    args = (live_node.url, topic, "s", live_node.admin_token)
    with StreamConsumer(*args, name="a") as consumer:
        assert (consumer.name, consumer.owned_segments, consumer.standby) == ("a", (0,), False)
        assert [each.hashes for each in consumer.owned_ranges] == [(0, 65_535)]
        received = [consumer.receive(timeout_seconds=60) for _ in range(60)]
        assert consumer.acknowledge_individually(received[0])
        assert all(consumer.acknowledge(message) for message in received)
        consumer.flush()
    assert {int(message.value) for message in received} == set(range(60))
    assert admin.get_subscription(topic, "s")["msgBacklog"] == 0


@pytest.mark.nightly
def test_checkpoint_commit_and_restore(live_node: LiveNode, topic: str) -> None:
    fill(live_node, topic, 30)
    args = (live_node.url, topic, live_node.admin_token)
    with CheckpointConsumer(*args, group="g") as consumer:
        for _ in range(10):
            consumer.receive(timeout_seconds=60)
        saved = consumer.checkpoint()
        assert consumer.commit(saved).positions == {0: 10}
        consumer.receive(timeout_seconds=60)
        assert consumer.restore(saved).positions == {0: 10}
        assert int(consumer.receive(timeout_seconds=60).value) == 10
        assert consumer.skipped == ()
        with pytest.raises(CheckpointSuperseded):
            consumer.commit(saved)


def test_exception_in_with_block_discards_uncommitted_progress(live_node: LiveNode, topic: str) -> None:
    fill(live_node, topic, 20)
    args = (live_node.url, topic, live_node.admin_token)
    with pytest.raises(MessageTooLarge), CheckpointConsumer(*args, group="g") as consumer:
        _fail_after(10, consumer)
    with CheckpointConsumer(*args, group="g") as consumer:
        assert int(consumer.receive(timeout_seconds=60).value) == 0


def _fail_after(count: int, consumer: CheckpointConsumer) -> None:
    for _ in range(count):
        consumer.receive(timeout_seconds=60)
    raise MessageTooLarge(size_bytes=2, limit_bytes=1)


def test_closed_consumer_raises_and_can_be_closed_again(live_node: LiveNode, topic: str) -> None:
    with StreamConsumer(live_node.url, topic, "s", live_node.admin_token) as consumer:
        consumer.close()
    with pytest.raises(ConnectionLost):
        consumer.receive(timeout_seconds=60)


def loop_threads() -> list[LoopThread]:
    return [thread for thread in threading.enumerate() if isinstance(thread, LoopThread)]


@pytest.fixture
def busy_consumer(
    live_node: LiveNode, topic: str, monkeypatch: pytest.MonkeyPatch
) -> Iterator[StreamConsumer]:
    """A consumer that has received the first of three messages, and is offered the second."""
    monkeypatch.setattr(consumer_portal, "SNAPSHOT_SECONDS", 600)
    with Producer(live_node.url, topic, live_node.admin_token) as producer:
        producer.send_batch([("key", value) for value in (b"0", b"1", b"2")])
    with StreamConsumer(live_node.url, topic, "s", live_node.admin_token) as consumer:
        consumer.receive(60)
        assert consumer.positions() == {0: 1}
        yield consumer


@pytest.mark.nightly
def test_busy_consumer_does_not_wait_for_the_event_loop(busy_consumer: StreamConsumer) -> None:
    (thread,) = (thread for thread in loop_threads() if thread.users)
    is_blocked, may_continue = threading.Event(), threading.Event()

    def block() -> None:
        is_blocked.set()
        may_continue.wait()

    with ThreadPoolExecutor(1) as pool:
        try:
            thread.loop.call_soon_threadsafe(block)
            assert is_blocked.wait(60)
            assert pool.submit(busy_consumer.receive).result(30).value == b"1"
        finally:
            may_continue.set()
    assert busy_consumer.receive(60).value == b"2"


def test_offered_message_is_not_acknowledged(busy_consumer: StreamConsumer, admin: Admin, topic: str) -> None:
    busy_consumer.acknowledge_all()
    busy_consumer.close()
    with pytest.raises(ConnectionLost):
        busy_consumer.receive(60)
    assert admin.get_subscription(topic, "s")["msgBacklog"] == 2


def test_seek_withdraws_the_offered_message(busy_consumer: StreamConsumer, admin: Admin, topic: str) -> None:
    admin.seek(topic, "s", 0)
    wait_until(lambda: busy_consumer.positions() == {0: 0})
    assert [busy_consumer.receive(60).value for _ in range(3)] == [b"0", b"1", b"2"]


def test_abort_withdraws_the_offered_message(busy_consumer: StreamConsumer, live_node: LiveNode) -> None:
    busy_consumer.acknowledge_all()
    with TransactionClient(live_node.url, live_node.admin_token) as transactions:
        transaction = transactions.begin()
        busy_consumer.acknowledge(busy_consumer.receive(60), transaction=transaction)
        transaction.abort()
    assert busy_consumer.receive(60).value == b"1"


@pytest.mark.nightly
def test_pause_withdraws_the_offered_message(busy_consumer: StreamConsumer, admin: Admin, topic: str) -> None:
    admin.pause_subscription(topic, "s")
    wait_until(lambda: busy_consumer._consumer._receive_queue.is_subscription_paused)
    with pytest.raises(TimeoutError):
        busy_consumer.receive(0.05)

    admin.resume_subscription(topic, "s")
    assert busy_consumer.receive(60).value == b"1"


@pytest.mark.nightly
def test_failed_start_leaks_no_thread(live_node: LiveNode) -> None:
    before = set(loop_threads())
    with pytest.raises(TopicNotFound):
        Producer(live_node.url, "topic://public/default/none", live_node.admin_token)
    assert set(loop_threads()) <= before


def test_close_unblocks_receive_in_another_thread(live_node: LiveNode, topic: str) -> None:
    with ThreadPoolExecutor(1) as pool:
        with StreamConsumer(live_node.url, topic, "s", live_node.admin_token) as consumer:
            receiving = pool.submit(consumer.receive, 60)
        assert isinstance(receiving.exception(timeout=30), ConnectionLost)


UNCLOSED_CLIENTS = """
import sys
from scalable.client import Producer, QueueConsumer

url, topic, token = sys.argv[1:]
producer = Producer(url, topic, token)
consumer = QueueConsumer(url, topic, "s", token)
producer.send("key", b"hello")
print(consumer.receive().value.decode())
"""


@pytest.mark.slow
def test_script_exits_without_close(live_node: LiveNode, topic: str) -> None:
    command = [sys.executable, "-c", UNCLOSED_CLIENTS, live_node.url, topic, live_node.admin_token]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (result.returncode, result.stdout, result.stderr) == (0, "hello\n", "")


def test_close_in_a_callback_is_refused(live_node: LiveNode, topic: str) -> None:
    errors: SimpleQueue[Exception] = SimpleQueue()

    def close(_: object) -> None:
        try:
            producer.close()
        except RuntimeError as error:
            errors.put(error)

    limits = BatchLimits(linger_seconds=60)
    with Producer(live_node.url, topic, live_node.admin_token, limits=limits) as producer:
        producer.submit("key", b"first").add_done_callback(close)
        producer.flush()
        assert "own callbacks" in str(errors.get(timeout=60))
        assert not producer.stopped
        producer.send_batch([("key", b"second")])
    assert producer.stopped


def test_failed_producer_says_that_it_has_stopped(live_node: LiveNode, admin: Admin, topic: str) -> None:
    producer = Producer(live_node.url, topic, live_node.admin_token)
    admin.delete_topic(topic, force=True)
    wait_until(lambda: producer.stopped)
    with pytest.raises(TopicDeleted):
        producer.close()


@pytest.mark.nightly
def test_clients_share_one_thread_and_outlive_each_other(live_node: LiveNode, topic: str) -> None:
    url, token, before = live_node.url, live_node.admin_token, set(loop_threads())
    with StreamConsumer(url, topic, "s", token) as consumer:
        with Producer(url, topic, token) as first:
            second = Producer(url, topic, token)
            assert len(set(loop_threads()) - before) <= 1
            first.send("key", b"first")
        with second:
            second.send("key", b"second")
        assert [consumer.receive(60).value for _ in range(2)] == [b"first", b"second"]


@pytest.mark.nightly
def test_blocked_callback_stalls_no_client(live_node: LiveNode, topic: str) -> None:
    url, token = live_node.url, live_node.admin_token
    may_return, finished = threading.Event(), threading.Event()

    def forward(_: object) -> None:
        other.send("key", b"forwarded")
        may_return.wait(60)
        finished.set()

    with (
        StreamConsumer(url, topic, "s", token) as consumer,
        TransactionClient(url, token) as transactions,
        Producer(url, topic, token) as other,
        Producer(url, topic, token, limits=BatchLimits(linger_seconds=3600)) as producer,
    ):
        producer.submit("key", b"first").add_done_callback(forward)
        producer.send_batch([("key", b"second")])
        assert {consumer.receive(60).value for _ in range(3)} == {b"first", b"second", b"forwarded"}
        with transactions.transaction() as transaction:
            producer.submit("key", b"third", transaction=transaction)
        assert consumer.receive(60).value == b"third"
        assert not finished.is_set()
        may_return.set()
        producer.flush()
        assert finished.is_set()


def test_log_handler_can_use_a_producer(live_node: LiveNode, admin: Admin, topic: str) -> None:
    class Shipper(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            if doomed_topic in record.getMessage():
                shipped.put(producer.send("log", record.getMessage()))

    shipped: SimpleQueue[object] = SimpleQueue()
    doomed_topic, handler, logger = f"{topic}-doomed", Shipper(), logging.getLogger("scalable.client")
    admin.create_topic(doomed_topic)
    with Producer(live_node.url, topic, live_node.admin_token) as producer:
        doomed = Producer(live_node.url, doomed_topic, live_node.admin_token)
        logger.addHandler(handler)
        try:
            admin.delete_topic(doomed_topic, force=True)
            shipped.get(timeout=60)
        finally:
            logger.removeHandler(handler)
            with suppress(TopicDeleted):
                doomed.close()


@pytest.mark.nightly
def test_calls_work_under_freezegun_as_documented(live_node: LiveNode, topic: str) -> None:
    url, token = live_node.url, live_node.admin_token
    with (
        StreamConsumer(url, topic, "earlier", token) as earlier,
        freeze_time("2030-01-01", ignore=["scalable"], real_asyncio=True),
        StreamConsumer(url, topic, "later", token) as later,
        Producer(url, topic, token) as producer,
    ):
        producer.send("key", "value")
        for consumer in (earlier, later):
            assert consumer.receive(60).value == b"value"
            with pytest.raises(TimeoutError):
                consumer.receive(0.05)
