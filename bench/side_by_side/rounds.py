"""One round of throughput or latency measurements, for any client."""

import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from typing import NamedTuple, Protocol

from bench.messages import MessageSource, Pair, verify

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
