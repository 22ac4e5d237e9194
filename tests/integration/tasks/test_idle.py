"""Beat sends the tasks of optional features only while those features are in use."""

from collections.abc import Iterator
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from django.db import OperationalError
from django.utils.timezone import now

from scalable.metadata.cluster import ScheduleEntry
from scalable.models import Namespace, SparkJob
from scalable.services import cluster
from scalable.services.operations.requests import request_split
from tasks.app import app
from tasks.monitoring import IS_NEEDED, ReportingScheduler
from tests.support.topology import ACTOR, drive, make_topic

pytestmark = [pytest.mark.core, pytest.mark.usefixtures("transactional_db", "redis_url")]


class Beat(ReportingScheduler):
    def apply_async(self, entry: Any, *args: Any, **kwargs: Any) -> None:
        self.sent.add(entry.name)

    def find_skipped(self) -> set[str]:
        """Treat every task as due, and return those that were not sent."""
        self.sent: set[str] = set()
        for name in app.conf.beat_schedule:
            self.apply_entry(self.schedule[name])
        return set(app.conf.beat_schedule) - self.sent


@pytest.fixture
def beat(tmp_path: Path) -> Iterator[Beat]:
    app.loader.import_default_modules()
    scheduler = Beat(app, schedule_filename=str(tmp_path / "schedule"))
    yield scheduler
    scheduler.close()


def test_task_is_sent_only_while_its_feature_is_used(beat: Beat) -> None:
    topic = make_topic("orders")
    assert beat.find_skipped() == set(IS_NEEDED)
    operation = request_split(name=topic.name, segment_id=0, actor=ACTOR)
    Namespace.objects.filter(tenant=topic.name.tenant).update(deleting=True)
    assert set(IS_NEEDED) - beat.find_skipped() == {"sweep-operations", "finish-namespace-deletions"}
    drive(operation)
    assert "sweep-operations" in beat.find_skipped()


def test_tasks_continue_after_the_clock_was_set_back(beat: Beat, monkeypatch: pytest.MonkeyPatch) -> None:
    def tick_at(time: datetime) -> None:
        monkeypatch.setattr(app, "now", lambda: time)
        while beat.tick() == 0:
            pass

    started_at, beat.sent = app.now(), set()
    tick_at(started_at)

    tick_at(started_at - timedelta(hours=1))
    assert not beat.sent
    tick_at(started_at - timedelta(minutes=59))
    assert {"collect-stats", "sweep-retention"} <= beat.sent


def test_job_sweep_runs_only_around_a_job(beat: Beat) -> None:
    job = SparkJob.objects.create(id=uuid4(), kind="compact", state="QUEUED", options={}, created_at=now())
    assert "sweep-spark-jobs" not in beat.find_skipped()
    SparkJob.objects.filter(pk=job.pk).update(state="FAILED", ended_at=now() - timedelta(hours=1))
    assert "sweep-spark-jobs" in beat.find_skipped()


def test_task_is_sent_if_the_check_fails(beat: Beat, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail() -> bool:
        raise OperationalError("The database is down.")

    assert "sweep-operations" in beat.find_skipped()
    monkeypatch.setitem(IS_NEEDED, "sweep-operations", fail)
    assert "sweep-operations" not in beat.find_skipped()


def test_idle_task_is_listed_as_idle_and_not_as_failing(beat: Beat) -> None:
    def list_failing() -> list[str]:
        return [each.name for each in cluster.check_health().components if each.kind == "task"]

    beat.find_skipped()
    cluster.publish_schedule([ScheduleEntry("sweep-replication", "", 5, 5)])
    for _ in range(cluster.FAILING_AFTER_RUNS):
        cluster.record_run(name="sweep-replication", duration_ms=1, error="The peer is gone.")
    assert list_failing() == ["sweep-replication"]
    beat.tick()
    assert {task.name for task in cluster.list_schedules() if task.last_idle_at_ms} == set(IS_NEEDED)
    assert list_failing() == []
