"""Distribute the tests over xdist workers so that the workers finish at about the same time."""

import re
from collections import defaultdict
from pathlib import Path

import pytest
from random_order.config import Config as RandomOrderConfig  # type: ignore[import-untyped]
from xdist.scheduler import LoadFileScheduling

SPARK = "tests/system/spark/"
SPARK_BATCH = f"{SPARK}batch/"
NEEDS_BROKER = re.compile(r"(?i)pulsar|/services/test_attached_|/test_in_place_migration")
INSTALLATIONS = tuple(f"tests/system/{name}/" for name in ("docs", "faults", "journeys", "launch", "model"))
"""These files have few tests, but each slow test runs a whole installation for a minute or more."""


def group_of(nodeid: str) -> str:
    """Name the group of tests that one worker runs together, because they share something expensive.

    The Spark tests form two groups, each of which shares a session. As one group, they would outlast all
    other tests. The tests of Pulsar share a broker, which uses CPU time even while it is idle.
    """
    if nodeid.startswith(SPARK):
        return SPARK_BATCH if nodeid.startswith(SPARK_BATCH) else SPARK
    if NEEDS_BROKER.search(nodeid):
        return "pulsar"
    return nodeid.partition("::")[0]


class LongestFirstScheduling(LoadFileScheduling):  # type: ignore[misc]  # xdist is untyped
    """Assign the groups in collection order."""

    def _split_scope(self, nodeid: str) -> str:
        return group_of(nodeid)


def is_shuffled(config: pytest.Config) -> bool:
    """Return whether the command line asks pytest-random-order for a random order."""
    return bool(RandomOrderConfig(config).is_enabled)


def sort_longest_first(items: list[pytest.Item]) -> None:
    """Put the longest groups first."""
    seconds: defaultdict[str, float] = defaultdict(float)
    for item in items:
        seconds[group_of(item.nodeid)] += _estimate_seconds(item)

    def rank(item: pytest.Item) -> tuple[float, str, Path]:
        group = group_of(item.nodeid)
        return -seconds[group], group, item.path

    items.sort(key=rank)


def _estimate_seconds(item: pytest.Item) -> float:
    markers = {marker.name for marker in item.iter_markers()}
    fixtures = getattr(item, "fixturenames", ())
    if "spark" in markers or ("slow" in markers and item.nodeid.startswith(INSTALLATIONS)):
        return 60
    if markers & {"browser", "pulsar"} or "flink" in fixtures:
        return 10
    if "process_factory" in fixtures or "sites" in fixtures:
        return 3 if "slow" in markers else 1
    return 0.2 if "sandbox" in fixtures or markers & {"slow", "django_db"} else 0.02
