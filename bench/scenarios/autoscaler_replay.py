"""Simulation: the `recommended` autoscaling profile on three public traces and a load step.

Every policy sees the load with the service's delay. Sealed segments are pruned at once. Violations are the
share of the time during which a segment is over capacity, compared with the better of PIP-483 and Pravega.
"""

from collections.abc import Iterator

from bench.harness import Bench
from bench.replay import TRACES, compare_rules
from bench.results import Comparison
from scalable.replay import keys
from scalable.replay.config import ReplayConfig
from scalable.replay.run import load_named, replay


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
    result, _ = replay("step", load_named("step", config), rule, config=config, keys=keys.uniform())
    return result.converged_after_step_seconds or 0.0
