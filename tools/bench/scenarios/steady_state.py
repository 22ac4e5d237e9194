"""Throughput while old messages are deleted, and the WAL that a message causes over its life.

The blocking producer sends messages of 1 kB in full batches. A worker and beat run. To fit a message's life
into a round, retention is checked every 2 seconds instead of 30, and autovacuum every 5 instead of 60.

* **Throughput.** A round starts on an empty database, with a retention of ten seconds, and sends for 30
  seconds. It compares the last ten seconds with the first ten, in which nothing has expired.
* **WAL.** A round writes 100 MB, reads it, vacuums, lets it expire and vacuums again. A checkpoint follows
  each step, as it would with a retention of hours, so PostgreSQL logs each page that a step changes in full.
  The vacuums skip the tables for which autovacuum is off.
"""

import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import cycle, islice
from statistics import median
from typing import NamedTuple

from django.db import connection

from launch.processes.process import LaunchError
from scalable.client import Admin
from tools.bench.harness import Bench, CostMeter, execute, select
from tools.bench.messages import DeliveryError
from tools.bench.results import Comparison
from tools.bench.side_by_side.rounds import BATCH_MESSAGES, prepared_batches, produce_for, read
from tools.bench.side_by_side.sdk import BlockingSide

SIZE_BYTES = 1_000
TIMEOUT_SECONDS = 120
VACUUMED_TABLES = """
SELECT oid::regclass::text FROM pg_class
 WHERE relkind = 'r' AND relnamespace NOT IN ('pg_catalog'::regnamespace, 'information_schema'::regnamespace)
   AND NOT EXISTS (SELECT FROM pg_options_to_table(reloptions)
                    WHERE option_name = 'autovacuum_enabled' AND NOT option_value::boolean)
"""


class Aging(NamedTuple):
    first_rate: float
    steady_rate: float
    trimmed_share: float
    database_mb: float


def run(bench: Bench) -> Iterator[Comparison]:
    if "SCALABLE_DATABASE_VOLUME" not in bench.environment:
        raise LaunchError("this scenario changes PostgreSQL's settings", "unset DATABASE_URL")
    execute("ALTER SYSTEM SET autovacuum_naptime = '5s'")
    execute("SELECT pg_reload_conf()")
    settings = {"SCALABLE_RETENTION_SWEEP_SECONDS": "2"}
    node = bench.node(**settings)
    bench.start_background_tasks(**settings)
    side, megabytes = BlockingSide(node), bench.size(100, quick=10)
    with Admin(node.url, node.admin_token) as admin:
        # These rounds also warm up the node.
        (wal_mb,) = bench.interleave("WAL", partial(life_wal_mb, admin, side, megabytes), warm_up_rounds=0)
        (rounds,) = bench.interleave("aging", partial(age, bench, admin, side), warm_up_rounds=0)
    yield Comparison(
        label="Throughput with trimming and vacuum",
        unit="msg/s",
        sides=("First seconds", "Steady state"),
        required=">= 0.9",
        goal=">= 1",
        baseline=[outcome.first_rate for outcome in rounds],
        product=[outcome.steady_rate for outcome in rounds],
        note=f"At the end of a round, {median(outcome.trimmed_share for outcome in rounds):.0%} of the"
        " messages had been deleted, and the database had"
        f" {median(outcome.database_mb for outcome in rounds):,.0f} MB.",
    )
    yield Comparison(
        label="WAL over a message's life",
        unit="MB",
        sides=("Payload", "WAL"),
        required="<= 1.5",
        goal="<= 1.1",
        baseline=[megabytes] * len(wal_mb),
        product=wal_mb,
    )


def age(bench: Bench, admin: Admin, side: BlockingSide) -> Aging:
    seconds, empty_mb = bench.size(bench.round_seconds, quick=2), _database_mb()
    bench.flush_disk()
    with side.topic() as topic:
        admin.set_retention(topic, round(seconds))
        phases = [produce_for(side, topic, size_bytes=SIZE_BYTES, seconds=seconds) for _ in range(3)]
        counts, rates = zip(*phases, strict=True)
        stats, database_mb = admin.get_segment_stats(topic, 0), _database_mb()
        if stats["endOffset"] != sum(counts):
            raise DeliveryError(f"{stats['endOffset']} of {sum(counts)} messages were stored.")
        if not stats["startOffset"] and not bench.quick:
            raise RuntimeError("No message was deleted, so the round did not reach a steady state.")
        bench.report(
            "      " + ", ".join(f"{rate:,.0f}" for rate in rates) + f" msg/s; {database_mb:,.0f} MB"
        )
        _expire(admin, topic, until_mb=empty_mb + sum(counts) * SIZE_BYTES / 1e6 / 10)
    return Aging(rates[0], rates[-1], stats["startOffset"] / sum(counts), database_mb)


def life_wal_mb(admin: Admin, side: BlockingSide, megabytes: int) -> float:
    count, empty_mb = megabytes * 10**6 // SIZE_BYTES, _database_mb()
    batches = islice(cycle(prepared_batches(SIZE_BYTES)), count // BATCH_MESSAGES)
    with side.topic() as topic, CostMeter().measure(1e6) as costs:
        side.produce(topic, batches)
        execute("CHECKPOINT")
        read(side, topic, count)
        execute("CHECKPOINT")
        _vacuum()
        execute("CHECKPOINT")
        _expire(admin, topic, until_mb=empty_mb + megabytes / 2)
    return costs["wal_bytes"]


def _expire(admin: Admin, topic: str, *, until_mb: float) -> None:
    """Let all messages expire, and wait until the database has returned their space."""

    def is_trimmed() -> bool:
        stats = admin.get_segment_stats(topic, 0)
        return stats["startOffset"] == stats["endOffset"]

    def has_shrunk() -> bool:
        _vacuum()
        return _database_mb() <= until_mb

    admin.set_retention(topic, 1)
    _wait_until(is_trimmed, "The messages were not deleted")
    execute("CHECKPOINT")
    _wait_until(has_shrunk, "The database did not shrink")


def _vacuum() -> None:
    with connection.cursor() as cursor:
        cursor.execute(VACUUMED_TABLES)
        cursor.execute("VACUUM " + ", ".join(name for (name,) in cursor.fetchall()))


def _database_mb() -> float:
    return select("pg_database_size(current_database())") / 1e6


def _wait_until(condition: Callable[[], bool], failure: str) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"{failure} within {TIMEOUT_SECONDS} s.")
        time.sleep(0.5)
