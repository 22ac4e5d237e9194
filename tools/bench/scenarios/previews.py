"""Previewing a message TTL through REST, for a million stored batches compared with ten thousand.

Each message has its own batch, is stored directly in the database, and is older than the TTL. One
subscription has acknowledged all but the last 137 messages, and another none. Every round checks the counts.
A cost is the CPU time of the node and PostgreSQL.
"""

from collections.abc import Iterator
from functools import partial
from time import perf_counter

from scalable.client import Admin
from scalable.domain.names import TopicName
from scalable.metadata import topics
from scalable.services.effects.preview import BUDGET_SECONDS
from tools.bench.harness import Bench, CostMeter, execute
from tools.bench.results import Comparison
from tools.waiting_jobs import add_jobs

BACKLOG = 137
REQUESTS_PER_ROUND = 10


def name_topic(batches: int) -> TopicName:
    return TopicName("public", "default", f"with-{batches}")


def fill(admin: Admin, batches: int) -> None:
    name = name_topic(batches)
    admin.create_topic(name, initial_segments=1)
    admin.create_subscription(name, "current")

    incarnation = topics.read(name).incarnation
    add_jobs(incarnation, batches - BACKLOG, "finished")
    add_jobs(incarnation, BACKLOG, "new")
    admin.create_subscription(name, "stopped")


def time_preview(admin: Admin, batches: int) -> float:
    """Return the seconds that one preview takes."""
    started_at = perf_counter()
    report = admin.preview_changes(
        [{"target": name_topic(batches).path, "setting": "messageTtl", "new": "1 hour"}]
    )
    seconds = perf_counter() - started_at

    counts = {effect["subscription"]: effect["count"] for effect in report["changes"][0]["effects"]}
    if counts != {"current": BACKLOG, "stopped": batches}:
        raise RuntimeError(f"The preview has counted {counts}.")
    return seconds


def measure_cpu_ms(admin: Admin, meter: CostMeter, batches: int) -> float:
    with meter.measure(REQUESTS_PER_ROUND) as costs:
        for _ in range(REQUESTS_PER_ROUND):
            time_preview(admin, batches)
    return costs["node_ms"] + costs["postgres_ms"]


def run(bench: Bench) -> Iterator[Comparison]:
    few, many = bench.size((10_000, 1_000_000), quick=(1_000, 10_000))
    node = bench.node()
    meter = CostMeter(node=node.process.pid)

    with Admin(node.url, node.admin_token) as admin:
        fill(admin, few)
        fill(admin, many)
        execute("VACUUM ANALYZE segment_batch")  # Otherwise, autovacuum runs in a round.
        bench.flush_disk()

        yield bench.compare(
            "CPU per preview",
            unit="ms",
            baseline=partial(measure_cpu_ms, admin, meter, few),
            product=partial(measure_cpu_ms, admin, meter, many),
            goal="<= 1.1",
            sides=(f"{few:,} batches", f"{many:,} batches"),
        )
        yield Comparison(
            label=f"Time of a preview with {many:,} batches",
            unit="s",
            product=[time_preview(admin, many) for _ in range(5)],
            required=f"<= {BUDGET_SECONDS:g}",
            correctness=True,
        )
