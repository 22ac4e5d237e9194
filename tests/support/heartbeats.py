"""Stand in for a process that keeps reporting. A single report from the future would be a problem."""

import asyncio
import time
from collections.abc import Callable

from tests.support.ws.peers import run_sync


class Repeat:
    """Calls each function at once, and then every second until `stop`."""

    def __init__(self) -> None:
        self._tasks: list[asyncio.Task[None]] = []
        self._is_stopping = False

    async def __call__(self, report: Callable[[], object]) -> None:
        async def continue_reporting() -> None:
            while not self._is_stopping:
                await run_sync(report)
                await asyncio.sleep(1)

        await run_sync(report)
        self._tasks.append(asyncio.create_task(continue_reporting()))

    async def stop(self) -> None:
        self._is_stopping = True
        await asyncio.gather(*self._tasks)


def report_as_spark() -> None:
    from scalable.services.load import advance_watermark  # needs Django to be set up

    advance_watermark(reporter="spark", watermark_ms=time.time_ns() // 1_000_000)
