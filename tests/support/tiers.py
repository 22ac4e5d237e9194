"""Select the tests of a tier and a subject. The default tier imports only its own modules."""

import itertools
import re
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from launch.subjects import find_subject
from launch.testing import TIERS
from tests.support.paths import ROOT

UNIT_TESTS = ROOT / "tests" / "unit"
DEFAULT_MARKER = re.compile(rb"pytest\.mark\.(core|essential)\b")
SWEEP_STEP = 10
sweep_cases: defaultdict[str, Iterator[int]] = defaultdict(itertools.count)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Without this, each worker would import hundreds of modules only to deselect their tests."""
    if config.option.markexpr != TIERS["default"] or not collection_path.match("test_*.py"):
        return None
    return None if _can_have_default_tests(collection_path) else True


def pytest_itemcollected(item: pytest.Item) -> None:
    fixtures = getattr(item, "fixturenames", ())
    if item.path.is_relative_to(UNIT_TESTS):
        item.add_marker("core")
    if "pulsar_cluster" in fixtures:
        item.add_marker("pulsar")
    if "sites" in fixtures or "processes" in fixtures:
        item.add_marker("slow")
    sweep = item.get_closest_marker("sweep")
    if sweep and next(sweep_cases[item.nodeid.partition("[")[0]]) % SWEEP_STEP:
        item.add_marker(sweep.kwargs.get("rest", "slow"))
    marker = item.get_closest_marker("core") or item.get_closest_marker("essential")
    if marker and not _can_have_default_tests(item.path):
        raise pytest.UsageError(f"No tier runs {item.nodeid}. Write pytest.mark.{marker.name} in its module.")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if subject := config.getoption("subject"):
        config.hook.pytest_deselected(items=[item for item in items if find_subject(item.nodeid) != subject])
        items[:] = [item for item in items if find_subject(item.nodeid) == subject]


@cache
def _can_have_default_tests(module: Path) -> bool:
    return module.is_relative_to(UNIT_TESTS) or bool(DEFAULT_MARKER.search(module.read_bytes()))
