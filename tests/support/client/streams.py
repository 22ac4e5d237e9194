"""Fill a topic and read it with stream consumers."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

from scalable.client import AsyncProducer, AsyncStreamConsumer, Message
from scalable.services.topics import lifecycle as topics
from tests.support.processes import LiveNode
from tests.support.services.subscriptions import divide
from tests.support.waiting import TIMEOUT_SECONDS
from tests.support.ws.peers import run_sync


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


async def divide_in_four(consumer: AsyncStreamConsumer) -> None:
    await run_sync(lambda: divide(topics.get_topic(name=consumer.topic), consumer.subscription))


class DividedConsumer(AsyncStreamConsumer):
    """A stream consumer whose segments are divided as soon as it has joined."""

    async def start(self, timeout_seconds: float | None = None) -> None:
        await super().start(timeout_seconds)
        await divide_in_four(self)


class Group:
    """Runs consumers concurrently and records the messages that they have handled."""

    def __init__(self, *, handler_seconds: float = 0, stuck_key: str | None = None) -> None:
        self.handler_seconds, self.stuck_key = handler_seconds, stuck_key
        self.received: list[tuple[str, Message]] = []
        self._stuck: list[tuple[Any, Message]] = []
        self._grew = asyncio.Event()

    @asynccontextmanager
    async def reading(self, consumer: Any) -> AsyncIterator[Any]:
        async with consumer:
            task = asyncio.create_task(self._read(consumer))
            try:
                yield consumer
            finally:
                task.cancel()
                with suppress(asyncio.CancelledError):
                    await task

    async def _read(self, consumer: Any) -> None:
        async for message in consumer:
            if self.stuck_key and message.key == self.stuck_key:
                self._stuck.append((consumer, message))
                continue
            if self.handler_seconds:
                await asyncio.sleep(self.handler_seconds)
            self._finish(consumer, message)

    def _finish(self, consumer: Any, message: Message) -> None:
        self.received.append((consumer.name, message))
        (consumer.acknowledge_individually if self.stuck_key else consumer.acknowledge)(message)
        self._grew.set()

    def finish_stuck(self) -> None:
        for consumer, message in self._stuck:
            self._finish(consumer, message)
        self.stuck_key = None

    @property
    def names(self) -> set[str]:
        return {name for name, _ in self.received}

    async def until(self, count: int) -> None:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while len(self.received) < count:
                self._grew.clear()
                await self._grew.wait()

    def check(self, count: int) -> None:
        """Assert that every message arrived exactly once and in key order."""
        assert sorted(int(message.value) for _, message in self.received) == list(range(count))
        by_key: dict[str | None, list[int]] = {}
        for _, message in self.received:
            by_key.setdefault(message.key, []).append(int(message.value))
        assert all(values == sorted(values) for key, values in by_key.items() if key is not None)
