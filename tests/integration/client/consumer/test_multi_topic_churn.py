"""Multi-topic consumers under topic churn, splits and connection resets."""

import asyncio
from contextlib import AsyncExitStack
from random import Random
from typing import Any

import pytest

from launch.processes.process import ManagedProcess
from scalable.client import Admin, AsyncMultiTopicQueueConsumer, AsyncMultiTopicStreamConsumer, AsyncProducer
from scalable.domain.names import TopicName
from tests.support.client.namespaces import make, space
from tests.support.client.proxy import TcpProxy
from tests.support.client.tasks import list_tasks
from tests.support.processes import LiveNode
from tests.support.waiting import eventually

__all__ = ["space"]

PROPERTIES = {"kind": "read"}
MESSAGES = 40
ROUNDS = 4

TopicValue = tuple[str, bytes]


class Reader:
    """Consumes and records messages in order."""

    def __init__(self, consumer: Any, random: Random) -> None:
        self.consumer, self.random = consumer, random
        self.received: list[TopicValue] = []

    async def read(self) -> None:
        async for message in self.consumer:
            self.received.append((message.topic.name, message.value))
            if isinstance(self.consumer, AsyncMultiTopicQueueConsumer) or self.random.random() < 0.5:
                self.consumer.acknowledge(message)
            else:
                self.consumer.acknowledge_cumulative(message)


async def produce(node: LiveNode, topic: TopicName, first: int) -> set[TopicValue]:
    values = [str(first + number).encode() for number in range(MESSAGES)]
    async with AsyncProducer(node.url, topic, node.admin_token) as producer:
        await asyncio.gather(*(producer.send(f"k{value[-1]}", value) for value in values))
    return {(topic.name, value) for value in values}


async def churn(node: LiveNode, admin: Admin, space: str, proxy: TcpProxy, random: Random) -> set[TopicValue]:
    """Create, filter out, split and delete topics. Return the messages that must be delivered."""
    expected: set[TopicValue] = set()
    topics = []
    for turn in range(ROUNDS):
        topic = await asyncio.to_thread(make, admin, space, f"t{turn}", **PROPERTIES)
        topics.append(topic)
        temporary = await asyncio.to_thread(make, admin, space, f"passing-{turn}", **PROPERTIES)
        expected |= await produce(node, topic, 0)
        excluded = random.choice(topics)
        await asyncio.to_thread(admin.set_properties, excluded, {})
        if turn % 2:
            proxy.cut()
        await asyncio.to_thread(admin.split, topic, 0)
        await asyncio.to_thread(admin.delete_topic, temporary, force=True)
        expected |= await produce(node, random.choice(topics), MESSAGES * (turn + 1))
        await asyncio.to_thread(admin.set_properties, excluded, PROPERTIES)
    return expected


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["stream", "queue"])
async def test_no_messages_are_lost_during_topic_churn(
    live_node: LiveNode, admin: Admin, space: str, worker: ManagedProcess, kind: str
) -> None:
    random = Random(kind)
    make_consumer = AsyncMultiTopicStreamConsumer if kind == "stream" else AsyncMultiTopicQueueConsumer
    tasks = len(list_tasks())
    async with TcpProxy(live_node.url) as proxy, AsyncExitStack() as stack:
        urls = (proxy.url, live_node.url)
        readers = [
            Reader(
                await stack.enter_async_context(
                    make_consumer(
                        url,
                        space,
                        "sub",
                        live_node.admin_token,
                        properties=PROPERTIES,
                        name=f"member-{number}",
                        prefetch_messages=20,
                    )
                ),
                Random(number),  # With a shared generator, the churn would depend on timing.
            )
            for number, url in enumerate(urls)
        ]
        reading = [asyncio.create_task(reader.read()) for reader in readers]
        expected = await churn(live_node, admin, space, proxy, random)
        await eventually(lambda: expected <= {item for reader in readers for item in reader.received})
        # A topic that leaves the filter during a reset can lose acks. Its messages then arrive again.
        topics = {f"{space}/{name}" for name, _ in expected}
        await eventually(
            lambda: not any(admin.get_subscription(each, "sub")["msgBacklog"] for each in topics)
        )
        await eventually(lambda: not any(reader.consumer.topic_errors for reader in readers))
        for reader in readers:
            await reader.consumer.flush()
        await stack.aclose()
        await asyncio.gather(*reading)
    await eventually(lambda: len(list_tasks()) <= tasks)
    async with make_consumer(
        live_node.url, space, "sub", live_node.admin_token, properties=PROPERTIES
    ) as late:
        with pytest.raises(TimeoutError):  # everything was acknowledged
            await late.receive(timeout_seconds=2.0)
