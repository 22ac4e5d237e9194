"""Derive the limits in the capacity guide from the costs that the `pulsar-storage` scenario measured."""

from collections.abc import Iterator, Sequence

from bench.results import Result, format_value

CORE_MS = 1_000
DATABASE_CORES = 8
WAL_BYTES_PER_SECOND = 100e6
POLL_INTERVAL_MS = 10_000

# The resource, how much of it each second provides, the cost that uses it up, and the unit of the limit.
_NODE, _DATABASE = "One node", f"PostgreSQL with {DATABASE_CORES} cores"
_WAL = f"{WAL_BYTES_PER_SECOND / 1e6:.0f} MB/s of WAL"
_BUDGETS = (
    (_NODE, CORE_MS, "Node CPU per append", "appends/s"),
    (_NODE, CORE_MS, "Node CPU per MB written", "MB/s"),
    (_NODE, CORE_MS, "Node CPU per MB read", "MB/s"),
    (_DATABASE, DATABASE_CORES * CORE_MS, "PostgreSQL CPU per append", "appends/s"),
    (_DATABASE, DATABASE_CORES * CORE_MS, "PostgreSQL CPU per MB written", "MB/s"),
    (_DATABASE, DATABASE_CORES * CORE_MS, "PostgreSQL CPU per MB read", "MB/s"),
    (_WAL, WAL_BYTES_PER_SECOND, "WAL per append", "appends/s"),
    (_WAL, WAL_BYTES_PER_SECOND, "WAL per MB written", "MB/s"),
)
HEADER = ("Cost", "Budget", "PostgreSQL storage", "Limit", "Pulsar storage", "Limit")


def limits(result: Result) -> Iterator[Sequence[str]]:
    """Yield a table row for each cost."""
    costs = {row.label: row for row in result.comparisons}
    for resource, budget, label, unit in _BUDGETS:
        row, cells = costs[label], [label, resource]
        for cost in (row.baseline_median, row.product_median):
            cells += [format_value(cost, row.unit), _limit(budget, cost, unit)]
        yield cells


def polling_limit(result: Result) -> str:
    (row,) = (each for each in result.comparisons if each.label == "Poll of an attached topic")
    return (
        f"Polling an attached topic took {format_value(row.baseline_median, row.unit)}, including"
        f" {format_value(row.product_median, row.unit)} of PostgreSQL CPU. {row.note}\n"
        f"An interval of {POLL_INTERVAL_MS // 1000} seconds therefore has time for"
        f" {_limit(POLL_INTERVAL_MS, row.baseline_median, 'topics')} per cluster."
    )


def _limit(budget: float, cost: float, unit: str) -> str:
    """Round to two significant digits, because a limit is an extrapolation."""
    return format_value(float(f"{budget / cost:.2g}"), unit) if cost > 0 else "not measurable"
