"""The Django app that turns committed events into Celery tasks."""

from django.apps import AppConfig

from scalable import events
from scalable.events import ConsumersChanged, Event, JobRequested, OperationRequested, ScheduleRunRequested
from tasks.app import app
from tasks.enqueue import task_sender


class TasksConfig(AppConfig):
    name = "tasks"

    def ready(self) -> None:
        app.set_current()
        events.add_listener(enqueue)


def enqueue(event: Event) -> None:
    """Enqueue the task that handles the event, if there is one. Does not block."""
    match event:
        case OperationRequested(operation_id):
            task_sender.offer([("tasks.jobs.drive", operation_id)])
        case JobRequested(job_id):
            task_sender.offer([("tasks.jobs.run_spark_job", job_id)])
        case ConsumersChanged(incarnation):
            task_sender.offer([("tasks.jobs.evaluate", incarnation)])
        case ScheduleRunRequested(name):
            task_sender.offer([("tasks.jobs.run_requested", name)])
        case _:
            pass
