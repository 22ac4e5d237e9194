"""Every consumer type acknowledges in transactions. A commit applies, and anything else redelivers."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import pytest

from scalable import client
from scalable.client import Admin, AsyncProducer, AsyncTransactionClient, TransactionConflict
from scalable.db import prepared
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.key_ranges import ALL_HASHES
from scalable.domain.transactions import parse_transaction_id
from scalable.services import transactions as transaction_service
from scalable.services.operations.requests import request_split
from scalable.wire.frames import Accepted, ErrorFrame, Hold, Redeliver, ReservedMessages, Welcome
from tests.support.client.proxy import TcpProxy
from tests.support.client.streams import DividedConsumer
from tests.support.processes import LiveNode
from tests.support.services.transactions import expire
from tests.support.topology import ACTOR, drive
from tests.support.waiting import eventually
from tests.support.ws.peers import run_sync, socket

WAIT_SECONDS = 60
ORDERED = ["Stream", "Divided", "MultiTopicStream"]
KINDS = [*ORDERED, "Queue", "MultiTopicQueue"]


@pytest.fixture
async def transactions(live_node: LiveNode) -> AsyncIterator[AsyncTransactionClient]:
    async with AsyncTransactionClient(live_node.url, live_node.admin_token) as opened:
        yield opened


def make(
    kind: str, node: LiveNode, topic: str, *, url: str = "", prefix: str = "Async", **options: Any
) -> Any:
    if kind == "Divided":
        return DividedConsumer(url or node.url, topic, kind, node.admin_token, **options)
    source = "public/default" if kind.startswith("MultiTopic") else topic
    return getattr(client, f"{prefix}{kind}Consumer")(
        url or node.url, source, kind, node.admin_token, **options
    )


async def publish(node: LiveNode, topic: str, values: range, transaction: Any = None) -> None:
    async with AsyncProducer(node.url, topic, node.admin_token) as producer:
        await producer.send_batch([("key", b"%d" % value) for value in values], transaction=transaction)


async def take(consumer: Any, count: int) -> list[Any]:
    return [await consumer.receive(WAIT_SECONDS) for _ in range(count)]


def numbers(messages: list[Any]) -> list[int]:
    return [int(message.value) for message in messages]


def backlog(admin: Admin, topic: str, kind: str) -> int:
    return admin.get_subscription(topic, kind)["msgBacklog"]


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("kind", KINDS)
async def test_batch_loop_commits_each_message_once_across_aborts_and_a_split(
    live_node: LiveNode, admin: Admin, topic: str, transactions: AsyncTransactionClient, kind: str
) -> None:
    for values in (range(5), range(5, 12)):  # The parent has an aborted gap and an aborted tail.
        await publish(live_node, topic, values)
        hidden = await transactions.begin()
        await publish(live_node, topic, range(100, 102), hidden)
        await hidden.abort()
    async with make(kind, live_node, topic, prefetch_messages=4) as consumer:
        await run_sync(lambda: drive(request_split(name=TopicName.resolve(topic), segment_id=0, actor=ACTOR)))
        await publish(live_node, topic, range(12, 20))
        messages, failing = await take(consumer, 7), {3, 11, 15}
        committed: list[int] = []
        while messages:
            transaction = await transactions.begin()
            consumer.acknowledge_batch(messages, transaction=transaction)
            await transaction.flush()
            if failing.intersection(numbers(messages)):
                failing.difference_update(numbers(messages))
                await transaction.abort()
            else:
                await transaction.commit()
                committed += numbers(messages)
            messages = await consumer.receive_batch(100, WAIT_SECONDS) if len(committed) < 20 else []
        assert (committed if kind in ORDERED else sorted(committed)) == list(range(20))
        assert backlog(admin, topic, kind) == 0


@pytest.mark.nightly
def test_blocking_consumers(live_node: LiveNode, admin: Admin, topic: str) -> None:
    with client.Producer(live_node.url, topic, live_node.admin_token) as producer:
        producer.send("key", b"0")
    with client.TransactionClient(live_node.url, live_node.admin_token) as transactions:
        for kind in (each for each in KINDS if each != "Divided"):
            with make(kind, live_node, topic, prefix="") as consumer:
                aborted = transactions.begin()
                consumer.acknowledge(consumer.receive(WAIT_SECONDS), transaction=aborted)
                consumer.flush()
                aborted.abort()
                messages = consumer.receive_batch(10, WAIT_SECONDS)
                with pytest.raises(client.TransactionAborted):
                    consumer.acknowledge_batch(messages, transaction=aborted)
                with transactions.transaction() as transaction:
                    consumer.acknowledge_batch(messages, transaction=transaction)
                assert backlog(admin, topic, kind) == 0
                with pytest.raises(TransactionConflict), transactions.transaction() as repeated:
                    consumer.acknowledge_batch(messages, transaction=repeated)


async def test_nothing_skips_aborted_input(
    live_node: LiveNode, admin: Admin, topic: str, transactions: AsyncTransactionClient
) -> None:
    await publish(live_node, topic, range(10))
    for kind in ORDERED:
        async with make(kind, live_node, topic) as consumer:
            transaction = await transactions.begin()
            before, held, after = await take(consumer, 3)
            consumer.acknowledge(before)
            consumer.acknowledge(held, transaction=transaction)
            consumer.acknowledge(after)
            await consumer.flush()
            await transaction.abort()
            held, again = await take(consumer, 2)
            assert numbers([held, again]) == [1, 2]
            assert not consumer.acknowledge(after)
            async with transactions.transaction() as transaction:
                consumer.acknowledge(held, transaction=transaction)
                consumer.acknowledge(again)
            await consumer.flush()
            assert backlog(admin, topic, kind) == 7


@pytest.mark.nightly
async def test_abort_halfway_through_a_batch_redelivers_all_of_it(
    live_node: LiveNode, admin: Admin, topic: str, transactions: AsyncTransactionClient
) -> None:
    admin.create_topic("other")
    await publish(live_node, topic, range(1))
    await publish(live_node, "other", range(1, 2))
    async with make("MultiTopicStream", live_node, topic) as consumer:
        transaction = await transactions.begin()
        consumer.acknowledge((await take(consumer, 2))[0], transaction=transaction)
        await transaction.abort()
        assert sorted(numbers(await take(consumer, 2))) == [0, 1]


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("kind", ORDERED)
async def test_abort_before_the_acknowledgement_skips_nothing(
    live_node: LiveNode, admin: Admin, topic: str, transactions: AsyncTransactionClient, kind: str
) -> None:
    async def abort() -> None:
        transaction = await transactions.begin()
        await publish(live_node, topic, range(100, 102), transaction)
        await transaction.abort()

    async def commit(messages: list[Any]) -> None:
        async with transactions.transaction() as transaction:
            consumer.acknowledge_batch(messages, transaction=transaction)

    await publish(live_node, topic, range(3))
    async with make(kind, live_node, topic) as consumer:
        await take(consumer, 1)
        await abort()
        with pytest.raises(TransactionConflict, match="would skip"):
            await commit(await take(consumer, 1))
        assert numbers(await take(consumer, 3)) == [0, 1, 2]
        await abort()  # The consumer has now used a transaction, so it rewinds by itself.
        messages = await take(consumer, 3)
        assert numbers(messages) == [0, 1, 2]
        await asyncio.create_task(abort())  # A worker fails on the first message.
        with pytest.raises(TransactionConflict, match="would skip"):
            await commit(messages[1:])
        await commit((await take(consumer, 3))[-1:])  # Acknowledgements are still cumulative.

        await publish(live_node, topic, range(3, 5))  # These follow a gap of aborted offsets.
        messages = await take(consumer, 1)
        await asyncio.create_task(abort())  # Another task's abort causes no duplicates.
        messages += await take(consumer, 1)
        assert numbers(messages) == [3, 4]
        await abort()
        await commit(messages)  # A retry skips nothing.
        assert backlog(admin, topic, kind) == 0


@pytest.mark.nightly
def test_blocking_loop_that_acknowledges_last_loses_nothing(live_node: LiveNode, topic: str) -> None:
    with (
        client.Producer(live_node.url, topic, live_node.admin_token) as producer,
        client.TransactionClient(live_node.url, live_node.admin_token) as transactions,
        make("Stream", live_node, topic, prefix="") as consumer,
    ):
        producer.send_batch([("key", b"%d" % value) for value in range(4)])
        failing = {b"0", b"2", b"3"}
        committed: list[Any] = []
        while len(committed) < 4:
            message = consumer.receive(WAIT_SECONDS)
            with suppress(KeyError, TransactionConflict):
                with transactions.transaction() as transaction:
                    if message.value in failing:
                        failing.remove(message.value)
                        raise KeyError
                    consumer.acknowledge(message, transaction=transaction)
                committed.append(message)
        assert numbers(committed) == [0, 1, 2, 3]


async def test_timeout_redelivers_whether_or_not_the_hold_was_stored(
    live_node: LiveNode, topic: str, transactions: AsyncTransactionClient
) -> None:
    await publish(live_node, topic, range(2))
    kinds: dict[str, dict[str, Any]] = {"Stream": {}, "Queue": {"ack_timeout_seconds": 3_600}}
    for kind, options in kinds.items():
        async with make(kind, live_node, topic, **options) as consumer:
            transaction = await transactions.begin()
            consumer.acknowledge_batch(await take(consumer, 2), transaction=transaction)
            await transaction.flush()
            await run_sync(expire, parse_transaction_id(transaction.transaction_id))
            await run_sync(transaction_service.abort_failed)
            transaction = await transactions.begin()
            await run_sync(expire, parse_transaction_id(transaction.transaction_id))
            consumer.acknowledge_batch(await take(consumer, 2), transaction=transaction)
            with pytest.raises(client.TransactionExpired):
                await transaction.commit()
            assert numbers(await take(consumer, 2)) == [0, 1]


async def test_next_owner_waits_for_the_outcome(
    live_node: LiveNode, topic: str, transactions: AsyncTransactionClient
) -> None:
    await publish(live_node, topic, range(4))
    async with make("Stream", live_node, topic, name="a") as old:
        transaction, messages = await transactions.begin(), await take(old, 3)
        old.acknowledge(messages[1], transaction=transaction)
        await transaction.flush()
        async with make("Stream", live_node, topic, name="a") as new:
            with pytest.raises(TimeoutError):
                await new.receive(0.3)
            await transaction.commit()
            late = await transactions.begin()
            old.acknowledge(messages[2], transaction=late)
            with pytest.raises((TransactionConflict, client.SessionSuperseded)):
                await late.commit()
            assert numbers(await take(new, 2)) == [2, 3]


@pytest.mark.nightly
async def test_individual_acknowledgements_end_independently(
    live_node: LiveNode, topic: str, transactions: AsyncTransactionClient
) -> None:
    await publish(live_node, topic, range(3))
    async with make("Divided", live_node, topic) as consumer:
        messages = await take(consumer, 2)
        first, second, rival = [await transactions.begin() for _ in range(3)]
        assert consumer.acknowledge_individually(messages[0], transaction=first)
        assert consumer.acknowledge_individually(messages[1], transaction=second)
        assert not consumer.acknowledge_individually(messages[1], transaction=rival)
        await second.commit()
        await first.abort()
        assert numbers(await take(consumer, 2)) == [0, 2]


def count_reservations(transaction_ids: list[str]) -> int:
    statement = "SELECT count(*) FROM transaction_hold WHERE transaction_id::text = ANY (%s)"
    ((count,),) = prepared.execute(statement, [transaction_ids])
    return int(count)


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["Stream", "MultiTopicStream", "Queue", "MultiTopicQueue"])
async def test_concurrent_transactions_do_not_wait_for_each_others_responses(
    live_node: LiveNode, admin: Admin, topic: str, transactions: AsyncTransactionClient, kind: str
) -> None:
    concurrency = 40  # More than the node stores together.
    await publish(live_node, topic, range(1 + concurrency))
    async with TcpProxy(live_node.url) as proxy, make(kind, live_node, topic, url=proxy.url) as consumer:
        acknowledge = consumer.acknowledge_individually if kind in ORDERED else consumer.acknowledge
        first, *messages = await take(consumer, 1 + concurrency)
        async with transactions.transaction() as transaction:  # This opens the socket.
            acknowledge(first, transaction=transaction)

        opened = [await transactions.begin() for _ in messages]
        ids = [transaction.transaction_id for transaction in opened]
        proxy.pause_responses()
        for message, transaction in zip(messages, opened, strict=True):
            acknowledge(message, transaction=transaction)
        await eventually(lambda: run_sync(lambda: count_reservations(ids) == concurrency), "all reservations")

        proxy.cut()  # All the responses are lost, so the consumer repeats its requests.
        proxy.resume_responses()
        await asyncio.gather(*(transaction.commit() for transaction in opened))
        assert backlog(admin, topic, kind) == 0


@pytest.mark.nightly
async def test_node_answers_the_requests_of_a_group_in_order(
    live_node: LiveNode, topic: str, transactions: AsyncTransactionClient
) -> None:
    await publish(live_node, topic, range(2))
    async with (
        make("Stream", live_node, topic, name="a") as consumer,
        socket(live_node, f"holds/{TopicName.resolve(topic).path}/Stream", consumer="a") as peer,
    ):
        await peer.expect(Welcome)
        generation = (await consumer.receive(WAIT_SECONDS)).generation
        first, second = [(await transactions.begin()).transaction_id for _ in range(2)]

        def hold(transaction_id: str, offset: int, fence: int = generation) -> Hold:
            messages = ReservedMessages(segment_id=0, fence=fence, ranges=[(offset, offset + 1)])
            return Hold(transaction_id=transaction_id, cursors=[messages])

        exchanges: list[tuple[Hold | Redeliver, str | None]] = [
            (hold(first, 0), None),
            (hold(second, 0), "transaction_conflict"),
            (hold(second, 1, fence=generation + 1), "transaction_conflict"),
            (Hold(transaction_id=first), None),
            (hold("malformed", 1), "transaction_unknown"),
            (hold(second, 1), None),
            (Redeliver(cursors=[(0, ALL_HASHES, generation)]), None),
            (hold(second, 1), "transaction_conflict"),
        ]
        for request, _ in exchanges:
            await peer.send(request)
        responses = [await peer.receive() for _ in exchanges]

        codes = [response.code if isinstance(response, ErrorFrame) else None for response in responses]
        assert codes == [code for _, code in exchanges]


async def test_consumer_learns_of_a_commit_by_another_client(
    live_node: LiveNode, admin: Admin, topic: str, transactions: AsyncTransactionClient
) -> None:
    await publish(live_node, topic, range(2))
    async with make("Stream", live_node, topic) as consumer:
        transaction, (held, after) = await transactions.begin(), await take(consumer, 2)
        consumer.acknowledge(held, transaction=transaction)
        consumer.acknowledge(after)
        await transaction.flush()
        admin.commit_transaction(transaction.transaction_id)
        await eventually(lambda: run_sync(lambda: backlog(admin, topic, "Stream") == 0))


async def test_queue_transaction_survives_a_disconnect_but_not_a_second_delivery(
    live_node: LiveNode, admin: Admin, topic: str, transactions: AsyncTransactionClient
) -> None:
    await publish(live_node, topic, range(2))
    async with TcpProxy(live_node.url) as proxy, make("Queue", live_node, topic, url=proxy.url) as consumer:
        held, unheld = await take(consumer, 2)
        async with transactions.transaction() as transaction:
            consumer.acknowledge(held, transaction=transaction)
            await transaction.flush()
            proxy.cut()
            copy = await consumer.receive(WAIT_SECONDS)
            assert copy.message_id == unheld.message_id
            consumer.acknowledge(held, transaction=transaction)  # Needs a new holds socket.
        twice = await transactions.begin()
        consumer.acknowledge_batch([unheld, copy], transaction=twice)
        with pytest.raises(TransactionConflict):
            await twice.commit()
        assert backlog(admin, topic, "Queue") == 1


async def test_only_the_owner_can_hold_or_rewind_a_segment(
    live_node: LiveNode, topic: str, transactions: AsyncTransactionClient
) -> None:
    await publish(live_node, topic, range(1))
    async with (
        make("Stream", live_node, topic) as consumer,
        socket(live_node, f"holds/{TopicName.resolve(topic).path}/Stream", consumer="other") as other,
        transactions.transaction() as transaction,
    ):
        message = await consumer.receive(WAIT_SECONDS)
        held = ReservedMessages(segment_id=0, fence=message.generation, ranges=[(0, 1)], position=1)
        await other.send(Hold(transaction_id=transaction.transaction_id, cursors=[held]))
        assert (await other.wait_for(ErrorFrame)).code == "transaction_conflict"
        await other.send(Redeliver(cursors=[(0, ALL_HASHES, message.generation)]))
        await other.expect(Accepted)
        assert consumer.acknowledge(message, transaction=transaction)
