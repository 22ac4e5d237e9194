"""The lifecycle of a node's background tasks."""

import asyncio
from contextlib import suppress

import pytest

from scalable.node import runtime


async def test_node_stops_a_task_that_ignores_a_cancellation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runtime, "CANCEL_SECONDS", 0.01)
    node, started = runtime.Node(), asyncio.Event()

    async def ignore_one_cancellation() -> None:
        with suppress(asyncio.CancelledError):
            started.set()
            await asyncio.Future()
        await asyncio.Future()

    node._start_task("stubborn", ignore_one_cancellation)
    await started.wait()
    async with asyncio.timeout(60):
        await node.stop()
