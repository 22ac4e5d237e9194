"""The number of consumers that a subscription needs.

The rule adds consumers long before the lag becomes a problem, so it has to tell slow consumers from others
that only look slow. A lag is not enough: the consumers must also be *saturated*, which means that most
of them are behind, and that more is waiting than they have just acknowledged. An application that
acknowledges on a timer clears nearly all of its backlog at once, and so is not saturated.

What the measurements cannot show in advance, the rule finds out by trying. An `Episode` remembers the rate
before consumers were added. If they do not raise it, they are taken back. If the rate then falls,
they did help.

Consumers that keep up do not show how much more they could handle, and a handler that was slow for a while
leaves a low estimate behind. But the backlog includes the messages that are being handled. If it stays below
the number of consumers, some of them are always idle, and the others handle the whole rate.

Rates are in messages per second. `scalable.domain.suggestions` applies the minimum and the maximum.
"""

from dataclasses import dataclass
from math import ceil, floor
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

TARGET_UTILIZATION = 0.8
CATCH_UP_SECONDS = 300
TRIGGER_SHARE = 1 / 6
"""Consumers are added from this fraction of the lag threshold, which leaves the rest for their start."""
MIN_TRIGGER_MS = 1_000
BEHIND_MS = 5_000
"""A consumer is behind if one of its messages has waited this long, or as long as a shorter trigger."""
SATURATED_SHARE = 0.75
"""More consumers help only if this fraction of the present ones is behind."""
MAX_ADDED = 16
"""A suggestion at most doubles the consumers, or adds this many."""
SETTLE_MS = 60_000
"""How long the consumer count must be constant before fewer are suggested, and how long idle before none."""
REST_MS = 30_000
"""A longer time between two measurements means that the topic was left out because it was idle."""
CHURN_SHARE = 0.1
"""A smaller change of the count does not disturb a measurement."""
DROP_RATIO = 0.8
"""A rate below this fraction of the known capacity counts only if the next measurement confirms it."""
BACKLOG_MARGIN = 1.1
"""The backlog of saturated consumers is at least this multiple of what they have just acknowledged."""
MIN_BUSY_SHARE = 0.6
"""Measurements can miss short bursts, so at least this fraction of the consumers counts as busy."""
BUSY_DECAY_MS = 600_000
"""How long it would take until the consumers that were once busy are all forgotten."""

TRIAL_MS = 40_000
"""How long added consumers have to take over their keys and raise the rate."""
TRIAL_RATIO = 1.2
"""The effect of a smaller increase of the count is lost in the noise."""
SURE_GAIN_RATIO = 1.5
"""A rate that has risen this much is a gain, however many consumers were added."""
RECOVERY_RATIO = 1.15
"""A rate that rises this much by itself shows that what held it has changed."""
SPARE_RATIO = 1.3
"""This multiple of the useful consumers stays after a trial without a gain, so that a recovery can show."""
RETRY_MS = 3_600_000
"""How long after a trial without a gain the next one starts."""
WORSE_LAG_RATIO = 1.5
"""Below the threshold, a second step needs this multiple of the lag that caused the first."""
CALM_MS = 30_000
"""An episode ends when the lag has been below the trigger for this long."""

Hold = Literal["paused", "node_saturated", "rate_limit", "failing_keys"]
"""Something other than the consumers that holds their rate down."""
Need = Literal[
    Hold,
    "idle",
    "waiting",
    "settling",
    "keeping_up",
    "spare_capacity",
    "falling_behind",
    "catching_up",
    "few_keys",
    "not_acknowledging",
    "no_gain",
]
"""Why a subscription needs the number of consumers that it does."""


class Throughput(Struct, frozen=True):
    """The rate that a number of saturated consumers have reached."""

    consumers: int
    rate: float

    def is_beaten_by(self, larger: Throughput) -> bool:
        """Return whether the further consumers of `larger` have done at least half of their share."""
        expected_ratio = min((1 + larger.consumers / self.consumers) / 2, SURE_GAIN_RATIO)
        return larger.rate >= self.rate * expected_ratio

    def is_comparable_to(self, larger: Throughput) -> bool:
        return larger.consumers >= self.consumers * TRIAL_RATIO


class Episode(Struct, frozen=True, omit_defaults=True):
    """What has been tried since the consumers became saturated.

    Attributes:
        baseline: The throughput that more consumers have to beat.
        step_consumers: The count at which more were last suggested, and `step_lag_ms` the lag at that time.
        failed: The throughput of a larger count that did not beat the baseline, `failed_ms` ago.
    """

    baseline: Throughput
    step_consumers: int = 0
    step_lag_ms: int = 0
    failed: Throughput | None = None
    failed_ms: int = 0


class Sizing(Struct, frozen=True, omit_defaults=True):
    """What the measurements so far have shown. The times stop growing, so that an idle state stays the same.

    Attributes:
        consumer_capacity: The rate that one consumer can handle, or 0 if that is unknown.
        steady_ms: For how long there have been about `consumers`, and nothing has disturbed them.
        idle_ms: For how long no message has been due or acknowledged.
        silent_ms: For how long messages have waited without an acknowledgement of the present consumers.
        calm_ms: For how long the lag has been below the trigger.
        saturated_rate: The recent mean rate of the present consumers, or 0 unless they are saturated.
        busy_share: The largest fraction of the present consumers that has recently had a message to work on.
    """

    needed: int = 1
    reason: Need = "settling"
    consumer_capacity: float = 0
    consumers: int = 0
    backlog: int = 0
    steady_ms: int = 0
    idle_ms: int = 0
    silent_ms: int = 0
    calm_ms: int = 0
    saturated_rate: float = 0
    busy_share: float = 1
    episode: Episode | None = None

    def conclude(self, needed: int, reason: Need) -> Sizing:
        return replace(self, needed=needed, reason=reason)


@dataclass(frozen=True, slots=True, kw_only=True)
class Consumption:
    """One measurement of a subscription and its consumers.

    Attributes:
        behind: The number of consumers that are behind.
        is_divisible: Whether others could take over some of their work. A single key's is not divisible.
        ack_rate: Leaves out the messages that were skipped or have expired.
        threshold_ms: The lag that is a problem.
        may_have_due: Whether a message may be due although no lag was found.
        shares_segments: False if new consumers get work only after a split.
        has_hot_key: Whether one key is known to have most of the backlog.
        has_seek: Whether a seek has moved the cursors, so that `ack_rate` says nothing.
        held_by: What limits the rate, so that more consumers would not raise it.
    """

    consumers: int
    behind: int
    is_divisible: bool
    backlog: int
    lag_ms: int
    ack_rate: float
    msg_rate_in: float
    threshold_ms: int
    may_have_due: bool = False
    shares_segments: bool = True
    has_hot_key: bool = False
    has_seek: bool = False
    held_by: Hold | None = None

    @property
    def has_work(self) -> bool:
        """A delayed message is in the backlog, but is no work until it is due."""
        return self.lag_ms > 0 or self.may_have_due

    @property
    def is_lagging(self) -> bool:
        return self.lag_ms >= find_trigger_ms(self.threshold_ms)

    @property
    def demand(self) -> float:
        """The rate that handles the incoming messages and clears the backlog in time."""
        return self.msg_rate_in + (self.backlog / CATCH_UP_SECONDS if self.is_lagging else 0)


def find_trigger_ms(threshold_ms: int) -> int:
    """Return the lag from which consumers are added."""
    return max(MIN_TRIGGER_MS, round(threshold_ms * TRIGGER_SHARE))


def update_sizing(previous: Sizing, measured: Consumption, *, elapsed_ms: int) -> Sizing:
    """Add a measurement of the last `elapsed_ms`."""
    sizing = _advance_times(previous, measured, elapsed_ms)
    disturbed = replace(sizing, steady_ms=0, silent_ms=0, saturated_rate=0, episode=None)

    if measured.held_by == "paused":
        return disturbed.conclude(previous.needed, "paused")
    if not measured.has_work and (not measured.consumers or sizing.idle_ms >= SETTLE_MS):
        return sizing.conclude(0, "idle")
    if not measured.consumers:
        return disturbed.conclude(1, "waiting")
    if measured.held_by and measured.is_lagging:
        return disturbed.conclude(measured.consumers, measured.held_by)
    if measured.has_seek:
        return disturbed.conclude(measured.consumers, "settling")

    # An idle topic is measured rarely, so the first rate afterwards is a mean over mostly idle time.
    was_resting = previous.idle_ms > 0 and elapsed_ms > REST_MS and measured.is_lagging
    if was_resting or not sizing.steady_ms:
        sizing = _wait(replace(sizing, saturated_rate=0), measured)
    elif measured.is_lagging and not measured.ack_rate:
        sizing = _size_silent(sizing, measured)
    elif _is_saturated(sizing, measured, elapsed_ms):
        # Slow handlers and large batches acknowledge the work of several measurements at once.
        rate = measured.ack_rate * elapsed_ms / (elapsed_ms + previous.silent_ms)
        growth_rate = (measured.backlog - previous.backlog) * 1000 / elapsed_ms
        sizing = _size_saturated(sizing, measured, rate, growth_rate)
    else:
        sizing = _size_unsaturated(sizing, measured)
    return _take_back_useless(sizing)


def _advance_times(previous: Sizing, measured: Consumption, elapsed_ms: int) -> Sizing:
    def advance(time_ms: int, limit_ms: int, *, is_running: bool) -> int:
        return min(time_ms + elapsed_ms, limit_ms) if is_running else 0

    is_steady = abs(measured.consumers - previous.consumers) <= CHURN_SHARE * previous.consumers
    is_silent = not measured.ack_rate
    calm_ms = advance(previous.calm_ms, CALM_MS, is_running=not measured.is_lagging)

    episode = previous.episode if calm_ms < CALM_MS else None
    if episode and episode.failed:
        failed_ms = episode.failed_ms + elapsed_ms
        episode = replace(episode, failed_ms=failed_ms) if failed_ms < RETRY_MS else None

    return replace(
        previous,
        consumers=measured.consumers,
        backlog=measured.backlog,
        steady_ms=advance(previous.steady_ms, SETTLE_MS, is_running=is_steady),
        idle_ms=advance(previous.idle_ms, SETTLE_MS, is_running=is_silent and not measured.has_work),
        silent_ms=advance(
            previous.silent_ms, min(measured.lag_ms, RETRY_MS), is_running=is_silent and is_steady
        ),
        calm_ms=calm_ms,
        busy_share=_find_busy_share(previous, measured, elapsed_ms) if is_steady else 1,
        episode=episode,
    )


def _find_busy_share(previous: Sizing, measured: Consumption, elapsed_ms: int) -> float:
    if not measured.consumers or not measured.ack_rate:
        return previous.busy_share

    remembered = previous.busy_share - min(elapsed_ms, REST_MS) / BUSY_DECAY_MS
    return min(1, max(measured.backlog / measured.consumers, remembered, MIN_BUSY_SHARE))


def _wait(sizing: Sizing, measured: Consumption) -> Sizing:
    """Draw no conclusion from a measurement, but keep asking for the consumers that have not started yet."""
    if sizing.reason == "falling_behind" and measured.is_lagging and sizing.needed > measured.consumers:
        return sizing
    return sizing.conclude(measured.consumers, "settling")


def _size_silent(sizing: Sizing, measured: Consumption) -> Sizing:
    """The consumers hang, or are in the middle of a long message or batch."""
    if sizing.silent_ms < measured.threshold_ms:
        return _wait(sizing, measured)
    return sizing.conclude(_keep_busy(sizing, measured), "not_acknowledging")


def _is_saturated(sizing: Sizing, measured: Consumption, elapsed_ms: int) -> bool:
    """Return whether the consumers work at their limit. A few stuck messages cause lag without a backlog."""
    recent_ms = min(elapsed_ms, 2 * find_trigger_ms(measured.threshold_ms))
    acknowledged = measured.ack_rate * recent_ms / 1000
    has_backlog = measured.backlog > max(measured.consumers, BACKLOG_MARGIN * acknowledged)
    are_most_behind = measured.behind >= SATURATED_SHARE * measured.consumers
    if not (measured.is_lagging and measured.is_divisible and has_backlog and are_most_behind):
        return False

    # Consumers that acknowledge on timers, each at another moment, keep the same lag however many they are.
    episode = sizing.episode
    if episode and not episode.failed and measured.consumers > episode.step_consumers:
        return measured.lag_ms >= min(measured.threshold_ms, WORSE_LAG_RATIO * episode.step_lag_ms)
    return True


def _size_unsaturated(sizing: Sizing, measured: Consumption) -> Sizing:
    # Consumers that keep up show only a lower bound. Anything above the incoming rate may have been a batch.
    current = measured.consumers
    rate = min(measured.ack_rate, measured.msg_rate_in)
    capacity = max(sizing.consumer_capacity, rate / (current * sizing.busy_share))
    sizing = replace(sizing, consumer_capacity=capacity, saturated_rate=0)

    if measured.lag_ms >= measured.threshold_ms:
        return sizing.conclude(_keep_busy(sizing, measured), "few_keys")

    needed = _count_for(measured.demand, capacity) if capacity else current
    if needed < current and sizing.steady_ms >= SETTLE_MS:
        return sizing.conclude(needed, "spare_capacity")
    return sizing.conclude(current, "keeping_up")


def _keep_busy(sizing: Sizing, measured: Consumption) -> int:
    """Return how many of the consumers have work while some keys lag."""
    capacity = sizing.consumer_capacity
    if not capacity or sizing.steady_ms < SETTLE_MS or not measured.shares_segments:
        return measured.consumers

    # A hot or stuck key occupies one consumer, however many of its messages arrive or wait.
    needed = measured.behind + ceil(measured.ack_rate / (TARGET_UTILIZATION * capacity))
    # Fewer consumers would count as saturated, and the next suggestion would add some again.
    fewest_unsaturated = floor(measured.behind / SATURATED_SHARE) + 1
    return min(measured.consumers, max(needed, fewest_unsaturated))


def _size_saturated(sizing: Sizing, measured: Consumption, rate: float, growth_rate: float) -> Sizing:
    current = measured.consumers
    known_rate = current * sizing.consumer_capacity
    was_low = 0 < sizing.saturated_rate < DROP_RATIO * known_rate
    is_low = rate < DROP_RATIO * known_rate
    is_first_sight = not (known_rate or sizing.saturated_rate) and measured.lag_ms < measured.threshold_ms

    # A restart, a handover or a gap between batches also lowers the rate, but only once.
    mean_rate = (sizing.saturated_rate + rate) / 2 if sizing.saturated_rate and is_low == was_low else rate
    sizing = replace(sizing, saturated_rate=mean_rate)
    if (is_low and not was_low) or is_first_sight:
        return _wait(sizing, measured)

    capacity = max(rate, (known_rate + rate) / 2 if known_rate else mean_rate) / current
    present = Throughput(current, mean_rate)
    episode = _judge_trial(sizing.episode, present, is_over=sizing.steady_ms >= TRIAL_MS)
    sizing = replace(sizing, consumer_capacity=capacity, episode=episode)

    if episode.failed or episode.baseline.is_comparable_to(present):
        return _wait(sizing, measured)

    # The incoming rate is a mean that trails a spike, which the backlog shows at once. But a long backlog
    # may be an estimate, so its changes say little.
    demand = measured.demand
    if measured.lag_ms < measured.threshold_ms:
        demand += max(0, measured.ack_rate + growth_rate - measured.msg_rate_in)
    if demand <= current * capacity:
        return sizing.conclude(current, "catching_up")

    # One more consumer frees the keys that wait behind a hot key. The hot key itself gains nothing. Its lag
    # is always long, so the other keys first get the time to catch up after a handover.
    if measured.has_hot_key and sizing.steady_ms < SETTLE_MS:
        return _wait(sizing, measured)
    most_added = 1 if measured.has_hot_key else max(current, MAX_ADDED)
    needed = min(_count_for(demand, capacity), current + most_added)
    if episode.step_consumers != current:
        sizing = replace(
            sizing, episode=replace(episode, step_consumers=current, step_lag_ms=measured.lag_ms)
        )
    return sizing.conclude(needed, "falling_behind")


def _judge_trial(episode: Episode | None, present: Throughput, *, is_over: bool) -> Episode:
    """Compare the `present` throughput with that of other counts. A gain makes it the new baseline."""
    if episode is None:
        return Episode(present)

    baseline, failed = episode.baseline, episode.failed
    if failed:
        has_recovered = present.rate > RECOVERY_RATIO * max(baseline.rate, failed.rate)
        misses_consumers = present.is_comparable_to(failed) and present.is_beaten_by(failed)
        return Episode(present) if is_over and (has_recovered or misses_consumers) else episode

    if present.consumers <= baseline.consumers:
        return replace(episode, baseline=present)
    if not baseline.is_comparable_to(present):
        return episode
    if baseline.is_beaten_by(present):
        return replace(episode, baseline=present)
    return replace(episode, failed=present) if is_over else episode


def _take_back_useless(sizing: Sizing) -> Sizing:
    """After a trial without a gain, keep the consumers that its rate needs, and a few to spare."""
    episode = sizing.episode
    if not episode or not episode.failed:
        return sizing

    baseline = episode.baseline
    useful = max(baseline.consumers, round(baseline.consumers * episode.failed.rate / baseline.rate))
    # Enough must leave for the rate to fall if the trial was misjudged.
    with_spare = min(ceil(useful * SPARE_RATIO), floor(episode.failed.consumers / TRIAL_RATIO))
    return sizing.conclude(min(sizing.needed, max(useful, with_spare)), "no_gain")


def _count_for(rate: float, capacity: float) -> int:
    return max(1, ceil(rate / (TARGET_UTILIZATION * capacity)))


def estimate_clear_seconds(*, backlog: int, ack_rate: float, msg_rate_in: float) -> int | None:
    """Return when the backlog is gone at the current rates, or None if it is not shrinking."""
    return ceil(backlog / (ack_rate - msg_rate_in)) if ack_rate > msg_rate_in else None
