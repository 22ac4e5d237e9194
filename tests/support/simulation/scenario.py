"""The workload, the applications and the disturbances that a seed stands for."""

from dataclasses import dataclass
from math import exp, inf, log
from random import Random
from typing import Literal, Self, TypeVar

T = TypeVar("T")

Style = Literal["worker", "each", "count", "timer"]
"""A worker, or a consumer that acknowledges after each message, after a number of them or on a timer."""
Keys = Literal["few", "many", "skewed", "none"]
Event = Literal["join", "leave", "crash", "restart", "cut", "partition", "split", "merge", "evict", "seek"]

EVENTS: dict[Event, float] = {
    "join": 5,
    "leave": 2,
    "crash": 0.5,
    "restart": 1.5,
    "cut": 3,
    "partition": 0.6,
    "split": 4,
    "merge": 3,
    "evict": 0.7,
    "seek": 0.4,
}
STYLES: dict[Style, float] = {"worker": 5, "each": 2, "count": 1, "timer": 2}
KEYS: dict[Keys, float] = {"few": 3, "many": 3, "skewed": 3, "none": 1}


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """Times are virtual. Messages are published and `events` happen during the first `seconds`.

    Attributes:
        backlog: The fraction of the messages that is published before the first consumer starts.
        slowest_seconds: How long the handler takes for one of the messages.
        failing: The fraction of the keys that fail in a worker, until all others are finished.
        outage_seconds: When those keys recover at the latest, even if others are not finished.
        timeout_seconds: How much longer a retry takes if it fails.
        publish_rounds: At how many random times the other messages are published.
        retry_seconds: The delay that a failing handler asks for, or None for the default backoff.
        max_delay_seconds: For each frame, notification and service call.
        has_tight_bounds: Whether a few messages reach the limits that normally take thousands.
        backlog_changes: The number of splits and merges, in turn, that the backlog spans.
    """

    seed: int
    style: Style
    keys: Keys
    segments: int
    consumers: int
    concurrency: int
    messages: int
    backlog: float
    handler_seconds: float
    slowest_seconds: float
    commit_count: int
    commit_seconds: float
    failing: float
    retry_seconds: float | None
    max_delay_seconds: float
    has_tight_bounds: bool
    has_callbacks: bool
    seconds: float
    events: tuple[tuple[float, Event], ...]
    outage_seconds: float
    timeout_seconds: float
    publish_rounds: int = 8
    backlog_changes: int = 0

    @classmethod
    def draw(cls, seed: int) -> Self:
        random = Random(seed)

        def pick(weights: dict[T, float]) -> T:
            return random.choices(list(weights), list(weights.values()))[0]

        def scale(low: float, high: float) -> float:
            return round(exp(random.uniform(log(low), log(high))), 3)

        style, seconds = pick(STYLES), scale(2, 15)
        handler_seconds = scale(*pick({(0.001, 0.1): 1, (0.1, 3.0): 2}))
        times = [round(random.uniform(0, seconds), 3) for _ in range(random.randint(2, 5))]
        times += [round(random.choice(times) + scale(0.001, 1.5), 3) for _ in range(random.randint(0, 4))]
        return cls(
            seed=seed,
            style=style,
            keys=pick(KEYS),
            segments=pick({1: 3, 2: 2, 3: 1}),
            consumers=random.randint(1, 3),
            concurrency=pick({1: 1, 2: 1, 8: 1}),
            messages=min(random.randint(50, 150), round(40 / handler_seconds)),
            backlog=pick({0.0: 1, 0.3: 1, 0.8: 1}),
            handler_seconds=handler_seconds,
            slowest_seconds=pick({handler_seconds: 60, scale(2, 20): 39, 600.0: 1}),
            commit_count=random.randint(2, 20),
            commit_seconds=scale(0.5, 20),
            failing=pick({0.0: 2, 0.1: 2, 0.5: 1}) if style == "worker" else 0,
            retry_seconds=pick({None: 1, scale(1, 10): 1}),
            max_delay_seconds=pick({0.005: 1, 0.1: 1, 0.5: 2}),
            has_tight_bounds=random.random() < 0.3,
            seconds=seconds,
            events=tuple((at, pick(EVENTS)) for at in sorted(times)),
            has_callbacks=random.random() < 0.25,
            outage_seconds=pick({inf: 1, scale(1, seconds): 1}),
            timeout_seconds=pick({0.0: 1, scale(0.1, 3): 1}),
        )

    def draw_key(self, random: Random) -> str | None:
        numbers = {
            "few": random.randrange(5),
            "many": random.randrange(80),
            "skewed": int(40 ** random.random() ** 1.5),
        }
        return None if self.keys == "none" else f"k{self.seed % 100}-{numbers[self.keys]}"
