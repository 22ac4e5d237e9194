"""Fill a topic and read it with stream consumers."""

from __future__ import annotations

from scalable.client import AsyncProducer, AsyncStreamConsumer, Message
from tests.support.processes import LiveNode


async def fill(node: LiveNode, topic: str, first: int, last: int, *, keys: int = 10) -> None:
    async with AsyncProducer(node.url, topic, node.admin_token) as producer:
        for number in range(first, last):
            await producer.submit(f"key-{number % keys}", str(number).encode())


def member(node: LiveNode, topic: str, name: str) -> AsyncStreamConsumer:
    return AsyncStreamConsumer(node.url, topic, "group", node.admin_token, name=name)


async def read(consumer: AsyncStreamConsumer, count: int, *, acknowledge: bool = True) -> list[Message]:
    messages = []
    for _ in range(count):
        messages.append(await consumer.receive(timeout_seconds=60))
        if acknowledge:
            consumer.acknowledge(messages[-1])
    return messages
