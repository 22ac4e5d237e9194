"""Look up traces and rules by name and run a single replay."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from scalable.domain.autoscale.policy import PROFILES
from scalable.replay import synthetic, traces
from scalable.replay.baselines import PravegaRules, YdbRules
from scalable.replay.config import ReplayConfig
from scalable.replay.history import History
from scalable.replay.keys import KeyDistribution
from scalable.replay.metrics import ReplayMetrics, measure
from scalable.replay.profile import ProfileRules, resolve_policy
from scalable.replay.simulation import Outcome, Rules, simulate
from scalable.replay.traces import Series

PUBLISHED: dict[str, type[PravegaRules | YdbRules]] = {"pravega": PravegaRules, "ydb": YdbRules}
RULES = (*PROFILES, *PUBLISHED)


def load_named(name: str, config: ReplayConfig) -> Series:
    """Return the load of a synthetic shape, bundled trace or CSV file, or raise InvalidTrace."""
    if name in synthetic.SHAPES:
        return synthetic.SHAPES[name](config)
    return traces.resample(traces.read(traces.find(name)), config)


def rules_named(name: str, history: History, override: Mapping[str, Any]) -> Rules:
    """Return a baseline's rules, or a profile's rules with `override` applied."""
    if name in PUBLISHED:
        return PUBLISHED[name](history)
    return ProfileRules(history, resolve_policy(name, override, history.config.max_segments))


def replay(
    trace: str,
    load: Series,
    rule: str,
    *,
    config: ReplayConfig,
    keys: KeyDistribution,
    override: Mapping[str, Any] | None = None,
    label: str | None = None,
) -> tuple[ReplayMetrics, Outcome]:
    """Simulate a rule on a load series and return the summary metrics and the per-step outcome."""
    if config.noise:
        load = load * np.random.default_rng(0).normal(1, config.noise, len(load)).clip(0)
    history = History(load, config)
    outcome = simulate(load, rules_named(rule, history, override or {}), history, keys)
    return measure(outcome, profile=label or rule, trace=trace, keys=keys.name), outcome
