"""A consumer of a workload, which records what arrives and when."""

import asyncio
import threading
import time
from collections.abc import Sequence
from typing import Any

from bench.messages import STAMP
from bench.traffic.workload import Target, Workload
from scalable.client import AsyncQueueConsumer, AsyncStreamConsumer, QueueConsumer, StreamConsumer

SUBSCRIPTION = "bench"
POLL_SECONDS = 0.1


class Recorder:
    """Receives and acknowledges messages until `stop` is set.

    Attributes:
        idle: Set once the consumer has connected and timed out waiting for a message.
        stamps: The stamp of each message.
        arrivals: The `time.monotonic()` at which each message arrived.
    """

    def __init__(self, target: Target, workload: Workload, stop: threading.Event) -> None:
        self._arguments = target.url, target.topic, SUBSCRIPTION, target.token
        self._client = workload.client
        self._stream = workload.kind == "STREAM"
        self._batched = workload.method == "submit_batch"
        self._stop = stop
        self.idle = threading.Event()
        self.stamps: list[bytes] = []
        self.arrivals: list[float] = []

    def run(self) -> None:
        if self._client == "asyncio":
            asyncio.run(self._run_async())
            return
        with (StreamConsumer if self._stream else QueueConsumer)(*self._arguments) as consumer:
            while not self._stop.is_set():
                try:
                    if self._batched:
                        self._record(consumer, consumer.receive_batch(timeout_seconds=POLL_SECONDS))
                    else:
                        self._record(consumer, [consumer.receive(POLL_SECONDS)])
                except TimeoutError:
                    self.idle.set()

    async def _run_async(self) -> None:
        async with (AsyncStreamConsumer if self._stream else AsyncQueueConsumer)(
            *self._arguments
        ) as consumer:
            while not self._stop.is_set():
                try:
                    if self._batched:
                        self._record(consumer, await consumer.receive_batch(timeout_seconds=POLL_SECONDS))
                    else:
                        self._record(consumer, [await consumer.receive(POLL_SECONDS)])
                except TimeoutError:
                    self.idle.set()

    def _record(self, consumer: Any, messages: Sequence[Any]) -> None:
        now = time.monotonic()
        for message in messages:
            self.arrivals.append(now)
            self.stamps.append(message.value[: STAMP.size])
        if self._stream and self._batched:
            consumer.acknowledge_all()
        else:
            for message in messages:
                consumer.acknowledge(message)
