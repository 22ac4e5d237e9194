"""Each caller reads its own part of the daily reports."""

import json
from datetime import date, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from scalable.domain.jobs import JobKind
from scalable.domain.reports.daily import KeyShare, Point
from scalable.models import TopicReport, TopicVerdict
from scalable.services import jobs, load
from scalable.services.reports import advice, daily
from scalable.services.reports.keys import digest_key
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.load import ReportedStatus
from tasks import spark_jobs
from tests.support.reports import (
    AT_LIMIT,
    RAISE_LIMIT,
    blame_key,
    create_topic,
    job_result,
    store_report,
    topic_day,
    verdict,
)
from tests.support.rest.client import ROOT, Rest

DAY = date(2025, 3, 5)
REPORTS = "/admin/v2/scalable-reports"
REPORT = f"{REPORTS}/{DAY}"
ORDERS, CLICKS = "public/default/orders", "public/default/clicks"
NAMESPACE_POLICY = "/admin/v2/namespaces/public/default/scalableTopicAutoScalePolicy"
KEY = "secret\0key"


@pytest.fixture(autouse=True)
def report(rest: Rest) -> None:
    keys = (KeyShare(KEY, 0.8, 0.9),)
    store_report(
        DAY,
        topic_day(ORDERS, create_topic(ORDERS), overloaded_minutes=30, keys=keys),
        topic_day(CLICKS, create_topic(CLICKS, maxSegments=2), messages=5_000, **AT_LIMIT),
        verdicts=[verdict(ORDERS, blame_key(KEY)), verdict(CLICKS, RAISE_LIMIT)],
    )


def names(rest: Rest, query: str = "") -> list[str]:
    found = rest.json(f"{REPORT}/topics?{query}")["topics"]
    return [each["topic"].removeprefix("topic://") for each in found]


def test_topics_are_added_up_sorted_and_paged(rest: Rest) -> None:
    (day,) = rest.json(REPORTS)["reports"]
    assert (day["messages"], day["overloadedMinutes"], day["peakLoad"]) == (6_000, 50, 1.5)
    assert (day["topicCount"], day["overloadedTopicCount"], day["complete"]) == (2, 2, True)
    assert names(rest) == [CLICKS, ORDERS]
    assert names(rest, "sort=overloadedMinutes&limit=1") == names(rest, "offset=1") == [ORDERS]
    assert rest.json(f"{REPORT}?topic={ORDERS}")["messages"] == 1_000
    assert rest.json(f"{REPORT}?namespace=public/other")["topicCount"] == 0
    assert rest.error("GET", f"{REPORTS}/2025-03-06/topics") == (404, "report_not_found")
    assert rest.error("GET", f"{REPORTS}/2025-02-30") == (400, "invalid_parameter")


def test_load_is_unknown_without_thresholds(rest: Rest) -> None:
    unjudged = Point(0, 5, 5, 0, 1, 0, judged_minutes=0)
    unknown = {"peak_load": 0, "unjudged_minutes": 60, "points": (unjudged,), "bytes_in": 300}
    store_report(
        DAY,
        topic_day("public/default/unknown", create_topic("public/default/unknown"), **unknown),
        topic_day("public/default/known", create_topic("public/default/known"), bytes_in=400),
    )

    (topic,) = rest.json(f"{REPORT}/topics?topic=public/default/unknown")["topics"]
    assert (topic["peakLoad"], topic["overloadedMinutes"], topic["splitThresholds"]) == (None, None, {})
    assert (topic["points"][0]["peakLoad"], topic["points"][0]["capacity"]) == (None, None)
    assert rest.json(f"{REPORT}?topic=public/default/unknown")["peakLoad"] is None
    total = rest.json(REPORT)
    assert (total["peakLoad"], total["unjudgedMinutes"], total["bytesIn"]) == (0.1, 60, 700)


def test_report_of_version_0_9_opens_with_unknown_bytes(rest: Rest) -> None:
    content = {
        "topic": f"topic://{ORDERS}",
        "incarnation": 1,
        "thresholds": [1, 2, 3, 4],
        "minutes": 1,
        "messages": 60,
        "peak_rate": 1,
        "peak_load": 0.5,
        "fewest_segments": 1,
        "most_segments": 1,
        "overloaded_minutes": 0,
        "points": [[0, 1, 1, 2, 1, 0.5]],
    }
    TopicReport.objects.update(content=json.dumps(content))

    topic = rest.json(f"{REPORT}/topics")["topics"][0]
    assert (topic["peakLoad"], topic["points"][0]["peakLoad"], topic["bytesIn"]) == (0.5, 0.5, None)
    assert rest.json(REPORT)["bytesIn"] is None


@pytest.mark.parametrize(("permission", "key"), [("lookup", None), ("produce", None), ("read", KEY)])
def test_role_sees_only_its_topics_and_needs_read_for_keys(
    rest: Rest, permission: str, key: str | None
) -> None:
    shop = Rest("shop")
    assert (names(shop), shop.json(REPORT)["recommendations"]) == ([], [])
    assert rest.call("POST", f"{ROOT}/{ORDERS}/permissions/shop", [permission]).status_code == 204
    assert shop.json(REPORTS)["reports"][0]["messages"] == shop.json(REPORT)["messages"] == 1_000
    assert names(shop, f"topic={CLICKS}") == []
    (topic,), (found,) = shop.json(f"{REPORT}/topics")["topics"], shop.json(REPORT)["recommendations"]
    assert (found["cause"], found["key"]) == ("hot_key", key)
    assert ("secret" in str(topic)) == ("secret" in str(found)) == bool(key)


def test_new_topic_inherits_no_report(rest: Rest) -> None:
    assert rest.call("DELETE", f"{ROOT}/{ORDERS}").status_code == 204
    incarnation = create_topic(ORDERS)
    assert names(rest) == [CLICKS]
    store_report(DAY, topic_day("other/tenant/before-a-restore", incarnation), topic_day(ORDERS, 10**9))
    assert names(rest) == []


def test_export_has_the_resolved_policies(rest: Rest) -> None:
    rest.call("POST", NAMESPACE_POLICY, {"splitMsgRateOutThreshold": 9_000})
    incarnation = create_topic("public/default/own", splitMsgRateInThreshold=2_000)

    groups = advice.export_policies(DAY).groups
    (policy,) = (group.policy for group in groups if group.topics[0].incarnation == incarnation)
    assert (policy["splitMsgRateInThreshold"], policy["splitMsgRateOutThreshold"]) == (2_000, 9_000)


def advised(rest: Rest) -> list[str]:
    return [found["topic"].removeprefix("topic://") for found in rest.json(REPORT)["recommendations"]]


def test_advice_is_outdated_once_the_policy_has_changed(rest: Rest) -> None:
    found = rest.json(REPORT)["recommendations"][1]
    assert (found["before"], found["after"]) == (
        {"overloadedMinutes": 20, "segmentHours": 2},
        {"overloadedMinutes": 0.5, "segmentHours": 3.9},
    )

    assert rest.call("POST", f"{ROOT}/{CLICKS}/autoScalePolicy", found["changes"]).status_code == 204
    assert advised(rest) == [ORDERS]

    assert rest.call("POST", NAMESPACE_POLICY, {"splitCooldownSeconds": 5}).status_code == 204
    assert advised(rest) == []
    assert sorted(rest.json(REPORT)["outdatedTopics"]) == [f"topic://{CLICKS}", f"topic://{ORDERS}"]


def test_topics_without_advice_are_named_only_to_roles_that_may_look_them_up(rest: Rest) -> None:
    store_report(DAY, verdicts=[verdict(CLICKS, reason="time_limit")])

    assert rest.json(REPORT)["withoutAdvice"] == [{"topic": f"topic://{CLICKS}", "reason": "time_limit"}]
    assert Rest("shop").json(REPORT)["withoutAdvice"] == []


def test_oldest_reports_are_deleted(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(daily, "KEPT_REPORTS", 1)
    store_report(DAY + timedelta(days=1), createdAtMs=2**42)
    assert [each["day"] for each in rest.json(REPORTS)["reports"]] == ["2025-03-06"]
    assert not TopicVerdict.objects.exists()


def report_progress(query: Any, *, hour: int, missing: int = 0, query_id: str = "q") -> None:
    at_ms = job_result(DAY)["fromMs"] + hour * 3_600_000
    batch = ReportedStatus(
        reporter="spark", query=query, query_id=query_id, batch_id=hour, watermark_ms=at_ms, missing=missing
    )
    load.report_pipeline_status(batch=batch)


def test_report_is_incomplete_if_the_reporter_was_behind_at_its_start(
    rest: Rest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start(*_: str) -> Mock:
        report_progress("minutes", hour=25)
        return Mock(returncode=0)

    (empty := tmp_path / "topics.json").touch()
    monkeypatch.setattr(spark_jobs, "build_arguments", lambda _: [])
    monkeypatch.setattr(spark_jobs, "start", start)
    monkeypatch.setattr(spark_jobs, "_stop", Mock())
    monkeypatch.setattr(jobs, "delete_orphaned_results", Mock())
    monkeypatch.setattr(spark_jobs, "read_status", lambda *_: {"result": job_result(DAY, report=str(empty))})
    report_progress("minutes", hour=16)
    for is_complete in (False, True):
        spark_jobs.run_job(jobs.start_job(kind=JobKind.DAILY_REPORT, options={}, actor="test").job_id)
        assert rest.json(f"{REPORTS}/{DAY}")["complete"] is is_complete


@pytest.mark.parametrize(("missing", "query_id"), [(7, "q"), (0, "new checkpoint")])
def test_days_with_lost_samples_are_incomplete(rest: Rest, missing: int, query_id: str) -> None:
    report_progress("rates", hour=30)
    report_progress("rates", hour=50, missing=missing, query_id=query_id)
    report_progress("rates", hour=100, query_id=query_id)
    for later in range(4):
        store_report(DAY + timedelta(days=later))
    assert [each["complete"] for each in rest.json(REPORTS)["reports"]] == [True, False, False, True]


def test_only_the_jobs_owner_replaces_a_report(rest: Rest, tmp_path: Path) -> None:
    (empty := tmp_path / "topics.json").touch()
    job_id = jobs.start_job(kind=JobKind.DAILY_REPORT, options={}, actor="test").job_id
    jobs.claim_job(job_id=job_id, runner="owner")
    for runner, left in (("former owner", [CLICKS, ORDERS]), ("owner", [])):
        jobs.import_report(job_id=job_id, runner=runner, result=job_result(DAY, report=str(empty)))
        assert names(rest) == left


def test_key_is_named_only_while_a_message_has_it(rest: Rest) -> None:
    def read_keys() -> tuple[Any, ...]:
        (key,) = rest.json(f"{REPORT}/topics")["topics"][0]["keys"]
        return key["key"], key["digest"], rest.json(REPORT)["recommendations"][0]["key"]

    users = "public/default/users"
    incarnation = create_topic(users)
    rest.call("POST", f"{ROOT}/{users}/messages", {"key": "ada@example.com", "value": "hello"})
    digest = digest_key(incarnation, "ada@example.com")
    day = topic_day(users, incarnation, keys=(KeyShare(digest, 0.8, 0.9),))
    store_report(DAY, day, verdicts=[verdict(users, blame_key(digest))])
    assert read_keys() == ("ada@example.com", False, "ada@example.com")

    get_storage().trim(SegmentKey(incarnation, 0), before_offset=1, max_batches=1)
    assert read_keys() == (digest, True, None)
