"""Pause workers with SIGSTOP until their leases expire. When resumed, they must change nothing."""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import product

import pytest
import redis

from launch.processes.logs import DATABASE_OUTAGE, PAUSED_CLIENT
from scalable.domain.operations import OperationKind
from scalable.metadata.operations import read
from scalable.services.operations import executor
from scalable.services.operations.phases import ProbePoint
from scalable.services.topics import lifecycle as topics
from tests.support.waiting import wait_until
from tests.system.faults.injection import Event, Fault, FaultKind, wait_for_event
from tests.system.faults.scenarios import PHASES, create_scenarios, finished
from tests.system.faults.workers import Workers

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.slow]

SHORT_TIMEOUTS = {"SCALABLE_OPERATION_LEASE_SECONDS": "1", "SCALABLE_IDLE_TRANSACTION_TIMEOUT_MS": "500"}


@contextmanager
def resume_on_exit(events: list[Event]) -> Iterator[None]:
    """Resume the paused processes when the block exits."""
    try:
        yield
    finally:
        for event in events:
            os.kill(event.pid, signal.SIGCONT)


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("kind", [OperationKind.SPLIT, OperationKind.MERGE])
@pytest.mark.expected_errors(PAUSED_CLIENT, DATABASE_OUTAGE)
def test_worker_paused_past_its_lease_changes_nothing(
    workers: Workers, broker: redis.Redis, kind: OperationKind
) -> None:
    points = list(product(PHASES, ProbePoint))
    workers.prefork(children=len(points) + 1, **SHORT_TIMEOUTS)
    scenarios = create_scenarios((kind, Fault(FaultKind.STOP, phase, point)) for phase, point in points)
    paused = [wait_for_event(broker, "injected") for _ in points]
    assert {event.operation_id for event in paused} == set(scenarios)
    with resume_on_exit(paused):
        for scenario in scenarios.values():
            wait_until(partial(finished, scenario.operation), what=scenario.title)
            scenario.check_end()
        before = {
            key: (topics.get_topic(name=scenario.topic.name), read(key))
            for key, scenario in scenarios.items()
        }
    running = {event.pid for event in paused}
    while running:
        running.discard(wait_for_event(broker, "ended").pid)
    for key, scenario in scenarios.items():
        assert (topics.get_topic(name=scenario.topic.name), read(key)) == before[key]
        scenario.check_end()
    assert executor.sweep_stores() == []
