"""Decode for a task of the event loop, without holding up the other tasks (see docs/design/isolation.md)."""

import asyncio
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import TypeVar
from weakref import WeakValueDictionary

from scalable.services.decoding import Work, pacer

T = TypeVar("T")

LOOP_BYTES = 1024 * 1024
"""The most uncompressed bytes to decode on the event loop. For less, the thread switches are not worth it."""
THREADS = 2

_threads = ThreadPoolExecutor(THREADS, thread_name_prefix="decode")  # They have no database connections.
_turns: WeakValueDictionary[tuple[str, Work], asyncio.Lock] = WeakValueDictionary()


@asynccontextmanager
async def turn(tenant: str, work: Work) -> AsyncIterator[None]:
    """Let other tasks run, and wait until the tenant is within its share. Its tasks go one at a time."""
    async with _turns.setdefault((tenant, work), asyncio.Lock()):
        await asyncio.sleep(pacer.delay_seconds(tenant, work))
        yield


async def wait_for_share(tenant: str, work: Work) -> None:
    """Return at once, unless the tenant has exceeded its share."""
    if pacer.delay_seconds(tenant, work):
        async with turn(tenant, work):
            pass


async def run_now(tenant: str, work: Work, function: Callable[[], T], *, size_bytes: int) -> T:
    """Call a function that decodes `size_bytes`, and charge the tenant. It must not use the database."""
    if size_bytes <= LOOP_BYTES:
        return pacer.run(tenant, work, function)
    return await asyncio.get_running_loop().run_in_executor(_threads, pacer.run, tenant, work, function)


async def run(tenant: str, work: Work, function: Callable[[], T], *, size_bytes: int) -> T:
    """Like `run_now`, in the tenant's next turn."""
    async with turn(tenant, work):
        return await run_now(tenant, work, function, size_bytes=size_bytes)
