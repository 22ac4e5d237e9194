"""Print where the minutes of a CI run went, from the JUnit files of its tiers.

Tests run in parallel, so a subject gets the share of its tier's time that its tests have of all tests' time.
"""

import argparse
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

from launch.subjects import SUBJECTS, find_subject

BUDGET_MINUTES = 53
"""For the checks with the default and extended tiers, on two slow cores."""


class Group(NamedTuple):
    name: str
    test_count: int | None
    seconds: float


def read_groups(report: Path) -> Iterator[Group]:
    """Yield the subjects of one tier. The file is named after the tier."""
    (suite,) = ElementTree.parse(report).iter("testsuite")

    durations: defaultdict[str, list[float]] = defaultdict(list)
    for case in suite.iter("testcase"):
        path = case.get("classname", "").replace(".", "/")
        durations[find_subject(f"{path}::{case.get('name')}")].append(float(case.get("time", 0)))

    all_tests_seconds = sum(map(sum, durations.values()))
    for subject in SUBJECTS:
        if seconds := sum(durations[subject]):
            tier_seconds = float(suite.get("time", 0)) * seconds / all_tests_seconds
            yield Group(f"{report.stem}: {subject}", len(durations[subject]), tier_seconds)


def format_table(groups: Sequence[Group], *, total_seconds: float) -> Iterator[str]:
    rest = Group("outside the tests", None, total_seconds - sum(group.seconds for group in groups))
    total = Group("total", sum(group.test_count or 0 for group in groups), total_seconds)

    yield f"{'Group':<26}{'Tests':>7}{'Minutes':>9}"
    for group in (*groups, rest, total):
        yield f"{group.name:<26}{group.test_count or '':>7}{group.seconds / 60:>9.1f}"


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="the folder of the JUnit files")
    parser.add_argument("total_seconds", type=float, help="how long the whole run took")
    options = parser.parse_args(argv)

    reports = sorted(options.directory.glob("*.xml"))
    groups = [group for report in reports for group in read_groups(report)]
    print(*format_table(groups, total_seconds=options.total_seconds), sep="\n")

    is_nightly = any(report.stem == "nightly" for report in reports)
    if not is_nightly and options.total_seconds > BUDGET_MINUTES * 60:
        print(f'The budget is {BUDGET_MINUTES} minutes. See "Run time" in .github/CONTRIBUTING.md.')


if __name__ == "__main__":
    main()
