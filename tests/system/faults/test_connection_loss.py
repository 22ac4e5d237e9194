"""Terminate a worker's database connection at every point of every phase."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import product

import psycopg
import pytest
from django.db import DatabaseError, connection, connections

from scalable.domain.operations import OperationKind, Outcome, Phase
from scalable.metadata.operations import read
from scalable.models import Operation
from scalable.services.operations import executor
from scalable.services.operations.executor import drive_operation
from scalable.services.operations.phases import ProbePoint
from tests.support.services.interruptions import assert_consistent
from tests.support.topology import append_everywhere, drive, make_topic, request
from tests.system.faults.scenarios import PHASES

pytestmark = [pytest.mark.core, pytest.mark.django_db(transaction=True)]


def drive_until_cut(operation_id: str, url: str, phase: Phase, point: ProbePoint) -> None:
    """Run an operation and terminate its database session at the given point."""

    def probe(*location: object) -> None:
        if location == (phase, point):
            with connection.cursor() as cursor, psycopg.connect(url, autocommit=True) as other:
                cursor.execute("SELECT pg_backend_pid()")
                other.execute("SELECT pg_terminate_backend(%s)", cursor.fetchone())

    try:
        drive_operation(operation_id=operation_id, runner="cut off", probe=probe)
    except DatabaseError:
        pass  # Celery would log this.
    finally:
        connections.close_all()


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("kind", OperationKind)
def test_operation_resumes_after_connection_loss(
    service_environment: dict[str, str], kind: OperationKind
) -> None:
    executor.sweep_stores()
    for phase, point in product(PHASES, ProbePoint):
        topic = make_topic(f"{phase} {point}")
        messages = append_everywhere(topic, "before")
        operation = request(kind, topic)
        cut = partial(drive_until_cut, operation.operation_id, service_environment["DATABASE_URL"])
        with ThreadPoolExecutor(1) as pool:
            pool.submit(cut, phase, point).result()
        last = (Phase.NOTIFIED, ProbePoint.AFTER_RECORDING)
        assert (read(operation.operation_id).outcome is None) == ((phase, point) != last)
        Operation.objects.filter(pk=operation.operation_id).update(lease_expires_at="2000-01-01T00:00:00Z")
        assert drive(operation).outcome is Outcome.SUCCEEDED
        assert_consistent(topic, messages)
    assert executor.sweep_stores() == []
