"""Kill worker processes before, during and after every phase of every kind of operation.

The topic must always have the old or the new layout and accept writes. Another worker must finish the
operation without leaving an orphaned store, or losing or duplicating a message.
"""

from functools import partial
from itertools import product

import pytest
import redis

from scalable.domain.operations import OperationKind, Phase
from scalable.metadata.operations import read
from scalable.models import Operation
from scalable.services.operations import executor
from scalable.services.operations.phases import ProbePoint
from tests.support.waiting import wait_until
from tests.system.faults.injection import Fault, FaultKind, wait_for_event
from tests.system.faults.scenarios import PHASES, Scenario, create_scenarios, finished
from tests.system.faults.workers import Workers

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.slow]


@pytest.mark.expected_errors(r"signal 9 \(SIGKILL\)")
def test_operation_resumes_after_kill_at_any_point(workers: Workers, broker: redis.Redis) -> None:
    workers.prefork(children=3, SCALABLE_OPERATION_LEASE_SECONDS="600")
    points = product(OperationKind, PHASES, ProbePoint)
    scenarios = create_scenarios((kind, Fault(FaultKind.KILL, phase, point)) for kind, phase, point in points)
    waiting = set(scenarios)
    while waiting:
        waiting.discard(wait_for_event(broker, "injected").operation_id)
    for scenario in scenarios.values():
        scenario.check_interrupted()
    # The workers are dead, so expire their leases instead of waiting.
    Operation.objects.update(lease_expires_at="2000-01-01T00:00:00Z")
    for scenario in scenarios.values():
        wait_until(partial(finished, scenario.operation), what=scenario.title)
        scenario.check_end()
    assert executor.sweep_stores() == []


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param(kind, marks=pytest.mark.essential) if kind is OperationKind.SPLIT else kind
        for kind in OperationKind
    ],
)
def test_new_worker_takes_over_after_lease_expires(
    workers: Workers, broker: redis.Redis, kind: OperationKind
) -> None:
    worker = workers.threads(SCALABLE_OPERATION_LEASE_SECONDS="1")
    scenario = Scenario(kind, Fault(FaultKind.KILL, Phase.COMMITTED, ProbePoint.AFTER_EFFECT))
    assert wait_for_event(broker, "injected").pid == worker.pid
    wait_until(lambda: worker.returncode is not None, what="the worker to exit")
    scenario.check_interrupted()
    workers.threads(SCALABLE_OPERATION_LEASE_SECONDS="1")
    wait_until(partial(finished, scenario.operation), what=scenario.title)
    scenario.check_end()
    assert read(scenario.operation.operation_id).attempts == 2
