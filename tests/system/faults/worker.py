"""A probe for Celery workers that injects a fault into the first attempt of each operation."""

import os
from typing import Any

import redis
from celery.signals import worker_init
from django.conf import settings


@worker_init.connect
def install_probe(**_: Any) -> None:
    """Wrap the function that the real task calls. Celery does not let a second task replace it."""
    # These modules need Django to be set up.
    from scalable.domain.operations import Phase
    from scalable.metadata.operations import read
    from scalable.services.operations import executor, phases
    from tests.system.faults.injection import Event, Fault, report_event

    drive_operation = executor.drive_operation

    def drive_with_faults(*, operation_id: str, runner: str) -> None:
        with redis.Redis.from_url(settings.SCALABLE_REDIS_URL) as client:

            def probe(phase: Phase, point: phases.ProbePoint) -> None:
                operation = read(operation_id)
                fault = Fault.parse(operation.reason)
                if fault and operation.attempts == 1 and (fault.phase, fault.point) == (phase, point):
                    report_event(client, Event("injected", operation_id, os.getpid()))
                    fault.kind.inject()

            try:
                drive_operation(operation_id=operation_id, runner=runner, probe=probe)
            finally:
                report_event(client, Event("ended", operation_id, os.getpid()))

    executor.drive_operation = drive_with_faults  # type: ignore[assignment]
