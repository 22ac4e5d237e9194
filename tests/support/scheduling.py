"""Distribute test files over xdist workers so that the workers finish at about the same time."""

from collections import Counter

import pytest
from xdist.scheduler import LoadFileScheduling

SPARK = "tests/system/spark/"
SPARK_BATCH = f"{SPARK}batch/"
PULSAR = "pulsar"
INSTALLATIONS = tuple(f"tests/system/{name}/" for name in ("docs", "faults", "journeys", "launch", "model"))
"""These files have few tests, but each slow test runs a whole installation for a minute or more."""


class LongestFirstScheduling(LoadFileScheduling):  # type: ignore[misc]  # xdist is untyped
    """Assign files in collection order.

    The Spark tests form two groups, each of which shares a session. As one group, they would outlast all
    other tests. All tests with "pulsar" in their id share one worker's broker.
    """

    def _split_scope(self, nodeid: str) -> str:
        if nodeid.startswith(SPARK):
            return SPARK_BATCH if nodeid.startswith(SPARK_BATCH) else SPARK
        return PULSAR if PULSAR in nodeid.lower() else str(super()._split_scope(nodeid))


def sort_longest_first(items: list[pytest.Item]) -> None:
    """Sort by the expected duration of each test's group or file, so that the run ends with short files."""
    slow = {item.path for item in items if item.get_closest_marker("slow")}
    pulsar = {item.path for item in items if item.get_closest_marker("pulsar")}
    count = Counter(item.path for item in items)

    def rank(item: pytest.Item) -> tuple[bool, bool, bool, bool, int, str]:
        return (
            not item.nodeid.startswith(SPARK),
            item.path not in pulsar,
            item.path not in slow,
            not item.nodeid.startswith(INSTALLATIONS),
            -count[item.path],
            str(item.path),
        )

    items.sort(key=rank)  # stable, so the order within a file is kept
