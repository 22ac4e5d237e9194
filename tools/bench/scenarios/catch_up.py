"""The time in which added consumers clear a backlog, beside version 0.4.1.

Version 0.5 took a quarter longer than 0.4.1, so the last release is no strict baseline for this measure. The
load is that of `elasticity`: 15 consumers of the SDK join one that has fallen behind. Each version has its
own SDK, node, periodic tasks and PostgreSQL server. They take turns.
"""

from collections.abc import Iterator

from tools.bench.harness import Bench
from tools.bench.last_release import start_versions
from tools.bench.results import Comparison
from tools.bench.scaling_out import Load
from tools.bench.scenarios.elasticity import QUICK_LOAD, ROUNDS, scale_out
from tools.bench.systems import Sdk
from tools.sandbox import LiveNode

BASELINE_COMMIT = "ebc741ff"


def run(bench: Bench) -> Iterator[Comparison]:
    bench.rounds = bench.size(ROUNDS, quick=1)
    with start_versions(bench, BASELINE_COMMIT) as versions:
        before, now = versions.interleave("catching up", measure_catch_up, warm_up_rounds=0)

    yield Comparison(
        label="Time to catch up",
        unit="s",
        sides=(f"0.4.1 ({BASELINE_COMMIT})", "Now"),
        required="<= 1.05",
        goal="<= 0.9",
        baseline=before,
        product=now,
    )


def measure_catch_up(bench: Bench, node: LiveNode) -> float:
    outcome = scale_out(bench, Sdk("Default topic", node), bench.size(Load(), quick=QUICK_LOAD))
    return outcome.catch_up_seconds
