"""`on_assigned` and `on_revoked` tell the application which keys it has."""

import asyncio
import threading
from collections import Counter
from contextlib import suppress
from typing import Any

import pytest

from scalable.client import (
    Admin,
    AsyncMultiTopicStreamConsumer,
    AsyncStreamConsumer,
    AsyncTransactionClient,
    KeySet,
    Message,
    StreamConsumer,
    Worker,
)
from tests.support.client.streams import divide_in_four, fill, member, read
from tests.support.client.workers import running
from tests.support.processes import LiveNode
from tests.support.waiting import eventually

KEYS = frozenset(f"key-{number}" for number in range(40))


class Listener:
    def __init__(self) -> None:
        self.keys: set[str] = set()
        self.events: list[str] = []
        self.options: dict[str, Any] = {"on_assigned": self.on_assigned, "on_revoked": self.on_revoked}

    def on_assigned(self, keys: KeySet) -> None:
        assert not any(key in keys for key in self.keys)
        self.keys |= {key for key in KEYS if key in keys}
        self.events.append("assigned")

    def on_revoked(self, keys: KeySet) -> None:
        assert not any(key in keys for key in KEYS - self.keys)
        self.keys = {key for key in self.keys if key not in keys}
        self.events.append("lost" if keys.is_lost else "revoked")


def consumer_of(node: LiveNode, topic: str, **options: Any) -> AsyncStreamConsumer:
    return AsyncStreamConsumer(node.url, topic, "group", node.admin_token, **options)


async def test_handover_waits_until_on_revoked_succeeds(live_node: LiveNode, topic: str) -> None:
    calls: list[KeySet] = []

    async def on_revoked(keys: KeySet) -> None:
        calls.append(keys)
        if len(calls) == 1:
            await first.receive()
        await asyncio.sleep(0.1)  # The timeout of `receive` must not cancel this.

    await fill(live_node, topic, 0, 1)
    async with consumer_of(live_node, topic, on_revoked=on_revoked) as first:
        await read(first, 1)
        async with member(live_node, topic, "second") as second:
            with pytest.raises(RuntimeError, match="cannot receive"):
                await first.receive(60)
            await asyncio.sleep(0.5)
            assert not second.owned_ranges
            with pytest.raises(TimeoutError):
                await first.receive(0)
            await eventually(lambda: second.owned_ranges)
            moved = {key for key in KEYS if key in calls[1]}
            assert set() < moved < KEYS
            await fill(live_node, topic, 0, 40, keys=40)
            assert {each.key for each in await read(second, len(moved))} == moved
    assert not any(each.is_lost for each in calls)


@pytest.mark.nightly
async def test_seek_and_abort_lose_keys_but_a_division_does_not(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    listener = Listener()
    await fill(live_node, topic, 0, 1)
    async with (
        consumer_of(live_node, topic, **listener.options) as consumer,
        AsyncTransactionClient(live_node.url, live_node.admin_token) as transactions,
    ):
        transaction = await transactions.begin()
        consumer.acknowledge(await consumer.receive(60), transaction=transaction)
        await transaction.abort()
        await consumer.receive(60)
        admin.seek(topic, "group", 0)
        await read(consumer, 1)
        await divide_in_four(consumer)
        await eventually(lambda: len(consumer.owned_ranges) == 4)
        await fill(live_node, topic, 0, 40, keys=40)
        await read(consumer, 40)
    assert listener.events == ["assigned", "lost", "assigned", "lost", "assigned", "revoked"]


@pytest.mark.nightly
@pytest.mark.usefixtures("worker")
@pytest.mark.slow
async def test_flush_in_on_revoked_lets_an_exclusive_consumer_pass_a_split(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    await fill(live_node, topic, 0, 10)
    admin.split(topic, 0)
    await fill(live_node, topic, 10, 20)
    consumer: AsyncStreamConsumer = consumer_of(
        live_node, topic, exclusive=True, on_revoked=lambda _: consumer.acknowledge_all()
    )
    async with consumer:
        await read(consumer, 20, acknowledge=False)
    assert not admin.peek(topic, "group")


@pytest.mark.nightly
@pytest.mark.parametrize("fails", [False, True])
def test_blocking_close_revokes_in_the_callers_thread(
    live_node: LiveNode, admin: Admin, topic: str, fails: bool
) -> None:
    threads = []

    def flush(keys: KeySet) -> None:
        threads.append(threading.current_thread())
        if not keys.is_lost:
            consumer.acknowledge_all()

    admin.publish_messages(topic, [{"key": "a", "value": "1"}])
    url, token = live_node.url, live_node.admin_token
    with (
        suppress(KeyError),
        StreamConsumer(url, topic, "group", token, on_assigned=flush, on_revoked=flush) as consumer,
    ):
        consumer.receive(60)
        if fails:
            raise KeyError
    assert threads == [threading.current_thread()] * 2
    assert len(admin.peek(topic, "group")) == fails


def test_blocking_consumer_refuses_a_coroutine_function() -> None:
    async def on_revoked(keys: KeySet) -> None: ...

    with pytest.raises(ValueError, match="cannot await"):
        StreamConsumer(topic="any", subscription="group", token="any", on_revoked=on_revoked)


@pytest.mark.nightly
async def test_multi_topic_consumer_reports_each_topic(live_node: LiveNode, admin: Admin) -> None:
    assigned: list[KeySet] = []
    revoked: list[KeySet] = []
    for name in "kept", "deleted":
        admin.create_topic(name, properties={"callbacks": "yes"})
        await fill(live_node, name, 0, 1)
    async with AsyncMultiTopicStreamConsumer(
        live_node.url,
        "public/default",
        "group",
        live_node.admin_token,
        properties={"callbacks": "yes"},
        on_assigned=assigned.append,
        on_revoked=revoked.append,
    ) as consumer:
        for _ in range(2):
            assert (await consumer.receive(60)).topic in [each.topic for each in assigned]
        admin.delete_topic("deleted", force=True)
        await eventually(lambda: len(consumer.owned_segments) == 1)
    assert [(each.topic.name, each.is_lost) for each in revoked] == [("deleted", True), ("kept", False)]


class CachingCounter(Listener):
    """Writes through to `stored`, which a stale cache would corrupt."""

    def __init__(self, stored: Counter[str | None], failing: set[int], strays: list[Message]) -> None:
        super().__init__()
        self.stored, self.failing, self.strays = stored, failing, strays
        self.cache: dict[str | None, int] = {}

    def on_revoked(self, keys: KeySet) -> None:
        super().on_revoked(keys)
        self.cache = {key: count for key, count in self.cache.items() if key not in keys}

    async def handle(self, message: Message) -> None:
        if message.key not in self.keys:
            self.strays.append(message)
        count = self.cache.get(message.key) or self.stored[message.key]
        await asyncio.sleep(0.1)
        if int(message.value) in self.failing:
            self.failing.remove(int(message.value))
            raise OSError
        self.stored[message.key] = self.cache[message.key] = count + 1


@pytest.mark.nightly
@pytest.mark.usefixtures("worker")
@pytest.mark.slow
async def test_workers_keep_a_cache_through_a_join_a_split_and_a_merge(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    stored, failing, strays = Counter[str | None](), set(range(0, 1_600, 97)), list[Message]()
    first, second = (CachingCounter(stored, failing, strays) for _ in range(2))

    async def publish(start: int) -> None:
        await fill(live_node, topic, start, start + 400, keys=40)
        await eventually(lambda: stored.total() > start)

    async with running(consumer_of(live_node, topic, **first.options), first.handle, concurrency=50):
        await publish(0)
        async with running(consumer_of(live_node, topic, **second.options), second.handle, concurrency=50):
            await eventually(lambda: second.keys)
            await publish(400)
            await asyncio.to_thread(admin.split, topic, 0)
            await publish(800)
            await asyncio.to_thread(admin.merge, topic, [1, 2])
        await publish(1_200)
        await eventually(lambda: stored.total() >= 1_600)
    assert stored == dict.fromkeys(KEYS, 40)
    assert first.cache == second.cache == {}
    assert not strays
    assert first.keys == second.keys == set()
    assert "lost" not in first.events + second.events


async def test_running_key_is_revoked_after_its_handler_and_delays_no_other(
    live_node: LiveNode, topic: str
) -> None:
    first, second = Listener(), Listener()
    started: set[str | None] = set()
    may_end = asyncio.Event()
    strays: list[Message] = []

    async def handle(message: Message) -> None:
        started.add(message.key)
        await may_end.wait()
        if message.key not in first.keys:
            strays.append(message)

    await fill(live_node, topic, 0, 20, keys=40)
    async with running(consumer_of(live_node, topic, **first.options), handle, concurrency=50):
        await eventually(lambda: len(started) == 20)
        async with running(consumer_of(live_node, topic, **second.options), lambda _: None):
            try:
                await eventually(lambda: second.keys)
                assert first.keys & second.keys == started & second.keys != set()
                assert second.keys - first.keys
            finally:
                may_end.set()
            await eventually(lambda: first.keys == KEYS - second.keys)
    assert not strays


async def test_failing_callback_stops_the_worker(live_node: LiveNode, topic: str) -> None:
    def fail(keys: KeySet) -> None:
        raise LookupError(threading.current_thread())

    with pytest.raises(LookupError) as raised:
        await Worker(consumer_of(live_node, topic, on_assigned=fail), print).run_async()
    assert raised.value.args != (threading.current_thread(),)


@pytest.mark.nightly
def test_consumer_within_an_exception_handler_closes_normally(live_node: LiveNode, topic: str) -> None:
    asyncio.run(fill(live_node, topic, 0, 1))
    revoked: list[KeySet] = []
    try:
        raise LookupError("handled before the consumer starts")
    except LookupError:
        with StreamConsumer(
            live_node.url, topic, "group", live_node.admin_token, on_revoked=revoked.append
        ) as consumer:
            consumer.receive(60)
    assert [each.is_lost for each in revoked] == [False]
