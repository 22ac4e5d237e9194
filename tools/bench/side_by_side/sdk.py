"""Measure a system through its clients and its REST API."""

import asyncio
import json
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager
from http.client import HTTPConnection
from statistics import median
from time import perf_counter
from typing import NamedTuple, Protocol
from urllib.parse import urlsplit
from uuid import uuid4

from scalable.client import AsyncProducer, AsyncStreamConsumer, Producer, StreamConsumer
from tools.bench.messages import MessageSource, Pair, verify
from tools.bench.traffic import temporary_topic
from tools.sandbox import LiveNode

# Time the REST requests that both systems serve at the same paths

LIFE_CYCLE = (
    ("create", "PUT", "?numInitialSegments=2"),
    ("subscribe", "PUT", "/subscriptions/bench"),
    ("get", "GET", ""),
    ("stats", "GET", "/stats"),
    ("split", "POST", "/split/0"),
    ("merge", "POST", "/merge/2/3"),
    ("delete", "DELETE", "?force=true"),
)


class RestApi:
    """An admin API, called with `http.client` because that adds the least time of its own."""

    def __init__(self, url: str, headers: Mapping[str, str]) -> None:
        self._connection = HTTPConnection(urlsplit(url).netloc, timeout=120)
        self._headers = {"Content-Type": "application/json", **headers}

    def call(self, method: str, path: str, body: object = None) -> bytes:
        with closing(self._connection):
            return self._request(method, path, None if body is None else json.dumps(body))

    def time_life_cycles(self, topics: int) -> dict[str, float]:
        """Take topics from creation to deletion, and return the median milliseconds of each step."""
        durations = defaultdict(list)
        with closing(self._connection):
            self._connection.connect()
            for _ in range(topics):
                topic = f"scalable/public/default/rest-{uuid4().hex[:12]}"
                for step, method, suffix in LIFE_CYCLE:
                    started = time.perf_counter()
                    self._request(method, topic + suffix)
                    durations[step].append((time.perf_counter() - started) * 1000)
        return {step: median(values) for step, values in durations.items()}

    def _request(self, method: str, path: str, body: str | None = None) -> bytes:
        self._connection.request(method, f"/admin/v2/{path}", body, self._headers)
        response = self._connection.getresponse()
        content = response.read()
        if response.status not in (200, 204):  # 202 would mean that the work is not finished.
            raise RuntimeError(f"{method} {path} returned {response.status}: {content[:300]!r}")
        return content


# One round of throughput or latency measurements, for any client

BATCH_MESSAGES = 1_000
PING_GAP_SECONDS = 0.002
WAIT_SECONDS = 60
SUBSCRIPTIONS = {False: "single", True: "batched"}
"""Each way of receiving has its own subscription, so both read the same backlog."""


class Ping(NamedTuple):
    """The times of one message, from `time.perf_counter()`, and the value that arrived."""

    started: float
    confirmed: float
    arrived: float
    value: bytes


class Side(Protocol):
    """A system with one of its clients."""

    def topic(self) -> AbstractContextManager[str]:
        """Create a topic with one log and the `SUBSCRIPTIONS`, and delete it afterwards."""

    def produce(self, topic: str, messages: Sequence[Pair], *, batched: bool) -> float:
        """Return the seconds from the first send until all messages are durable."""

    def consume(self, topic: str, count: int, *, batched: bool) -> tuple[float, list[bytes]]:
        """Return the seconds to connect, receive and acknowledge, and the values."""

    def ping(self, topic: str, messages: Sequence[Pair]) -> list[Ping]:
        """Send each message after the previous one has reached the consumer."""


def throughput(side: Side, *, size_bytes: int, count: int) -> dict[tuple[str, bool], float]:
    """Return messages per second, by action and by whether it was batched."""
    source, rates = MessageSource(size_bytes=size_bytes), {}
    with side.topic() as topic:
        for batched in (False, True):
            rates["Produce", batched] = count / side.produce(topic, source.take(count), batched=batched)
        for batched in (False, True):
            seconds, values = side.consume(topic, source.count, batched=batched)
            verify(values, [source.count])
            rates["Consume", batched] = source.count / seconds
    return rates


def latencies_ms(side: Side, *, count: int) -> dict[str, list[float]]:
    with side.topic() as topic:
        pings = side.ping(topic, MessageSource().take(count + 10))
    verify([ping.value for ping in pings], [len(pings)])
    pings = pings[-count:]  # The first messages wait for the clients to finish connecting.
    return {
        "Publish": [(ping.confirmed - ping.started) * 1000 for ping in pings],
        "End-to-end": [(ping.arrived - ping.started) * 1000 for ping in pings],
    }


def ping_blocking(
    messages: Sequence[Pair], send: Callable[[str, bytes], object], receive: Callable[[], tuple[float, bytes]]
) -> list[Ping]:
    """Implement `Side.ping` for a blocking client. `receive` returns the arrival time and the value."""
    pings = []
    with ThreadPoolExecutor(1) as thread:
        for key, value in messages:
            arrival = thread.submit(receive)
            time.sleep(PING_GAP_SECONDS)
            started = time.perf_counter()
            send(key, value)
            pings.append(Ping(started, time.perf_counter(), *arrival.result()))
    return pings


# Scalable Topics through its blocking and asyncio clients, with default settings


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
