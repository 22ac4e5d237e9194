"""A closed loop of a load, its consumers and a rule that scales them, simulated second by second."""

import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import ceil
from typing import NamedTuple

from scalable.domain.sizing import BEHIND_MS, Consumption, Sizing, update_sizing
from scalable.domain.stats import LAGGING_MS, RATE_WINDOW_MS, STEP_MS

CONSUMER_RATE = 20
START_SECONDS = 20
MAX_CONSUMERS = 64
STEP_SECONDS = STEP_MS // 1000
TOLERANCE = 0.1
"""Kubernetes leaves the count alone while a metric is this close to its target."""


class Reading(NamedTuple):
    """What a rule can know after one step. `busy` is the fraction of the time that the consumers worked."""

    consumers: int
    backlog: float
    lag_seconds: int
    ack_rate: float
    rate_in: float
    busy: float


Decide = Callable[[Reading], int]


class Rule(NamedTuple):
    """`start` returns a function with a fresh state. The count follows its highest wish of `down_seconds`."""

    start: Callable[[], Decide]
    down_seconds: int


class Outcome(NamedTuple):
    """`hours_ratio` compares the consumer-hours with those of a scaler that is always exactly right."""

    late_minutes: float
    hours_ratio: float
    changes: int


# Rules


def follow_suggestion() -> Decide:
    """The server's rule. Like the server, it knows the incoming rate only as a mean that is one step old."""
    sizing = Sizing()
    rates_in: deque[float] = deque(maxlen=RATE_WINDOW_MS // STEP_MS)

    def decide(reading: Reading) -> int:
        nonlocal sizing
        lag_ms = reading.lag_seconds * 1000
        in_progress = ceil(reading.ack_rate / CONSUMER_RATE)
        measured = Consumption(
            consumers=reading.consumers,
            behind=reading.consumers if lag_ms >= BEHIND_MS else 0,
            is_divisible=True,
            backlog=int(reading.backlog) + in_progress,
            lag_ms=lag_ms,
            ack_rate=reading.ack_rate,
            msg_rate_in=sum(rates_in) / len(rates_in) if rates_in else 0,
            threshold_ms=LAGGING_MS,
        )
        rates_in.append(reading.rate_in)
        sizing = update_sizing(sizing, measured, elapsed_ms=STEP_MS)
        return sizing.needed if abs(sizing.needed / reading.consumers - 1) > TOLERANCE else reading.consumers

    return decide


def follow_backlog(target: int) -> Decide:
    """KEDA's Kafka and Pulsar triggers, which aim at a backlog for each replica."""
    return lambda reading: _scale(reading.consumers, reading.backlog / reading.consumers / target)


def follow_cpu(target: float) -> Decide:
    """Kubernetes's autoscaler on CPU, for handlers that never wait."""
    return lambda reading: _scale(reading.consumers, reading.busy / target)


def _scale(consumers: int, ratio: float) -> int:
    return consumers if abs(ratio - 1) <= TOLERANCE else ceil(consumers * ratio)


def follow_busy_time(target: float = 0.85, catch_up_seconds: int = 60) -> Decide:
    """The idea of Flink's autoscaler, which measures the capacity per busy second."""
    capacity = 0.0

    def decide(reading: Reading) -> int:
        nonlocal capacity
        if reading.ack_rate and reading.busy:
            observed = reading.ack_rate / (reading.consumers * reading.busy)
            capacity = 0.8 * capacity + 0.2 * observed if capacity else observed
        if not capacity:
            return reading.consumers

        needed = (reading.rate_in + reading.backlog / catch_up_seconds) / capacity
        is_close = target - 0.15 <= needed / reading.consumers <= target + 0.1
        return reading.consumers if is_close else ceil(needed / target)

    return decide


# The loop


@dataclass(slots=True)
class _Arrival:
    second: int
    messages: float


class _Backlog:
    """Messages that are handled in the order of their arrival."""

    def __init__(self) -> None:
        self._arrivals: deque[_Arrival] = deque()
        self.messages = 0.0

    def add(self, second: int, messages: float) -> None:
        self._arrivals.append(_Arrival(second, messages))
        self.messages += messages

    def handle(self, most: float) -> float:
        """Remove up to `most` messages, and return their number."""
        room = most
        while self._arrivals and self._arrivals[0].messages <= room:
            room -= self._arrivals.popleft().messages
        if self._arrivals:
            self._arrivals[0].messages -= room
            room = 0

        self.messages = max(0, self.messages - (most - room))
        return most - room

    def find_lag_seconds(self, now: int) -> int:
        return now - self._arrivals[0].second if self._arrivals else 0


class _Deployment:
    """Scales up at once, and down to the highest recent wish. Consumers cost from the moment they start."""

    def __init__(self, consumers: int, down_seconds: int) -> None:
        self.running = consumers
        self.changes = 0
        self._ready_at: list[int] = []
        self._wishes: deque[int] = deque(maxlen=down_seconds // STEP_SECONDS + 1)

    @property
    def size(self) -> int:
        return self.running + len(self._ready_at)

    def finish_starts(self, now: int) -> None:
        while self._ready_at and self._ready_at[0] <= now:
            del self._ready_at[0]
            self.running += 1

    def follow(self, wish: int, now: int) -> None:
        self._wishes.append(max(1, min(wish, MAX_CONSUMERS)))
        wanted = min(max(self.size, self._wishes[-1]), max(self._wishes))
        self.changes += wanted != self.size

        self._ready_at += [now + START_SECONDS] * (wanted - self.size)
        self.running = min(self.running, wanted)
        del self._ready_at[wanted - self.running :]


def simulate(rates: Sequence[float], rule: Rule) -> Outcome:
    """Run a load, given as messages in each second."""
    decide = rule.start()
    noise = random.Random(1)
    backlog = _Backlog()
    deployment = _Deployment(max(1, ceil(rates[0] / CONSUMER_RATE / 0.8)), rule.down_seconds)

    late_seconds = consumer_seconds = 0
    arrived = handled = offered = 0.0
    for now, rate in enumerate(rates):
        deployment.finish_starts(now)
        backlog.add(now, rate)
        arrived += rate
        offered += deployment.running * CONSUMER_RATE
        handled += backlog.handle(deployment.running * CONSUMER_RATE)

        lag_seconds = backlog.find_lag_seconds(now)
        late_seconds += lag_seconds * 1000 >= LAGGING_MS
        consumer_seconds += deployment.size

        if (now + 1) % STEP_SECONDS == 0:
            busy = min(1, handled / offered * noise.uniform(0.9, 1.1))
            ack_rate, rate_in = handled / STEP_SECONDS, arrived / STEP_SECONDS
            reading = Reading(deployment.running, backlog.messages, lag_seconds, ack_rate, rate_in, busy)
            deployment.follow(decide(reading), now)
            arrived = handled = offered = 0

    ideal_seconds = sum(max(1, ceil(rate / CONSUMER_RATE)) for rate in rates)
    return Outcome(late_seconds / 60, consumer_seconds / ideal_seconds, deployment.changes)
