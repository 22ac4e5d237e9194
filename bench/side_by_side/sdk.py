"""Scalable Topics through its blocking and asyncio clients, with default settings."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from time import perf_counter

from bench.messages import Pair
from bench.side_by_side.rounds import (
    BATCH_MESSAGES,
    PING_GAP_SECONDS,
    SUBSCRIPTIONS,
    WAIT_SECONDS,
    Ping,
    ping_blocking,
)
from bench.traffic.driver import temporary_topic
from launch.sandbox import LiveNode
from scalable.client import AsyncProducer, AsyncStreamConsumer, Producer, StreamConsumer


class _SdkSide:
    def __init__(self, node: LiveNode) -> None:
        self._node, self._url, self._token = node, node.url, node.admin_token

    @contextmanager
    def topic(self) -> Iterator[str]:
        with temporary_topic(self._node, subscriptions=list(SUBSCRIPTIONS.values())) as target:
            yield target.topic


class BlockingSide(_SdkSide):
    def produce(self, topic: str, messages: Sequence[Pair], *, batched: bool) -> float:
        with Producer(self._url, topic, self._token) as producer:
            started = perf_counter()
            if batched:
                for first in range(0, len(messages), BATCH_MESSAGES):
                    producer.submit_batch(messages[first : first + BATCH_MESSAGES])
            else:
                for key, value in messages:
                    producer.submit(key, value)
            producer.flush()
            return perf_counter() - started

    def consume(self, topic: str, count: int, *, batched: bool) -> tuple[float, list[bytes]]:
        values: list[bytes] = []
        started = perf_counter()
        with StreamConsumer(self._url, topic, SUBSCRIPTIONS[batched], self._token) as consumer:
            while len(values) < count:
                if batched:
                    messages = consumer.receive_batch(BATCH_MESSAGES, WAIT_SECONDS)
                else:
                    messages = [consumer.receive(WAIT_SECONDS) for _ in range(BATCH_MESSAGES)]
                values += [message.value for message in messages]
                consumer.acknowledge(messages[-1])
            return perf_counter() - started, values

    def ping(self, topic: str, messages: Sequence[Pair]) -> list[Ping]:
        with (
            Producer(self._url, topic, self._token) as producer,
            StreamConsumer(self._url, topic, SUBSCRIPTIONS[False], self._token) as consumer,
        ):

            def receive() -> tuple[float, bytes]:
                message, arrived = consumer.receive(WAIT_SECONDS), perf_counter()
                consumer.acknowledge(message)
                return arrived, message.value

            return ping_blocking(messages, producer.send, receive)


class AsyncioSide(_SdkSide):
    def produce(self, topic: str, messages: Sequence[Pair], *, batched: bool) -> float:
        return asyncio.run(self._produce(topic, messages, batched))

    def consume(self, topic: str, count: int, *, batched: bool) -> tuple[float, list[bytes]]:
        return asyncio.run(self._consume(topic, count, batched))

    def ping(self, topic: str, messages: Sequence[Pair]) -> list[Ping]:
        return asyncio.run(self._ping(topic, messages))

    async def _produce(self, topic: str, messages: Sequence[Pair], batched: bool) -> float:
        async with AsyncProducer(self._url, topic, self._token) as producer:
            started = perf_counter()
            if batched:
                for first in range(0, len(messages), BATCH_MESSAGES):
                    await producer.submit_batch(messages[first : first + BATCH_MESSAGES])
            else:
                for key, value in messages:
                    await producer.submit(key, value)
            await producer.flush()
            return perf_counter() - started

    async def _consume(self, topic: str, count: int, batched: bool) -> tuple[float, list[bytes]]:
        values: list[bytes] = []
        started = perf_counter()
        async with AsyncStreamConsumer(self._url, topic, SUBSCRIPTIONS[batched], self._token) as consumer:
            while len(values) < count:
                if batched:
                    messages = await consumer.receive_batch(BATCH_MESSAGES, WAIT_SECONDS)
                else:
                    messages = [await consumer.receive(WAIT_SECONDS) for _ in range(BATCH_MESSAGES)]
                values += [message.value for message in messages]
                consumer.acknowledge(messages[-1])
            return perf_counter() - started, values

    async def _ping(self, topic: str, messages: Sequence[Pair]) -> list[Ping]:
        async with (
            AsyncProducer(self._url, topic, self._token) as producer,
            AsyncStreamConsumer(self._url, topic, SUBSCRIPTIONS[False], self._token) as consumer,
        ):

            async def receive() -> tuple[float, bytes]:
                message, arrived = await consumer.receive(WAIT_SECONDS), perf_counter()
                consumer.acknowledge(message)
                return arrived, message.value

            pings = []
            for key, value in messages:
                arrival = asyncio.create_task(receive())
                await asyncio.sleep(PING_GAP_SECONDS)
                started = perf_counter()
                await producer.send(key, value)
                pings.append(Ping(started, perf_counter(), *await arrival))
            return pings
