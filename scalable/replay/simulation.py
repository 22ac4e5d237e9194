"""Run a replay and summarize it."""

from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass, field
from typing import Any, Protocol

import numpy as np

from scalable.domain.autoscale.decision import Action, Merge, Split
from scalable.domain.topics import Layout
from scalable.replay.topic import History, SimulatedTopic
from scalable.replay.traces import KeyDistribution, ReplayConfig, Series

# The simulation loop


class Rules(Protocol):
    """A scaling strategy."""

    def actions(self, topic: SimulatedTopic, step: int, now_ms: int) -> Iterable[Action]:
        """Return the actions to execute at `now_ms`, the end of a step."""


@dataclass
class Outcome:
    """The load, segment count and busiest segment's load at each step, and all executed actions."""

    config: ReplayConfig
    load: Series
    segments: Series
    busiest: Series
    layout: Layout
    splits: list[tuple[int, int]] = field(default_factory=list)
    merges: list[tuple[int, int]] = field(default_factory=list)
    rebuckets: list[tuple[int, int]] = field(default_factory=list)
    """Each action is recorded as (step, number of new segments)."""

    def count(self, action: Action, step: int, added: int) -> None:
        """Record an executed action."""
        if isinstance(action, Split):
            self.splits.append((step, added))
        elif isinstance(action, Merge):
            self.merges.append((step, added))
        else:
            self.rebuckets.append((step, added))


def simulate(
    load: Series,
    rules: Rules,
    history: History,
    keys: KeyDistribution,
    *,
    on_step: Callable[[], None] = lambda: None,
) -> Outcome:
    """Run the simulation. Each step is measured before the rules change the layout."""
    config = history.config
    topic = SimulatedTopic(config, keys)
    outcome = Outcome(config, load, np.empty(len(load)), np.empty(len(load)), topic.layout)

    for step, rate in enumerate(load.tolist()):
        on_step()
        outcome.segments[step] = len(topic.shares)
        outcome.busiest[step] = rate * topic.largest_share

        now_ms = history.start_ms + (step + 1) * history.step_ms
        topic.prune(now_ms)
        for action in rules.actions(topic, step, now_ms):
            outcome.count(action, step, topic.act(action, now_ms))

    outcome.layout = topic.layout
    return outcome


# Summary metrics of a replay

STEP_RATIO = 4.0
"""The minimum growth factor between two consecutive steps that counts as a load step."""


@dataclass(frozen=True, kw_only=True)
class ReplayMetrics:
    """The results of one replay, excluding the warm-up.

    Attributes:
        violation_percent: The share of the time during which some segment was over capacity.
        over_capacity_percent: The busiest segment's excess load as a share of the total load.
        segments_over_clairvoyant: The segments used, relative to an ideal scaler that always has exactly
            enough.
    """

    profile: str
    trace: str
    keys: str
    violation_percent: float
    over_capacity_percent: float
    segments_over_clairvoyant: float
    actions: int
    splits: int
    merges: int
    rebuckets: int
    new_segments: int
    mean_segments: float
    converged_after_step_seconds: float | None

    def to_json(self) -> dict[str, Any]:
        return asdict(self)


def measure(outcome: Outcome, *, profile: str, trace: str, keys: str) -> ReplayMetrics:
    """Compute the metrics for the period after the warm-up."""
    config = outcome.config
    first_step = round(config.warm_up_seconds / config.step_seconds)
    if first_step >= len(outcome.load):
        first_step = 0

    load = outcome.load[first_step:]
    segments = outcome.segments[first_step:]
    busiest = outcome.busiest[first_step:]
    needed_segments = np.maximum(1, np.ceil(load / config.capacity))
    excess_load = np.maximum(0, busiest - config.capacity)

    # Each list has the number of new segments of each action.
    splits = [added for step, added in outcome.splits if step >= first_step]
    merges = [added for step, added in outcome.merges if step >= first_step]
    rebuckets = [added for step, added in outcome.rebuckets if step >= first_step]
    actions = splits + merges + rebuckets

    return ReplayMetrics(
        profile=profile,
        trace=trace,
        keys=keys,
        violation_percent=round(100 * float(np.mean(busiest > config.capacity)), 4),
        over_capacity_percent=round(100 * float(excess_load.sum() / max(load.sum(), 1e-9)), 4),
        segments_over_clairvoyant=round(float(segments.sum() / needed_segments.sum()), 4),
        actions=len(actions),
        splits=len(splits),
        merges=len(merges),
        rebuckets=len(rebuckets),
        new_segments=sum(actions),
        mean_segments=round(float(segments.mean()), 3),
        converged_after_step_seconds=_convergence_seconds(outcome),
    )


def _convergence_seconds(outcome: Outcome) -> float | None:
    """Return the time from the largest load step until the last overload ends, or None without a step."""
    load = outcome.load
    rises = load[1:] / np.maximum(load[:-1], 1e-9)
    if len(rises) == 0 or rises.max() < STEP_RATIO:
        return None

    step = int(rises.argmax()) + 1
    overloaded_steps = np.flatnonzero(outcome.busiest[step:] > outcome.config.capacity)
    if len(overloaded_steps) == 0:
        return 0.0
    return float(overloaded_steps[-1] + 1) * outcome.config.step_seconds
