"""Stream processing jobs, which hold a subscription without connecting a consumer."""

from typing import Literal, NamedTuple

Engine = Literal["spark", "flink", "beam"]

RUNNING_SECONDS = 60
"""A job counts as running for this long after it has renewed its hold."""
MAX_INTERVAL_MS = 24 * 3_600_000
INTERVALS_BEHIND = 2
"""A message waits one interval to be read, and another until the job releases it."""


class StreamJob(NamedTuple):
    """`interval_ms` is the time between the job's triggers or checkpoints.

    A scheduled job is `finished` between its runs. Only its scheduler knows when the next one is due, so it
    is allowed the longest interval.
    """

    engine: Engine
    seen_at_ms: int
    interval_ms: int
    state: Literal["running", "finished", "stopped"]

    @property
    def expected_lag_ms(self) -> int:
        intervals_ms = {"running": self.interval_ms, "finished": MAX_INTERVAL_MS, "stopped": 0}
        return INTERVALS_BEHIND * intervals_ms[self.state]
