"""How busy the nodes and the database are. See docs/design/health.md."""

from collections import deque
from dataclasses import dataclass
from typing import NamedTuple

from scalable.domain.stats import Rates

WINDOW_SECONDS = 5.0
BUSY_CPU_RATIO = 0.85
BUSY_LOOP_DELAY_MS = 100
RECENT_WINDOWS = 24
SATURATED_WINDOWS = 20
RECOVERED_WINDOWS = 12


@dataclass(frozen=True, slots=True)
class DatabaseRates:
    """Commits and bytes of write-ahead log per second. None means that the database does not tell."""

    commit_rate: float | None
    wal_byte_rate: float | None


class DatabaseCounters(NamedTuple):
    at_seconds: float
    commits: int | None
    wal_bytes: int | None

    def rates_since(self, earlier: "DatabaseCounters") -> DatabaseRates | None:
        """Return None if no time has passed or a counter was reset."""
        seconds = self.at_seconds - earlier.at_seconds
        commits = _subtract(self.commits, earlier.commits)
        wal_bytes = _subtract(self.wal_bytes, earlier.wal_bytes)
        if seconds <= 0 or (commits or 0) < 0 or (wal_bytes or 0) < 0:
            return None

        return DatabaseRates(
            commit_rate=None if commits is None else round(commits / seconds, 1),
            wal_byte_rate=None if wal_bytes is None else round(wal_bytes / seconds),
        )


def _subtract(later: int | None, earlier: int | None) -> int | None:
    return None if later is None or earlier is None else later - earlier


@dataclass(frozen=True, slots=True)
class NodeUsage:
    """What a node measured in its last window.

    Attributes:
        cpu_ratio: The CPU use as a fraction of one core.
        cpu_limit_cores: What the node can use: one core, or its control group's quota if that is lower.
            Version 0.4 does not report it.
    """

    cpu_ratio: float
    loop_delay_ms: float
    connections: int
    rates: Rates
    is_saturated: bool
    database: DatabaseRates | None
    is_disk_full: bool = False
    cpu_limit_cores: float | None = None

    @property
    def limit_ratio(self) -> float:
        """The CPU use as a fraction of the node's limit, or of one core if the limit is unknown."""
        return self.cpu_ratio / (self.cpu_limit_cores or 1)


class Saturation:
    """Tells lasting overload from a burst. It has two thresholds, so that it does not flap."""

    def __init__(self) -> None:
        self._busy: deque[bool] = deque(maxlen=RECENT_WINDOWS)
        self._is_saturated = False

    def update(self, *, limit_ratio: float, loop_delay_ms: float) -> bool:
        """Add a window, and return whether the node is saturated."""
        self._busy.append(limit_ratio >= BUSY_CPU_RATIO or loop_delay_ms >= BUSY_LOOP_DELAY_MS)
        busy = sum(self._busy)
        self._is_saturated = busy > RECOVERED_WINDOWS if self._is_saturated else busy >= SATURATED_WINDOWS
        return self._is_saturated


def describe_saturation(usage: NodeUsage) -> str:
    if usage.limit_ratio < BUSY_CPU_RATIO and usage.loop_delay_ms >= BUSY_LOOP_DELAY_MS:
        return (
            "Its clients wait although it uses less than a core."
            " Check its CPU limit and the other processes on its host."
        )
    return (
        "A node can use only about one core, so its clients wait. Send larger batches. Add a node if the load"
        " has several segments. One node serves each segment, and all classic Pulsar clients of a topic."
    )
