"""Task behaviour when topics are disabled or the server is read-only."""

import uuid
from typing import Any

import pytest
from pytest_django import DjangoAssertNumQueries
from pytest_django.fixtures import Settings

from scalable.domain.operations import OperationKind
from scalable.metadata import operations
from scalable.models import Segment
from tasks import jobs
from tasks.app import app
from tests.support.topology import make_topic, request

NON_TOPIC_TASKS = {
    "run_requested",  # calls another task, which applies its own conditions
    "delete_expired_audit_events",
    "delete_expired_idempotency_keys",
    "run_spark_job",
    "send_notifications",
    "sweep_spark_jobs",
    "daily_load_report",
}
SKIPPED_IF_READ_ONLY = [
    "advance_migrations",
    "autoscale_tick",
    "daily_load_report",
    "evaluate",
    "expire_producers",
    "sweep_replicated_subscriptions",
    "abort_failed_transactions",
    "delete_expired_transactions",
    "finish_namespace_deletions",
    "sweep_retention",
    "sweep_quotas",
    "poll_attached_clusters",
    "sweep_replication",
    "reclaim_disk_space",
    "sweep_pulsar_storage",
]
RUN_IF_READ_ONLY = [
    "run_requested",
    "collect_stats",
    "send_notifications",
    "roll_up_load_history",
    *("drive", "delete_expired_audit_events", "delete_expired_idempotency_keys", "run_spark_job"),
    *("sweep_operations", "sweep_spark_jobs", "sweep_stores", "trim_topic_changes"),
]
ARGUMENTS: dict[str, tuple[Any, ...]] = {"drive": (str(uuid.uuid4()),), "evaluate": (1,)}
PREFIX = f"{jobs.__name__}."
NAMES = sorted(task.removeprefix(PREFIX) for task in app.tasks if task.startswith(PREFIX))


@pytest.mark.parametrize("name", [name for name in NAMES if name not in NON_TOPIC_TASKS])
def test_topic_tasks_do_nothing_when_disabled(
    name: str, db: None, settings: Settings, django_assert_num_queries: DjangoAssertNumQueries
) -> None:
    settings.SCALABLE_TOPICS_ENABLED = False
    with django_assert_num_queries(0):
        getattr(jobs, name)(*ARGUMENTS.get(name, ()))


def test_every_task_is_classified_for_read_only_mode() -> None:
    assert sorted([*SKIPPED_IF_READ_ONLY, *RUN_IF_READ_ONLY]) == NAMES


@pytest.mark.parametrize("name", SKIPPED_IF_READ_ONLY)
def test_read_only_mode_starts_no_new_work(
    name: str, db: None, settings: Settings, django_assert_num_queries: DjangoAssertNumQueries
) -> None:
    settings.SCALABLE_READ_ONLY = True
    with django_assert_num_queries(0):
        getattr(jobs, name)(*ARGUMENTS.get(name, ()))


@pytest.mark.django_db(transaction=True)
def test_read_only_mode_finishes_running_operations(settings: Settings) -> None:
    split = request(OperationKind.SPLIT, make_topic("finishing"))
    settings.SCALABLE_READ_ONLY = True
    jobs.drive(split.operation_id)
    assert Segment.objects.filter(topic__name="finishing").count() == 4


@pytest.mark.django_db(transaction=True)
def test_operation_resumes_when_topics_are_enabled(settings: Settings) -> None:
    split = request(OperationKind.SPLIT, make_topic("resting"))
    settings.SCALABLE_TOPICS_ENABLED = False
    jobs.drive(split.operation_id)
    assert operations.read(split.operation_id).outcome is None
    assert Segment.objects.filter(topic__name="resting").count() == 2
    settings.SCALABLE_TOPICS_ENABLED = True
    jobs.drive(split.operation_id)
    assert Segment.objects.filter(topic__name="resting").count() == 4
