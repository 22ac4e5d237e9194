"""The simulation loop."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Protocol

import numpy as np

from scalable.domain.autoscale.decision import Action, Merge, Split
from scalable.domain.topics.layout import Layout
from scalable.replay.config import ReplayConfig
from scalable.replay.history import History
from scalable.replay.keys import KeyDistribution
from scalable.replay.topic import MILLISECONDS, SimulatedTopic
from scalable.replay.traces import Series


class Rules(Protocol):
    """A scaling strategy, evaluated every `interval_seconds`, or on every step if that is 0."""

    interval_seconds: float

    def actions(self, topic: SimulatedTopic, step: int, now_ms: int) -> Sequence[Action]:
        """Return the actions to execute at a step."""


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
        kinds = {Split: self.splits, Merge: self.merges}
        kinds.get(type(action), self.rebuckets).append((step, added))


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
    steps_per_tick = max(1, round(rules.interval_seconds / config.step_seconds))
    for step, rate in enumerate(load):
        on_step()
        outcome.segments[step] = len(topic.layout.active)
        outcome.busiest[step] = rate * topic.largest_share
        if step % steps_per_tick == 0:
            now_ms = round(step * config.step_seconds * MILLISECONDS)
            for action in rules.actions(topic, step, now_ms):
                outcome.count(action, step, topic.act(action, now_ms))
    outcome.layout = topic.layout
    return outcome
