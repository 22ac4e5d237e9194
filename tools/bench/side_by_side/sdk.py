"""Scalable Topics through its blocking and asyncio clients, with default settings."""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from time import perf_counter

from scalable.client import Admin, AsyncProducer, AsyncStreamConsumer, Producer, StreamConsumer
from tools.bench.side_by_side.rounds import (
    BATCH_MESSAGES,
    PRODUCT,
    WAIT_SECONDS,
    Batch,
    Ping,
    Reading,
    ping_async,
    ping_blocking,
    unique_name,
)
from tools.bench.traffic import temporary_topic
from tools.sandbox import LiveNode


class _SdkSide:
    """Without `batched`, every message has its own call, and every send has a callback."""

    name = PRODUCT

    def __init__(self, node: LiveNode, *, batched: bool = True) -> None:
        self._node = node
        self._url = node.url
        self._token = node.admin_token
        self._batched = batched

    @contextmanager
    def topic(self) -> Iterator[str]:
        with temporary_topic(self._node, subscriptions=()) as target:
            yield target.topic

    def subscribe(self, topic: str) -> str:
        name = unique_name()
        with Admin(self._url, self._token) as admin:
            admin.create_subscription(topic, name)
        return name


def _on_receipt(future: object) -> None:
    pass


class BlockingSide(_SdkSide):
    def produce(self, topic: str, batches: Iterable[Batch]) -> float:
        with Producer(self._url, topic, self._token) as producer:
            started = perf_counter()
            for batch in batches:
                if self._batched:
                    producer.submit_batch(batch)
                else:
                    for key, value in batch:
                        producer.submit(key, value).add_done_callback(_on_receipt)
            producer.flush()
            return perf_counter() - started

    def consume(self, topic: str, subscription: str, reading: Reading) -> None:
        with StreamConsumer(self._url, topic, subscription, self._token) as consumer:
            while not reading.done:
                if self._batched:
                    messages = consumer.receive_batch(BATCH_MESSAGES, WAIT_SECONDS)
                else:
                    messages = [consumer.receive(WAIT_SECONDS) for _ in range(BATCH_MESSAGES)]
                consumer.acknowledge(messages[-1])
                reading.add([message.value for message in messages])

    def ping(self, topic: str, subscription: str, messages: Batch, gap_seconds: float) -> list[Ping]:
        with (
            StreamConsumer(self._url, topic, subscription, self._token) as consumer,
            Producer(self._url, topic, self._token) as producer,
        ):

            def receive() -> tuple[float, bytes]:
                message = consumer.receive(WAIT_SECONDS)
                arrived = perf_counter()
                consumer.acknowledge(message)
                return arrived, message.value

            return ping_blocking(messages, gap_seconds, producer.send, receive)


class AsyncioSide(_SdkSide):
    name = f"{PRODUCT} (asyncio)"

    def produce(self, topic: str, batches: Iterable[Batch]) -> float:
        return asyncio.run(self._produce(topic, batches))

    def consume(self, topic: str, subscription: str, reading: Reading) -> None:
        asyncio.run(self._consume(topic, subscription, reading))

    def ping(self, topic: str, subscription: str, messages: Batch, gap_seconds: float) -> list[Ping]:
        return asyncio.run(self._ping(topic, subscription, messages, gap_seconds))

    async def _produce(self, topic: str, batches: Iterable[Batch]) -> float:
        async with AsyncProducer(self._url, topic, self._token) as producer:
            started = perf_counter()
            for batch in batches:
                if self._batched:
                    await producer.submit_batch(batch)
                else:
                    for key, value in batch:
                        (await producer.submit(key, value)).add_done_callback(_on_receipt)
            await producer.flush()
            return perf_counter() - started

    async def _consume(self, topic: str, subscription: str, reading: Reading) -> None:
        async with AsyncStreamConsumer(self._url, topic, subscription, self._token) as consumer:
            while not reading.done:
                if self._batched:
                    messages = await consumer.receive_batch(BATCH_MESSAGES, WAIT_SECONDS)
                else:
                    messages = [await consumer.receive(WAIT_SECONDS) for _ in range(BATCH_MESSAGES)]
                consumer.acknowledge(messages[-1])
                reading.add([message.value for message in messages])

    async def _ping(self, topic: str, subscription: str, messages: Batch, gap_seconds: float) -> list[Ping]:
        async with (
            AsyncStreamConsumer(self._url, topic, subscription, self._token) as consumer,
            AsyncProducer(self._url, topic, self._token) as producer,
        ):

            async def receive() -> tuple[float, bytes]:
                message = await consumer.receive(WAIT_SECONDS)
                arrived = perf_counter()
                consumer.acknowledge(message)
                return arrived, message.value

            return await ping_async(messages, gap_seconds, producer.send, receive)
