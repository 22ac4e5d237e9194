"""Report worker heartbeats and the runs of periodic tasks to the database."""

import functools
import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from celery.signals import worker_ready, worker_shutdown, worker_shutting_down
from django.db import Error, connection

from scalable.services.cluster import heartbeats, processes, schedules
from tasks.app import app

logger = logging.getLogger(__name__)

DEREGISTER_TIMEOUT_SECONDS = 2.0
_stopping = threading.Event()
_deregistered = threading.Event()


@contextmanager
def best_effort(action: str) -> Iterator[None]:
    """Log a database error instead of raising it, and return the connection to the pool."""
    try:
        yield
    except Error as error:
        logger.warning("Could not %s: %s", action, error)
    finally:
        connection.close()


def periodic(task: Callable[[], None]) -> Callable[[], None]:
    """Record a task's runs on a worker, and skip its scheduled runs while it is paused.

    Apply this below the `skip_if` decorators, so that a skipped run is not recorded. The task's schedule
    entry must have the function's name, with hyphens.
    """
    name = task.__name__.replace("_", "-")

    @functools.wraps(task)
    def run() -> None:
        received = app.current_worker_task
        if received is None:
            task()
            return
        is_scheduled = received.name == app.conf.beat_schedule[name]["task"]
        if not (is_scheduled and schedules.is_paused(name=name)):
            _run_and_record(name, task)

    return run


def _run_and_record(name: str, task: Callable[[], None]) -> None:
    started_at, message = time.monotonic(), ""
    try:
        task()
    except Exception as error:
        message = f"{type(error).__name__}: {error}"
        connection.close()  # The failure may have broken it.
        raise
    finally:
        duration_ms = round((time.monotonic() - started_at) * 1000)
        with best_effort(f"record a run of {name}"):
            schedules.record_run(name=name, duration_ms=duration_ms, error=message)


@worker_ready.connect
def _start_heartbeats(sender: Any, **_: object) -> None:
    threading.Thread(target=_send_heartbeats, args=[sender.hostname], name="heartbeat", daemon=True).start()


@worker_shutting_down.connect
def _on_stop_signal(sender: str, **_: object) -> None:
    """Record the stop at once, because a supervisor may kill a worker that is slow to finish its tasks."""

    def record() -> None:
        with best_effort("record the stop"):
            processes.record_stop("worker", sender)

    threading.Thread(target=record, name="stop").start()


@worker_shutdown.connect
def _stop_heartbeats(**_: object) -> None:
    _stopping.set()
    _deregistered.wait(DEREGISTER_TIMEOUT_SECONDS)


def _send_heartbeats(name: str) -> None:
    is_start_recorded = False
    while not _stopping.is_set():
        with best_effort("record a heartbeat"):
            if not is_start_recorded:
                processes.record_start("worker", name)
                is_start_recorded = True
            heartbeats.record("worker", name)
        _stopping.wait(heartbeats.INTERVAL_SECONDS)
    with best_effort("deregister the worker"):
        heartbeats.deregister("worker", name)
    _deregistered.set()
