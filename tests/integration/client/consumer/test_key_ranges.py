"""Stream consumers share the keys of a segment."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from launch.processes.process import ManagedProcess
from scalable.client import (
    AcknowledgementOverdue,
    Admin,
    AsyncMultiTopicStreamConsumer,
    AsyncProducer,
    AsyncStreamConsumer,
    AsyncTransactionClient,
    Message,
    MultiTopicStreamConsumer,
    StreamConsumer,
)
from scalable.client.consumer.stream import waits
from scalable.domain.subscriptions.key_ranges import KeyRange
from tests.support.client.proxy import crashing
from tests.support.client.streams import Group, divide_in_four, fill, read
from tests.support.processes import LiveNode
from tests.support.waiting import TIMEOUT_SECONDS, eventually


def make_consumer(node: LiveNode, topic: str, name: str) -> AsyncStreamConsumer:
    return AsyncStreamConsumer(node.url, topic, "shared", node.admin_token, name=name)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("case", ["sealed", "multi-topic"])
async def test_sixteen_slow_consumers_share_a_backlog(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess, case: str
) -> None:
    kind, source = (
        (AsyncMultiTopicStreamConsumer, "public/default")
        if case == "multi-topic"
        else (AsyncStreamConsumer, topic)
    )
    first, *others = (
        kind(live_node.url, source, "shared", live_node.admin_token, name=f"c{number}")
        for number in range(16)
    )
    await fill(live_node, topic, 0, 9_000, keys=1_000)
    if case == "sealed":
        await asyncio.to_thread(admin.split, topic, 0)
    await fill(live_node, topic, 9_000, 10_000, keys=1_000)
    group = Group(handler_seconds=0.1)
    async with group.reading(first):
        await group.until(1)
        async with AsyncExitStack() as stack:
            for other in others:
                await stack.enter_async_context(group.reading(other))
            await eventually(
                lambda: len({name for name, each in group.received if not each.message_id.segment_id}) == 16
            )
        group.handler_seconds = 0
        await group.until(10_000)
    group.check(10_000)
    assert admin.get_subscription(topic, "shared")["msgBacklog"] == 0


@pytest.mark.nightly
async def test_stuck_key_blocks_only_itself_across_split_merge_and_join(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess
) -> None:
    group = Group(stuck_key="key-0")
    async with group.reading(make_consumer(live_node, topic, "a")):
        await fill(live_node, topic, 0, 30_000, keys=1_000)
        await group.until(29_000)
        async with group.reading(make_consumer(live_node, topic, "b")):
            await asyncio.to_thread(admin.split, topic, 0)
            await fill(live_node, topic, 30_000, 60_000, keys=1_000)
            await asyncio.to_thread(admin.merge, topic, [1, 2])
            await fill(live_node, topic, 60_000, 100_000, keys=1_000)
            await group.until(99_900)
            group.finish_stuck()
            await group.until(100_000)
    group.check(100_000)
    assert group.names == {"a", "b"}


@pytest.mark.nightly
@pytest.mark.slow
async def test_blocking_consumer_that_acknowledges_rarely_hands_over(live_node: LiveNode, topic: str) -> None:
    await fill(live_node, topic, 0, 3_000, keys=1_000)
    group = Group()
    with StreamConsumer(live_node.url, topic, "shared", live_node.admin_token, name="a") as first:

        def receive(count: int) -> Message:
            for _ in range(count):
                group.received.append(("a", message := first.receive(TIMEOUT_SECONDS)))
            return message

        receive(1_000)
        async with group.reading(second := make_consumer(live_node, topic, "b")):
            await eventually(lambda: second.owned_ranges)
            first.acknowledge(await asyncio.to_thread(receive, 1))
            await eventually(lambda: "b" in group.names)
            await asyncio.to_thread(first.close)
            await group.until(3_000)
    group.check(3_000)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(("multi_topic", "full_batches"), [(False, 0), (False, 1), (True, 1)])
def test_exclusive_consumer_that_waits_to_fill_a_batch_across_a_split_gets_an_error(
    live_node: LiveNode,
    admin: Admin,
    topic: str,
    worker: ManagedProcess,
    monkeypatch: pytest.MonkeyPatch,
    multi_topic: bool,
    full_batches: int,
) -> None:
    monkeypatch.setattr(waits, "MIN_OVERDUE_SECONDS", 0)
    admin.create_subscription(topic, "shared", exclusive=True)
    asyncio.run(fill(live_node, topic, 0, 15, keys=1))
    admin.split(topic, 0)
    asyncio.run(fill(live_node, topic, 15, 20, keys=1))
    kind, source = (MultiTopicStreamConsumer, "public/default") if multi_topic else (StreamConsumer, topic)
    with kind(
        live_node.url, source, "shared", live_node.admin_token, max_poll_interval_seconds=5
    ) as consumer:

        def receive(count: int) -> None:
            for _ in range(count):
                consumer.receive(TIMEOUT_SECONDS)
            consumer.acknowledge_all()

        for _ in range(full_batches):
            receive(10)
        with pytest.raises(AcknowledgementOverdue, match="Segment 0"):
            receive(20)
        consumer.acknowledge_all()
        receive(5)


@pytest.mark.nightly
async def test_consumer_that_acknowledges_by_count_reads_through_a_split(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess
) -> None:
    admin.create_subscription(topic, "shared")
    await fill(live_node, topic, 0, 15, keys=1)
    await asyncio.to_thread(admin.split, topic, 0)
    await fill(live_node, topic, 15, 20, keys=1)
    async with make_consumer(live_node, topic, "a") as consumer:
        messages = await read(consumer, 20, acknowledge=False)
        assert [int(each.value) for each in messages] == list(range(20))
        assert consumer.acknowledge(messages[-1])
    assert admin.get_subscription(topic, "shared")["msgBacklog"] == 0


@pytest.mark.nightly
@pytest.mark.slow
async def test_consumer_gets_an_error_if_another_waits_for_its_idle_batch(
    live_node: LiveNode, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waits, "MIN_OVERDUE_SECONDS", 0)
    await fill(live_node, topic, 0, 20, keys=20)
    group = Group()
    async with AsyncStreamConsumer(
        live_node.url, topic, "shared", live_node.admin_token, max_poll_interval_seconds=5
    ) as first:
        await read(first, 20, acknowledge=False)
        reading = asyncio.create_task(read(first, 20, acknowledge=False))
        async with group.reading(second := make_consumer(live_node, topic, "b")):
            await eventually(lambda: second.owned_ranges)
            await fill(live_node, topic, 20, 40, keys=20)
            with pytest.raises(AcknowledgementOverdue):
                await reading
            assert not group.received
            first.acknowledge_all()
            await group.until(1)


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("commits", [True, pytest.param(False, marks=pytest.mark.slow)])
async def test_transaction_covers_held_messages(live_node: LiveNode, topic: str, commits: bool) -> None:
    await fill(live_node, topic, 0, 200, keys=40)
    group = Group()
    async with (
        AsyncTransactionClient(live_node.url, live_node.admin_token) as transactions,
        make_consumer(live_node, topic, "a") as first,
    ):
        messages = await read(first, 40, acknowledge=False)
        async with group.reading(second := make_consumer(live_node, topic, "b")):
            await eventually(lambda: second.owned_ranges)
            transaction = await transactions.begin()
            assert first.acknowledge(messages[-1], transaction=transaction)
            await transaction.flush()
            assert not group.received
            group.received += [("a", each) for each in messages if commits]
            await (transaction.commit() if commits else transaction.abort())
            await eventually(lambda: "b" in group.names)
            await first.close()
            await group.until(200)
    group.check(200)


async def test_positions_from_before_a_division_stay_exact(live_node: LiveNode, topic: str) -> None:
    await fill(live_node, topic, 0, 100, keys=100)
    async with make_consumer(live_node, topic, "a") as consumer:
        await read(consumer, 30, acknowledge=False)
        positions = consumer.positions()
        await divide_in_four(consumer)
        await eventually(lambda: len(consumer.owned_ranges) == 4)
        await read(consumer, 30, acknowledge=False)
        consumer.acknowledge_positions(positions)
    async with make_consumer(live_node, topic, "b") as consumer:
        assert sorted(int(each.value) for each in await read(consumer, 70)) == list(range(30, 100))


@pytest.mark.nightly
@pytest.mark.parametrize("commits", [True, False])
@pytest.mark.parametrize("is_held_first", [True, False])
async def test_transaction_spans_a_division(
    live_node: LiveNode, topic: str, commits: bool, is_held_first: bool
) -> None:
    await fill(live_node, topic, 0, 200, keys=40)
    group = Group()
    async with AsyncExitStack() as stack:
        transactions = await stack.enter_async_context(
            AsyncTransactionClient(live_node.url, live_node.admin_token)
        )
        async with make_consumer(live_node, topic, "a") as first:
            transaction, messages = await transactions.begin(), await read(first, 40, acknowledge=False)
            if is_held_first:
                assert first.acknowledge(messages[20], transaction=transaction)
                await transaction.flush()
            await stack.enter_async_context(group.reading(make_consumer(live_node, topic, "b")))
            await eventually(lambda: is_held_first or KeyRange(0) not in first.owned_ranges)
            assert first.acknowledge(messages[-1], transaction=transaction)
            await transaction.flush()
            assert not group.received
            group.received += [("a", each) for each in messages if commits]
            await (transaction.commit() if commits else transaction.abort())
            await eventually(lambda: "b" in group.names)
        await group.until(200)
    group.check(200)


@pytest.mark.nightly
async def test_exclusive_subscription_keeps_a_standby(live_node: LiveNode, topic: str) -> None:
    await fill(live_node, topic, 0, 20)
    async with (
        AsyncStreamConsumer(
            live_node.url, topic, "shared", live_node.admin_token, name="a", exclusive=True
        ) as first,
        make_consumer(live_node, topic, "b") as second,
    ):
        assert (first.owned_ranges, second.standby) == ((KeyRange(0),), True)
        messages = await read(first, 10)
        await first.close()
        assert [int(each.value) for each in messages + await read(second, 10)] == list(range(20))


async def test_individual_acks_survive_owner_change(live_node: LiveNode, topic: str) -> None:
    await fill(live_node, topic, 0, 200, keys=40)
    async with crashing(
        live_node.url,
        lambda url: AsyncStreamConsumer(url, topic, "shared", live_node.admin_token, name="a"),
    ) as crashed:
        received = [await crashed.receive(timeout_seconds=TIMEOUT_SECONDS) for _ in range(200)]
        acknowledged = [message for message in received if int(message.value) % 3]
        for message in acknowledged:
            assert crashed.acknowledge_individually(message)
            assert crashed.acknowledge_individually(message)
        await crashed.flush()
    async with make_consumer(live_node, topic, "a") as again:
        left = [await again.receive(timeout_seconds=TIMEOUT_SECONDS) for _ in range(200 - len(acknowledged))]
        assert sorted(int(message.value) for message in left) == list(range(0, 200, 3))
        for message in left:
            again.acknowledge_individually(message)
        await again.flush()
        await fill(live_node, topic, 200, 201)
        assert int((await again.receive(timeout_seconds=TIMEOUT_SECONDS)).value) == 200


@pytest.mark.essential
async def test_order_survives_split_merge_and_rebucket(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess
) -> None:
    group = Group()
    async with (
        group.reading(make_consumer(live_node, topic, "a")),
        group.reading(make_consumer(live_node, topic, "b")),
    ):
        async with AsyncProducer(live_node.url, topic, live_node.admin_token) as producer:
            for number in range(4_000):
                await producer.submit(f"key-{number % 100}", str(number).encode())
                if number == 1_000:
                    await asyncio.to_thread(admin.split, topic, 0)
                if number == 2_000:
                    await asyncio.to_thread(admin.merge, topic, [1, 2])
                if number == 3_000:
                    await asyncio.to_thread(admin.rebucket, topic, 3, 7)
        await group.until(4_000)
    group.check(4_000)
