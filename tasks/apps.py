"""The Django app that turns committed events into Celery tasks."""

import logging
from collections.abc import Sequence

from django.apps import AppConfig

from scalable import events
from scalable.events import (
    ConsumersChanged,
    Event,
    JobRequested,
    OperationRequested,
    ScheduleRunRequested,
    WebhookDue,
)
from scalable.utils.background_sender import BackgroundSender
from tasks.app import app

logger = logging.getLogger(__name__)


# Enqueue Celery tasks on a best-effort basis. Periodic sweeps recover any that are lost.

EXPIRES_SECONDS = 120
"""By this time a sweep has enqueued the task again."""
MAX_PENDING = 10_000
BROKER_TIMEOUT_SECONDS = 2.0

TaskCall = tuple[str, str | int]
"""A task name and its argument."""


class TaskSender(BackgroundSender[TaskCall]):
    """Sends tasks from a background thread, so that requests never wait for the broker."""

    def __init__(self) -> None:
        super().__init__(
            "task-sender", max_pending=MAX_PENDING, close_timeout_seconds=2 * BROKER_TIMEOUT_SECONDS
        )

    def reset(self) -> None:
        """Reset the sender and create a new broker connection."""
        super().reset()
        options = {**app.conf.broker_transport_options, "socket_timeout": BROKER_TIMEOUT_SECONDS}
        self._connection = app.connection_for_write(transport_options=options)

    def send(self, items: Sequence[TaskCall]) -> None:
        """Enqueue the tasks. On a broker error, log it and drop the rest."""
        for index, (task, argument) in enumerate(items):
            try:
                self._queue(task, argument)
            except Exception as error:
                remaining_count = len(items) - index - 1
                more = f" (and {remaining_count} more)" if remaining_count else ""
                logger.warning("%s(%s) was not queued%s: %s", task, argument, more, error)
                return

    def _queue(self, task: str, argument: str | int) -> None:
        app.send_task(
            task,
            args=[argument],
            expires=EXPIRES_SECONDS,
            ignore_result=True,
            connection=self._connection,
        )


task_sender = TaskSender()
task_sender.register_process_hooks()


# Apps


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
        case WebhookDue(name):
            task_sender.offer([("tasks.jobs.send_notifications", name)])
        case _:
            pass
