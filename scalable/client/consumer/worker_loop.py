"""Let a worker's blocking handlers acknowledge through its asyncio consumer, which is not thread-safe."""

import asyncio
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import ParamSpec, TypeVar

from scalable.client.consumer.message import BaseMessage
from scalable.client.fork import current_process, require_process
from scalable.client.transactions.work import TransactionWork

P = ParamSpec("P")
T = TypeVar("T")


class WorkerLoop:
    """The event loop of a running worker. Create it in that loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._thread_id = threading.get_ident()
        self._process = current_process()
        self.on_reserving: Callable[[Sequence[BaseMessage], TransactionWork], None] = lambda *_: None
        """Called in the loop when the application acknowledges a queue's messages in a transaction."""

    def call(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a function in the loop and return its result. Any thread may call this."""
        if threading.get_ident() == self._thread_id:
            return function(*args, **kwargs)
        return self._submit(partial(function, *args, **kwargs)).result()

    async def call_async(self, function: Callable[[], T]) -> T:
        """Like `call`, without blocking the caller's event loop."""
        if threading.get_ident() == self._thread_id:
            return function()
        return await asyncio.wrap_future(self._submit(function))

    def _submit(self, function: Callable[[], T]) -> Future[T]:
        require_process(self._process, "consumer")

        async def run() -> T:
            return function()

        return asyncio.run_coroutine_threadsafe(run(), self._loop)
