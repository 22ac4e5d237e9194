"""One replay from names: a trace, a rule, a policy and a spread of keys."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from scalable.domain.autoscale.policy import PROFILES
from scalable.replay import synthetic, traces
from scalable.replay.baselines import PravegaRules, YdbRules
from scalable.replay.config import Setup
from scalable.replay.history import History
from scalable.replay.keys import KeySpread
from scalable.replay.measures import Measures, measure
from scalable.replay.profile import ProfileRules, policy_of
from scalable.replay.simulation import Outcome, Rules, play
from scalable.replay.traces import Series

PUBLISHED: dict[str, type[PravegaRules | YdbRules]] = {"pravega": PravegaRules, "ydb": YdbRules}
RULES = (*PROFILES, *PUBLISHED)


def load_named(name: str, setup: Setup) -> Series:
    """Give the load of a shape, a bundled trace or a CSV file; raises TraceUnreadable."""
    if name in synthetic.SHAPES:
        return synthetic.SHAPES[name](setup)
    return traces.load_of(traces.read(traces.find(name)), setup)


def rules_named(name: str, history: History, override: Mapping[str, Any]) -> Rules:
    """Give a published rule, or a profile with an override's fields."""
    if name in PUBLISHED:
        return PUBLISHED[name](history)
    return ProfileRules(history, policy_of(name, override, history.setup.max_segments))


def replay(
    trace: str,
    load: Series,
    rule: str,
    *,
    setup: Setup,
    keys: KeySpread,
    override: Mapping[str, Any] | None = None,
    label: str | None = None,
) -> tuple[Measures, Outcome]:
    """Play a load by a rule, and judge what happened."""
    history = History(load, setup)
    outcome = play(load, rules_named(rule, history, override or {}), history, keys)
    return measure(outcome, profile=label or rule, trace=trace, keys=keys.name), outcome
