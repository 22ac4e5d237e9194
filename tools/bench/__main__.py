"""Run benchmark scenarios on temporary servers. Only a missed correctness target changes the exit status."""

import argparse
import sys
import time
import traceback
from collections.abc import Sequence

from launch.processes.process import LaunchError
from tools.bench import catalog, report
from tools.bench.results import Result, to_json
from tools.bench.runner import log, run_scenario


def parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="./run bench", description=__doc__)
    parser.add_argument(
        "names", nargs="*", metavar="NAME", help="scenarios, `scaling` (the default), `pulsar` or `all`"
    )
    parser.add_argument("--json", action="store_true", help="print every round's values as JSON")
    parser.add_argument(
        "--part",
        action="append",
        default=[],
        choices=catalog.ORDERED_DELIVERY_PARTS,
        help="run only these parts of `ordered-delivery`",
    )

    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--list", action="store_true", help="list the scenarios")
    mode.add_argument("--quick", action="store_true", help="run one small round without warm-up")
    mode.add_argument("--publish", action="store_true", help="store the results in the docs and the README")
    mode.add_argument("--render", action="store_true", help="only regenerate the docs from stored results")

    options = parser.parse_intermixed_args(argv)
    try:
        options.names = catalog.select(options.names or ["scaling"])
    except ValueError as error:
        parser.error(str(error))

    if options.part and (options.publish or options.names != ["ordered-delivery"]):
        parser.error("--part is only for `ordered-delivery`, and cannot be published")
    return options


def measure(name: str, options: argparse.Namespace) -> Result | None:
    """Run and report one scenario. Return None if it fails, so that the others still run."""
    log(f"{name}: {catalog.summary(name)}")
    started = time.monotonic()

    try:
        result = run_scenario(name, quick=options.quick, parts=options.part)
    except LaunchError as error:
        log(f"error: {error.message}" + (f"\nhint: {error.hint}" if error.hint else ""))
        return None
    except Exception:
        traceback.print_exc()
        return None

    log(f"{name}: finished in {time.monotonic() - started:.0f} s")
    if not options.json:
        print(report.plain_text(result), flush=True)
    if options.publish:
        report.publish([result])
    return result


def print_scenarios() -> None:
    for name in catalog.names():
        print(f"{name:22}{catalog.summary(name)}")
    print()

    for group, names in catalog.GROUPS.items():
        print(f"`{group}` runs {', '.join(names)}.")
    print("`all` runs everything.")


def main(argv: Sequence[str]) -> int:
    options = parse(argv)

    if options.list:
        print_scenarios()
        return 0

    if options.render:
        report.publish([])
        return 0

    outcomes = [measure(name, options) for name in options.names]
    results = [result for result in outcomes if result is not None]
    if options.json:
        print(to_json(results), end="")

    failures = []
    for result in results:
        failures += [f"{result.scenario}: {row.label}" for row in result.comparisons if row.is_failure]
    for failure in failures:
        log(f"error: missed a correctness target in {failure}")

    have_all_finished = len(results) == len(options.names)
    return 0 if have_all_finished and not failures else 1


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
