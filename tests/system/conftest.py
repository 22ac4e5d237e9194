"""Fail a system test if one of its processes was restarted or logged an error.

A test that injects faults declares their errors with `@pytest.mark.expected_errors(PATTERN, ...)`.
"""

import os
from collections.abc import Generator, Iterator

import psycopg
import pytest

from launch.processes.logs import SLOW_SPARK_START, LogCheck
from tests.conftest import SANDBOX
from tests.support.jvm import spark_options
from tests.support.processes import Sandbox

CHECKS = pytest.StashKey[list[LogCheck]]()
SHARED_SERVERS = r"^(postgres|valkey|pulsar)-\d+\.log"
"""The tests' own statements and their clean-up cause errors in these logs."""


def expected_errors(item: pytest.Item) -> list[str]:
    return [
        SHARED_SERVERS,
        SLOW_SPARK_START,
        *(each for mark in item.iter_markers("expected_errors") for each in mark.args),
    ]


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    logs = item.config.stash[SANDBOX].directory / "logs"
    item.stash[CHECKS] = [LogCheck(logs, expected=expected_errors(item))]
    if item.get_closest_marker("spark"):
        # The default tier starts only one JVM, which would not repay the archive of shared classes.
        os.environ["SPARK_SUBMIT_OPTS"] = spark_options(
            share_classes=not item.get_closest_marker("essential")
        )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    """Check before the teardown, which resets the database under the running processes."""
    yield
    checks = item.stash[CHECKS]
    if launched := getattr(item, "funcargs", {}).get("launched"):
        checks.append(LogCheck(launched.data / "logs", expected=expected_errors(item), from_start=True))
    if problems := [problem for check in checks for problem in check.problems()]:
        pytest.fail("\n".join(problems), pytrace=False)


@pytest.fixture
def empty_database_url(sandbox: Sandbox) -> Iterator[str]:
    """Create an empty database."""
    server = sandbox.environment()["DATABASE_URL"]
    name = f"deployed_{os.getpid()}"
    with psycopg.connect(server, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
        yield server.rpartition("/")[0] + f"/{name}"
        connection.execute(f"DROP DATABASE {name} WITH (FORCE)")
