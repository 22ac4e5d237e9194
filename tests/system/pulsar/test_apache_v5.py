"""The tests of Apache's V5 client, against a node and a worker."""

import os
import tomllib
from pathlib import Path

import pytest

from tests.support.apache_v5 import SOURCES, Suite
from tests.support.processes import ProcessFactory

pytestmark = [pytest.mark.pulsar, pytest.mark.nightly]

EXPECTED = tomllib.loads((SOURCES / "expected.toml").read_text())
SETTINGS = {
    "SCALABLE_AUTO_CREATE_TOPICS": "true",
    "SCALABLE_BINARY_ANONYMOUS_ROLE": "admin",
    "SCALABLE_RETENTION_SECONDS": "86400",
    "SCALABLE_SESSION_GRACE_SECONDS": "2",
    "SCALABLE_NODE_TIMEOUT_SECONDS": "120",
}
THREADS = 6
"""The tests mostly wait, so several classes run at once."""
REPEATS = 3
"""Each test has fixed waits of a few seconds. One that a busy machine has failed runs again, alone."""


@pytest.mark.timeout(1_800)
def test_only_the_expected_tests_fail(processes: ProcessFactory, tmp_path: Path) -> None:
    suite = Suite(tmp_path)
    node = processes.node(**SETTINGS)
    processes.worker(concurrency=2, **SETTINGS)
    processes.beat(**SETTINGS)

    excluded = set(EXPECTED["needs_broker"])
    if not os.environ.get("APACHE_V5_STRICT"):
        excluded.update(EXPECTED["speed_dependent"])
    classes = [name for name in suite.classes if name not in EXPECTED["left_out"]]
    results = suite.run(node, classes, threads=THREADS, excluded=excluded)
    assert len(results) == EXPECTED["total"] - len(excluded)

    def find_unexpected() -> dict[str, str]:
        return {
            name: result.detail
            for name, result in sorted(results.items())
            if result.outcome != "PASSED" and name not in EXPECTED["failures"]
        }

    for _ in range(REPEATS):
        if unexpected := find_unexpected():
            results |= suite.run(node, unexpected, threads=1)

    assert not find_unexpected()
    assert not [name for name in EXPECTED["failures"] if results[name].outcome == "PASSED"]
