"""The producers of a workload: threads with the blocking client, tasks with the asyncio client."""

import asyncio
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack
from functools import partial

from bench.messages import MessageSource, Pair
from bench.traffic.workload import Target, Workload
from scalable.client import AsyncProducer, Producer


def produce(target: Target, workload: Workload) -> list[int]:
    """Connect all producers, run them and return how many messages each one sent."""
    sources = [MessageSource(producer=n, size_bytes=workload.size_bytes) for n in range(workload.producers)]
    if workload.client == "asyncio":
        asyncio.run(_run_tasks(target, workload, sources))
    else:
        with ExitStack() as stack, ThreadPoolExecutor(len(sources)) as threads:
            producers = [stack.enter_context(Producer(*target)) for _ in sources]
            list(threads.map(partial(_send_blocking, workload), producers, sources))
    return [source.count for source in sources]


async def _run_tasks(target: Target, workload: Workload, sources: list[MessageSource]) -> None:
    async with AsyncExitStack() as stack:
        producers = [await stack.enter_async_context(AsyncProducer(*target)) for _ in sources]
        await asyncio.gather(*map(partial(_send_async, workload), producers, sources))


def _schedule(workload: Workload, source: MessageSource) -> Iterator[tuple[float, list[Pair]]]:
    """Yield the seconds to wait and the messages to send after that.

    Messages carry the time at which they are due, so a producer that falls behind adds to their latency.
    """
    started = time.monotonic()
    while (
        now := time.monotonic()
    ) < started + workload.duration_seconds and source.count < workload.max_messages:
        due = started + source.count / workload.rate_per_second if workload.rate_per_second else now
        yield due - now, source.take(workload.chunk_messages, due)


def _send_blocking(workload: Workload, producer: Producer, source: MessageSource) -> None:
    send = getattr(producer, workload.method)
    for delay_seconds, messages in _schedule(workload, source):
        if delay_seconds > 0:
            time.sleep(delay_seconds)
        if workload.method == "submit_batch":
            send(messages)
        else:
            for key, value in messages:
                send(key, value)
    producer.flush()


async def _send_async(workload: Workload, producer: AsyncProducer, source: MessageSource) -> None:
    send = getattr(producer, workload.method)
    for delay_seconds, messages in _schedule(workload, source):
        if delay_seconds > 0:
            await asyncio.sleep(delay_seconds)
        if workload.method == "submit_batch":
            await send(messages)
        else:
            for key, value in messages:
                await send(key, value)
    await producer.flush()
