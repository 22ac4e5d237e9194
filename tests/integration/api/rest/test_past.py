"""The past is reported as it was, whatever has changed since."""

from datetime import timedelta

import pytest
from django.db import connection
from django.db.models import F
from django.utils import timezone

from scalable.domain.names import TopicName
from scalable.metadata import topics
from scalable.models import AuditEvent, LoadRollup, Segment, Topic
from scalable.services import policy_history
from scalable.services.reports.advice import export_policies
from scalable.services.reports.daily import today
from tasks import jobs
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.scaling import record_history
from tests.support.services.aged_topics import split

ORDERS = f"{NAMESPACE}/orders"
SETTINGS = "/admin/v2/namespaces/public/default"


def set_threshold(rest, rate):
    policy = {"splitMsgRateInThreshold": rate, "mergeMsgRateInThreshold": 1}
    assert rest.call("POST", f"{ORDERS}/autoScalePolicy", policy).status_code == 204


def pass_time(**duration):
    with connection.cursor() as cursor:
        cursor.execute("SET LOCAL session_replication_role = replica")  # Triggers forbid these changes.
        AuditEvent.objects.update(at=F("at") - timedelta(**duration))
        for table in ("scalable_topic", "scalable_segment"):
            cursor.execute(f"UPDATE {table} SET created_at = created_at - %s", [timedelta(**duration)])
        cursor.execute("SET LOCAL session_replication_role = DEFAULT")


def known(values):
    return [value for value in values if value is not None]


@pytest.fixture
def raised_threshold(rest):
    rest.call("PUT", ORDERS)
    set_threshold(rest, 41)
    pass_time(minutes=10)
    record_history("orders", [146.0] * 3)
    set_threshold(rest, 10_000)


def test_load_is_compared_with_the_threshold_of_its_time(rest, raised_threshold):
    (row,) = rest.json(f"{ORDERS}/loadMap")["rows"]
    periods = rest.json(f"{ORDERS}/loadHistory")["splitThresholds"]

    assert known(row["ratios"]) == [3.56] * 3
    assert "msgRatesIn" not in row
    assert [period["msgRateIn"] for period in periods] == [41, 10_000]


@pytest.mark.parametrize("query", ["", "?withinSegments=true"])
def test_load_has_rates_and_no_ratio_where_the_threshold_is_unknown(
    rest, raised_threshold, monkeypatch, query
):
    monkeypatch.setattr(policy_history, "MAX_CHANGES", 1)

    row = rest.json(f"{ORDERS}/loadMap{query}")["rows"][0]

    assert (known(row["ratios"]), known(row["msgRatesIn"])) == ([], [146] * 3)


def test_report_gets_the_thresholds_of_the_load_map(rest, raised_threshold, monkeypatch):
    def export(day):
        incarnation = Topic.objects.get(name="orders").pk
        return [period.thresholds[0] for period in export_policies(day).past_thresholds[incarnation]]

    assert export(today()) == [11_500, 41, 10_000]

    # Later changes do not matter, however many they are.
    pass_time(days=3)
    monkeypatch.setattr(policy_history, "MAX_CHANGES", 1)
    set_threshold(rest, 77)
    assert export(today() - timedelta(days=3)) == [11_500, 41, 10_000]

    monkeypatch.setattr(policy_history, "MAX_CHANGES_OF_ALL_TOPICS", 1)
    assert export(today() - timedelta(days=3)) == []


def test_new_server_default_does_not_change_the_past(rest, settings):
    def restart_worker(**defaults):
        settings.SCALABLE_POLICY_DEFAULTS = defaults
        policy_history.record_defaults.cache_clear()
        jobs.autoscale_tick()

    rest.call("PUT", ORDERS)
    restart_worker(splitMsgRateInThreshold=2_000)
    restart_worker(splitMsgRateInThreshold=2_000)
    pass_time(minutes=10)
    record_history("orders", [1_000.0] * 3)
    restart_worker()

    assert known(rest.json(f"{ORDERS}/loadMap")["rows"][0]["ratios"]) == [0.5] * 3
    periods = export_policies(today()).past_thresholds[Topic.objects.get(name="orders").pk]
    assert [period.thresholds[0] for period in periods] == [2_000, 11_500]


def test_thresholds_are_unknown_where_the_audit_log_ends(rest, raised_threshold, settings):
    settings.SCALABLE_AUDIT_RETENTION_DAYS = 30
    pass_time(days=40)

    assert not any(export_policies(today() - timedelta(days=35)).past_thresholds.values())


def test_peak_of_a_briefly_active_segment_is_that_of_a_minute(rest):
    """Segment 0 is split 1.6 seconds into a minute at 250%. A child gets one batch in its first 50 ms."""
    rest.call("PUT", ORDERS)
    set_threshold(rest, 40)
    topic = topics.read(TopicName.resolve("public/default/orders"))
    split(topic, 0)
    pass_time(minutes=10)

    minute = timezone.now().replace(second=0, microsecond=0) - timedelta(minutes=3)
    segments = Segment.objects.filter(topic_id=topic.incarnation)
    with connection.cursor() as cursor:
        cursor.execute("SET LOCAL session_replication_role = replica")
        segments.filter(segment_id=0).update(sealed_at=minute + timedelta(seconds=1.6))
    for segment_id, number, rate, observed_ms in [
        *((0, -1, 100, 60_000), (0, 0, 100 * 1.6 / 60, 60_000)),
        *((1, 0, 1_200, 50), (1, 1, 4, 60_000)),
    ]:
        LoadRollup.objects.create(
            topic_id=topic.incarnation,
            segment_id=segment_id,
            observed_ms=observed_ms,
            minute=minute + timedelta(minutes=number),
            mean=[rate],
            peak=[max(rate, 16)],
        )

    parent, child = rest.json(f"{ORDERS}/loadMap")["rows"]
    assert known(parent["ratios"]) == [2.5, 2.5]
    assert known(child["ratios"]) == pytest.approx([0.125, 0.1], abs=0.01)


def test_window_has_no_opening_from_before_it_was_added(rest):
    rest.call("PUT", ORDERS)
    window = {"cron": "0 0 29 2 *", "durationSeconds": 60, "minSegments": 2}
    rest.call("POST", f"{ORDERS}/autoScalePolicy", {"schedules": [{**window, "name": "leap day"}]})
    assert rest.json("/admin/v2/scalable-windows")["windows"][0]["lastOpeningMs"] is None

    pass_time(days=9 * 366)
    rest.call("POST", f"{ORDERS}/autoScalePolicy", {"schedules": [{**window, "name": "renamed"}]})
    assert rest.json("/admin/v2/scalable-windows")["windows"][0]["lastOpeningMs"] is not None


def test_namespace_lists_its_changes_and_restores_them(rest):
    def change(**fields):
        assert rest.call("POST", "/admin/v2/configuration/changes", fields).json()["complete"]

    rest.call("PUT", f"{NAMESPACE}/permissions")
    rest.call("POST", f"{NAMESPACE}/permissions/permissions/bob", ["read"])
    change(changes=[{"target": "public/default", "setting": "messageTtl", "new": 3600}], allowDisruption=True)
    rest.call("POST", f"{SETTINGS}/permissions/ada", ["lookup"])

    grant, ttl = rest.json(f"{SETTINGS}/changes")["changes"]
    assert "of ada from" in grant["text"]
    assert ttl["text"].startswith("Expiry changed: Message TTL set to")
    refusal = Rest("ada").call("GET", f"{SETTINGS}/changes").json()
    assert refusal["reason"] == "Role ada lacks the admin permission on public/default."

    change(changes=grant["restore"] + ttl["restore"], allowDisruption=True)
    assert Rest("ada").call("GET", SETTINGS).status_code == 403
    assert any("TTL no longer" in each["text"] for each in rest.json(f"{SETTINGS}/changes")["changes"])
