"""Usage and load are added up for any kept period, and each caller sees its own part."""

import csv
from datetime import UTC, date, timedelta
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest
from django.db.models import F

from scalable.domain.reports.usage_history import DAY_MS, TopicDayUsage, day_start_ms
from scalable.models import Namespace, RecordedTopic, RecordedUsage, Tenant, Topic
from scalable.services.reports import periods
from spark import usage
from tasks.usage_export import import_days
from tests.support.capacity import list_days
from tests.support.reports import create_topic, store_report, topic_day
from tests.support.rest.client import ROOT, Rest

PERIOD = "/admin/v2/scalable-capacity/period"
SHOP = "/admin/v2/namespaces/acme/shop"
ORDERS, CLICKS, MAILS, LOGS = "acme/shop/orders", "acme/shop/clicks", "acme/crm/mails", "public/default/logs"
MESSAGES = {ORDERS: 1, CLICKS: 10, MAILS: 100, LOGS: 1_000}


def call(rest: Rest, method: str, path: str, body: object = None) -> None:
    response = rest.call(method, path, body)
    assert response.status_code < 300, response.content


class Records:
    """Four topics, and the five days before today."""

    def __init__(self, rest: Rest, folder: Path) -> None:
        call(rest, "PUT", "/admin/v2/tenants/acme", {"adminRoles": ["tenant"]})
        for namespace in ("shop", "crm"):
            call(rest, "PUT", f"/admin/v2/namespaces/acme/{namespace}")
        for model in (Tenant, Namespace):
            model.objects.update(created_at=F("created_at") - timedelta(days=30))

        self.ids = {path: create_topic(path) for path in MESSAGES}
        self.location = str(folder)
        self.days = list_days(5)

    def export(self, index: int, *, is_over: bool = True, owners: dict[str, str] | None = None) -> Path:
        day = self.days[index]
        topics = [self._use(path, (owners or {}).get(path)) for path in MESSAGES]
        coverage = usage.Coverage(observed_ms=DAY_MS, is_over=is_over)
        usage.write_day(self.location, day, coverage=coverage, topic_pages=[topics], steps=[])
        return Path(usage.day_location(self.location, day), usage.TOPICS_FILE)

    def _use(self, path: str, owner: str | None) -> TopicDayUsage:
        tenant, namespace, name = path.split("/")
        return TopicDayUsage(
            self.ids[path],
            tenant,
            namespace,
            name,
            created_at_ms=day_start_ms(self.days[0], UTC),
            is_watched=True,
            messages_in=MESSAGES[path],
            bytes_in=100 * MESSAGES[path],
            messages_out=0,
            bytes_out=0,
            segment_hours=24,
            hourly_storage_bytes=[0] * 12 + [50] * 12,
            properties={"owner": owner} if owner else {},
        )

    def query(self, rest: Rest, query: str = "") -> Any:
        return rest.json(f"{PERIOD}?period={self.days[0]}..{self.days[-1]}&{query}")

    def count_messages(self, rest: Rest, query: str = "") -> list[tuple[str, int]]:
        groups = self.query(rest, query)["groups"]
        return [(name_group(group), group["messagesIn"]) for group in groups]

    def read_csv(self, rest: Rest, query: str = "") -> list[dict[str, str]]:
        response = rest.call("GET", f"{PERIOD}.csv?period={self.days[0]}..{self.days[-1]}&{query}")
        return list(csv.DictReader(response.content.decode("utf-8-sig").splitlines()))


def name_group(group: dict[str, Any]) -> str:
    if name := group["topic"] or group["namespace"] or group["tenant"]:
        return f"deleted {name}" if group["deleted"] else str(name)
    return str(group["propertyValue"]) if group["propertyKnown"] else "unknown"


@pytest.fixture
def records(rest: Rest, tmp_path: Path) -> Records:
    return Records(rest, tmp_path)


@pytest.mark.core
def test_period_adds_up_its_days_and_names_the_missing_ones(rest: Rest, records: Records) -> None:
    days = list(map(str, records.days))
    assert (records.query(rest)["total"], records.query(rest)["missingDays"]) == (None, days)

    records.export(0)
    records.export(1).write_bytes(b"PAR1")
    records.export(3)
    records.export(4, is_over=False)
    for _ in range(2):
        import_days(records.location)

    report = records.query(rest, "groupBy=tenant&limit=1")
    assert (report["missingDays"], report["partialDays"], report["nextOffset"]) == (days[1:3], days[4:], 1)
    sums = ("topicCount", "bytesIn", "storageBytes", "meanStorageBytes", "segmentHours", "peakLoad")
    assert [report["total"][name] for name in sums] == [4, 333_300, 200, 100, 288, None]

    assert records.count_messages(rest, "groupBy=tenant") == [("public", 3_000), ("acme", 333)]
    assert records.count_messages(rest, "groupBy=namespace&tenant=acme&offset=1") == [("acme/shop", 33)]
    assert records.count_messages(rest, "search=SHOP&descending=false") == [(ORDERS, 3), (CLICKS, 30)]
    assert rest.json(f"{PERIOD}?period={days[3]}")["total"]["messagesIn"] == 1_111
    assert {row["missingDays"] for row in records.read_csv(rest)} == {f"{days[1]}..{days[2]}"}


def test_day_counts_under_the_property_of_its_time(rest: Rest, records: Records) -> None:
    old_file = records.export(0)
    pq.write_table(pq.ParquetFile(old_file).read().drop_columns("properties"), old_file)
    records.export(1, owners={ORDERS: "sales", CLICKS: "sales"})
    records.export(2, owners={ORDERS: "sales", CLICKS: "=web"})
    call(rest, "DELETE", f"{ROOT}/{CLICKS}")
    import_days(records.location)

    by_owner = records.count_messages(rest, "property=owner")
    assert by_owner == [("None", 2_200), ("unknown", 1_111), ("sales", 12), ("=web", 10)]
    assert records.read_csv(rest, "property=owner")[-1]["propertyValue"] == "'=web"
    assert records.count_messages(rest, "namespace=acme/shop") == [(f"deleted {CLICKS}", 30), (ORDERS, 3)]


def test_load_outlives_its_topic_and_is_unknown_without_a_report(rest: Rest, records: Records) -> None:
    def read_load() -> dict[str, tuple[object, ...]]:
        groups = records.query(rest, "namespace=acme/shop")["groups"]
        return {
            row["topic"]: (row["peakLoad"], row["overloadedMinutes"], row["loadComplete"]) for row in groups
        }

    def store_overload(day: date, peak_load: float) -> None:
        load = {"peak_load": peak_load, "overloaded_minutes": 5}
        store_report(day, topic_day(CLICKS, records.ids[CLICKS], bytes_in=1, bytes_out=0, **load))

    # These reports are older than the records.
    store_overload(records.days[0], 2)
    records.export(0)
    import_days(records.location)
    assert read_load() == {CLICKS: (2, 5, True), ORDERS: (0, 0, True)}

    store_overload(records.days[1], 9)
    records.export(1)
    call(rest, "DELETE", f"{ROOT}/{CLICKS}")
    import_days(records.location)
    assert read_load() == {CLICKS: (2, 5, False), ORDERS: (0, 0, True)}

    for _ in range(2):
        store_overload(records.days[1], 3)
    assert read_load() == {CLICKS: (3, 10, True), ORDERS: (0, 0, True)}

    records.export(2)
    import_days(records.location)
    assert read_load() == {CLICKS: (3, 10, False), ORDERS: (0, 0, False)}
    assert records.query(rest)["daysLackingLoad"] == [str(records.days[2])]


@pytest.mark.core
@pytest.mark.parametrize("is_stored_first", [True, False])
def test_role_sees_only_its_grants_and_a_successor_inherits_nothing(
    rest: Rest, records: Records, is_stored_first: bool
) -> None:
    def read_totals() -> list[int]:
        call(rest, "POST", f"{ROOT}/{ORDERS}/permissions/topic", ["lookup"])
        call(rest, "POST", f"{SHOP}/permissions/namespace", ["lookup"])
        if not is_stored_first:
            records.export(0, is_over=False)
            RecordedTopic.objects.all().delete()
            import_days(records.location)

        roles = [Rest(role) for role in ("nobody", "topic", "namespace", "tenant", "admin")]
        totals = [records.query(role, "property=owner")["total"]["messagesIn"] for role in roles]
        assert [sum(int(row["messagesIn"]) for row in records.read_csv(role)) for role in roles] == totals
        return totals

    def delete(*paths: str) -> None:
        for path in paths:
            call(rest, "DELETE", path)

    records.export(0, is_over=False)
    import_days(records.location)
    assert read_totals() == [0, 1, 11, 111, 1_111]

    delete(f"{ROOT}/{ORDERS}", f"{ROOT}/{CLICKS}")
    create_topic(ORDERS)
    assert read_totals() == [0, 0, 11, 111, 1_111]

    delete(f"{ROOT}/{ORDERS}", SHOP)
    call(rest, "PUT", SHOP)
    create_topic(ORDERS)
    assert read_totals() == [0, 0, 0, 111, 1_111]

    delete(
        f"{ROOT}/{ORDERS}", f"{ROOT}/{MAILS}", SHOP, "/admin/v2/namespaces/acme/crm", "/admin/v2/tenants/acme"
    )
    call(rest, "PUT", "/admin/v2/tenants/acme", {"adminRoles": ["tenant"]})
    call(rest, "PUT", SHOP)
    create_topic(ORDERS)
    assert read_totals() == [0, 0, 0, 0, 1_111]


def test_old_days_are_deleted_with_their_topics(
    rest: Rest, records: Records, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(periods, "KEPT_DAYS", 1)
    records.export(0, owners={ORDERS: "sales"})
    records.export(1)
    import_days(records.location)

    assert records.query(rest)["firstKeptDay"] == str(records.days[1])
    assert RecordedTopic.objects.count() == Topic.objects.filter(pk__in=records.ids.values()).count()


def test_mistyped_period_is_refused(rest: Rest) -> None:
    assert rest.error("GET", f"{PERIOD}?period=december") == (400, "invalid_parameter")


def test_load_without_thresholds_is_unknown(rest: Rest, records: Records) -> None:
    records.export(0)
    import_days(records.location)
    store_report(records.days[0], topic_day(ORDERS, records.ids[ORDERS], peak_load=0, unjudged_minutes=60))

    total = records.query(rest, f"topic={ORDERS}")["total"]
    assert (total["peakLoad"], total["overloadedMinutes"], total["loadComplete"]) == (None, None, False)


def test_repeated_report_keeps_the_load_of_a_deleted_topic(rest: Rest, records: Records) -> None:
    records.export(0)
    import_days(records.location)
    store_report(records.days[0], topic_day(ORDERS, records.ids[ORDERS], peak_load=2, overloaded_minutes=5))

    call(rest, "DELETE", f"{ROOT}/{ORDERS}")
    store_report(records.days[0], topic_day(ORDERS, records.ids[ORDERS], peak_load=0, unjudged_minutes=60))

    total = records.query(rest)["total"]
    assert (total["peakLoad"], total["overloadedMinutes"], total["loadComplete"]) == (2, 5, True)


def test_topic_that_was_out_of_reach_is_not_known_to_be_idle(rest: Rest, records: Records) -> None:
    records.export(0)
    import_days(records.location)
    RecordedUsage.objects.filter(topic__name="orders").update(is_traffic_complete=False)
    store_report(records.days[0], topic_day(CLICKS, records.ids[CLICKS]))

    groups = records.query(rest, "namespace=acme/shop")["groups"]
    assert {group["topic"]: group["loadComplete"] for group in groups} == {CLICKS: True, ORDERS: False}


def test_load_of_version_0_9_is_unknown_until_its_day_is_reported_again(rest: Rest, records: Records) -> None:
    day = records.days[0]
    store_report(day, topic_day(ORDERS, records.ids[ORDERS], peak_load=1.74, bytes_in=None))
    records.export(0)
    import_days(records.location)
    report = records.query(rest)
    assert (report["total"]["peakLoad"], report["daysLackingLoad"]) == (None, [str(day)])

    store_report(day, topic_day(ORDERS, records.ids[ORDERS], peak_load=0.01, bytes_in=1, bytes_out=0))
    report = records.query(rest)
    assert (report["total"]["peakLoad"], report["daysLackingLoad"]) == (0.01, [])
