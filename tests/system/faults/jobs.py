"""A replacement for the operation task that injects a fault on the first attempt."""

import os

import redis
from celery import shared_task
from django.conf import settings

from scalable.domain.operations import Phase
from scalable.metadata.operations import read
from scalable.services.operations.executor import ProbePoint, drive_operation
from tasks.monitoring import runner_name
from tests.system.faults.injection import Event, Fault, report_event


@shared_task(name="tasks.jobs.drive")
def drive(operation_id: str) -> None:
    with redis.Redis.from_url(settings.SCALABLE_REDIS_URL) as client:

        def probe(phase: Phase, point: ProbePoint) -> None:
            operation = read(operation_id)
            fault = Fault.parse(operation.reason)
            if fault and operation.attempts == 1 and (fault.phase, fault.point) == (phase, point):
                report_event(client, Event("injected", operation_id, os.getpid()))
                fault.kind.inject()

        try:
            drive_operation(operation_id=operation_id, runner=runner_name(), probe=probe)
        finally:
            report_event(client, Event("ended", operation_id, os.getpid()))
