"""Cluster health and periodic tasks."""

from datetime import timedelta
from typing import Any
from unittest.mock import Mock

import pytest
from django.test import override_settings

from scalable.domain.disk import DiskSpace
from scalable.metadata.clock import database_now
from scalable.metadata.cluster.schedules import ScheduleEntry
from scalable.models import AuditEvent, Heartbeat, LoadWatermark, Schedule
from scalable.services.autoscale import evaluate
from scalable.services.cluster import heartbeats, schedules
from scalable.storage.postgres import disk
from tasks import jobs
from tests.support.rest.client import Rest

HEALTH = "/admin/v2/scalable-cluster/health"
SCHEDULES = "/admin/v2/schedules"
NAME = "autoscale-tick"
ENTRIES = [ScheduleEntry(NAME, "Run the autoscaler.", interval_seconds=1, due_in_seconds=1)]


def statuses(rest: Rest) -> dict[str, str]:
    return {component["kind"]: component["status"] for component in rest.json(HEALTH)["components"]}


def read_schedule(rest: Rest) -> Any:
    (task,) = rest.json(SCHEDULES)["schedules"]
    return task


def test_silent_components_are_stalled_after_25_seconds(rest: Rest) -> None:
    kinds = ("worker", "beat", "spark", "autoscaler")
    assert statuses(rest).items() >= dict.fromkeys(kinds, "down").items()
    now = database_now()
    schedules.publish_schedule(ENTRIES)
    schedules.record_run(name=NAME, duration_ms=1)
    heartbeats.record("worker", "worker-1")
    LoadWatermark.objects.create(reporter="spark", watermark=now, updated_at=now)
    assert statuses(rest).items() >= dict.fromkeys(kinds, "healthy").items()
    assert read_schedule(rest)["nextRunAtMs"] is not None

    earlier = now - timedelta(seconds=25)
    Heartbeat.objects.update(seen_at=earlier)
    Schedule.objects.update(last_run_at=earlier)
    LoadWatermark.objects.update(watermark=earlier, updated_at=earlier)
    assert statuses(rest).items() >= dict.fromkeys(kinds, "stalled").items()
    assert read_schedule(rest)["nextRunAtMs"] is None

    LoadWatermark.objects.update(watermark=now - timedelta(hours=1), updated_at=now)
    assert statuses(rest)["spark"] == "stalled"


@override_settings(SCALABLE_REDIS_URL="redis://127.0.0.1:1", SCALABLE_DATABASE_VOLUME="/")
def test_ordinary_users_see_only_a_summary_of_outages(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk, "measure", lambda: DiskSpace(free_bytes=5, wal_bytes=1, max_wal_bytes=1))
    assert statuses(rest).items() >= {"valkey": "down", "disk": "full"}.items()
    assert rest.json(HEALTH)["disk"]["freeBytes"] == 5
    summary = Rest("vera").json(HEALTH)
    assert summary == {"status": "degraded", "autoscalerLastRunMs": None, "components": [], "disk": None}


@pytest.mark.django_db(transaction=True)
def test_pause_run_now_resume_and_failures(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(evaluate, "evaluate_due_topics", work := Mock())
    assert rest.error("POST", f"{SCHEDULES}/{NAME}/pause") == (404, "schedule_not_found")
    schedules.publish_schedule(ENTRIES)
    rest.call("POST", f"{SCHEDULES}/{NAME}/pause")
    schedules.publish_schedule(ENTRIES)
    jobs.autoscale_tick.apply()
    assert (work.call_count, statuses(rest)["autoscaler"]) == (0, "paused")

    rest.call("POST", f"{SCHEDULES}/{NAME}/run")
    for _delivery in range(2):
        jobs.run_requested.apply((NAME,))
    assert work.call_count == 1

    rest.call("POST", f"{SCHEDULES}/{NAME}/resume")
    work.side_effect = [OSError("no\0 space")] * 3 + [None]
    for expected in ("healthy", "healthy", "failing", "healthy"):
        jobs.autoscale_tick.apply()
        assert statuses(rest)["autoscaler"] == expected
    task = read_schedule(rest)
    assert (task["runs"], task["failures"], task["lastError"]) == (5, 3, "OSError: no space")
    audited = AuditEvent.objects.filter(target=f"schedule://{NAME}").values_list("action", flat=True)
    assert set(audited) == {"schedule.pause", "schedule.run", "schedule.resume"}
