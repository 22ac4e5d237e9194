"""Queue consumers follow their topic to another node, and no job repeats or loses an attempt."""

import asyncio
import logging
from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import partial
from itertools import count

import pytest

from scalable.client import (
    AsyncAdmin,
    AsyncMultiTopicQueueConsumer,
    AsyncProducer,
    AsyncTransactionClient,
    QueueConsumer,
    QueueMessage,
)
from scalable.client.consumer.queue.moves import choose_node
from scalable.domain.names import TopicName
from tests.support.client.private_network import PrivateLink, hide_private_host
from tests.support.client.queues import WAIT_SECONDS, member, numbers, take
from tests.support.client.streams import fill
from tests.support.client.workers import running
from tests.support.metrics import read_metric
from tests.support.processes import LiveNode, ProcessFactory, token
from tests.support.waiting import eventually

TOPIC = "public/default/jobs"
ADMIN = token("admin")


def count_sockets(node: LiveNode) -> float:
    return read_metric(node, 'scalable_sockets{socket="queue"}')


@dataclass
class Cluster:
    first: LiveNode
    second: LiveNode
    admin: AsyncAdmin

    async def move_to(self, node: LiveNode) -> None:
        await self.admin.move_topic(TOPIC, node.url)

    async def wait_for_sockets(self, first: int, second: int) -> None:
        await eventually(lambda: (count_sockets(self.first), count_sockets(self.second)) == (first, second))


@pytest.fixture
async def cluster(processes: ProcessFactory) -> AsyncIterator[Cluster]:
    """Two nodes. The topic is on the first."""
    first, second = processes.node(), processes.node()
    async with AsyncAdmin(first.url, ADMIN) as admin:
        await admin.create_topic(TOPIC)
        await admin.move_topic(TOPIC, first.url)
        yield Cluster(first, second, admin)


async def test_old_connection_lasts_until_its_messages_are_finished(cluster: Cluster) -> None:
    await fill(cluster.first, TOPIC, 0, 30)
    async with (
        member(cluster.first, TOPIC, "a", prefetch_messages=10) as consumer,
        AsyncTransactionClient(cluster.first.url, ADMIN) as transactions,
    ):
        rejected, reserved = await take(consumer, 2)
        await cluster.move_to(cluster.second)
        await cluster.wait_for_sockets(1, 1)

        others = await take(consumer, 28)
        consumer.acknowledge_batch(others)
        await consumer.flush()
        assert numbers(others) == list(range(2, 30))
        assert {message.deliveries for message in others} == {1}

        consumer.negative_acknowledge(rejected, delay_seconds=0)
        (retry,) = await take(consumer, 1)
        assert (retry.value, retry.deliveries) == (rejected.value, 2)
        assert count_sockets(cluster.first) == 1

        transaction = await transactions.begin()
        consumer.acknowledge(reserved, transaction=transaction)
        await cluster.wait_for_sockets(0, 1)
        await transaction.commit()
        assert consumer.interruptions == 0

        # The loss of the old node ends only the claims that it had.
        await cluster.move_to(cluster.first)
        await cluster.wait_for_sockets(1, 1)
        await asyncio.to_thread(cluster.second.process.stop)
        assert numbers(await take(consumer, 1)) == [0]
        await eventually(lambda: consumer.interruptions == 1)


@pytest.mark.nightly
async def test_worker_goes_on_beside_a_long_job_through_several_moves(cluster: Cluster) -> None:
    handled: list[QueueMessage] = []
    may_end = asyncio.Event()

    async def handle(message: QueueMessage) -> None:
        handled.append(message)
        if message.value == b"0":
            await may_end.wait()

    async def produce() -> int:
        async with AsyncProducer(cluster.first.url, TOPIC, ADMIN) as producer:
            sent_count = 0
            while not may_end.is_set():
                await producer.send(None, str(sent_count))
                sent_count += 1
        return sent_count

    async def wait_for_progress() -> None:
        expected_count = len(handled) + 10
        await eventually(lambda: len(handled) > expected_count)

    consumer = AsyncMultiTopicQueueConsumer(cluster.first.url, "public/default", "tasks", ADMIN)
    async with running(consumer, handle, concurrency=4):
        producing = asyncio.create_task(produce())
        await wait_for_progress()
        for node, sockets in [(cluster.second, (1, 1)), (cluster.first, (2, 0))] * 2:
            await cluster.move_to(node)
            await cluster.wait_for_sockets(*sockets)
            await wait_for_progress()

        may_end.set()
        total = await producing
        await cluster.wait_for_sockets(1, 0)
        await eventually(lambda: len(handled) >= total)

    assert numbers(handled) == list(range(total))
    assert {message.deliveries for message in handled} == {1}


@pytest.mark.nightly
async def test_multi_topic_consumer_spreads_its_topics_over_the_nodes(cluster: Cluster) -> None:
    urls = cluster.first.url, cluster.second.url
    candidates = [TopicName.resolve(f"public/spread/jobs-{number}") for number in range(100)]
    topics_by_url = {choose_node(urls, topic=topic, consumer="worker"): topic for topic in candidates}
    assert len(topics_by_url) == 2

    await cluster.admin.create_namespace("public/spread")
    for topic in topics_by_url.values():
        await cluster.admin.create_topic(topic, initial_segments=2)

    async with AsyncMultiTopicQueueConsumer(
        cluster.first.url, "public/spread", "tasks", ADMIN, name="worker"
    ):
        await cluster.wait_for_sockets(1, 1)


@pytest.mark.nightly
async def test_blocking_consumer_returns_prefetched_messages_uncounted_after_a_move(cluster: Cluster) -> None:
    await fill(cluster.first, TOPIC, 0, 5)
    with QueueConsumer(cluster.first.url, TOPIC, "tasks", ADMIN) as blocking:
        started = blocking.receive(WAIT_SECONDS)
        await cluster.move_to(cluster.second)
        await cluster.wait_for_sockets(1, 1)
        blocking.acknowledge(started)

    async with member(cluster.first, TOPIC, "b") as consumer:
        remaining = await take(consumer, 4)
        assert numbers(remaining) == [1, 2, 3, 4]
        assert {message.deliveries for message in remaining} == {1}


@pytest.mark.nightly
async def test_new_node_gets_consumers_once_it_is_reachable(
    processes: ProcessFactory, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "scalable.client")
    first = processes.node()

    async with AsyncAdmin(first.url, ADMIN) as admin, PrivateLink() as link:
        await admin.create_topic(TOPIC, initial_segments=2)
        names = (f"worker-{number}" for number in count())
        choose = partial(choose_node, [first.url, link.private_url], topic=TopicName.resolve(TOPIC))
        name = next(name for name in names if choose(consumer=name) != first.url)

        async with member(first, TOPIC, name) as consumer:
            with hide_private_host("refused"):
                second = processes.node(SCALABLE_NODE_URL=link.private_url)
                link.target_url = second.url
                await eventually(lambda: f"Cannot move to {link.private_url}" in caplog.text)
                await fill(first, TOPIC, 0, 10)
                consumer.acknowledge_batch(await take(consumer, 10))

            await Cluster(first, second, admin).wait_for_sockets(0, 1)
            assert consumer.interruptions == 0
