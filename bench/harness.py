"""Compare the product with a baseline in interleaved rounds and report the ratio.

Each row of the results table is a function in `bench/rows/`. It runs with Django set up on a temporary
database:

    @bench_row(number=7, title="append vs. COPY", unit="ms", goal="<= 2")
    def append(bench: Bench) -> Iterator[Comparison]:
        yield bench.compare("small batches", baseline=time_copy, product=time_append)

`baseline` and `product` each run one round and return a value in the row's unit.
"""

import statistics
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from launch.sandbox import LiveNode, ProcessFactory, Sandbox

ROUNDS = 5


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """The per-round values of one variant of a benchmark. `goal` overrides the row's goal."""

    label: str
    baseline: Sequence[float]
    product: Sequence[float]
    note: str = ""
    goal: str | None = None

    @property
    def baseline_median(self) -> float:
        return statistics.median(self.baseline)

    @property
    def product_median(self) -> float:
        return statistics.median(self.product)

    @property
    def ratio(self) -> float:
        """The product's median divided by the baseline's median."""
        return self.product_median / self.baseline_median if self.baseline_median else float("inf")


class Bench:
    """Gives a benchmark access to the servers and runs its comparisons."""

    def __init__(self, sandbox: Sandbox, *, report: Callable[[str], None]) -> None:
        environment = sandbox.environment()
        self.database_url = environment["DATABASE_URL"]
        self.redis_url = environment["REDIS_URL"]
        self.processes = ProcessFactory(sandbox, environment)
        self.report = report

    def node(self, **environment: str) -> LiveNode:
        """Start a web node that is stopped when the benchmark ends."""
        return self.processes.node(**environment)

    def compare(
        self,
        label: str,
        *,
        baseline: Callable[[], float],
        product: Callable[[], float],
        rounds: int = ROUNDS,
        warm_up_rounds: int = 1,
        note: str = "",
        goal: str | None = None,
    ) -> Comparison:
        """Run `baseline` and `product` alternately. Warm-up rounds are discarded."""
        if rounds < ROUNDS:
            raise ValueError(f"rounds must be at least {ROUNDS}, got {rounds}")
        for _ in range(warm_up_rounds):
            baseline()
            product()
        pairs = []
        for number in range(1, rounds + 1):
            pairs.append((baseline(), product()))
            self.report(f"  {label}: round {number}/{rounds}: {pairs[-1][0]:,.4g} | {pairs[-1][1]:,.4g}")
        return Comparison(
            label=label,
            baseline=[pair[0] for pair in pairs],
            product=[pair[1] for pair in pairs],
            note=note,
            goal=goal,
        )


Measure = Callable[[Bench], Iterator[Comparison]]


@dataclass(frozen=True, kw_only=True)
class Row:
    """A registered benchmark. `goal` is a condition on the ratio, such as `<= 4` or `>= 1.5`."""

    number: int
    title: str
    unit: str
    goal: str
    higher_is_better: bool
    measure: Measure

    def get_goal(self, comparison: Comparison) -> str:
        return comparison.goal or self.goal

    def reached(self, comparison: Comparison) -> bool:
        """Return whether the comparison meets its goal."""
        sign, limit = self.get_goal(comparison).split()
        return comparison.ratio >= float(limit) if sign == ">=" else comparison.ratio <= float(limit)


ROWS: dict[int, Row] = {}


def bench_row(
    *, number: int, title: str, unit: str, goal: str, higher_is_better: bool = False
) -> Callable[[Measure], Measure]:
    """Register the decorated function as row `number` of the results table."""

    def register(measure: Measure) -> Measure:
        if number in ROWS:
            raise ValueError(f"row {number} is registered twice")
        ROWS[number] = Row(
            number=number,
            title=title,
            unit=unit,
            goal=goal,
            higher_is_better=higher_is_better,
            measure=measure,
        )
        return measure

    return register
