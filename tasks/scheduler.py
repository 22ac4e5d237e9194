"""Beat's scheduler."""

import sys
import time
from datetime import timedelta
from typing import Any

from celery.beat import PersistentScheduler

from scalable.metadata.cluster.schedules import ScheduleEntry
from scalable.metadata.engine.deadlines import SHORT_STATEMENT_SECONDS, limit_statements
from scalable.services.cluster import heartbeats, processes, schedules
from tasks.app import app
from tasks.monitoring import best_effort

CRONTAB_INTERVAL = timedelta(days=1)
"""The schedule uses crontab entries only for daily tasks."""


class ReportingScheduler(PersistentScheduler):
    """Publishes the schedule from beat's main loop, so that the heartbeat stops if the loop is blocked."""

    _publish_at = 0.0
    _is_start_recorded = False

    def tick(self, *args: Any, **kwargs: Any) -> Any:
        if time.monotonic() >= self._publish_at:
            with best_effort("publish the schedule"), limit_statements(SHORT_STATEMENT_SECONDS):
                if not self._is_start_recorded:
                    processes.record_start("beat", "beat")
                    self._is_start_recorded = True
                schedules.publish_schedule(
                    [_describe(self.schedule[name]) for name in app.conf.beat_schedule]
                )
                schedules.enqueue_requested_runs()
            self._publish_at = time.monotonic() + heartbeats.INTERVAL_SECONDS
        return min(super().tick(*args, **kwargs), heartbeats.INTERVAL_SECONDS)

    def close(self) -> None:
        """Record a clean stop. Beat also calls this method while an error unwinds its main loop."""
        super().close()
        if self._is_start_recorded and not isinstance(sys.exception(), Exception):
            with best_effort("record the stop"):
                processes.record_stop("beat", "beat")


def _describe(entry: Any) -> ScheduleEntry:
    return ScheduleEntry(
        name=entry.name,
        description=(app.tasks[entry.task].__doc__ or "").partition("\n")[0],
        interval_seconds=getattr(entry.schedule, "run_every", CRONTAB_INTERVAL).total_seconds(),
        due_in_seconds=entry.is_due().next,
    )
