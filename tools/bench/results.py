"""The results of a scenario, as stored in JSON."""

import math
import operator
import os
import platform
import re
import statistics
from collections.abc import Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from tools.bench import catalog

MIN_P99_SAMPLES = 500
COUNT_BASELINES = ("Ideal", "Allowed")
"""A baseline with such a name is an expected count, not a measurement."""
ROOT = Path(__file__).resolve().parents[2]
RESULTS = Path("docs/benchmarks")
REPEATING_SCENARIOS = ("peers", "release-control")
"""They repeat other scenarios' measures beside a new baseline, so the manual shows only their ratios."""
REPEATING_BASELINES = ("Our SDK",)


class Comparison(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One measure, with a value per round for the baseline and for the product.

    Attributes:
        baseline: Empty for a cost that stands alone.
        required: A condition on the `figure`, such as `<= 2` or `>= 0.8`. Empty if there is none.
        correctness: Whether missing `required` is a fault on any machine, and fails the run.
        goal: A stricter condition that the project aims for.
        sides: The names of the baseline and of the product in tables and charts.
    """

    label: str
    unit: str
    baseline: Sequence[float] = ()
    product: Sequence[float]
    required: str = ""
    correctness: bool = False
    goal: str = ""
    sides: tuple[str, str] = ("Baseline", "Result")
    note: str = ""

    @property
    def has_shown_baseline(self) -> bool:
        """The manual describes one release, so a ratio to an earlier one stays in the JSON."""
        return bool(self.baseline) and not re.fullmatch(r"\d+\.\d+\.\d+", self.sides[0])

    @property
    def baseline_median(self) -> float:
        return statistics.median(self.baseline)

    @property
    def product_median(self) -> float:
        return statistics.median(self.product)

    @property
    def ratio(self) -> float:
        """The product's median divided by the baseline's median. Two zeros count as equal."""
        if self.baseline_median == 0:
            return math.inf if self.product_median else 1.0
        return self.product_median / self.baseline_median

    @property
    def figure(self) -> float:
        """The ratio, or the product's median if there is no baseline."""
        return self.ratio if self.baseline else self.product_median

    @property
    def higher_is_better(self) -> bool:
        condition = self.required or self.goal
        return condition.startswith(">=") if condition else self.unit.endswith("/s")

    @property
    def speedup(self) -> float:
        """How many times better the product is than the baseline. Below 1, it is worse."""
        return self.ratio if self.higher_is_better else 1 / self.ratio

    @property
    def is_failure(self) -> bool:
        return self.correctness and self.misses(self.required)

    def misses(self, condition: str) -> bool:
        """Return whether the figure violates a condition. An empty condition always holds."""
        if not condition:
            return False

        sign, limit = condition.split()
        compare = {"<=": operator.le, ">=": operator.ge}[sign]
        return not compare(self.figure, float(limit))


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """One run of a scenario. `method` is its description at that time, because the scenario may change."""

    scenario: str
    method: str = ""
    version: str
    date: str
    machine: str
    quick: bool = False
    comparisons: list[Comparison]

    @property
    def rows_with_baseline(self) -> list[Comparison]:
        return [row for row in self.comparisons if row.has_shown_baseline]

    @property
    def rows_with_own_values(self) -> list[Comparison]:
        """The comparisons whose values no other scenario reports."""
        if self.scenario in REPEATING_SCENARIOS:
            return []
        return [row for row in self.rows_with_baseline if row.sides[0] not in REPEATING_BASELINES]


def machine() -> str:
    python = platform.python_version()
    return f"{platform.system()} {platform.machine()}, {os.cpu_count()} cores, Python {python}"


def p99(samples: Sequence[float]) -> float:
    """Return the 99th percentile, or raise ValueError if there are too few samples to estimate it."""
    if len(samples) < MIN_P99_SAMPLES:
        raise ValueError(f"A p99 needs {MIN_P99_SAMPLES} samples, got {len(samples)}.")
    return statistics.quantiles(samples, n=100, method="inclusive")[98]


def to_json(value: Result | list[Result]) -> str:
    return msgspec.json.format(msgspec.json.encode(value, enc_hook=float), indent=1).decode() + "\n"


def stored_results(root: Path = ROOT) -> dict[str, Result]:
    """Return the published result of each scenario that has one, in the order of the documentation."""
    results = {}
    for name in catalog.names():
        path = root / RESULTS / f"{name}.json"
        if path.exists():
            result = msgspec.json.decode(path.read_bytes(), type=Result)
            results[name] = replace(result, comparisons=[as_count(row) for row in result.comparisons])
    return results


def as_count(row: Comparison) -> Comparison:
    """Turn a ratio to an expected count into the count: `>= 0.875` of 16 consumers becomes `>= 14`."""
    if row.sides[0] not in COUNT_BASELINES:
        return row

    def scale(condition: str) -> str:
        if not condition:
            return ""
        sign, limit = condition.split()
        return f"{sign} {float(limit) * row.baseline_median:g}"

    return replace(row, baseline=(), required=scale(row.required), goal=scale(row.goal))


def format_value(value: float, unit: str = "") -> str:
    digits = f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"
    return f"{digits} {unit}".strip()
