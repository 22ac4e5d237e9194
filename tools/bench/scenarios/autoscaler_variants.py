"""Simulation: the `recommended` profile with retention, noise, stepped load, skewed keys and idle periods.

Each variant changes one assumption of `autoscaler-replay`. The noise is normally distributed and independent
for each 10-second step. The Zipf exponent is 0.6, at which the hottest key still fits into one segment.
"""

from collections.abc import Iterator

from scalable.replay.traces import ReplayConfig
from tools.bench.harness import Bench
from tools.bench.replay import TRACES, compare_rules
from tools.bench.results import Comparison

VARIANTS = {
    "24-hour retention": (ReplayConfig(retention_seconds=86_400), "uniform"),
    "10% noise": (ReplayConfig(noise=0.1), "uniform"),
    "stepped": (ReplayConfig(stepped=True), "uniform"),
    "Zipf keys": (ReplayConfig(), "zipf:0.6"),
}


def run(bench: Bench) -> Iterator[Comparison]:
    for variant, (config, spread) in VARIANTS.items():
        for label, trace in TRACES.items():
            yield from compare_rules(bench, f"{label}, {variant}", trace, config, spread=spread)
    yield from compare_rules(bench, "Idle with bursts", "idle-bursts", ReplayConfig())
