"""Usage is recorded in the database, and exported for the capacity report."""

import shutil
import uuid
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest
from pytest_django import Settings

from scalable.domain.stats import HOUR_MS, STEP_MS, Rates, Traffic
from scalable.domain.usage import DatabaseRates, NodeUsage
from scalable.metadata import stats, stats_schedule
from scalable.metadata.clock import database_now, milliseconds
from scalable.models import (
    AttachedCluster,
    AttachedTopic,
    DeletedTopicStats,
    Namespace,
    RecordedUsage,
    StatsGap,
    Tenant,
    Topic,
    UsageStep,
)
from scalable.services.controller.sessions import heartbeat_node
from scalable.services.reports import usage_history
from scalable.services.stats.collector import measure, record_traffic
from scalable.services.topics.lifecycle import TopicRecord, delete_topic, set_properties
from scalable.storage.postgres import disk
from spark import usage
from tasks import jobs, usage_export
from tasks.usage_export import export_usage
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.services.replication import add_link
from tests.support.topology import ACTOR, append_everywhere, make_topic

pytestmark = [pytest.mark.core, pytest.mark.django_db]


class Exports:
    """Exports to a folder, at noon of the current day."""

    def __init__(self, folder: Path) -> None:
        self.location = str(folder)
        self.now = database_now().astimezone(UTC).replace(hour=12, minute=0, second=0, microsecond=0)

    def day(self, age: int) -> date:
        return self.now.date() - timedelta(days=age)

    def noon(self, age: int) -> datetime:
        return self.now - timedelta(days=age)

    def read(self, name: str, age: int | None = None) -> list[dict[str, Any]]:
        folder = self.location if age is None else usage.day_location(self.location, self.day(age))
        return list(pq.read_table(f"{folder}/{name}", partitioning=None).to_pylist())


@pytest.fixture
def exports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Exports:
    exports = Exports(tmp_path)
    for module in (usage_history, usage_export):
        monkeypatch.setattr(module, "database_now", lambda: exports.now)
    return exports


def make_old(name: str, created_at: datetime) -> TopicRecord:
    """Create a topic with two segments and two messages, and measure it at its creation time."""
    topic, at_ms = make_topic(name), milliseconds(created_at)
    append_everywhere(topic, "message")
    Topic.objects.filter(pk=topic.incarnation).update(created_at=created_at)
    measured = measure(stats_schedule.schedule_measurement([topic.incarnation]), now_ms=at_ms)
    stats.store_measurements(measured, at_ms=at_ms)
    return topic


def test_export_catches_up_on_missed_nights_and_counts_idle_time(exports: Exports) -> None:
    topic = make_old("orders", exports.noon(3))
    record_traffic(traffic={topic.incarnation: Traffic(1, 2, 3, 4)}, at_ms=milliseconds(exports.noon(2)))
    gap_ms = milliseconds(exports.noon(1))
    StatsGap.objects.create(from_ms=gap_ms, to_ms=gap_ms + 5 * HOUR_MS)

    export_usage(exports.location)

    ages = (3, 2, 1, 0)
    assert usage.list_days(exports.location) == [exports.day(age) for age in ages]
    assert [usage.read_coverage(exports.location, exports.day(age)) for age in ages] == [
        usage.Coverage(observed_ms=hours * HOUR_MS, is_over=is_over)
        for hours, is_over in ((12, True), (24, True), (19, True), (12, False))
    ]

    days = [row for age in ages for row in exports.read(usage.TOPICS_FILE, age)]
    assert [day["segment_hours"] for day in days] == pytest.approx(
        [24, 48, 48, 24], abs=STEP_MS / HOUR_MS * 2
    )
    assert [(day["is_watched"], day["bytes_out"]) for day in days] == [
        (False, 0),
        (True, 4),
        (True, 0),
        (True, 0),
    ]
    size_bytes = days[-1]["hourly_storage_bytes"][-1]
    assert size_bytes > 0
    assert days[0]["hourly_storage_bytes"] == [0] * 12 + [size_bytes] * 12


def test_only_unfinished_days_are_exported_again(exports: Exports) -> None:
    topic = make_old("orders", exports.noon(30))
    export_usage(exports.location)
    assert usage.list_days(exports.location) == [exports.day(age) for age in range(6, -1, -1)]

    for age in (0, 1):
        record_traffic(traffic={topic.incarnation: Traffic(5)}, at_ms=milliseconds(exports.noon(age)) - 1)
    export_usage(exports.location)
    assert [exports.read(usage.TOPICS_FILE, age)[0]["messages_in"] for age in (1, 0)] == [0, 5]


def test_interrupted_export_is_repeated(exports: Exports) -> None:
    def interrupt() -> None:
        raise TimeoutError

    make_old("orders", exports.noon(1))
    with pytest.raises(TimeoutError):
        export_usage(exports.location, on_progress=interrupt)
    assert usage.read_coverage(exports.location, exports.day(1)) is None

    export_usage(exports.location)
    assert len(exports.read(usage.TOPICS_FILE, 1)) == 1


def test_deleted_topic_is_exported_apart_from_its_successor(
    exports: Exports, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(usage_history, "TOPICS_PER_PAGE", 1)
    first, deleted = (make_old(name, exports.noon(2)) for name in ("first", "orders"))
    record_traffic(traffic={deleted.incarnation: Traffic(7)}, at_ms=milliseconds(exports.noon(1)))
    delete_topic(name=deleted.name, actor=ACTOR)
    successor = make_old("orders", exports.noon(1))

    export_usage(exports.location)

    messages = [(row["incarnation"], row["messages_in"]) for row in exports.read(usage.TOPICS_FILE, 1)]
    assert messages == [(first.incarnation, 0), (deleted.incarnation, 7), (successor.incarnation, 0)]
    existing = {row["incarnation"] for row in exports.read(usage.TOPICS_FILE)}
    assert existing == {first.incarnation, successor.incarnation}


def test_late_export_records_the_properties_of_each_day(exports: Exports) -> None:
    exports.now = database_now().astimezone(UTC)
    _, topic = (make_old(name, exports.noon(1)) for name in ("other", "orders"))
    Topic.objects.filter(pk=topic.incarnation).update(properties={"owner": "sales"})
    set_properties(name=topic.name, properties={"owner": "web"})
    delete_topic(name=topic.name, actor=ACTOR)
    exports.now = database_now().astimezone(UTC)

    export_usage(exports.location)

    days = RecordedUsage.objects.filter(topic__name="orders").order_by("day")
    assert [day.topic.properties for day in days] == [{"owner": "sales"}, {"owner": "web"}]


def test_old_usage_is_deleted(exports: Exports, monkeypatch: pytest.MonkeyPatch) -> None:
    delete_topic(name=make_old("deleted", exports.noon(1)).name, actor=ACTOR)
    make_old("kept", exports.noon(1))
    usage_history.record_usage()
    export_usage(exports.location)
    assert DeletedTopicStats.objects.count() == 1

    monkeypatch.setattr(usage, "KEPT_DAYS", 3)
    exports.now += timedelta(days=9)
    usage_history.record_usage()
    export_usage(exports.location)

    assert usage.list_days(exports.location) == [exports.day(age) for age in (2, 1, 0)]
    assert (UsageStep.objects.count(), DeletedTopicStats.objects.count()) == (1, 0)


@pytest.mark.parametrize("is_monitored", [False, True])
def test_periodic_task_records_the_cluster_against_its_limits(
    exports: Exports, settings: Settings, tmp_path: Path, is_monitored: bool
) -> None:
    if is_monitored:
        disk.install_extension()
        settings.SCALABLE_DATABASE_VOLUME = str(tmp_path)
    settings.SCALABLE_DATABASE_BUDGET_BYTES = 10**15
    make_old("orders", exports.noon(0))
    for url, cpu_ratio, limit_cores in (("http://a", 0.25, 1.0), ("http://b", 0.375, 0.5)):
        # This database refuses to tell the rate of its write-ahead log.
        measured = NodeUsage(cpu_ratio, 0, 0, Rates(), False, DatabaseRates(30, None), False, limit_cores)
        heartbeat_node(node_id=uuid.uuid4(), url=url, usage=measured)

    jobs.collect_stats()
    export_usage(exports.location)

    (step,) = exports.read(usage.STEPS_FILE, 0)
    assert (step["node_cpu"], step["commits"], step["wal"]) == (0.625, 30, None)
    assert (step["busiest_node"], step["busiest_node_ratio"]) == ("http://b", 0.75)

    limits = {row["kind"]: row["limit"] for row in exports.read(usage.LIMITS_FILE)}
    disk_bytes = shutil.disk_usage(tmp_path).total if is_monitored else 10**15
    assert limits == {"node_cpu": 0.425, "disk": disk_bytes, "wal": None, "commits": None}
    assert 0 < step["disk"] <= disk_bytes


def test_days_on_which_an_attached_cluster_was_out_of_reach_are_not_watched(exports: Exports) -> None:
    topic = make_old("mirror", exports.noon(3))
    cluster = AttachedCluster.objects.create(name="east", admin_url="http://127.0.0.1:1", mode="observe")
    AttachedTopic.objects.create(
        topic_id=topic.incarnation, cluster=cluster, epoch_offset=0, polled_at=exports.noon(1)
    )

    export_usage(exports.location)

    watched = [row["is_watched"] for age in (2, 1, 0) for row in exports.read(usage.TOPICS_FILE, age)]
    assert watched == [True, False, False]
    assert [row["is_incomplete"] for row in exports.read(usage.TOPICS_FILE, 1)] == [True]


def test_quotas_that_reject_writes_are_exported(exports: Exports, rest: Rest) -> None:
    rejecting, _ = make_topic("rejecting"), make_topic("dropping")
    add_link(rejecting)
    rest.call(
        "POST",
        "/admin/v2/namespaces/public/default/quota",
        {"storageBytes": 10**6, "totalStorageBytes": 10**7},
    )
    rest.call("POST", f"{NAMESPACE}/dropping/quota", {"action": "drop_oldest"})
    rest.call("POST", "/admin/v2/tenants/public/limits", {"storageBytes": 10**8})
    Tenant.objects.update(created_at=exports.noon(9))
    Namespace.objects.update(created_at=exports.noon(2))

    export_usage(exports.location)

    limits = [row for row in exports.read(usage.LIMITS_FILE) if row["tenant"]]
    assert [(row["kind"], row["namespace"], row["name"], row["limit"]) for row in limits] == [
        ("tenant_storage", None, None, 10**8),
        ("total_storage", "default", None, 10**7),
        ("storage", "default", "rejecting", 10**6),
    ]
    creation_times = [milliseconds(exports.noon(9)), milliseconds(exports.noon(2)), None]
    assert [row["created_at_ms"] for row in limits] == creation_times

    replicated = {row["name"]: row["is_replicated"] for row in exports.read(usage.TOPICS_FILE)}
    assert replicated == {"rejecting": True, "dropping": False}
