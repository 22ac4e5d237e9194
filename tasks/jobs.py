"""Celery tasks. Each is a thin wrapper around a service function."""

import functools
import threading
from collections.abc import Callable
from typing import ParamSpec

from celery import shared_task
from django.conf import settings

from scalable.services import (
    audit,
    cluster,
    dependents,
    idempotency,
    jobs,
    load,
    payload_tables,
    policy_history,
    quotas,
    retention,
    storage,
    transactions,
)
from scalable.services.attached import poller
from scalable.services.autoscale import evaluate as autoscaler
from scalable.services.diagnosis import history as problem_history
from scalable.services.diagnosis import runs as diagnosis
from scalable.services.diagnosis import silences
from scalable.services.in_place_migration import runner as in_place_migrations
from scalable.services.messages import appends
from scalable.services.migration import runner as migrations
from scalable.services.operations import executor
from scalable.services.queue_jobs import listing as queue_jobs
from scalable.services.replication import rules, subscriptions
from scalable.services.reports import usage_history
from scalable.services.stats import collector
from scalable.services.topics import namespaces, watch
from scalable.services.webhooks import delivery
from scalable.utils import log_context
from tasks import spark_jobs
from tasks.app import PROGRESS_SWEEP_SECONDS, RETENTION_WORK_SECONDS, app
from tasks.monitoring import periodic, runner_name

P = ParamSpec("P")


def _run_if(allowed: Callable[[], bool], task: Callable[P, None]) -> Callable[P, None]:
    @functools.wraps(task)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        if allowed():
            task(*args, **kwargs)

    return run


def skip_if_topics_disabled(task: Callable[P, None]) -> Callable[P, None]:
    """Skip the task when SCALABLE_TOPICS_ENABLED is false."""
    return _run_if(lambda: settings.SCALABLE_TOPICS_ENABLED, task)


def skip_if_read_only(task: Callable[P, None]) -> Callable[P, None]:
    """Skip the task when SCALABLE_READ_ONLY is true."""
    return _run_if(lambda: not settings.SCALABLE_READ_ONLY, task)


def skip_if_running(task: Callable[[], None]) -> Callable[[], None]:
    """Skip the task if it is already running in this process.

    A slow periodic task could otherwise occupy every worker thread and block splits and merges.
    """
    running = threading.Lock()

    @functools.wraps(task)
    def run() -> None:
        if running.acquire(blocking=False):
            try:
                task()
            finally:
                running.release()

    return run


@shared_task
@skip_if_topics_disabled
def drive(operation_id: str) -> None:
    """Run a split, merge or rebucket operation to completion."""
    with log_context.bind(operation_id=operation_id):
        executor.drive_operation(operation_id=operation_id, runner=runner_name())


@shared_task
@skip_if_topics_disabled
@skip_if_running
@periodic
def sweep_operations() -> None:
    """Enqueue unfinished operations that have no worker."""
    executor.sweep_operations()


@shared_task
@skip_if_topics_disabled
@skip_if_running
@periodic
def sweep_stores() -> None:
    """Delete orphaned segment logs and create missing ones."""
    executor.sweep_stores()


@shared_task
@skip_if_topics_disabled
@skip_if_read_only
@skip_if_running
@periodic
def sweep_retention() -> None:
    """Apply retention to the topics that are due, within the time budget of one tick."""
    retention.sweep_due_topics(seconds=RETENTION_WORK_SECONDS)
    payload_tables.sweep(seconds=RETENTION_WORK_SECONDS)


@shared_task
@skip_if_topics_disabled
@skip_if_read_only
@skip_if_running
@periodic
def sweep_quotas() -> None:
    """Enforce quotas, message TTL and subscription expiry."""
    quotas.sweep_quotas(seconds=RETENTION_WORK_SECONDS)


@shared_task
@skip_if_topics_disabled
@skip_if_read_only
@skip_if_running
@periodic
def sweep_replication() -> None:
    """Apply replication rules, measure the lag and enforce the backlog quotas of peers."""
    rules.sweep_links(seconds=RETENTION_WORK_SECONDS)


@shared_task
@skip_if_topics_disabled
@skip_if_read_only
@skip_if_running
@periodic
def sweep_replicated_subscriptions() -> None:
    """Apply the progress that replicated subscriptions have received, even if the peer is down."""
    subscriptions.sweep(seconds=PROGRESS_SWEEP_SECONDS / 2)


@shared_task
@skip_if_topics_disabled
@skip_if_read_only
@skip_if_running
@periodic
def reclaim_disk_space() -> None:
    """Free space if the embedded database's disk is nearly full."""
    quotas.reclaim_disk_space()


@shared_task
@skip_if_topics_disabled
@skip_if_read_only
@skip_if_running
@periodic
def sweep_pulsar_storage() -> None:
    """Free the space of deleted messages in Pulsar."""
    storage.sweep_storage()


@shared_task
@skip_if_topics_disabled
@skip_if_read_only
@skip_if_running
@periodic
def finish_namespace_deletions() -> None:
    """Resume interrupted namespace deletions."""
    namespaces.finish_deletions()


@shared_task
@skip_if_topics_disabled
@skip_if_running
@periodic
def trim_topic_changes() -> None:
    """Delete old entries from the change log that namespace watches read."""
    watch.trim_changes()


@shared_task
@skip_if_topics_disabled
@skip_if_read_only
@skip_if_running
@periodic
def expire_producers() -> None:
    """Delete the state of idle producers, the roles that no longer write, and the errors of finished jobs."""
    appends.expire_producers()
    dependents.expire_writers()
    queue_jobs.expire_failures()


@shared_task
@skip_if_topics_disabled
@skip_if_read_only
@skip_if_running
@periodic
def abort_failed_transactions() -> None:
    """Abort transactions that have timed out or can no longer commit."""
    transactions.abort_failed()


@shared_task
@skip_if_topics_disabled
@skip_if_read_only
@skip_if_running
@periodic
def delete_expired_transactions() -> None:
    """Delete the outcomes of old transactions, and unused labels."""
    transactions.delete_expired()


@shared_task
@skip_if_topics_disabled
@skip_if_read_only
@skip_if_running
@periodic
def advance_migrations() -> None:
    """Advance the migrations within attached clusters, and those that copy a Pulsar topic to this server."""
    in_place_migrations.advance_migrations()
    migrations.advance_migrations()


@shared_task
@skip_if_topics_disabled
@skip_if_running
@periodic
def collect_stats() -> None:
    """Measure the topics that are due, diagnose problems, record usage and expire old stats history."""
    collector.collect_stats()
    diagnosis.diagnose()
    usage_history.record_usage()


@shared_task
@skip_if_topics_disabled
@skip_if_running
@periodic
def roll_up_load_history() -> None:
    """Aggregate the load history into coarser tiers, and delete expired rollups."""
    load.roll_up_history()


@shared_task
@skip_if_running
@periodic
def delete_expired_audit_events() -> None:
    """Delete the audit events, ended problems and silences that are past their retention period."""
    audit.delete_expired()
    problem_history.delete_expired()
    silences.delete_ended()


@shared_task
@skip_if_running
@periodic
def delete_expired_idempotency_keys() -> None:
    """Delete expired idempotency keys and their stored responses."""
    idempotency.delete_expired_keys()


@shared_task
@skip_if_topics_disabled
@skip_if_read_only
@skip_if_running
@periodic
def autoscale_tick() -> None:
    """Run the autoscaler for the topics that are due."""
    policy_history.record_defaults()
    autoscaler.evaluate_due_topics()


@shared_task
@skip_if_topics_disabled
@skip_if_read_only
def evaluate(incarnation: int) -> None:
    """Run the autoscaler for a topic whose consumers changed."""
    autoscaler.evaluate_if_due(incarnation=incarnation)


@shared_task
@skip_if_topics_disabled
@skip_if_read_only
@skip_if_running
@periodic
def poll_attached_clusters() -> None:
    """Read the topics of the attached Pulsar clusters that are due."""
    poller.poll_due_clusters()


@shared_task
def send_notifications(webhook: str) -> None:
    """Start sending a webhook's due deliveries."""
    delivery.start_sending(name=webhook)


@shared_task
def run_spark_job(job_id: str) -> None:
    """Run a queued Spark job, unless a job is already running."""
    spark_jobs.run_job(job_id)


@shared_task
@skip_if_running
@periodic
def sweep_spark_jobs() -> None:
    """Recover Spark jobs from dead workers and enqueue the next queued job."""
    jobs.sweep_jobs()


@shared_task
@skip_if_read_only
@skip_if_running
@periodic
def daily_load_report() -> None:
    """Queue history compaction and the report for yesterday."""
    spark_jobs.start_daily()


@shared_task
def run_requested(name: str) -> None:
    """Run a periodic task at an operator's request. A redelivery does nothing."""
    if cluster.claim_requested_run(name=name):
        app.tasks[app.conf.beat_schedule[name]["task"]]()
