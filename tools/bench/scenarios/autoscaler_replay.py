"""Simulation: the `recommended` autoscaling profile on three public traces and a load step.

A segment's capacity of 12,500 messages per second is an assumption, not a measurement.
Every policy sees the load with the service's delay. Sealed segments are pruned at once. Violations are the
share of the time during which a segment is over capacity, compared with the better of PIP-483 and Pravega.
"""

from collections.abc import Iterator

from scalable.replay import traces
from scalable.replay.studies import load_named, replay
from scalable.replay.traces import ReplayConfig
from tools.bench.harness import Bench
from tools.bench.replay import TRACES, compare_rules
from tools.bench.results import Comparison


def run(bench: Bench) -> Iterator[Comparison]:
    for label, trace in TRACES.items():
        yield from compare_rules(bench, label, trace, ReplayConfig())
    yield Comparison(
        label="Overload after a 16-fold step",
        unit="s",
        baseline=[_overload_seconds("pip-483")],
        product=[_overload_seconds("recommended")],
        required="<= 1",
        sides=("PIP-483", "recommended"),
    )


def _overload_seconds(rule: str) -> float:
    config = ReplayConfig(initial_segments=1)
    result, _ = replay("step", load_named("step", config), rule, config=config, keys=traces.uniform())
    return result.converged_after_step_seconds or 0.0
