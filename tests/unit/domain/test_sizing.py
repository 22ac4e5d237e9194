"""Simulated deployments that follow the suggested consumer count, without KEDA's stabilization."""

import random
from dataclasses import dataclass, field, replace
from itertools import groupby
from math import ceil, inf

import pytest

from scalable.domain.sizing import BEHIND_MS, Consumption, Sizing, update_sizing
from scalable.domain.subscriptions.blocked_keys import PendingCounts
from scalable.domain.suggestions import ConsumerLimits, suggest

STEP_SECONDS = 10
SATURATED = Consumption(
    consumers=2,
    behind=2,
    is_divisible=True,
    backlog=50_000,
    lag_ms=60_000,
    ack_rate=100,
    msg_rate_in=500,
    threshold_ms=30_000,
)


@dataclass
class Deployment:
    """Consumers share `backlog`. Only one of them can work on `key_backlog`.

    After a change of the count, the consumers lose `rebalance_seconds` to the handover.
    """

    seed: int
    start_steps: int
    rebalance_seconds: int = 0
    consumers: int = 1
    backlog: float = 0
    key_backlog: float = 0
    lost_seconds: int = 0
    sizing: Sizing = field(default_factory=Sizing)
    highest_lag_ms: float = 0

    def run(self, rate, *, capacity=50, key_rate=0, is_stuck=False, shared_limit=inf, steps=360, **facts):
        """Run for an hour, and return the successive consumer counts."""
        noise, counts = random.Random(self.seed), [self.consumers] * (1 + self.start_steps)
        for _ in range(steps):
            working, self.consumers = self.consumers, counts[-1 - self.start_steps]
            lost_seconds = min(self.lost_seconds, STEP_SECONDS)
            self.lost_seconds = (
                self.rebalance_seconds if working != self.consumers else self.lost_seconds - lost_seconds
            )

            arrived = rate * STEP_SECONDS * noise.uniform(0.93, 1.07)
            each = min(capacity, shared_limit / max(1, working)) * noise.uniform(0.93, 1.07)
            each *= STEP_SECONDS - lost_seconds
            self.backlog += arrived
            self.key_backlog += key_rate * STEP_SECONDS
            of_key = 0 if is_stuck else min(self.key_backlog, each)
            of_others = min(self.backlog, working * each - of_key)
            self.backlog, self.key_backlog = self.backlog - of_others, self.key_backlog - of_key

            lag_ms, key_lag_ms = 1000 * self.backlog / (rate or 1), 1000 * self.key_backlog / (key_rate or 1)
            self.highest_lag_ms = max(self.highest_lag_ms, lag_ms)
            in_progress = ceil((of_key + of_others) / each) if each else 0
            measured = Consumption(
                consumers=self.consumers,
                behind=working if lag_ms >= BEHIND_MS else int(key_lag_ms >= BEHIND_MS),
                is_divisible=lag_ms >= BEHIND_MS or (working == 1 and not is_stuck),
                backlog=round(self.backlog + self.key_backlog) + in_progress,
                lag_ms=round(max(lag_ms, key_lag_ms)),
                ack_rate=(of_key + of_others) / STEP_SECONDS,
                msg_rate_in=arrived / STEP_SECONDS + key_rate,
                has_hot_key=key_lag_ms >= 30_000 and not is_stuck,
                **{"threshold_ms": 30_000, **facts},
            )
            self.sizing = update_sizing(self.sizing, measured, elapsed_ms=STEP_SECONDS * 1000)
            # Like a rollout, it finishes one change before it starts the next.
            counts.append(max(1, self.sizing.needed) if counts[-1] == self.consumers else counts[-1])
        return [count for count, _ in groupby(counts)]


@pytest.fixture(
    params=[(1, 0), (2, 2), (3, 9), (4, 2, 15)],
    ids=["instant start", "20 s start", "90 s start", "15 s rebalance"],
)
def deployment(request: pytest.FixtureRequest) -> Deployment:
    return Deployment(*request.param)


def final_count(counts: list[int]) -> int:
    """Check that the count never rises again after it has fallen."""
    peak = counts.index(max(counts))
    assert counts == sorted(counts[:peak]) + sorted(counts[peak:], reverse=True)
    return counts[-1]


# When consumers help


def test_deployment_catches_up_in_one_step_and_later_shrinks(deployment: Deployment) -> None:
    counts = deployment.run(500)
    assert 11 <= final_count(counts) <= counts[1] + 2 <= max(counts) + 2 <= 20
    assert deployment.backlog < 500
    assert final_count(deployment.run(100)) == 3
    assert deployment.run(0) == [3, 1]


def test_deployment_follows_a_handler_that_becomes_slower(deployment: Deployment) -> None:
    deployment.run(200)
    assert 21 <= final_count(deployment.run(200, capacity=10)) <= 27
    assert deployment.backlog < 200


def test_deployment_shrinks_when_a_slow_handler_recovers(deployment: Deployment) -> None:
    assert deployment.run(400, capacity=10)[-1] >= 40
    assert 9 <= final_count(deployment.run(400)) <= 12
    assert deployment.backlog < 400


@pytest.mark.parametrize("threshold_ms", [18_000, 30_000, 300_000])
def test_slow_rise_stays_below_the_lag_threshold(threshold_ms: int) -> None:
    deployment = Deployment(seed=1, start_steps=2)
    for rate in range(40, 1_000, 10):
        deployment.run(rate, steps=12, threshold_ms=threshold_ms)
    assert threshold_ms / 6 < deployment.highest_lag_ms < threshold_ms
    assert 19 <= deployment.consumers <= 26


def test_backlog_without_consumers_gets_cleared(deployment: Deployment) -> None:
    deployment.consumers, deployment.backlog = 0, 100_000
    counts = deployment.run(0)
    assert (counts[:2], final_count(counts), deployment.backlog) == ([0, 1], 1, 0)
    assert max(counts) >= 7


def test_handler_that_takes_longer_than_a_measurement_is_sized_by_its_mean_rate() -> None:
    sizing = Sizing(consumers=1)
    for step in range(1, 13):  # A message arrives every 10 seconds, and takes 60.
        backlog = step - step // 6
        measured = replace(SATURATED, consumers=1, behind=1, backlog=backlog, lag_ms=backlog * 10_000)
        measured = replace(measured, ack_rate=0 if step % 6 else 0.1, msg_rate_in=0.1)
        sizing = update_sizing(sizing, measured, elapsed_ms=10_000)
    assert 7 <= sizing.needed <= 11


# When they do not


def follow_timed_batches(period_seconds: float, consumers: int, *, is_in_step: bool) -> list[int]:
    """Run consumers that keep up with a changing load, and acknowledge on timers. Return their counts."""
    noise = random.Random(consumers)
    offsets = [0.0 if is_in_step else noise.uniform(0, period_seconds) for _ in range(100)]
    sizing, counts, backlog = Sizing(), [consumers], 0.0
    for now in range(STEP_SECONDS, 7_200, STEP_SECONDS):
        rate = 100 + 50 * abs(now % 2_400 - 1_200) / 1_200
        ages = [min(now, (now - offset) % period_seconds) for offset in offsets[: counts[-1]]]
        has_acknowledged = min(ages) < STEP_SECONDS
        waiting = rate * sum(ages) / len(ages)
        measured = Consumption(
            consumers=len(ages),
            behind=len(ages),  # As in a queue.
            is_divisible=True,
            backlog=round(waiting),
            lag_ms=round(1000 * max(ages)),
            ack_rate=max(0, rate + (backlog - waiting) / STEP_SECONDS) if has_acknowledged else 0,
            msg_rate_in=rate,
            threshold_ms=30_000,
        )
        backlog = waiting
        sizing = update_sizing(sizing, measured, elapsed_ms=STEP_SECONDS * 1000)
        counts.append(max(counts[-1], sizing.needed))
    return [count for count, _ in groupby(counts)]


@pytest.mark.parametrize("period_seconds", [3, 6.1, 9, 9.9, 15, 20.2, 28])
@pytest.mark.parametrize("consumers", [1, 2, 4, 16])
def test_consumers_that_acknowledge_in_timed_batches_get_no_company(period_seconds, consumers) -> None:
    assert follow_timed_batches(period_seconds, consumers, is_in_step=True) == [consumers]

    # Long timers that are out of step look like a backlog at first.
    steps = len(follow_timed_batches(period_seconds, consumers, is_in_step=False)) - 1
    assert steps <= (period_seconds > STEP_SECONDS)


@pytest.mark.parametrize(("rate", "needed"), [(0, 3), (200, 7)])
def test_consumers_that_a_hot_key_leaves_idle_are_removed(
    deployment: Deployment, rate: int, needed: int
) -> None:
    deployment.run(rate, key_rate=500, steps=60)
    assert max(deployment.run(rate, key_rate=500)) <= needed + 1
    assert deployment.backlog <= 15 * rate


def test_known_hot_key_gets_one_more_consumer_for_the_other_keys(deployment: Deployment) -> None:
    deployment.key_backlog = 20_000
    assert deployment.run(0, key_rate=500) == [1, 2]


def test_stuck_key_neither_adds_consumers_nor_hides_a_change_of_load(deployment: Deployment) -> None:
    assert deployment.run(30, key_rate=5, is_stuck=True) == [1]
    assert deployment.sizing.reason == "few_keys"
    assert 11 <= final_count(deployment.run(500, key_rate=5, is_stuck=True)) <= 14
    assert final_count(deployment.run(0, key_rate=5, is_stuck=True)) == 2


def test_consumers_that_acknowledge_nothing_stay_as_they_are(deployment: Deployment) -> None:
    count = deployment.run(200)[-1]
    assert deployment.run(200, capacity=0) == [count]
    assert deployment.sizing.reason == "not_acknowledging"


@pytest.mark.parametrize("lost_seconds", [6, 9, 14, 19])
def test_rebalance_adds_no_consumers(lost_seconds: int) -> None:
    deployment = Deployment(seed=1, start_steps=0, consumers=4)
    assert deployment.run(150, steps=30) == [4]
    deployment.lost_seconds = lost_seconds
    assert deployment.run(150, steps=30) == [4]


@pytest.mark.parametrize("consumers", [1, 4, 12])
def test_consumers_that_wait_for_one_database_are_taken_back(deployment: Deployment, consumers: int) -> None:
    deployment.consumers, limit = consumers, consumers * 45
    counts = deployment.run(2 * limit, shared_limit=limit, steps=350)
    assert deployment.sizing.reason == "no_gain"
    assert consumers <= final_count(counts) <= 1.5 * consumers + 1 <= max(counts) <= 4 * consumers

    deployment.run(2 * limit, steps=2_000)  # The database has been enlarged.
    assert deployment.backlog < 2 * limit


@pytest.mark.parametrize("consumers", [1, 4, 12])
def test_consumers_return_soon_after_their_database_recovers(deployment: Deployment, consumers: int) -> None:
    deployment.consumers, limit = consumers, consumers * 50
    deployment.run(2 * limit, shared_limit=limit, steps=60)
    assert deployment.sizing.reason == "no_gain"

    deployment.run(2 * limit, steps=120)
    assert deployment.backlog < 2 * limit


def test_consumers_return_if_the_handler_only_became_slower_while_they_started() -> None:
    deployment = Deployment(seed=1, start_steps=0, consumers=4)
    while deployment.sizing.reason != "falling_behind":
        deployment.run(350, steps=1)
    deployment.consumers = deployment.sizing.needed
    deployment.run(350, capacity=200 / deployment.consumers, steps=120)
    assert deployment.backlog < 350


def test_consumers_return_if_the_handler_keeps_getting_slower(deployment: Deployment) -> None:
    deployment.run(150)
    for step in range(30):
        deployment.run(150, capacity=50 / (1 + step / 2), steps=1)
    deployment.run(150, capacity=3.2, steps=120)
    assert deployment.backlog < 150


@pytest.mark.parametrize("hold", ["node_saturated", "rate_limit", "failing_keys"])
def test_nothing_is_added_while_something_else_holds_the_rate(deployment: Deployment, hold: str) -> None:
    count = deployment.run(200)[-1]
    capacity = deployment.sizing.consumer_capacity
    assert deployment.run(200, shared_limit=13, steps=30, held_by=hold) == [count]
    assert (deployment.sizing.reason, deployment.sizing.consumer_capacity) == (hold, capacity)

    deployment.run(200)
    assert deployment.backlog < 200


@pytest.mark.parametrize("consumers", [0, 2, 8])
def test_pause_changes_neither_the_suggestion_nor_the_capacity(consumers: int) -> None:
    measured = replace(SATURATED, consumers=consumers, behind=consumers, ack_rate=1, held_by="paused")
    before = Sizing(needed=3, consumer_capacity=50, consumers=consumers, steady_ms=60_000)
    sizing = update_sizing(before, measured, elapsed_ms=10_000)
    assert (sizing.needed, sizing.consumer_capacity) == (3, 50)


def test_seek_is_not_taken_for_the_work_of_consumers() -> None:
    before = Sizing(needed=2, consumer_capacity=400, consumers=2, steady_ms=60_000)
    sizing = update_sizing(before, replace(SATURATED, has_seek=True), elapsed_ms=10_000)
    assert (sizing.needed, sizing.consumer_capacity) == (2, 400)


@pytest.mark.parametrize(("failing_keys", "is_outage"), [(9, False), (20, False), (500, True)])
def test_only_many_failing_keys_are_an_outage(failing_keys: int, is_outage: bool) -> None:
    assert PendingCounts(1_000, failing_keys, failing_keys).is_outage(100) == is_outage


# Limits


def test_idle_subscription_needs_nobody_and_its_state_comes_to_rest(deployment: Deployment) -> None:
    deployment.run(200)
    deployment.run(0, steps=5)
    assert deployment.sizing.needed > 0

    deployment.run(0)
    resting = deployment.sizing
    deployment.run(0)
    assert (deployment.sizing, resting.needed, resting.reason) == (resting, 0, "idle")


@pytest.mark.parametrize(
    ("needed", "need", "limits", "expected"),
    [
        (0, "idle", ConsumerLimits(), (1, "idle")),
        (0, "idle", ConsumerLimits(minimum=0), (0, "idle")),
        (0, "idle", ConsumerLimits(minimum=0, scheduled=1), (1, "window")),
        (2, "keeping_up", ConsumerLimits(minimum=3, scheduled=2), (3, "minimum")),
        (9, "falling_behind", ConsumerLimits(minimum=3, scheduled=8), (9, "falling_behind")),
        (9, "falling_behind", ConsumerLimits(maximum=4), (4, "maximum")),
        (1, "keeping_up", ConsumerLimits(minimum=6, maximum=4, scheduled=8), (4, "maximum")),
    ],
)
def test_limits_and_windows_give_their_reason(needed, need, limits, expected) -> None:
    suggestion = suggest(needed, need, limits)
    assert (suggestion.consumers, suggestion.reason) == expected
    assert suggestion.for_standby().consumers == 0
