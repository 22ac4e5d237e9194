"""Publish real events while a topic and its consumers scale up and down, and verify their delivery."""

import argparse
import asyncio
import sys
from collections.abc import Sequence
from typing import Any

from rich.console import Console

from launch import pulsar_storage
from launch.data_directory import RunningServices
from launch.demo.ownership import TopicKept
from launch.demo.plan import plan_for
from launch.demo.report import find_problems, print_json, print_table, show, summarize
from launch.demo.runner import PREPARING, Demo
from launch.demo.streams import STREAMS
from launch.processes.logs import SLOW_SPARK_START, LogCheck
from launch.processes.process import LaunchError
from scalable.domain.errors import ScalableError

DEFAULT_EVENTS = 60_000
USAGE = (
    "./run demo [--stream S] [--events N] [--json] [--geo] [--pulsar] [--data-dir D] [--port N] [--verbose]"
    " [--tls-cert F --tls-key F [--tls-client-ca F]]"
)
TLS_HELP = "The TLS options apply only if the demo starts an instance. See docs/how-to/access-control.md."


def main(argv: Sequence[str], services: RunningServices, *, is_optional: bool = False) -> int:
    """Run the demo against a running instance. Return 1 if any check fails.

    An optional demo is skipped without an error if the user has taken over its topic.
    """
    options = parse(argv)
    # Reserve stdout for the result in JSON mode.
    console = Console(stderr=options.json)
    demo = Demo(plan_for(options.events, STREAMS[options.stream]), services, with_pulsar=options.pulsar)
    logs = LogCheck(*services.log_directories, expected=[SLOW_SPARK_START])
    stopped_by = None
    try:
        asyncio.run(_run(demo, console))
    except (LaunchError, ScalableError, ConnectionError, TimeoutError) as error:
        if is_optional and isinstance(error, TopicKept):
            print(f"Skipped the demo: {error}. To run `./run demo`, {error.hint}.", flush=True)
            return 0
        stopped_by = "; ".join(filter(None, (str(error) or repr(error), getattr(error, "hint", ""))))
    result = summarize(demo)
    # An aborted run has incomplete counts, so report only the cause.
    problems = [stopped_by] if stopped_by else list(find_problems(demo, result))
    problems += logs.problems()
    if options.json:
        print_json(result)
    elif demo.phase != PREPARING:
        print_table(console, demo.plan.stream, result, url=services.display_urls[0])
    for problem in problems:
        print(f"error: {problem}", file=sys.stderr)
    return 1 if problems else 0


def parse(argv: Sequence[str]) -> Any:
    parser = argparse.ArgumentParser(
        prog="./run demo", usage=USAGE, description=__doc__, epilog=TLS_HELP, allow_abbrev=False
    )
    parser.add_argument(
        "--stream", choices=STREAMS, default="flights", help="data set to publish (default: flights)"
    )
    parser.add_argument(
        "--events",
        type=_count,
        metavar="N",
        help=f"number of events to publish (default: up to {DEFAULT_EVENTS:,})",
    )
    parser.add_argument("--json", action="store_true", help="print one line of JSON instead of a table")
    parser.add_argument(
        "--data-dir", metavar="D", help="data directory; its instance is started if it is not running"
    )
    parser.add_argument("--port", metavar="N", help="web node port, if an instance is started")
    parser.add_argument(
        "--verbose", action="store_true", help="also print the process logs, if an instance is started"
    )
    parser.add_argument(
        "--geo", action="store_true", help="replicate between two temporary instances and move the consumers"
    )
    pulsar_storage.add_option(parser)
    options = parser.parse_args(argv)
    total = STREAMS[options.stream].total
    if options.events is None:
        options.events = min(DEFAULT_EVENTS, total)
    if options.events > total:
        parser.error(f"argument --events: must be between 1 and {total}, got {options.events}")
    return options


def _count(text: str) -> int:
    count = int(text) if text.isascii() and text.isdigit() else 0
    if count < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive integer")
    return count


async def _run(demo: Demo, console: Console) -> None:
    display = asyncio.create_task(show(demo, console))
    try:
        await demo.run()
    finally:
        display.cancel()
        await asyncio.gather(display, return_exceptions=True)
