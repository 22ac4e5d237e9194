"""Workers on streams: key order, handovers, stuck keys and dead letters."""

import asyncio
import logging
import sys
import threading
from collections import Counter, defaultdict
from collections.abc import Awaitable, Collection
from contextlib import suppress
from typing import Any

import pytest

from launch.processes.process import ManagedProcess
from scalable.client import (
    JSON,
    Admin,
    AsyncMultiTopicStreamConsumer,
    AsyncStreamConsumer,
    AsyncTransaction,
    AsyncTransactionClient,
    DeadLetterFailed,
    Message,
    Reject,
    TransactionAborted,
    TransactionClient,
    TransactionConflict,
    TransactionOutcomeUnknown,
    Worker,
)
from scalable.client.worker import waiting
from tests.support.client.streams import fill, member
from tests.support.client.workers import publish, running
from tests.support.processes import LiveNode
from tests.support.waiting import eventually


class Journal:
    """A handler that records the numbers of each key, and rejects the `failing` keys."""

    def __init__(self, failing: Collection[str | None] = (), delay_seconds: float = 3_600) -> None:
        self.failing, self._delay_seconds = failing, delay_seconds
        self.numbers: dict[str | None, list[int]] = defaultdict(list)
        self.failures: Counter[str | None] = Counter()
        self.count = 0

    async def handle(self, message: Message[Any]) -> None:
        if message.key in self.failing:
            self.failures[message.key] += 1
            raise Reject("out of stock", delay_seconds=self._delay_seconds)
        self.numbers[message.key].append(int(message.value))
        self.count += 1


def filled(count: int, keys: int) -> dict[str, list[int]]:
    return {f"key-{key}": list(range(key, count, keys)) for key in range(keys)}


def backlog(admin: Admin, topic: str) -> int:
    return admin.get_subscription(topic, "group")["msgBacklog"]


def multi_topic(node: LiveNode, admin: Admin, *topics: str) -> AsyncMultiTopicStreamConsumer:
    properties = {"test": topics[0]}
    for each in topics:
        admin.create_topic(each, exist_ok=True)
        admin.set_properties(each, properties)
    return AsyncMultiTopicStreamConsumer(
        node.url, "public/default", "group", node.admin_token, properties=properties
    )


@pytest.fixture
def little_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting, "MAX_SEGMENT_BYTES", 320 * waiting.MIN_MESSAGE_BYTES)


# Order and handovers


@pytest.mark.core
async def test_keys_stay_in_order_across_failures_and_a_split(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess
) -> None:
    await fill(live_node, topic, 0, 60, keys=6)
    await asyncio.to_thread(admin.split, topic, 0)
    await fill(live_node, topic, 60, 120, keys=6)
    journal, failed, together = Journal(), set(), asyncio.Barrier(4)

    async def handle(message: Message[bytes]) -> None:
        number = int(message.value)
        if number < 4:
            await together.wait()
        await asyncio.sleep(number % 5 / 1_000)
        if number % 7 == 6 and number not in failed:
            failed.add(number)
            raise Reject("once", delay_seconds=0.01)
        await journal.handle(message)

    async with running(member(live_node, topic, "a"), handle, concurrency=4):
        await eventually(lambda: journal.count >= 120)
    assert (journal.numbers, backlog(admin, topic)) == (filled(120, 6), 0)


async def test_stop_starts_nothing_and_repeats_nothing(
    live_node: LiveNode, topic: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "scalable.client")
    await fill(live_node, topic, 0, 30, keys=3)
    journal = Journal({"key-1"}, delay_seconds=0.1)

    async def handle(message: Message[bytes]) -> None:
        if message.value == b"0":
            await eventually(lambda: "is stopping" in caplog.text)
        await journal.handle(message)

    async with running(member(live_node, topic, "a"), handle, concurrency=2):
        await eventually(lambda: journal.count == 10)
    assert journal.numbers["key-0"] == [0]
    journal.failing = ()
    async with running(member(live_node, topic, "b"), handle):
        await eventually(lambda: journal.count >= 30)
    assert journal.numbers == filled(30, 3)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("is_multi_topic", [False, True])
async def test_idle_worker_takes_the_keys_behind_a_long_job(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess, is_multi_topic: bool
) -> None:
    journal, release, started = Journal(), asyncio.Event(), []

    async def handle(message: Message[bytes]) -> None:
        if message.value == b"0":
            started.append(message)
            await release.wait()
        await journal.handle(message)

    first, second = (
        multi_topic(live_node, admin, topic) if is_multi_topic else member(live_node, topic, name)
        for name in "ab"
    )
    async with running(first, handle, concurrency=1), running(second, handle, concurrency=1):
        await fill(live_node, topic, 0, 200, keys=200)
        await eventually(lambda: journal.count == 199)
        await asyncio.to_thread(admin.split, topic, 0)
        await fill(live_node, topic, 200, 400, keys=200)
        await eventually(lambda: journal.count == 398)
        release.set()
        await eventually(lambda: journal.count >= 400)
    assert (journal.numbers, len(started)) == (filled(400, 200), 1)


@pytest.mark.nightly
@pytest.mark.slow
async def test_joins_and_leaves_repeat_nothing_on_an_exclusive_subscription(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    name = f"{topic}-wide"
    admin.create_topic(name, initial_segments=3)
    admin.create_subscription(name, "group", exclusive=True)
    await fill(live_node, name, 0, 6_000, keys=30)
    journal, active, overlaps, workers = Journal(), set(), [], set()
    delay_seconds = 0.2

    def join(consumer: str) -> Any:
        async def handle(message: Message[bytes]) -> None:
            workers.add(consumer)
            if message.key in active:
                overlaps.append(message.key)
            active.add(message.key)
            await asyncio.sleep(delay_seconds * (int(message.value) % 3))
            active.discard(message.key)
            await journal.handle(message)

        return running(member(live_node, name, consumer), handle, concurrency=24)

    async with join("a"):
        await eventually(lambda: journal.count > 200)
        async with join("b"), join("c"):
            await eventually(lambda: len(workers) == 3)
        delay_seconds = 0
        await eventually(lambda: journal.count >= 6_000)
    assert (journal.numbers, overlaps) == (filled(6_000, 30), [])


@pytest.mark.slow
async def test_suspects_run_concurrently_and_in_order(live_node: LiveNode, topic: str) -> None:
    await fill(live_node, topic, 0, 1_200, keys=100)
    journal, together = Journal(), asyncio.Barrier(100)

    async def handle(message: Message[bytes]) -> None:
        await together.wait()
        await journal.handle(message)

    replaced, successor = member(live_node, topic, "a"), member(live_node, topic, "a")
    async with replaced, running(successor, handle, concurrency=100, max_deliveries=1):
        await eventually(lambda: journal.count >= 1_200)
    assert journal.numbers == filled(1_200, 100)


# Failing and slow keys


@pytest.mark.nightly
async def test_failing_keys_wait_without_a_division_until_they_are_skipped(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    await fill(live_node, topic, 0, 2_000, keys=1_000)
    journal = Journal({f"key-{key}" for key in range(600)})
    async with running(consumer := member(live_node, topic, "a"), journal.handle):
        await eventually(lambda: journal.count == 800)
        await consumer.flush()
        assert (len(consumer.owned_ranges), backlog(admin, topic)) == (1, 1_200)
        await asyncio.to_thread(admin.clear_backlog, topic, "group")
        journal.failing = ()
        await fill(live_node, topic, 2_000, 2_001, keys=1_000)
        await eventually(lambda: journal.count > 800)
    assert journal.numbers["key-0"] == [2_000]


@pytest.mark.nightly
@pytest.mark.usefixtures("little_room")
@pytest.mark.parametrize("kind", ["stream", pytest.param("multi-topic", marks=pytest.mark.slow)])
async def test_busy_failing_keys_block_only_themselves(
    live_node: LiveNode, admin: Admin, topic: str, kind: str
) -> None:
    await fill(live_node, topic, 0, 800, keys=20)
    journal = Journal({f"key-{key}" for key in range(10)}, delay_seconds=0.1)
    consumer = member(live_node, topic, "a") if kind == "stream" else multi_topic(live_node, admin, topic)
    async with running(consumer, journal.handle):
        await eventually(lambda: journal.count == 400)
        journal.failing = ()
        await eventually(lambda: journal.count >= 800)
    assert journal.numbers == filled(800, 20)


@pytest.mark.nightly
@pytest.mark.slow
async def test_slow_key_blocks_only_itself(live_node: LiveNode, topic: str) -> None:
    await fill(live_node, topic, 0, 4_000, keys=2)
    journal = Journal()

    async def handle(message: Message[bytes]) -> None:
        if message.value == b"0":
            await eventually(lambda: journal.count == 2_000)
        await journal.handle(message)

    async with running(member(live_node, topic, "a"), handle, concurrency=2):
        await eventually(lambda: journal.count >= 4_000)
    assert journal.numbers == filled(4_000, 2)


@pytest.mark.core
async def test_retry_delay_and_attempts_move_with_the_key(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    await publish(live_node, topic, [("late", "0"), ("soon", "1")])
    attempts = Counter[str | None]()

    async def handle(message: Message[bytes]) -> None:
        attempts[message.key] += 1
        raise Reject("busy", delay_seconds=3_600 if message.key == "late" else 0.5)

    async with running(member(live_node, topic, "a"), handle, max_deliveries=3):
        await eventually(lambda: len(attempts) == 2)
    async with running(member(live_node, topic, "b"), handle, max_deliveries=3):
        await eventually(lambda: backlog(admin, topic) == 1)
    assert attempts == {"late": 1, "soon": 3}


@pytest.mark.nightly
async def test_seek_replays_a_failing_key_in_order(live_node: LiveNode, admin: Admin, topic: str) -> None:
    admin.create_subscription(topic, "keeper")
    await fill(live_node, topic, 0, 20, keys=2)
    journal = Journal({"key-0"})
    async with running(consumer := member(live_node, topic, "a"), journal.handle):
        await eventually(lambda: journal.count == 10)
        await consumer.flush()
        journal.failing = ()
        journal.numbers.clear()
        await asyncio.to_thread(admin.seek, topic, "group", 0)
        await eventually(lambda: journal.count >= 30)
    assert (journal.numbers, backlog(admin, topic)) == (filled(20, 2), 0)


@pytest.mark.nightly
async def test_retries_leave_time_for_other_keys(live_node: LiveNode, topic: str) -> None:
    await publish(live_node, topic, [(None, "")] * 10)
    await fill(live_node, topic, 0, 300)
    journal = Journal({None}, delay_seconds=0)

    async def handle(message: Message[bytes]) -> None:
        await asyncio.sleep(0 if message.key else 0.02)
        await journal.handle(message)

    async with running(member(live_node, topic, "a"), handle):
        await eventually(lambda: journal.count == 300)
    assert journal.failures[None] < 300


@pytest.mark.nightly
@pytest.mark.usefixtures("little_room")
@pytest.mark.parametrize("key", [None, "stuck"])
async def test_failures_fill_no_memory_on_an_exclusive_subscription(
    live_node: LiveNode, admin: Admin, topic: str, key: str | None
) -> None:
    admin.create_subscription(topic, "group", exclusive=True)
    await publish(live_node, topic, [*((key, str(number)) for number in range(400)), ("last", "0")])
    journal = Journal({key}, delay_seconds=0.2)
    async with running(member(live_node, topic, "a"), journal.handle):
        await eventually(lambda: journal.numbers == {"last": [0]})
        journal.failing = ()
        await eventually(lambda: journal.count >= 401)
    assert sorted(journal.numbers[key]) == list(range(400))


@pytest.mark.nightly
@pytest.mark.slow
async def test_stuck_key_blocks_only_itself_across_a_split_a_merge_and_a_join(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess
) -> None:
    journal, joiner = Journal({"stuck"}, delay_seconds=1), set()
    admin.create_subscription(topic, "group")

    async def send(quarter: int) -> None:
        stuck = range(quarter * 3_000, (quarter + 1) * 3_000)
        await publish(live_node, topic, (("stuck", str(number)) for number in stuck))
        await fill(live_node, topic, quarter * 25_000, (quarter + 1) * 25_000, keys=1_000)
        await eventually(lambda: journal.count >= 0.99 * 25_000 * (quarter + 1))

    async def handle(message: Message[bytes]) -> None:
        joiner.add(message.key)
        await journal.handle(message)

    references = sys.getrefcount(Message)  # Each message in memory adds one.
    async with running(member(live_node, topic, "a"), journal.handle, concurrency=16):
        await send(0)
        await asyncio.to_thread(admin.split, topic, 0)
        await send(1)
        await asyncio.to_thread(admin.merge_pair, topic, 1, 2)
        await send(2)
        async with running(second := member(live_node, topic, "b"), handle):
            await eventually(lambda: 3 in second.owned_segments)
            await send(3)
            await eventually(lambda: sys.getrefcount(Message) - references < 2_000)
            assert joiner - {"stuck"}
            journal.failing = ()
            await eventually(lambda: journal.count >= 112_000)
    assert journal.numbers == {**filled(100_000, 1_000), "stuck": list(range(12_000))}


# Dead letters


@pytest.mark.nightly
async def test_key_continues_after_a_dead_letter_that_can_be_traced_and_redriven(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    admin.create_subscription(topic, "keeper")
    await publish(live_node, topic, [("k", " 1"), ("k", "{"), ("k", "2")])
    admin.grant_on_topic(topic, "packer", ["consume", "produce"])
    token, attempts = admin.mint_token("packer")["token"], []

    async def handle(message: Message[int]) -> None:
        attempts.append(message.value)
        if 2 not in attempts:
            raise Reject(f"attempt {len(attempts)}", delay_seconds=0)

    consumer = AsyncStreamConsumer(live_node.url, topic, "group", token, serializer=JSON)
    async with running(consumer, handle, max_deliveries=2):
        await eventually(lambda: 2 in attempts)
    assert (attempts, backlog(admin, topic)) == ([1, 1, 2], 0)
    letters = admin.browse_messages(f"{topic}-group-DLQ")["messages"]
    assert {each["value"]: each["properties"]["failure-reason"] for each in letters} == {
        " 1": "attempt 2",
        "{": "msgspec.DecodeError: Input data was truncated",
    }
    assert {each["properties"]["deliveries"] for each in letters} == {"2"}
    assert str(admin.trace_key(topic, "k")).count("dead_lettered") == 2
    assert admin.redrive(topic, "group")["redriven"] == 2
    assert backlog(admin, topic) == 2
    assert admin.get_subscription(topic, "keeper")["msgBacklog"] == 3


@pytest.mark.nightly
async def test_blocked_key_passes_the_redrive_of_another_subscription(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    admin.create_subscription(topic, "mail")
    admin.create_topic(f"{topic}-mail-DLQ")
    await publish(live_node, topic, [("k", "1")])
    await publish(live_node, f"{topic}-mail-DLQ", [("k", "9")])
    admin.redrive(topic, "mail")
    await publish(live_node, topic, [("k", "2"), ("other", "3")])
    handled: list[int] = []

    async def handle(message: Message[int]) -> None:
        if message.key == "k" and 3 not in handled:
            raise Reject("not yet", delay_seconds=0.1)
        handled.append(message.value)

    consumer = AsyncStreamConsumer(live_node.url, topic, "group", live_node.admin_token, serializer=JSON)
    async with running(consumer, handle):
        await eventually(lambda: 2 in handled)
    assert (handled, backlog(admin, topic)) == ([3, 1, 2], 0)


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("is_multi_topic", [False, True])
async def test_acknowledgements_of_a_handler_cover_no_other_message(
    live_node: LiveNode, admin: Admin, topic: str, is_multi_topic: bool
) -> None:
    await publish(live_node, topic, [("slow", "0"), ("slow", "1"), *(("quick", each) for each in "234")])
    consumer: Any = multi_topic(live_node, admin, topic) if is_multi_topic else member(live_node, topic, "a")
    journal, may_finish = Journal(), asyncio.Event()
    async with AsyncTransactionClient(live_node.url, live_node.admin_token) as client:

        async def handle(message: Message[bytes]) -> None:
            if message.key == "slow":
                await may_finish.wait()
            async with client.transaction() as transaction:
                if message.value == b"2":
                    consumer.acknowledge(message, transaction=transaction)
                elif message.value == b"3":
                    await asyncio.to_thread(consumer.acknowledge_batch, [message], transaction=transaction)
            consumer.acknowledge(message)
            consumer.acknowledge_batch([message])
            consumer.acknowledge_positions(consumer.positions())
            consumer.acknowledge_all()
            if is_multi_topic:
                consumer.acknowledge_cumulative(message)
            await journal.handle(message)

        async with running(consumer, handle, concurrency=2):
            await eventually(lambda: journal.count == 3)
            await consumer.flush()
            unfinished = backlog(admin, topic)
            may_finish.set()
            assert unfinished == 2
            await eventually(lambda: journal.count == 5)
    assert (journal.numbers, backlog(admin, topic)) == ({"slow": [0, 1], "quick": [2, 3, 4]}, 0)


@pytest.mark.nightly
@pytest.mark.parametrize("style", ["async", "blocking", "flushed", "joined", "refused"])
async def test_abort_disturbs_no_other_key(live_node: LiveNode, admin: Admin, topic: str, style: str) -> None:
    keys = ["slow", "bad", "a", "b", "c"]
    await publish(live_node, topic, [(key, "0") for key in keys])
    consumer, may_finish = member(live_node, topic, "a"), threading.Event()
    started: list[str | None] = []
    backlogs: list[int] = []

    def process(message: Message[bytes], transaction: Any) -> None:
        started.append(message.key)
        assert consumer.acknowledge(message, transaction=transaction)
        if style == "flushed":
            transaction.flush()
        if message.key == "bad":
            if style == "refused":
                blocking_client.join(transaction.transaction_id).abort()
                with suppress(TransactionAborted, TransactionConflict):
                    transaction.commit()
            raise Reject("down", delay_seconds=600)
        if message.key == "slow":
            may_finish.wait(60)

    def handle_blocking(message: Message[bytes]) -> None:
        begun = blocking_client.begin()
        with blocking_client.join(begun.transaction_id) if style == "joined" else begun as transaction:
            process(message, transaction)
        backlogs.append(backlog(admin, topic))

    async def handle(message: Message[bytes]) -> None:
        async with client.transaction() as transaction:
            await asyncio.to_thread(process, message, transaction)
        backlogs.append(backlog(admin, topic))

    with TransactionClient(live_node.url, live_node.admin_token) as blocking_client:
        async with (
            AsyncTransactionClient(live_node.url, live_node.admin_token) as client,
            running(consumer, handle if style == "async" else handle_blocking, concurrency=2),
        ):
            await eventually(lambda: len(backlogs) == 3)
            may_finish.set()
            await eventually(lambda: len(backlogs) == 4)
    assert Counter(started) == Counter(keys)
    assert backlogs == [4, 3, 2, 1]  # Each commit includes its acknowledgement.


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["abort", "later abort", "later commit"])
async def test_transaction_decides_about_the_message_although_the_handler_returns(
    live_node: LiveNode, admin: Admin, topic: str, ending: str
) -> None:
    await publish(live_node, topic, [("a", "0"), ("a", "1"), ("b", "2")])
    consumer, journal = member(live_node, topic, "a"), Journal()
    async with AsyncTransactionClient(live_node.url, live_node.admin_token) as client:
        transaction = await client.begin()

        async def handle(message: Message[bytes]) -> None:
            if not journal.count:
                consumer.acknowledge(message, transaction=transaction)
                if ending == "abort":
                    await transaction.abort()
            await journal.handle(message)

        async with running(consumer, handle):
            await eventually(lambda: "b" in journal.numbers and backlog(admin, topic) < 3)
            elsewhere = client.join(transaction.transaction_id)
            await (elsewhere.commit() if ending == "later commit" else elsewhere.abort())
            await eventually(lambda: backlog(admin, topic) == 0)
    assert journal.numbers == {"a": [0, 1] if ending == "later commit" else [0, 0, 1], "b": [2]}


@pytest.mark.sweep(rest="nightly")
@pytest.mark.slow
@pytest.mark.parametrize("has_committed", [False, True])
async def test_unanswered_commit_makes_a_dead_letter_only_if_it_failed(
    live_node: LiveNode, admin: Admin, topic: str, has_committed: bool
) -> None:
    admin.create_topic(letters := f"{topic}-group-DLQ")
    await publish(live_node, topic, [("a", "0"), ("a", "1"), ("b", "2")])
    consumer, journal = member(live_node, topic, "a"), Journal()
    async with AsyncTransactionClient(live_node.url, live_node.admin_token) as disconnected:
        transaction = await disconnected.begin()

    async def handle(message: Message[bytes]) -> None:
        await journal.handle(message)
        if message.value == b"0":
            consumer.acknowledge(message, transaction=transaction)
            with suppress(TransactionOutcomeUnknown):
                await transaction.commit()
            elsewhere = client.join(transaction.transaction_id)
            await (elsewhere.commit() if has_committed else elsewhere.abort())
            raise Reject("no answer", delay_seconds=0)

    async with (
        AsyncTransactionClient(live_node.url, live_node.admin_token) as client,
        running(consumer, handle, max_deliveries=1),
    ):
        await eventually(lambda: journal.count >= 3 and backlog(admin, topic) == 0)
    assert journal.numbers == {"a": [0, 1], "b": [2]}
    assert len(admin.browse_messages(letters)["messages"]) == (0 if has_committed else 1)


@pytest.mark.nightly
async def test_abort_of_a_delivery_from_before_a_seek_does_not_delay_the_replay(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    await publish(live_node, topic, [("a", "0")])
    consumer, journal = member(live_node, topic, "a"), Journal()
    async with AsyncTransactionClient(live_node.url, live_node.admin_token) as client:

        async def handle(message: Message[bytes]) -> None:
            await journal.handle(message)
            if journal.count == 1:
                before = consumer.positions().ranges
                async with client.transaction():
                    await asyncio.to_thread(admin.seek, topic, "group", 0)
                    await eventually(lambda: consumer.positions().ranges != before)
                    raise Reject("down", delay_seconds=600)

        async with running(consumer, handle):
            await eventually(lambda: journal.count == 2)


async def refuse_commit_on_failure(
    client: AsyncTransactionClient, transaction: AsyncTransaction, handling: Awaitable[None]
) -> None:
    try:
        await handling
    except Reject:
        await client.join(transaction.transaction_id).abort()
        with suppress(TransactionAborted, TransactionConflict):
            await transaction.commit()
        raise


@pytest.mark.nightly
async def test_attempts_count_when_the_transaction_of_the_handler_aborts(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    await publish(live_node, topic, [("bad", "0"), ("good", "1")])
    consumer, journal = member(live_node, topic, "a"), Journal({"bad"}, delay_seconds=0)
    async with AsyncTransactionClient(live_node.url, live_node.admin_token) as client:

        async def handle(message: Message[bytes]) -> None:
            async with client.transaction() as transaction:
                consumer.acknowledge_individually(message, transaction=transaction)
                await refuse_commit_on_failure(client, transaction, journal.handle(message))

        async with running(consumer, handle, max_deliveries=3):
            await eventually(lambda: journal.count > 0 and backlog(admin, topic) == 0)
    letters = admin.browse_messages(f"{topic}-group-DLQ")["messages"]
    assert (journal.failures, [each["value"] for each in letters]) == ({"bad": 3}, ["0"])


@pytest.mark.nightly
async def test_abort_of_another_handler_does_not_repeat_a_dead_letter(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    bad = [f"bad-{number}" for number in range(6)]
    await publish(live_node, topic, [(key, "0") for key in bad])
    consumer, journal = member(live_node, topic, "a"), Journal(set(bad), delay_seconds=0)
    async with AsyncTransactionClient(live_node.url, live_node.admin_token) as client:

        async def handle(message: Message[bytes]) -> None:
            async with client.transaction() as transaction:
                consumer.acknowledge_individually(message, transaction=transaction)
                await refuse_commit_on_failure(client, transaction, journal.handle(message))

        async with running(consumer, handle, max_deliveries=2, concurrency=3):
            await eventually(lambda: bool(journal.failures) and backlog(admin, topic) == 0)
    assert (
        sorted(each["key"] or "" for each in admin.browse_messages(f"{topic}-group-DLQ")["messages"]) == bad
    )


async def test_message_stays_if_the_worker_may_not_store_its_dead_letter(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    await publish(live_node, topic, [("good", "0"), ("bad", "1"), ("bad", "2")])
    admin.grant_on_topic(topic, "reader", ["consume"])
    consumer = AsyncStreamConsumer(live_node.url, topic, "group", admin.mint_token("reader")["token"])
    journal = Journal({"bad"})
    with pytest.raises(DeadLetterFailed):
        await Worker(consumer, journal.handle, max_deliveries=1).run_async()
    assert (journal.failures, backlog(admin, topic)) == ({"bad": 1}, 2)


@pytest.mark.slow
async def test_key_waits_until_its_dead_letter_is_stored(
    live_node: LiveNode, admin: Admin, topic: str, caplog: pytest.LogCaptureFixture
) -> None:
    admin.create_topic(letters := f"{topic}-failed")
    admin.delete_topic(letters)
    await fill(live_node, topic, 0, 4, keys=2)
    journal = Journal({"key-0"})
    async with running(
        member(live_node, topic, "a"), journal.handle, max_deliveries=1, dead_letter_topic=letters
    ):
        await eventually(lambda: "Could not dead-letter" in caplog.text and backlog(admin, topic) == 2)
        journal.failing = ()
        admin.create_topic(letters)
        await eventually(lambda: journal.count == 3)
    assert journal.numbers == {"key-0": [2], "key-1": [1, 3]}
    assert [each["value"] for each in admin.browse_messages(letters)["messages"]] == ["0"]


@pytest.mark.nightly
@pytest.mark.parametrize("suffix", ["-group-DLQ", "-failed"])
async def test_multi_topic_worker_does_not_read_its_dead_letters(
    live_node: LiveNode, admin: Admin, topic: str, suffix: str
) -> None:
    await publish(live_node, topic, [("bad", "0")])
    journal, consumer = Journal({"bad"}), multi_topic(live_node, admin, topic, topic + suffix)
    chosen = topic + suffix if suffix == "-failed" else None
    async with running(consumer, journal.handle, max_deliveries=1, dead_letter_topic=chosen):
        await eventually(lambda: journal.failures)
        assert len(consumer.topics) == 1
    assert (len(admin.browse_messages(topic + suffix)["messages"]), backlog(admin, topic)) == (1, 0)
