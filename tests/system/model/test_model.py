"""Combine features at random, and check that every confirmed message is accounted for.

Set `MODEL_MINUTES` to search with random seeds for that long. Otherwise each test runs a short, fixed sample.
"""

import logging
import os
import time
from collections.abc import Callable, Iterator

import hypothesis
import pytest
from hypothesis.stateful import run_state_machine_as_test

from tests.support.databases import MigratedSandbox
from tests.system.model.installation import Installation, running_installation
from tests.system.model.machines import ReplicatedTopicMachine, TopicMachine

MINUTES = float(os.environ.get("MODEL_MINUTES", "0"))

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900 + 60 * MINUTES),
    pytest.mark.expected_errors("Insufficient Storage"),  # The machines publish beyond their quotas.
]


@pytest.fixture(autouse=True)
def omit_request_log(caplog: pytest.LogCaptureFixture) -> None:
    """Thousands of requests and reconnections would bury the steps of a failure."""
    for name in ("httpx", "scalable.client"):
        caplog.set_level(logging.WARNING, name)


@pytest.fixture(scope="module")
def east(sandbox: MigratedSandbox) -> Iterator[Installation]:
    with running_installation("east", sandbox, redis_database=1) as installation:
        yield installation


@pytest.fixture(scope="module")
def west(sandbox: MigratedSandbox, east: Installation) -> Iterator[Installation]:
    with running_installation("west", sandbox, redis_database=2) as installation:
        east.register_peer(installation)
        installation.register_peer(east)
        yield installation


def explore(factory: Callable[[], TopicMachine], *, examples: int) -> None:
    # A failure depends on timing and can take minutes to show, so it is not shrunk.
    settings = hypothesis.settings(
        max_examples=10 if MINUTES else examples,
        stateful_step_count=40,
        phases=[hypothesis.Phase.generate],
        derandomize=not MINUTES,
        database=None,
        report_multiple_bugs=False,
    )
    deadline = time.monotonic() + 60 * MINUTES
    while True:
        # Hypothesis accepts any factory, although its annotation asks for a class.
        run_state_machine_as_test(factory, settings=settings)  # type: ignore[arg-type]
        if time.monotonic() >= deadline:
            return


@pytest.mark.nightly
def test_one_installation_accounts_for_every_message(east: Installation) -> None:
    explore(lambda: TopicMachine(east), examples=5)


@pytest.mark.nightly
def test_replicating_installations_account_for_every_message(east: Installation, west: Installation) -> None:
    explore(lambda: ReplicatedTopicMachine(east, west), examples=2)
