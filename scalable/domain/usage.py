"""How busy the nodes and the database are. See docs/design/health.md."""

from collections import defaultdict, deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal, NamedTuple

from scalable.domain.stats import Rates

WINDOW_SECONDS = 5.0
BUSY_CPU_RATIO = 0.85
BUSY_LOOP_DELAY_MS = 100
RECENT_WINDOWS = 24
SATURATED_WINDOWS = 20
RECOVERED_WINDOWS = 12
LOAD_WINDOWS = 8
MAIN_SOURCE_SHARE = 0.4

LoadSource = Literal["segments", "groups", "queues", "classic", "rest"]
"""The causes of a node's work. Only the work of `segments` moves to the node that a segment is placed on.

`groups` is the fixed cost of each append statement and each delivery to a stream consumer. The others are
the work for queue consumers, classic Pulsar clients, and messages over REST.
"""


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
        load_ratio: How much of its capacity the node has used recently. See `RecentWork`.
        main_source: The `LoadSource` of most of that work, if one stands out.
        pulsar_fault: Why the node's writes to Pulsar or its reads from Pulsar are failing.
    """

    cpu_ratio: float
    loop_delay_ms: float
    connections: int
    rates: Rates
    is_saturated: bool
    database: DatabaseRates | None
    is_disk_full: bool = False
    cpu_limit_cores: float | None = None
    load_ratio: float | None = None
    main_source: str | None = None
    pulsar_fault: str | None = None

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
        self._busy.append(_is_busy(limit_ratio, loop_delay_ms))

        busy_windows = sum(self._busy)
        if self._is_saturated:
            self._is_saturated = busy_windows > RECOVERED_WINDOWS
        else:
            self._is_saturated = busy_windows >= SATURATED_WINDOWS
        return self._is_saturated


def _is_busy(limit_ratio: float, loop_delay_ms: float) -> bool:
    return limit_ratio >= BUSY_CPU_RATIO or loop_delay_ms >= BUSY_LOOP_DELAY_MS


class RecentWork:
    """Tells a node that limits its clients from one that is only busy.

    A few producers can keep a node busy with small groups. Groups grow with the load, so that node can still
    take more, and a split would only halve its groups. The load therefore excludes the fixed cost of groups.
    """

    def __init__(self) -> None:
        self._loads: deque[float] = deque(maxlen=LOAD_WINDOWS)
        self._shares: deque[Mapping[LoadSource, float]] = deque(maxlen=LOAD_WINDOWS)

    def add(self, shares: Mapping[LoadSource, float], *, limit_ratio: float, loop_delay_ms: float) -> None:
        """Add a window. `shares` has each source's fraction of the window's CPU time."""
        used_ratio = 1.0 if _is_busy(limit_ratio, loop_delay_ms) else limit_ratio
        self._loads.append(used_ratio * (1 - shares.get("groups", 0)))
        self._shares.append(shares)

    @property
    def load_ratio(self) -> float | None:
        """The mean load, from 0 to 1. It is None while the node is too new to tell."""
        return round(sum(self._loads) / LOAD_WINDOWS, 3) if len(self._loads) == LOAD_WINDOWS else None

    @property
    def main_source(self) -> LoadSource | None:
        totals: defaultdict[LoadSource, float] = defaultdict(float)
        for shares in self._shares:
            for source, share in shares.items():
                totals[source] += share / len(self._shares)

        largest = max(totals, key=totals.__getitem__, default=None)
        return largest if largest and totals[largest] >= MAIN_SOURCE_SHARE else None


REMEDIES: Mapping[str | None, str] = {
    "segments": (
        "Most of its work is for producers and stream consumers. Send larger batches, or add a node."
        " Autoscaling spreads a busy topic over the nodes that have room."
    ),
    "groups": (
        "Most of its work is for many small commits and deliveries, which a split would not reduce."
        " Send, receive and acknowledge in batches. A new node helps if the work is for many topics."
    ),
    "queues": (
        "Most of its work is for queue consumers, which a split does not move. Connect some of them to other"
        " nodes, or receive and acknowledge in batches."
    ),
    "classic": (
        "Most of its work is for classic Pulsar clients, and one node serves all those of a topic even after"
        " a split. Send larger batches, divide the traffic among several topics, or use the SDK or Pulsar's"
        " V5 client."
    ),
    "rest": (
        "Most of its work is for messages over REST, which a split does not move. Put more messages in each"
        " request, spread the requests over several nodes, or use the SDK's producers and consumers."
    ),
}
GENERAL_REMEDY = (
    "Send larger batches. Add a node if the load has several segments. One node serves each segment, and all"
    " classic Pulsar clients of a topic."
)


def describe_saturation(usage: NodeUsage) -> str:
    """Return the effect of a node's saturation, and what will help."""
    if usage.limit_ratio < BUSY_CPU_RATIO and usage.loop_delay_ms >= BUSY_LOOP_DELAY_MS:
        return (
            "Its clients wait although it uses less CPU time than it may."
            " Check its CPU limit and the other processes on its host."
        )

    remedy = REMEDIES.get(usage.main_source, GENERAL_REMEDY)
    if usage.cpu_limit_cores and usage.cpu_limit_cores < 1:
        return (
            f"It has reached its CPU limit of {usage.cpu_limit_cores:.2g} cores, so its clients wait."
            f" Raise the limit to one core. {remedy}"
        )
    return f"A node can use only about one core, so its clients wait. {remedy}"
