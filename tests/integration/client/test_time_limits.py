"""A signal handler's ordinary exception, such as Celery's soft time limit, reaches the caller unchanged."""

import asyncio
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

from scalable.client import (
    JSON,
    Admin,
    AsyncQueueConsumer,
    DeserializationError,
    Producer,
    QueueConsumer,
    SchemaDecoder,
    SerializationError,
    Serializer,
    StreamConsumer,
    TransactionClient,
    Worker,
)
from scalable.client.blocking.loop import LoopThread
from scalable.domain.errors import TransactionAborted
from tests.support.client.time_limits import SIGNAL, TimeLimit, expire, expire_at_each_line, handling
from tests.support.client.topic_reader import stored_records
from tests.support.processes import LiveNode
from tests.support.waiting import TIMEOUT_SECONDS, wait_until


@pytest.fixture(autouse=True)
def _environment(live_node: LiveNode, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("SCALABLE_URL", live_node.url)
    monkeypatch.setenv("SCALABLE_TOKEN", live_node.admin_token)
    with handling():
        yield


def fill(topic: str, messages: int) -> None:
    with Producer(topic=topic, serializer=JSON) as producer:
        producer.send_batch([("key", number) for number in range(messages)])


def stored_values(admin: Admin, topic: str) -> list[bytes | None]:
    return [record.value for record in stored_records(admin, topic)]


def test_receive_takes_nothing(topic: str) -> None:
    fill(topic, 4)
    with StreamConsumer(topic=topic, subscription="s", serializer=JSON) as consumer:
        first = expire_at_each_line(partial(consumer.receive, TIMEOUT_SECONDS))
        others = expire_at_each_line(partial(consumer.receive_batch, 9, TIMEOUT_SECONDS))
    assert [message.value for message in [first, *others]] == [0, 1, 2, 3]


@pytest.mark.nightly
@pytest.mark.slow
def test_avro_does_not_take_the_limit_for_bad_data(topic: str) -> None:
    serializer = Serializer.avro('["null", "long", "string"]')
    with (
        Producer(topic=topic, serializer=serializer) as producer,
        StreamConsumer(topic=topic, subscription="s", serializer=serializer) as consumer,
    ):
        expire_at_each_line(partial(producer.send, "key", "text"), module="scalable.wire.schemas")
        assert expire_at_each_line(partial(consumer.receive, TIMEOUT_SECONDS)).value == "text"


def delete_arguments(number: int, frame: object) -> None:
    del number, frame
    raise TimeLimit


def remove_itself(*_: object) -> None:
    signal.signal(SIGNAL, signal.SIG_IGN)
    raise TimeLimit


def raise_given(error: Exception, number: int, frame: object) -> None:
    raise error


@pytest.mark.nightly
def test_limit_is_recognized_whatever_its_handler_and_wrapper(topic: str) -> None:
    def encode(value: object) -> bytes:
        try:
            expire()
        except Exception as error:
            raise ValueError("The value is invalid.") from error
        return b""

    with Producer(topic=topic, serializer=Serializer(encode, bytes)) as producer:
        for handler in (delete_arguments, remove_itself, partial(raise_given, TimeLimit())):
            with handling(handler), pytest.raises(TimeLimit):
                producer.send("key", b"value")


@pytest.mark.nightly
def test_bad_data_is_reported_while_a_limit_is_handled(topic: str) -> None:
    fill(topic, 1)
    with (
        Producer(topic=topic, serializer=JSON) as producer,
        StreamConsumer(topic=topic, subscription="s", serializer=Serializer.json(str)) as consumer,
    ):
        try:
            expire()
        except TimeLimit:
            with pytest.raises(SerializationError):
                producer.send("key", object())
            with pytest.raises(DeserializationError):
                consumer.receive(TIMEOUT_SECONDS)
        else:
            pytest.fail("The limit has not expired.")


@pytest.mark.nightly
def test_limit_in_a_finalizer_is_not_lost(topic: str) -> None:
    class Garbage:
        def __del__(self) -> None:
            expire()

    def decode(value: bytes) -> Any:
        garbage.clear()
        return JSON.decode(value)

    garbage = [Garbage()]
    fill(topic, 1)
    with StreamConsumer(topic=topic, subscription="s", serializer=Serializer(bytes, decode)) as consumer:
        with pytest.raises(TimeLimit):
            consumer.receive(TIMEOUT_SECONDS)
        assert consumer.receive(TIMEOUT_SECONDS).value == 0


@pytest.mark.nightly
def test_send_leaves_the_producer_usable(admin: Admin, topic: str) -> None:
    numbers = iter(range(10_000))
    with Producer(topic=topic, serializer=JSON) as producer:
        expire_at_each_line(lambda: producer.send("key", next(numbers)))
    stored = [int(value or b"") for value in stored_values(admin, topic)]
    assert stored == sorted(set(stored))


@pytest.mark.nightly
def test_commit_after_an_interrupted_send_neither_waits_nor_repeats_the_limit(topic: str) -> None:
    def commit() -> None:
        try:
            transactions[-1].commit()
        except TransactionAborted as error:
            reasons.add(error.reason)
        transactions.append(client.begin())

    reasons: set[str] = set()
    with TransactionClient() as client, Producer(topic=topic) as producer:
        transactions = [client.begin()]
        expire_at_each_line(lambda: producer.submit("key", "value", transaction=transactions[-1]), commit)
        transactions[-1].commit()
    assert ["cancelled" in reason for reason in reasons] == [True] * len(reasons) != []


def test_interrupted_end_of_a_block_leaves_no_open_transaction() -> None:
    def end_block() -> None:
        transactions[-1].__exit__(None, None, None)

    def check() -> None:
        assert transactions[-1].state != "OPEN"
        transactions.append(client.begin())

    with TransactionClient() as client:
        transactions = [client.begin()]
        expire_at_each_line(end_block, check, module="scalable.client.blocking.portal")


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::ResourceWarning")  # Finalizers cover the first and the last lines.
@pytest.mark.parametrize("create", [Producer, partial(QueueConsumer, subscription="s")])
def test_interrupted_start_leaves_no_client_behind(topic: str, create: Callable[..., Any]) -> None:
    def find_threads() -> set[threading.Thread]:
        return {thread for thread in threading.enumerate() if isinstance(thread, LoopThread)}

    def check() -> None:
        wait_until(lambda: find_threads() <= earlier_threads, "the event loop to end")

    earlier_threads = find_threads()
    client = expire_at_each_line(partial(create, topic=topic), check, module="scalable.client.blocking")
    client.close()


@pytest.mark.nightly
def test_token_supplier_of_admin(topic: str) -> None:
    def supply() -> str:
        expire()
        return ""

    with Admin(token=supply) as admin, pytest.raises(TimeLimit):
        admin.get_topic(topic)


@pytest.mark.nightly
def test_admin_does_not_take_a_timeout_for_a_network_error() -> None:
    def accept_and_interrupt() -> socket.socket:
        connection, _ = server.accept()
        connection.recv(1)
        wait_until(lambda: sys._current_frames()[main_id].f_code.co_name == "read")
        signal.pthread_kill(main_id, SIGNAL)
        return connection

    limit, main_id = TimeoutError("The limit has expired."), threading.get_ident()
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as pool:
        accepting = pool.submit(accept_and_interrupt)
        with (
            Admin(f"http://127.0.0.1:{server.getsockname()[1]}", timeout_seconds=10) as admin,
            handling(partial(raise_given, limit)),
            pytest.raises(TimeoutError) as raised,
        ):
            admin.get_topic("orders")
        accepting.result().close()
    assert raised.value is limit


@pytest.mark.nightly
def test_schema_decoder(admin: Admin, topic: str) -> None:
    version = admin.register_schema(topic, "STRING", "")
    decoder = SchemaDecoder(admin)
    decoder.decode(topic, b"text", version)
    assert expire_at_each_line(partial(decoder.decode, topic, b"text", version)) == "text"


@pytest.mark.nightly
def test_worker_finishes_its_message_and_raises_the_limit(admin: Admin, topic: str) -> None:
    async def handle(message: Any) -> None:
        expire()
        await asyncio.sleep(0)
        handled.append(message.value)

    handled: list[bytes] = []
    fill(topic, 1)
    handler = signal.getsignal(SIGNAL)
    with pytest.raises(TimeLimit):
        Worker(AsyncQueueConsumer(topic=topic, subscription="s"), handle).run()

    assert handled == [b"0"]
    assert admin.get_subscription(topic, "s")["msgBacklog"] == 0
    assert signal.getsignal(SIGNAL) is handler
