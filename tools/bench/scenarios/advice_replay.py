"""Simulation: follow the daily report's advice, on the stored week and on the following one.

Two weeks of three public traces, scaled to 100,000 messages per second, and an hourly and a nightly batch
that start up to a minute late. The topics have the default policy, a limit of 4 segments, 4 fixed segments or
a minimum of 32. The advice sees only the first week's one-minute means. It is judged on the load in steps of
ten seconds, by the time that a segment spends above its split threshold.
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np

from scalable.domain.autoscale.policy import resolve
from scalable.domain.reports.advice import Advice
from scalable.replay.advice import STEPS_PER_MINUTE, advise
from scalable.replay.traces import ReplayConfig, Series
from scalable.replay.windows import part
from tools.bench.advice import WEEK_MINUTES, batches, overloaded_minutes, record_minutes, run_topic
from tools.bench.harness import Bench
from tools.bench.replay import TRACES
from tools.bench.results import Comparison

WEEKS = ("stored week", "following week")
POLICIES: Mapping[str, tuple[Mapping[str, Any], int]] = {
    "default": ({}, 1),
    "limit of 4": ({"maxSegments": 4}, 1),
    "4 fixed": ({"enabled": False}, 4),
    "minimum of 32": ({"minSegments": 32}, 32),
}
"""Each override, with the topic's initial segments."""
CASES = {
    "AMZN": ("default", "limit of 4", "minimum of 32"),
    "ELB": ("4 fixed",),
    "Taxi": ("default", "limit of 4", "minimum of 32"),
    "Hourly batch": ("default",),
    "Nightly batch": ("default", "4 fixed"),
}


class Effect(NamedTuple):
    """The overloaded minutes of one week, without and with the advice."""

    before: float
    after: float


def run(bench: Bench) -> Iterator[Comparison]:
    minutes = bench.size(WEEK_MINUTES, quick=240)
    cases = [(name, load, policy) for name, load in _loads(minutes).items() for policy in CASES[name]]

    followed = []
    for name, load, policy in cases:
        advice, effects = _follow_advice(np.split(load, 2), *POLICIES[policy])
        changes = "".join(f", {effect.before:.1f} to {effect.after:.1f} min" for effect in effects)
        bench.report(f"{name}, {policy}: {advice}{changes}")
        if effects:
            followed.append(effects)

    for index, week in enumerate(WEEKS):
        effects = [by_week[index] for by_week in followed]
        before, after = (sum(minutes) for minutes in zip(*effects, strict=True))
        is_stored = index == 0
        yield Comparison(
            label=f"Advice that raises the overload, {week}",
            unit="",
            product=[sum(effect.after > effect.before for effect in effects)],
            required="<= 0" if is_stored else "",
            correctness=is_stored,
            goal="" if is_stored else "<= 0",
            note=f"{len(effects)} of {len(cases)} cases got advice. In the {week}, their overload went from "
            f"{before:,.0f} to {after:,.0f} minutes.",
        )


def _loads(minutes: int) -> dict[str, Series]:
    """Return two periods of `minutes` for each load."""
    steps = 2 * minutes * STEPS_PER_MINUTE
    config = ReplayConfig(scale_rate=100_000, cap_rate=155_000)

    loads = {}
    for name, trace in TRACES.items():
        load = part(config, trace, (0, 14))[:steps]
        loads[name] = np.pad(load, (0, steps - len(load)), mode="edge")

    for name, every_minutes in (("Hourly batch", 60), ("Nightly batch", 1_440)):
        loads[name] = batches(minutes=2 * minutes, every_minutes=every_minutes, late_seconds=60)
    return loads


def _follow_advice(
    weeks: list[Series], override: Mapping[str, Any], segments: int
) -> tuple[str, list[Effect]]:
    """Return the advice after the first week, and its effect on each week."""
    stored = run_topic(weeks[0], override, segments=segments)
    advice = advise(record_minutes(stored), resolve(override).policy)
    if not isinstance(advice, Advice):
        return advice or "no advice", []

    before = [stored, run_topic(weeks[1], override, segments=segments)]
    after = [run_topic(week, {**override, **advice.changes}, segments=segments) for week in weeks]
    effects = [Effect(*map(overloaded_minutes, outcomes)) for outcomes in zip(before, after, strict=True)]
    return advice.advice, effects
