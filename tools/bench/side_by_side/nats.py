"""NATS JetStream through its asyncio client, with one replica that syncs every write."""

import asyncio
import os
import shutil
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from time import perf_counter
from typing import Any, TypeVar

import nats
from nats.js.api import AckPolicy, ConsumerConfig

from launch.ports import HOST, free_port
from launch.processes.process import LaunchError, ProcessSpec
from launch.programs import programs_home
from launch.services import is_healthy
from tools.bench.harness import Bench
from tools.bench.side_by_side.rounds import (
    BATCH_MESSAGES,
    WAIT_SECONDS,
    Batch,
    Ping,
    Reading,
    ping_async,
    unique_name,
)

T = TypeVar("T")

VERSION = "2.15.3"
MODULE = f"github.com/nats-io/nats-server/v2@v{VERSION}"
INSTALL_TIMEOUT_SECONDS = 1_800


def _build_server(report: Callable[[str], None]) -> str:
    """Build the server from its Go module. Debian 12's version cannot sync every write."""
    program = programs_home() / f"nats-{VERSION}" / "nats-server"
    if not program.exists():
        if shutil.which("go") is None:
            raise LaunchError("building the NATS server needs Go", "install a recent Go")

        report(f"  building {MODULE} (first run only)")
        environment = {**os.environ, "GOBIN": str(program.parent)}
        subprocess.run(
            ["go", "install", MODULE], env=environment, timeout=INSTALL_TIMEOUT_SECONDS, check=True
        )
    return str(program)


class NatsSide:
    """Starts a server. A topic is a stream with one subject, so the keys are not sent."""

    name = f"NATS JetStream {VERSION}"

    def __init__(self, bench: Bench) -> None:
        address = f"{HOST}:{free_port()}"
        monitor = f"{HOST}:{free_port()}"
        configuration = bench.directory / "nats.conf"
        configuration.write_text(
            f"listen: {address}\nhttp: {monitor}\njetstream {{ store_dir: nats, sync_interval: always }}\n"
        )

        spec = ProcessSpec(
            name="nats",
            argv=(_build_server(bench.report), "--config", str(configuration)),
            directory=bench.directory,
            ready=lambda: is_healthy(f"http://{monitor}/healthz"),
        )
        bench.processes.run(spec)
        self._url = f"nats://{address}"

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[Any]:
        async with await nats.connect(self._url) as connection:
            yield connection.jetstream(timeout=WAIT_SECONDS)

    def _run(self, work: Callable[[Any], Awaitable[T]]) -> T:
        async def run() -> T:
            async with self._connect() as streams:
                return await work(streams)

        return asyncio.run(run())

    @contextmanager
    def topic(self) -> Iterator[str]:
        name = unique_name()
        self._run(lambda streams: streams.add_stream(name=name, subjects=[name]))
        yield name
        self._run(lambda streams: streams.delete_stream(name))

    def subscribe(self, topic: str) -> str:
        name = unique_name()
        config = ConsumerConfig(durable_name=name, ack_policy=AckPolicy.ALL, max_ack_pending=-1)
        self._run(lambda streams: streams.add_consumer(topic, config))
        return name

    def produce(self, topic: str, batches: Iterable[Batch]) -> float:
        async def work(streams: Any) -> float:
            started = perf_counter()
            for batch in batches:
                for _, value in batch:
                    await streams.publish_async(topic, value)
            await asyncio.wait_for(streams.publish_async_completed(), WAIT_SECONDS)
            return perf_counter() - started

        return self._run(work)

    def consume(self, topic: str, subscription: str, reading: Reading) -> None:
        async def work(streams: Any) -> None:
            consumer = await streams.pull_subscribe_bind(subscription, topic)
            while not reading.done:
                messages = await consumer.fetch(BATCH_MESSAGES, WAIT_SECONDS)
                await messages[-1].ack()
                reading.add([message.data for message in messages])

        self._run(work)

    def ping(self, topic: str, subscription: str, messages: Batch, gap_seconds: float) -> list[Ping]:
        async def work(streams: Any) -> list[Ping]:
            async with self._connect() as consumer_streams:
                # A push consumer saves the request that a pull consumer makes for each message.
                consumer = await consumer_streams.subscribe(topic, durable=f"{subscription}-push")

                async def receive() -> tuple[float, bytes]:
                    message = await consumer.next_msg(WAIT_SECONDS)
                    arrived = perf_counter()
                    await message.ack()
                    return arrived, message.data

                return await ping_async(
                    messages, gap_seconds, lambda _, value: streams.publish(topic, value), receive
                )

        return self._run(work)
