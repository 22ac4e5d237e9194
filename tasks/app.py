"""The Celery application and its beat schedule."""

import logging
import os
import sys
from datetime import UTC, datetime, time, timezone
from typing import Any

from celery import Celery
from celery.schedules import crontab
from celery.signals import beat_init, worker_init
from django.conf import settings

from scalable.domain.jobs import NIGHTLY_DELAY
from tasks.broker import PromptAMQP, install_patched_transport

logger = logging.getLogger(__name__)

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "scalable.settings")

STORE_SWEEP_SECONDS = 60
REPLICATION_SWEEP_SECONDS = 5
DISK_SWEEP_SECONDS = 3
NAMESPACE_SWEEP_SECONDS = 10
CHANGES_TRIM_SECONDS = 60
AUDIT_SWEEP_SECONDS = 600
KEYS_SWEEP_SECONDS = 600.0
PRODUCER_SWEEP_SECONDS = 15.0
TRANSACTION_ABORT_SECONDS = 2.0
TRANSACTION_DELETE_SECONDS = 15.0
PROGRESS_SWEEP_SECONDS = 5.0
ATTACHED_TICK_SECONDS = min(2.0, settings.SCALABLE_ATTACHED_POLL_SECONDS)
MIGRATION_SECONDS = 2.0
STATS_SECONDS = 10.0
ROLL_UP_SECONDS = 20.0
SPARK_SWEEP_SECONDS = 15.0
RETENTION_TICK_SECONDS = min(5.0, settings.SCALABLE_RETENTION_SWEEP_SECONDS)
"""Shorter than the per-topic sweep interval, so that the topics are spread over several ticks."""
RETENTION_WORK_SECONDS = 0.8 * RETENTION_TICK_SECONDS
"""Time budget of one tick, chosen so that it ends before the next one starts."""

install_patched_transport()
_import_path = list(sys.path)
app = Celery("scalable", amqp=PromptAMQP)
# Celery has put the working directory first, where its modules would hide the server's. Move it to the end.
# If it were removed, Celery would put it first again for each import.
sys.path[:] = dict.fromkeys([*_import_path, *sys.path])
app.config_from_object("django.conf:settings", namespace="CELERY")
app.conf.imports = ["tasks.jobs"]
app.conf.beat_scheduler = "tasks.monitoring:ReportingScheduler"


@worker_init.connect
@beat_init.connect
def _warn_about_unknown_settings(**_: Any) -> None:
    for warning in settings.SCALABLE_SETTING_WARNINGS:
        logger.warning(warning)


def _every(seconds: float, task: str) -> dict[str, Any]:
    """Build a periodic schedule entry.

    Each message expires after one interval, so messages do not pile up while the workers are down.
    """
    return {"task": f"tasks.jobs.{task}", "schedule": seconds, "options": {"expires": seconds}}


def nightly(zone: timezone) -> crontab:
    """Build the schedule of the nightly jobs. Celery's own time zone is UTC."""
    midnight = datetime.combine(datetime.now(zone), time(), zone)
    start = (midnight + NIGHTLY_DELAY).astimezone(UTC)
    return crontab(hour=start.hour, minute=start.minute)


app.conf.beat_schedule = {
    "sweep-operations": _every(settings.SCALABLE_OPERATION_SWEEP_SECONDS, "sweep_operations"),
    "sweep-stores": _every(STORE_SWEEP_SECONDS, "sweep_stores"),
    "sweep-retention": _every(RETENTION_TICK_SECONDS, "sweep_retention"),
    "sweep-quotas": _every(RETENTION_TICK_SECONDS, "sweep_quotas"),
    "sweep-replication": _every(REPLICATION_SWEEP_SECONDS, "sweep_replication"),
    "sweep-pulsar-storage": _every(settings.SCALABLE_RETENTION_SWEEP_SECONDS, "sweep_pulsar_storage"),
    "reclaim-disk-space": _every(DISK_SWEEP_SECONDS, "reclaim_disk_space"),
    "finish-namespace-deletions": _every(NAMESPACE_SWEEP_SECONDS, "finish_namespace_deletions"),
    "trim-topic-changes": _every(CHANGES_TRIM_SECONDS, "trim_topic_changes"),
    "delete-expired-audit-events": _every(AUDIT_SWEEP_SECONDS, "delete_expired_audit_events"),
    "delete-expired-idempotency-keys": _every(KEYS_SWEEP_SECONDS, "delete_expired_idempotency_keys"),
    "expire-producers": _every(PRODUCER_SWEEP_SECONDS, "expire_producers"),
    "abort-failed-transactions": _every(TRANSACTION_ABORT_SECONDS, "abort_failed_transactions"),
    "delete-expired-transactions": _every(TRANSACTION_DELETE_SECONDS, "delete_expired_transactions"),
    "sweep-replicated-subscriptions": _every(PROGRESS_SWEEP_SECONDS, "sweep_replicated_subscriptions"),
    "poll-attached-clusters": _every(ATTACHED_TICK_SECONDS, "poll_attached_clusters"),
    "advance-migrations": _every(MIGRATION_SECONDS, "advance_migrations"),
    "collect-stats": _every(STATS_SECONDS, "collect_stats"),
    "roll-up-load-history": _every(ROLL_UP_SECONDS, "roll_up_load_history"),
    "sweep-spark-jobs": _every(SPARK_SWEEP_SECONDS, "sweep_spark_jobs"),
    "daily-load-report": {
        "task": "tasks.jobs.daily_load_report",
        "schedule": nightly(settings.SCALABLE_HISTORY_ZONE),
        "options": {"expires": 6 * 3600},
    },
    "autoscale-tick": _every(settings.SCALABLE_AUTOSCALE_TICK_SECONDS, "autoscale_tick"),
}
