"""Rows 13 to 15: autoscaler quality on real traces, on a step load and in choosing split points.

These are deterministic simulations on a virtual clock.
"""

from collections.abc import Iterator

import numpy as np

from bench.harness import Bench, Comparison, bench_row
from scalable.domain.autoscale.split_points import balanced_cuts
from scalable.domain.keyspace import FULL_RANGE
from scalable.replay import keys, traces
from scalable.replay.config import ReplayConfig
from scalable.replay.metrics import ReplayMetrics
from scalable.replay.run import load_named, replay

TRIALS, KEYS, PARTS, SAMPLED = 400, 10_000, 32, 10_000
LARGEST_KEY = 0.02
"""Caps each key's share of the load. Hotter keys cannot be balanced and are isolated instead."""


@bench_row(
    number=13,
    title="trace replay: worst ratio vs. PIP-483 (violations, segments) and Pravega (violations, actions)",
    unit="ratio",
    goal="<= 1",
)
def real_traces(bench: Bench) -> Iterator[Comparison]:
    """Replay each bundled trace. If neither policy has violations, their ratio counts as 1."""
    setup = ReplayConfig()
    for name in traces.bundled():
        load = load_named(name, setup)
        ours, pip_483, pravega = (
            replay(name, load, rule, config=setup, keys=keys.uniform())[0]
            for rule in ("recommended", "pip-483", "pravega")
        )
        ratios = [
            _ratio(ours.violation_percent, min(pip_483.violation_percent, pravega.violation_percent)),
            ours.segments_over_clairvoyant / pip_483.segments_over_clairvoyant,
            ours.actions / pravega.actions,
        ]
        note = "; ".join(_summarize(each) for each in (ours, pip_483, pravega))
        yield Comparison(label=name, baseline=[1.0], product=[max(ratios)], note=note)


def _summarize(each: ReplayMetrics) -> str:
    summary = f"{each.violation_percent:.2f} % / {each.segments_over_clairvoyant:.2f}x / {each.actions}"
    return f"{each.profile} {summary}"


def _ratio(ours: float, theirs: float) -> float:
    if theirs == 0:
        return 1.0 if ours == 0 else float("inf")
    return ours / theirs


@bench_row(number=14, title="step load from 1 to 16 segments", unit="rounds or seconds", goal="<= 2")
def step_load(bench: Bench) -> Iterator[Comparison]:
    """Measure the split rounds and the time needed until no segment is overloaded."""
    setup = ReplayConfig(initial_segments=1)
    load = load_named("step", setup)
    found, outcome = replay("step", load, "recommended", config=setup, keys=keys.uniform())
    rounds = {step for step, _ in outcome.splits if step * setup.step_seconds >= 3_600}
    yield Comparison(label="decision rounds", baseline=[1.0], product=[float(len(rounds))])
    seconds = found.converged_after_step_seconds or 0.0
    yield Comparison(label="time, s", baseline=[setup.step_seconds], product=[seconds], goal="<= 3")


@bench_row(
    number=15,
    title="imbalance of a split point chosen from 10 s of load in 32 bins",
    unit="|left - right| / total",
    goal="<= 1",
)
def split_points(bench: Bench) -> Iterator[Comparison]:
    """Choose split points from sampled load and score them on the true load. Baselines are fixed targets."""
    rng = np.random.default_rng(15)
    found = sorted(_imbalance(rng) for _ in range(TRIALS))
    yield Comparison(label="median vs. 0.05", baseline=[0.05], product=[found[TRIALS // 2]])
    yield Comparison(label="99th percentile vs. 0.10", baseline=[0.10], product=[found[TRIALS * 99 // 100]])


def _imbalance(rng: np.random.Generator) -> float:
    weights = np.arange(1, KEYS + 1) ** -rng.uniform(0, 1)
    weights = np.minimum(weights / weights.sum(), LARGEST_KEY)
    weights /= weights.sum()
    hashes = rng.integers(0, FULL_RANGE.size, KEYS)
    seen = rng.multinomial(SAMPLED, weights)
    heat = np.bincount(hashes * PARTS // FULL_RANGE.size, weights=seen, minlength=PARTS)
    (cut,) = balanced_cuts(FULL_RANGE, heat.tolist(), 2)
    return abs(2 * float(weights[hashes < cut].sum()) - 1)
