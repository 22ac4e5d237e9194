"""The simulation loop."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Protocol

import numpy as np

from scalable.domain.autoscale.decision import Action, Merge, Split
from scalable.domain.topics.layout import Layout
from scalable.replay.config import ReplayConfig
from scalable.replay.history import History
from scalable.replay.keys import KeyDistribution
from scalable.replay.topic import SimulatedTopic
from scalable.replay.traces import Series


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
