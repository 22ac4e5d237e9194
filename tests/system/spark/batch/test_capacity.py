"""The daily report finds the known answers in several weeks of generated usage."""

from datetime import date, timedelta
from pathlib import Path

import pyarrow.parquet as pq
import pytest
from pyspark.sql import SparkSession

from scalable.domain.reports.capacity import CapacityReport, ConsumerUsage, Usage, weekly_change
from scalable.services.reports.usage_history import read_capacity_report
from spark.batch import daily_report
from tools.usage_history import (
    CREATED_AT_MS,
    GB,
    HALF_OBSERVED_AGE,
    MESSAGE_BYTES,
    MISSING_AGE,
    NODES,
    write_month,
)

pytestmark = [pytest.mark.spark, pytest.mark.slow]

LAST_DAY = date(2027, 1, 8)
"""A Friday, so that the last two weeks span the turn of a year."""
CORRUPT_AGE = 20
OLD_FORMAT_AGE = 6
"""Version 0.8 exported this day, a Saturday, without its subscriptions."""


def days_before(age: int) -> date:
    return LAST_DAY - timedelta(days=age)


@pytest.fixture(scope="module")
def report(session: SparkSession, tmp_path_factory: pytest.TempPathFactory) -> CapacityReport:
    storage = tmp_path_factory.mktemp("storage")
    write_month(str(storage), last_day=LAST_DAY)
    Path(storage, f"usage/day={days_before(CORRUPT_AGE)}/topics.parquet").write_bytes(b"PAR1")
    old_file = Path(storage, f"usage/day={days_before(OLD_FORMAT_AGE)}/topics.parquet")
    pq.write_table(pq.ParquetFile(old_file).read().drop_columns("subscriptions"), old_file)

    options = daily_report.parse_options([f"--day={LAST_DAY}"], {"SCALABLE_SPARK_STORAGE": str(storage)})
    return read_capacity_report(daily_report.report(session, options)["capacity"])


@pytest.mark.nightly
def test_missing_and_corrupt_days_are_unknown(report: CapacityReport) -> None:
    known = [days_before(age) for age in range(27, -1, -1) if age not in {MISSING_AGE, CORRUPT_AGE}]
    assert [recorded.day for recorded in report.days] == known
    incomplete = [recorded.day for recorded in report.days if not recorded.is_complete]
    assert incomplete == [days_before(HALF_OBSERVED_AGE)]
    assert (report.day, report.compared_days) == (LAST_DAY, 5)


def test_resources_are_ordered_by_when_they_run_out(report: CapacityReport) -> None:
    answers = [
        (outlook.resource.kind, outlook.resource.tenant, outlook.verdict, outlook.days_left)
        for outlook in report.outlooks
    ]
    assert answers == [
        ("disk", None, "runs_out", 10),
        ("storage", "acme", "runs_out", 30),
        ("node_cpu", None, "runs_out", 50),
        ("total_storage", "globex", "beyond_horizon", None),
        ("total_storage", "acme", "no_clear_growth", None),
        ("wal", None, "no_clear_growth", None),
        ("tenant_storage", "acme", "beyond_horizon", None),
        ("commits", None, "no_limit", None),
    ]

    disk, orders, cpu, _, billing, *_ = report.outlooks
    assert (disk.used, disk.is_urgent) == (440 * GB, True)
    assert disk.weekly_growth == pytest.approx(42 * GB)
    assert disk.growing_namespaces == ("acme/shop", "globex/iot")
    assert (orders.resource.name, orders.resource.incarnation, orders.is_urgent) == ("orders", 1, False)
    assert billing.used == 45 * GB
    assert {peak.value for peak in billing.resource.peaks} == {45 * GB}, "The predecessor does not count."

    # The spike is in the chart, but does not count as the present use.
    assert max(peak.value for peak in cpu.resource.peaks) == 2.7
    assert (cpu.used, cpu.weekly_growth) == pytest.approx((1.2, 0.07))
    assert (cpu.resource.busiest_node, cpu.resource.busiest_node_ratio) == (NODES[1], 0.98)


def test_usage_counts_idle_time_and_compares_equal_days(report: CapacityReport) -> None:
    topics = {topic.name: topic for topic in report.topics}

    messages = 39_000_000 * 5 + (37_500_000 + 37_000_000) * 3 // 10
    assert topics["orders"].week == Usage(
        messages_in=messages,
        bytes_in=messages * MESSAGE_BYTES,
        messages_out=2 * messages,
        bytes_out=2 * messages * MESSAGE_BYTES,
        storage_bytes=200 * GB,
        segment_hours=4 * 24 * 7,
    )
    assert topics["legacy"].week == Usage(storage_bytes=30 * GB, segment_hours=16 * 24 * 7)

    orders, invoices = topics["orders"], topics["invoices"]
    assert orders.compared_week.messages_in - orders.previous_week.messages_in == 3_500_000 * 36 // 10
    assert orders.compared_week.storage_bytes - orders.previous_week.storage_bytes == 35 * GB
    assert weekly_change(invoices.compared_week.messages_in, invoices.previous_week.messages_in) == 0
    assert [usage.day for usage in orders.days] == [recorded.day for recorded in report.days]


def test_deleted_topic_counts_for_its_namespace_and_not_for_its_successor(report: CapacityReport) -> None:
    topics = {topic.name: topic for topic in report.topics if topic.tenant == "globex"}
    deleted, successor = topics[None], topics["trial"]

    assert (deleted.tenant, deleted.namespace, deleted.incarnation) == ("globex", "iot", None)
    assert deleted.created_at_ms == CREATED_AT_MS
    assert (deleted.week.messages_in, deleted.week.storage_bytes) == (4 * 3_000_000, 0)
    assert (successor.week, successor.previous_week) == (Usage(segment_hours=48), Usage())


def test_unused_and_unread_topics_are_found(report: CapacityReport) -> None:
    found = {
        topic.name: (topic.activity, topic.idle_days, topic.unread_days)
        for topic in report.topics
        if topic.unread_days
    }
    # Only complete days since the missing one count, and a new topic starts on its second day.
    assert found == {"legacy": ("unused", 9, 9), "audit": ("unread", 0, 9), "trial": (None, 1, 1)}


def test_days_with_uncounted_traffic_are_listed(report: CapacityReport) -> None:
    found = {topic.name: topic.incomplete_days for topic in report.topics if topic.incomplete_days}
    assert found == {"clicks": (days_before(HALF_OBSERVED_AGE),)}


def test_consumer_hours_cover_the_days_that_recorded_them(report: CapacityReport) -> None:
    found = {topic.name: topic.subscriptions for topic in report.topics if topic.subscriptions}
    assert found == {
        "orders": (
            ConsumerUsage(name="billing", consumer_hours=5 * 120 + 36, observed_hours=144, peak_consumers=20),
            ConsumerUsage(name="search", consumer_hours=6 * 72, observed_hours=144, peak_consumers=3),
        ),
        None: (ConsumerUsage(name="alerts", consumer_hours=90, observed_hours=72, peak_consumers=2),),
    }
