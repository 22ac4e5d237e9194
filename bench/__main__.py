"""Run the benchmarks and update the recorded results."""

import argparse
import importlib
import os
import pkgutil
import sys
from collections.abc import Sequence
from pathlib import Path

import django
from django.core.management import call_command

from bench import report, rows
from bench.harness import ROWS, Bench, Row
from launch.sandbox import Sandbox

GROUPS = {"replay": [13, 14, 15]}
DOCS = Path(__file__).resolve().parent.parent / "docs"


def log(line: str) -> None:
    print(line, flush=True)


def load_rows() -> None:
    """Import all modules in `bench.rows` so that they register their benchmarks."""
    for module in pkgutil.iter_modules(rows.__path__, f"{rows.__name__}."):
        importlib.import_module(module.name)


def measure(row: Row, sandbox: Sandbox) -> None:
    """Run one benchmark and save its results immediately, in case a later one fails."""
    log(f"row {row.number}: {row.title} ({row.unit}; baseline | result)")
    bench = Bench(sandbox, report=log)
    try:
        comparisons = list(row.measure(bench))
    finally:
        bench.processes.stop()
    for comparison in comparisons:
        state = "reached" if row.reached(comparison) else "not reached"
        log(f"  {comparison.label}: ratio {comparison.ratio:.3g}, goal {row.get_goal(comparison)}: {state}")
    report.save([report.record(row, comparison) for comparison in comparisons], folder=DOCS)


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="./run bench", description=__doc__)
    parser.add_argument("rows", nargs="*", metavar="row", help="row numbers or `replay` (default: all)")
    names = parser.parse_args(argv).rows
    try:
        chosen = [number for name in names for number in GROUPS.get(name) or [int(name)]]
    except ValueError:
        parser.error(f"unknown row in {names}")
    sandbox = Sandbox(durable=True)
    try:
        os.environ.update(sandbox.environment(), DJANGO_SETTINGS_MODULE="scalable.settings")
        sandbox.start()
        django.setup()
        call_command("migrate", verbosity=0)
        load_rows()
        if unknown := set(chosen) - set(ROWS):
            parser.error(f"unknown rows {sorted(unknown)}; choose from {sorted(ROWS)}")
        for number in chosen or sorted(ROWS):
            measure(ROWS[number], sandbox)
    finally:
        sandbox.stop()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
