"""Derive the figures of the capacity guide from the published costs."""

import math
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum
from typing import NamedTuple

from tools.bench.results import Comparison, format_value

Rows = Mapping[str, Comparison]
"""The published rows, by label."""

SCENARIOS = ("capacity", "idle-consumers", "fan-out", "single-jobs", "many-topics", "pulsar-storage")
CORE_MS = 1_000
PLANNED_UTILIZATION = 0.5
POLL_INTERVAL_MS = 10_000


class Cost(NamedTuple):
    node_ms: float
    postgres_ms: float
    wal_bytes: float


BUDGET_PER_SECOND = Cost(node_ms=CORE_MS, postgres_ms=8 * CORE_MS, wal_bytes=100e6)


class Work(Enum):
    """A unit of work: its title, the end of its rows' labels, and how many units those rows measured."""

    LONE_APPEND = "Append, alone", "message, 1 waiting producer"
    GROUPED_APPEND = "Append, among 50 producers", "message, 50 waiting producers"
    PIPELINED_APPEND = "Append, pipelined", "message, 1 pipelining producer"
    REST_APPEND = "REST append, among 2,000 quiet topics", "message, 2,000 topics"
    LONE_MESSAGE = "Append, delivery and acknowledgement, alone", "message, alone, end to end"
    DELIVERY = "Delivery and acknowledgement, among 100 subscriptions", "second, 100 subscriptions", 500
    JOB = "Job and acknowledgement, among 50 consumers", "job, 50 queue consumers"
    IDLE = "Idle consumer, for a second", "second, 1,000 idle consumers", 1_000
    WRITE = "MB written to PostgreSQL", "MB written, PostgreSQL storage"
    READ = "MB read from PostgreSQL", "MB read, PostgreSQL storage"
    PULSAR_WRITE = "MB written to Pulsar", "MB written, Pulsar storage"
    PULSAR_READ = "MB read from Pulsar", "MB read, Pulsar storage"

    def __init__(self, title: str, measure: str, units: int = 1) -> None:
        self.title = title
        self.measure = measure
        self.units = units

    def cost(self, rows: Rows) -> Cost:
        labels = (f"{name} per {self.measure}" for name in ("Node CPU", "PostgreSQL CPU", "WAL"))
        return Cost(*(rows[label].product_median / self.units for label in labels))


INSTALLATIONS = {
    "Web application": {Work.LONE_MESSAGE: 100, Work.IDLE: 200},
    "Shared platform": {
        Work.GROUPED_APPEND: 2_000,
        Work.DELIVERY: 3_000,
        Work.JOB: 1_000,
        Work.IDLE: 5_000,
        Work.WRITE: 10,
        Work.READ: 20,
    },
    "Event pipeline": {Work.PULSAR_WRITE: 1_000, Work.PULSAR_READ: 2_000, Work.IDLE: 1_000},
}
"""The units of work per second."""


def costs(rows: Rows) -> Iterator[Sequence[str]]:
    """Yield the header and the lines of the table of costs and limits."""
    yield "Unit of work", "Node CPU", "PostgreSQL CPU", "WAL", "Limit of a node", "Limit of the database"
    for work in Work:
        cost = work.cost(rows)
        node_share = cost.node_ms / BUDGET_PER_SECOND.node_ms
        database_share = max(
            cost.postgres_ms / BUDGET_PER_SECOND.postgres_ms, cost.wal_bytes / BUDGET_PER_SECOND.wal_bytes
        )

        if work is Work.IDLE:
            limits = ["", ""]  # Idle consumers reach the limits on sockets first.
        else:
            limits = [f"{_round(1 / share)}/s" for share in (node_share, database_share)]

        cpu_times = _round(cost.node_ms, "ms"), _round(cost.postgres_ms, "ms")
        yield work.title, *cpu_times, _round(cost.wal_bytes, "B"), *limits


def installations(rows: Rows) -> Iterator[Sequence[str]]:
    """Yield the header and the lines of the table of example installations."""
    loads = INSTALLATIONS.values()
    yield "Units per second", *INSTALLATIONS
    for work in Work:
        if any(work in load for load in loads):
            yield work.title, *(f"{load[work]:,}" if work in load else "" for load in loads)

    totals = [_total(load, rows) for load in loads]
    yield "**Node CPU**", *(_round(total.node_ms / CORE_MS, "cores") for total in totals)
    yield "**PostgreSQL CPU**", *(_round(total.postgres_ms / CORE_MS, "cores") for total in totals)
    yield "**WAL**", *(_round(total.wal_bytes / 1e6, "MB/s") for total in totals)
    yield "**Nodes to plan**", *(_cores_to_plan(total.node_ms) for total in totals)
    yield "**PostgreSQL cores to plan**", *(_cores_to_plan(total.postgres_ms) for total in totals)


def connections(rows: Rows) -> str:
    memory = rows["Node memory, 1,000 idle consumers"].product_median
    seconds = rows["Time to resume, 1,000 consumers"].product_median
    cpu_ms = rows["Node CPU per restart, 1,000 consumers"].product_median
    return (
        f"A thousand idle consumers added {_round(memory, 'MB')} to a node's memory. After a restart, all had"
        f" resumed in {_round(seconds, 's')}.\nThat took {_round(cpu_ms / 1000, 's')} of the node's CPU time,"
        " including its start."
    )


def polling(rows: Rows) -> str:
    row = rows["Poll of an attached topic"]
    return (
        f"Polling an attached topic took {format_value(row.baseline_median, row.unit)}, including"
        f" {format_value(row.product_median, row.unit)} of PostgreSQL CPU. {row.note}\n"
        f"An interval of {POLL_INTERVAL_MS // 1000} seconds therefore has time for"
        f" {_round(POLL_INTERVAL_MS / row.baseline_median, 'topics')} per cluster."
    )


def _total(load: Mapping[Work, int], rows: Rows) -> Cost:
    rates_and_costs = [(rate, work.cost(rows)) for work, rate in load.items()]
    return Cost(
        node_ms=sum(rate * cost.node_ms for rate, cost in rates_and_costs),
        postgres_ms=sum(rate * cost.postgres_ms for rate, cost in rates_and_costs),
        wal_bytes=sum(rate * cost.wal_bytes for rate, cost in rates_and_costs),
    )


def _cores_to_plan(ms_per_second: float) -> str:
    return str(math.ceil(ms_per_second / CORE_MS / PLANNED_UTILIZATION) + 1)


def _round(value: float, unit: str = "") -> str:
    """Round to two significant digits, because runs differ by more than that."""
    return format_value(float(f"{value:.2g}"), unit)
