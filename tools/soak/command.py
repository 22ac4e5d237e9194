"""Run producers and consumers on a temporary instance under random splits, merges, moves and failures.

Every stored message must reach every subscription. Ordered subscriptions must receive each key in order.
Acknowledged messages must not be redelivered.
"""

import argparse
import asyncio
import json
import random
import shutil
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from rich.console import Console
from rich.table import Table

from launch import pulsar_storage
from launch.embedded import remove_postgres
from launch.instance import Instance
from launch.processes.logs import LogCheck
from launch.supervisor import Report
from tools.soak.distance import delayed_links
from tools.soak.plan import (
    EXPECTED_ERRORS,
    NODES,
    PULSAR_OUTAGE,
    SETTINGS,
    WORKERS,
    SoakPlan,
    old_topic_plan,
    transaction_plan,
)
from tools.soak.runner import Soak, show

DEFAULT_MINUTES = 5.0
MIN_TRANSACTIONS = 200
"""Enough for even the shortest run to include aborts. A slow machine builds up a backlog until then."""
MAX_MINUTES = 24 * 60.0
MUST_BE_ZERO = (
    "lost",
    "reordered",
    "duplicated_beyond_window",
    "assignment_violations",
    "aborted_reads",
    "partial_commits",
    "processed_twice",
)


def parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="./run soak", description=__doc__, allow_abbrev=False)
    parser.add_argument("--minutes", type=_minutes, metavar="N", help=f"default: {DEFAULT_MINUTES:g}")
    workloads = parser.add_mutually_exclusive_group()
    workloads.add_argument("--geo", action="store_true", help="replicate both ways between two instances")
    workloads.add_argument(
        "--endurance",
        action="store_true",
        help="run the whole stack without faults and measure its growth; 60 minutes by default",
    )
    workloads.add_argument(
        "--transactions",
        action="store_true",
        help="process transfers in transactions",
    )
    workloads.add_argument(
        "--pulsar-clients", action="store_true", help="add Apache Pulsar's V5 Java and classic Python clients"
    )
    parser.add_argument(
        "--segments", type=int, default=0, metavar="N", help="start on a topic that retains N segments"
    )
    parser.add_argument(
        "--delay-ms", type=int, default=0, metavar="N", help="add N ms to each round trip of the clients"
    )
    parser.add_argument("--light", action="store_true", help="use a quarter of the load")
    parser.add_argument("--seed", type=int, metavar="N", help="seed of the fault schedule (default: random)")
    parser.add_argument("--json", action="store_true", help="print one line of JSON instead of a table")
    parser.add_argument("--keep", action="store_true", help="keep logs and journals after a successful run")
    pulsar_storage.add_option(parser)
    options = parser.parse_args(argv)
    if options.light and (options.geo or options.endurance):
        parser.error("--light does not apply to --geo or --endurance")
    if options.segments < 0 or (
        options.segments and (options.geo or options.endurance or options.transactions)
    ):
        parser.error(
            "--segments must be positive, and does not apply to --geo, --endurance or --transactions"
        )
    if options.delay_ms < 0 or (
        options.delay_ms and (options.geo or options.endurance or options.pulsar_clients)
    ):
        parser.error(
            "--delay-ms must be positive, and does not apply to --geo, --endurance or --pulsar-clients"
        )
    return options


def _minutes(text: str) -> float:
    try:
        minutes = float(text)
    except ValueError:
        minutes = 0.0
    if not 0 < minutes <= MAX_MINUTES:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of minutes up to {MAX_MINUTES:.0f}")
    return minutes


def run(options: argparse.Namespace, report: Report) -> int:
    """Run the soak test. Return 1 if any check fails."""
    seed = options.seed if options.seed is not None else random.randrange(10**6)
    plan = SoakPlan(seconds=(options.minutes or DEFAULT_MINUTES) * 60, seed=seed)
    if options.transactions:
        plan = transaction_plan(seconds=plan.seconds, seed=seed, min_transactions=MIN_TRANSACTIONS)
    if options.segments:
        plan = old_topic_plan(seconds=plan.seconds, seed=seed, segments=options.segments)
    plan = replace(plan, pulsar=options.pulsar, pulsar_clients=options.pulsar_clients)
    if options.light:
        plan = replace(
            plan,
            messages_per_second=plan.messages_per_second / 4,
            min_transactions=plan.min_transactions // 4,
        )
    console = Console(stderr=options.json)
    folder = Path(tempfile.mkdtemp(prefix="scalable-soak-"))
    folder.chmod(0o755)  # PostgreSQL may run as another user.
    report(f"seed {seed}; logs and journals in {folder}")
    problems = ["the soak test was interrupted"]
    try:
        with (
            delayed_links(nodes=NODES, round_trip_seconds=options.delay_ms / 1000) as (port, addresses),
            Instance(
                folder / "data",
                port=port,
                report=report,
                nodes=NODES,
                workers=WORKERS,
                with_spark=False,
                with_pulsar=plan.pulsar,
                settings=SETTINGS,
                addresses=addresses,
            ) as instance,
        ):
            soak = Soak(plan, instance, folder, report)
            asyncio.run(_run(soak, console))
            directories = (folder, *instance.running.log_directories)
            expected = (*EXPECTED_ERRORS, PULSAR_OUTAGE) if plan.pulsar else EXPECTED_ERRORS
            logged = LogCheck(*directories, expected=expected, from_start=True).problems()
        problems = find_problems(soak) + logged
        _print_result(soak, console, as_json=options.json)
    finally:
        _clean(folder, keep=options.keep or bool(problems), report=report)
    for problem in problems:
        print(f"error: {problem}", file=sys.stderr)
    return 1 if problems else 0


async def _run(soak: Soak, console: Console) -> None:
    display = asyncio.create_task(show(soak, console))
    try:
        await soak.run()
    finally:
        display.cancel()
        await asyncio.gather(display, return_exceptions=True)


def find_problems(soak: Soak) -> list[str]:
    """Return a message for each failed check, followed by examples."""
    result = soak.result()
    return [
        f"{name} is {result[name]}, expected 0" for name in MUST_BE_ZERO if result.get(name)
    ] + soak.problems()


def _print_result(soak: Soak, console: Console, *, as_json: bool) -> None:
    if as_json:
        print(json.dumps(soak.result()), flush=True)
        return
    table = Table(
        title=f"Soak test ({soak.plan.seconds / 60:g} min)", show_header=False, title_justify="left"
    )
    for name, value in soak.result().items():
        table.add_row(name.replace("_", " "), f"{value:,}")
    console.print(table)


def _clean(folder: Path, *, keep: bool, report: Report) -> None:
    """Delete the database cluster. Also delete the logs and journals unless `keep` is set."""
    remove_postgres(directory=folder / "data" / "postgres")
    if keep:
        report(f"logs and journals are kept in {folder}")
    else:
        shutil.rmtree(folder, ignore_errors=True)
