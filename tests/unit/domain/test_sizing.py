"""A simulated deployment that follows the suggested consumer count, without KEDA's stabilization."""

import random
from dataclasses import dataclass, field
from itertools import groupby

import pytest

from scalable.domain.sizing import BEHIND_MS, Consumption, Sizing, update_sizing
from scalable.domain.subscriptions.blocked_keys import PendingCounts

STEP_SECONDS = 10


@dataclass
class Deployment:
    """Consumers share `backlog`. Only one of them can work on `key_backlog`."""

    seed: int
    start_steps: int
    consumers: int = 1
    backlog: float = 0
    key_backlog: float = 0
    sizing: Sizing = field(default_factory=Sizing)

    def run(
        self, rate: float, *, capacity: float = 50, key_rate: float = 0, is_stuck: bool = False
    ) -> list[int]:
        """Run for an hour, and return the successive consumer counts."""
        noise, counts = random.Random(self.seed), [self.consumers] * (1 + self.start_steps)
        for _ in range(360):
            working, self.consumers = self.consumers, counts[-1 - self.start_steps]
            arrived, each = (value * STEP_SECONDS * noise.uniform(0.93, 1.07) for value in (rate, capacity))
            self.backlog += arrived
            self.key_backlog += key_rate * STEP_SECONDS
            of_key = 0 if is_stuck else min(self.key_backlog, each)
            of_others = min(self.backlog, working * each - of_key)
            self.backlog, self.key_backlog = self.backlog - of_others, self.key_backlog - of_key
            lag_ms, key_lag_ms = 1000 * self.backlog / (rate or 1), 1000 * self.key_backlog / (key_rate or 1)
            measured = Consumption(
                consumers=self.consumers,
                behind=working if lag_ms >= BEHIND_MS else int(key_lag_ms >= BEHIND_MS),
                is_divisible=lag_ms >= BEHIND_MS or (working == 1 and not is_stuck),
                backlog=round(self.backlog + self.key_backlog),
                lag_ms=round(max(lag_ms, key_lag_ms)),
                ack_rate=(of_key + of_others) / STEP_SECONDS,
                msg_rate_in=arrived / STEP_SECONDS + key_rate,
            )
            self.sizing = update_sizing(self.sizing, measured, elapsed_ms=STEP_SECONDS * 1000)
            # Like a rollout, it finishes one change before it starts the next.
            counts.append(self.sizing.suggested_consumers if counts[-1] == self.consumers else counts[-1])
        return [count for count, _ in groupby(counts)]


@pytest.fixture(params=[(1, 0), (2, 2), (3, 9)], ids=["instant start", "20 s start", "90 s start"])
def deployment(request: pytest.FixtureRequest) -> Deployment:
    return Deployment(*request.param)


def final_count(counts: list[int]) -> int:
    """Check that the count never rises again after it has fallen."""
    peak = counts.index(max(counts))
    assert counts == sorted(counts[:peak]) + sorted(counts[peak:], reverse=True)
    return counts[-1]


def test_deployment_catches_up_in_one_step_and_later_shrinks(deployment: Deployment) -> None:
    counts = deployment.run(500)
    assert 11 <= final_count(counts) <= counts[1] <= max(counts) <= 18
    assert deployment.backlog < 500
    assert final_count(deployment.run(100)) == 3
    assert deployment.run(0) == [3, 1]


def test_deployment_follows_a_handler_that_becomes_slower(deployment: Deployment) -> None:
    deployment.run(200)
    assert 21 <= final_count(deployment.run(200, capacity=10)) <= 26
    assert deployment.backlog < 200


@pytest.mark.parametrize(("rate", "needed"), [(0, 3), (200, 7)])
def test_consumers_that_a_hot_key_leaves_idle_are_removed(
    deployment: Deployment, rate: int, needed: int
) -> None:
    assert final_count(deployment.run(rate, key_rate=500)) == needed
    assert deployment.backlog <= rate


def test_stuck_key_neither_adds_consumers_nor_hides_a_change_of_load(deployment: Deployment) -> None:
    assert deployment.run(30, key_rate=5, is_stuck=True) == [1]
    assert 11 <= final_count(deployment.run(500, key_rate=5, is_stuck=True)) <= 14
    assert final_count(deployment.run(0, key_rate=5, is_stuck=True)) == 2


def test_backlog_without_consumers_gets_cleared(deployment: Deployment) -> None:
    deployment.consumers, deployment.backlog = 0, 100_000
    counts = deployment.run(0)
    assert (counts[:2], final_count(counts), deployment.backlog) == ([0, 1], 1, 0)
    assert max(counts) >= 7


def test_consumers_that_acknowledge_nothing_stay_as_they_are(deployment: Deployment) -> None:
    count = deployment.run(200)[-1]
    assert deployment.run(200, capacity=0) == [count]


@pytest.mark.parametrize("consumers", [0, 2, 8])
def test_pause_changes_neither_the_suggestion_nor_the_capacity(consumers: int) -> None:
    measured = Consumption(
        consumers=consumers,
        behind=consumers,
        is_divisible=True,
        backlog=50_000,
        lag_ms=60_000,
        ack_rate=1,
        msg_rate_in=500,
        is_paused=True,
    )
    sizing = update_sizing(Sizing(3, 50, consumers, 60_000), measured, elapsed_ms=10_000)
    assert (sizing.suggested_consumers, sizing.consumer_capacity) == (3, 50)


@pytest.mark.parametrize(("failing_keys", "grows"), [(9, True), (20, True), (500, False)])
def test_only_an_outage_keeps_saturated_consumers_from_growing(failing_keys: int, grows: bool) -> None:
    is_outage = PendingCounts(1_000, failing_keys, failing_keys).is_outage(100)
    measured = Consumption(
        consumers=2,
        behind=2,
        is_divisible=True,
        backlog=50_000,
        lag_ms=60_000,
        ack_rate=100,
        msg_rate_in=500,
        is_outage=is_outage,
    )
    assert (update_sizing(Sizing(), measured, elapsed_ms=10_000).suggested_consumers > 2) == grows
