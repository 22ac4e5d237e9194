"""Count this node's traffic per topic for the stats history."""

import asyncio
from collections import defaultdict
from collections.abc import Callable

from scalable.domain.stats import STEP_MS, Traffic
from scalable.node.executor import Call
from scalable.services.stats.collector import record_traffic


class TrafficReporter:
    """Holds the counts since the last report, by incarnation. Not thread-safe."""

    def __init__(self, clock_ms: Callable[[], int]) -> None:
        self.counts: defaultdict[int, Traffic] = defaultdict(Traffic)
        self._clock_ms = clock_ms

    async def run(self, call: Call) -> None:
        """Report at the end of every step, until cancelled."""
        while True:
            now_ms = self._clock_ms()
            await asyncio.sleep((STEP_MS - now_ms % STEP_MS) / 1000)
            await self.report(call, at_ms=now_ms)

    async def report(self, call: Call, *, at_ms: int | None = None) -> None:
        """Store the counts. A failed report is not retried, because it may have been committed."""
        counts, self.counts = self.counts, defaultdict(Traffic)
        if counts:
            await call(record_traffic, traffic=counts, at_ms=at_ms or self._clock_ms())
