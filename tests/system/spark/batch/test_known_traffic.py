"""From known traffic through samples, history and Spark to the REST API, against an independent count."""

import json
import subprocess
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from datetime import date, timedelta
from os import environ
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pyarrow as pa
import pytest
from django.db import connection
from pyspark.sql import SparkSession

from launch.ports import HOST
from scalable.locations import HISTORY, STORAGE_SETTING, read_bytes
from scalable.metadata.clock import to_datetime
from scalable.models import AuditEvent, Topic
from scalable.services.reports import daily
from scalable.services.reports.advice import export_policies
from spark.batch import compact, daily_report
from spark.history import DAY_MS, History
from spark.streaming.rollups import summarize
from tests.support.reports import create_topic
from tests.support.rest.client import ROOT, Rest
from tests.system.spark.cluster import Cluster
from tests.system.spark.recorded import DAY, START_MS
from tests.system.spark.streaming.oracle import Message, make_message, minute_windows
from tests.system.spark.waiting import WAIT_SECONDS
from tools.bench.spark_costs import history as generated

pytestmark = [pytest.mark.spark, pytest.mark.nightly, pytest.mark.timeout(900)]

TOPIC = "public/default/orders"
MIDNIGHT_MS = START_MS + DAY_MS
SECONDS = range(-300, 240)
"""The times with traffic, relative to midnight."""
THRESHOLDS = {-3_600: 1_000, -170: 40, 130: 300}
"""The split threshold from each of these seconds on."""
SPLIT_SECOND = 59
MESSAGE_BYTES = 70

Traffic = dict[tuple[int, int], int]
"""The messages by second and segment."""


def make_traffic() -> Traffic:
    """Segment 0 is split just before a minute's end, and each child begins with a burst."""
    random = Random(1)
    traffic = {}
    for second in SECONDS:
        for segment in [0] if second < SPLIT_SECOND else [1, 2]:
            traffic[second, segment] = 1_000 if second == SPLIT_SECOND else random.randint(20, 120)
    return traffic


def to_samples(traffic: Traffic, incarnation: int) -> Iterator[Message]:
    for sequence, ((second, segment), count) in enumerate(traffic.items()):
        sample = {
            "topic": f"topic://{TOPIC}",
            "incarnation": incarnation,
            "segmentId": segment,
            "msgIn": count,
            "bytesIn": count * MESSAGE_BYTES,
            "parts": [count] + [0] * 31,
        }
        yield make_message(MIDNIGHT_MS + (second + 1) * 1000, sequence, sample)


def count_day(traffic: Traffic, seconds: range) -> dict[str, float]:
    minutes: dict[int, Counter[int]] = defaultdict(Counter)
    for (second, segment), count in traffic.items():
        if second in seconds:
            minutes[second // 60][segment] += count

    loads = []
    for number, by_segment in minutes.items():
        threshold = THRESHOLDS[max(second for second in THRESHOLDS if second < (number + 1) * 60)]
        loads.append(max(by_segment.values()) / 60 / threshold)

    totals = [by_segment.total() for by_segment in minutes.values()]
    return {
        "messages": sum(totals),
        "bytesIn": sum(totals) * MESSAGE_BYTES,
        "minutes": len(totals),
        "peakRate": max(totals) / 60,
        "peakLoad": max(loads),
        "overloadedMinutes": sum(load > 1 for load in loads),
        "unjudgedMinutes": 0,
    }


def set_threshold(rate: int) -> None:
    policy = {"splitMsgRateInThreshold": rate, "mergeMsgRateInThreshold": 1}
    assert Rest().call("POST", f"{ROOT}/{TOPIC}/autoScalePolicy", policy).status_code == 204


def create_topic_with_past() -> int:
    incarnation = create_topic(TOPIC)
    with connection.cursor() as cursor:
        cursor.execute("SET LOCAL session_replication_role = replica")  # Triggers forbid these changes.
        Topic.objects.filter(pk=incarnation).update(created_at=to_datetime(START_MS))
        changes = AuditEvent.objects.filter(action="topic.policy")
        changes.update(at=to_datetime(START_MS))

        for second, rate in THRESHOLDS.items():
            set_threshold(rate)
            changes.filter(pk=changes.latest("pk").pk).update(at=to_datetime(MIDNIGHT_MS + second * 1000))
    return incarnation


@pytest.mark.django_db
def test_reports_match_an_independent_count(session: SparkSession, tmp_path: Path) -> None:
    traffic = make_traffic()
    rollups = summarize(minute_windows(to_samples(traffic, create_topic_with_past()))).drop_columns("closed")
    history = History(str(tmp_path / "history"))
    for _ in range(2):  # A restarted reporter repeats its rows.
        history.stage(session.createDataFrame(pa.Table.from_batches([rollups])))
        history.publish()

    def check_report(day: date, seconds: range) -> None:
        (policies := tmp_path / "policies.json").write_bytes(msgspec.json.encode(export_policies(day)))
        arguments = [f"--day={day}", f"--history={tmp_path}/history", f"--policies={policies}"]
        result = daily_report.report(
            session, daily_report.parse_options([*arguments, f"--into={tmp_path}"], {})
        )
        daily.store_report(result=result, topics=read_bytes(result["report"]))

        (topic,) = Rest().json(f"/admin/v2/scalable-reports/{day}/topics")["topics"]
        expected = count_day(traffic, seconds)
        assert {name: topic[name] for name in expected} == pytest.approx(expected, abs=0.001)
        assert 0 < topic["overloadedMinutes"] < topic["minutes"]

    next_day = DAY + timedelta(days=1)
    check_report(DAY, range(SECONDS.start, 0))
    check_report(next_day, range(SECONDS.stop))

    set_threshold(5)
    assert compact.compact(session, str(tmp_path / "history"), before=date.max)["days"] == 2
    check_report(next_day, range(SECONDS.stop))


def read_lines(location: str) -> list[Any]:
    """Round the numbers, whose last digits depend on the order in which they were added up."""
    lines = read_bytes(location).splitlines()
    rows = [json.loads(line, parse_float=lambda text: float(f"{float(text):.9g}")) for line in lines]
    return sorted(rows, key=lambda row: row["incarnation"])


def test_cluster_of_two_executors_gives_the_local_report(
    session: SparkSession, cluster: Cluster, java: dict[str, str], tmp_path: Path
) -> None:
    generated.write_storage(tmp_path, topics=150, segments_per_topic=4, minutes=100)  # Not a small input.
    arguments = [f"--day={generated.DAY}", f"--policies={tmp_path / generated.POLICIES}"]
    arguments += [f"--usage={tmp_path}/none"]
    settings = {STORAGE_SETTING: str(tmp_path), "SPARK_MASTER": cluster.master, "SPARK_LOCAL_IP": HOST}

    def run_on_cluster(job: str, *arguments: str) -> Any:
        argv = [sys.executable, "-m", f"spark.batch.{job}", f"--directory={tmp_path}/jobs", *arguments]
        return json.loads(subprocess.check_output(argv, env=environ | java | settings, timeout=WAIT_SECONDS))

    local = daily_report.report(
        session, daily_report.parse_options([*arguments, f"--into={tmp_path}/local"], settings)
    )
    run_on_cluster("compact")
    remote = run_on_cluster("daily_report", *arguments, f"--into={tmp_path}/remote")

    assert (remote["topics"], remote["messages"]) == (150, pytest.approx(local["messages"], abs=1))
    for output in ("report", "advice"):
        assert read_lines(remote[output]) == read_lines(local[output]) != []

    # Each executor had a task of the compaction, and one of the advice.
    assert len(list((tmp_path / HISTORY).glob("*/compacted-*"))) == 2
    assert len(list(Path(remote["advice"]).glob("part-*"))) == 2
    for home in cluster.workers:
        assert len(list(home.glob("work/*/*/stderr"))) == 2
