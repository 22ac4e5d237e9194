"""Run a worker in a test's event loop."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from typing import Any

from scalable.client import AsyncProducer, Worker
from tests.support.processes import LiveNode


@asynccontextmanager
async def running(consumer: Any, handler: Callable[[Any], object], **options: Any) -> AsyncIterator[Worker]:
    worker = Worker(consumer, handler, **options)
    task = asyncio.create_task(worker.run_async())
    try:
        yield worker
    finally:
        worker.stop()
        await task


async def publish(node: LiveNode, topic: str, messages: Iterable[tuple[str | None, str]]) -> None:
    async with AsyncProducer(node.url, topic, node.admin_token) as producer:
        for key, value in messages:
            await producer.submit(key, value)
