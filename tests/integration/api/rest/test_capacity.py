"""Each caller reads its own part of the capacity report, and hears of what runs out soon."""

import csv
from datetime import timedelta
from typing import Any

import pytest
from django.db.models import F
from msgspec.structs import replace
from pytest_django import Settings

from scalable.domain.reports.capacity import ConsumerUsage, Usage
from scalable.domain.stats import HOUR_MS, Traffic
from scalable.metadata.clock import database_now, milliseconds
from scalable.models import (
    AttachedCluster,
    AttachedTopic,
    CapacityReport,
    Namespace,
    ReplicationSource,
    StatsGap,
    Subscription,
    SubscriptionStats,
    Topic,
    TopicDelta,
    TopicGap,
    TopicStats,
)
from scalable.node.cluster_metrics import capacity_metrics
from scalable.services.diagnosis import runs
from scalable.services.stats.collector import collect_stats, record_traffic
from tests.support.capacity import list_days, running_out, store_capacity
from tests.support.reports import create_topic
from tests.support.rest.changes import apply
from tests.support.rest.client import ROOT, Rest
from tools.usage_history import build_topic_usage

CAPACITY = "/admin/v2/scalable-capacity"
TOPICS = "/admin/v2/scalable-topics"
SHOP = "/admin/v2/namespaces/acme/shop"
ORDERS, CLICKS, MAILS, LOGS = "acme/shop/orders", "acme/shop/clicks", "acme/crm/mails", "public/default/logs"
GRANTS = {"topic": f"{ROOT}/{ORDERS}", "namespace": SHOP}


def call(rest: Rest, method: str, path: str, body: object = None) -> None:
    response = rest.call(method, path, body)
    assert response.status_code < 300, response.content


def grant(rest: Rest, level: str) -> Rest:
    """Return the client of a role that may only look up orders, its namespace or its tenant."""
    if level in GRANTS:
        call(rest, "POST", f"{GRANTS[level]}/permissions/{level}", ["lookup"])
    return Rest(level)


def store(*, age_days: int = 1) -> None:
    """Orders doubles its storage in a week. The other topics stay as they are."""
    days = list_days(14, age_days=age_days)
    ids = dict(Topic.objects.values_list("name", "pk"))
    topics = [
        build_topic_usage(
            ORDERS, ids["orders"], days, lambda day: Usage(messages_in=1, storage_bytes=1 + day // 7)
        ),
        build_topic_usage(CLICKS, ids["clicks"], days, lambda _: Usage(storage_bytes=10), idle_days=14),
        build_topic_usage(MAILS, ids["mails"], days, lambda _: Usage(storage_bytes=100), unread_days=8),
        build_topic_usage(LOGS, ids["logs"], days, lambda _: Usage(storage_bytes=1_000, segment_hours=24)),
        build_topic_usage("acme/shop", None, days, lambda _: Usage(messages_in=100), idle_days=14),
    ]
    outlooks = [
        running_out("disk", days_left=3),
        running_out("tenant_storage", "acme"),
        running_out("total_storage", "acme/shop"),
        running_out("storage", ORDERS, incarnation=ids["orders"], days_left=13),
        running_out("node_cpu", days_left=14),
    ]
    store_capacity(days, topics, outlooks)


@pytest.fixture(autouse=True)
def company(rest: Rest) -> None:
    call(rest, "PUT", "/admin/v2/tenants/acme", {"adminRoles": ["tenant"]})
    for namespace in ("shop", "crm"):
        call(rest, "PUT", f"/admin/v2/namespaces/acme/{namespace}")
    Namespace.objects.update(created_at=F("created_at") - timedelta(days=30))

    for path in (ORDERS, CLICKS, MAILS, LOGS):
        create_topic(path)
    store()


def list_usage(rest: Rest, query: str = "", measure: str = "storageBytes") -> list[tuple[str, int]]:
    rows = rest.json(f"{CAPACITY}/usage?{query}")["usage"]
    return [(row["topic"] or row["namespace"] or row["tenant"], row["week"][measure]) for row in rows]


def list_outlooks(rest: Rest, query: str = "") -> list[str]:
    return [outlook["kind"] for outlook in rest.json(f"{CAPACITY}/outlooks?{query}")["outlooks"]]


def find_topics(rest: Rest, activity: str) -> list[str]:
    topics = rest.json(f"{TOPICS}?activity={activity}")["topics"]
    return [f"{topic['namespace']}/{topic['name']}" for topic in topics]


def read_csv(rest: Rest, path: str) -> list[dict[str, str]]:
    return list(
        csv.DictReader(rest.call("GET", f"{CAPACITY}/{path}").content.decode("utf-8-sig").splitlines())
    )


def test_namespace_created_again_on_the_same_day_inherits_no_usage(rest: Rest) -> None:
    days = list_days(1, age_days=0)
    created_at_ms = milliseconds(Namespace.objects.get(name="shop").created_at)
    owner = grant(rest, "namespace")

    for topic_created_at_ms, expected in ((created_at_ms - 1, []), (created_at_ms, [("acme/shop", 7)])):
        deleted = build_topic_usage(
            "acme/shop", None, days, lambda _: Usage(storage_bytes=7), created_at_ms=topic_created_at_ms
        )
        store_capacity(days, [deleted])

        assert list_usage(owner, "groupBy=namespace") == expected


def test_usage_is_added_up_ranked_and_paged(rest: Rest) -> None:
    assert list_usage(rest, "groupBy=tenant") == [("public", 1_000), ("acme", 112)]
    assert list_usage(rest, "groupBy=namespace&tenant=acme") == [("acme/crm", 100), ("acme/shop", 12)]
    assert list_usage(rest, "namespace=acme/shop") == [(CLICKS, 10), (ORDERS, 2), ("acme/shop", 0)]
    assert list_usage(rest, "rankBy=growth&limit=1") == list_usage(rest, "search=SHOP/ord") == [(ORDERS, 2)]
    assert list_usage(rest, "sort=segmentHours&limit=1", "segmentHours") == [(LOGS, 168)]
    assert list_usage(rest, "activity=unused") == [(CLICKS, 10)]
    assert list_usage(rest, "activity=unread") == list_usage(rest, "offset=1&limit=1") == [(MAILS, 100)]
    assert rest.json(f"{CAPACITY}/usage?limit=4")["nextOffset"] == 4

    total = rest.json(f"{CAPACITY}?namespace=acme/shop")
    assert total["topicCount"] == 2
    assert [day["storageBytes"] for day in total["days"]] == [11] * 7 + [12] * 7
    changes = total["weeklyChange"]
    assert (changes["storageBytes"], changes["messagesIn"], changes["bytesIn"]) == (0.0909, 0, None)


@pytest.mark.parametrize(
    ("level", "storage_bytes", "messages", "outlooks"),
    [
        ("nobody", 0, 0, []),
        ("topic", 2, 7, ["storage"]),
        ("namespace", 12, 707, ["total_storage", "storage"]),
        ("tenant", 112, 707, ["tenant_storage", "total_storage", "storage"]),
        ("admin", 1_112, 707, ["disk", "tenant_storage", "total_storage", "storage", "node_cpu"]),
    ],
)
def test_role_sees_only_what_it_may_look_up(
    rest: Rest, level: str, storage_bytes: int, messages: int, outlooks: list[str]
) -> None:
    role = grant(rest, level)

    total = role.json(CAPACITY)
    assert (total["week"]["storageBytes"], total["week"]["messagesIn"]) == (storage_bytes, messages)
    assert total["days"][-1]["storageBytes"] == storage_bytes
    assert (
        len(find_topics(role, "unused")) == len(list_usage(role, "activity=unused")) == (storage_bytes >= 12)
    )

    tenants = role.json(f"{CAPACITY}/usage?groupBy=tenant")["usage"]
    assert sum(tenant["days"][-1]["storageBytes"] for tenant in tenants) == storage_bytes
    assert sum(int(row["storageBytes"]) for row in read_csv(role, "usage.csv")) == storage_bytes
    assert bool(list_usage(role, f"topic={LOGS}")) == (level == "admin")

    assert list_outlooks(role) == [row["kind"] for row in read_csv(role, "outlooks.csv")] == outlooks


def test_new_topic_and_new_namespace_inherit_nothing(rest: Rest) -> None:
    old_orders = Topic.objects.get(name="orders").pk
    call(rest, "DELETE", f"{ROOT}/{ORDERS}")
    new_orders = create_topic(ORDERS)
    owner, team = grant(rest, "topic"), grant(rest, "namespace")

    assert (list_usage(owner), list_outlooks(owner), list_usage(team, "search=orders")) == ([], [], [])
    assert list_usage(team, "sort=messagesIn", "messagesIn") == [("acme/shop", 707), (CLICKS, 0)]

    # A restore from a backup can give the incarnation of another tenant's topic to a new one.
    days = list_days(14)
    history = [
        build_topic_usage(path, incarnation, days, lambda _: Usage(storage_bytes=5))
        for path, incarnation in ((ORDERS, old_orders), (LOGS, new_orders))
    ]
    store_capacity(days, history, [running_out("storage", LOGS, incarnation=new_orders)])
    assert (list_usage(owner), list_outlooks(owner), list_usage(team)) == ([], [], [("acme/shop", 5)])

    for path in (f"{ROOT}/{ORDERS}", f"{ROOT}/{CLICKS}", SHOP):
        call(rest, "DELETE", path)
    call(rest, "PUT", SHOP)
    team = grant(rest, "namespace")
    assert list_usage(team) == []
    store_capacity(days, history)
    assert (list_usage(team), list_usage(rest, "tenant=acme")) == ([], [("acme/shop", 5)])


def test_report_is_replaced_unless_it_is_about_a_later_day(rest: Rest) -> None:
    for age_days in (1, 1, 5):
        store(age_days=age_days)

    report = rest.json(CAPACITY)
    assert (report["day"], report["stale"]) == (str(list_days(1)[0]), False)
    assert (report["week"]["storageBytes"], CapacityReport.objects.count()) == (1_112, 2)

    CapacityReport.objects.all().delete()
    assert rest.error("GET", f"{CAPACITY}/usage") == (404, "capacity_report_not_found")


def test_spreadsheet_runs_no_name_as_a_formula(rest: Rest) -> None:
    days = list_days(14)
    store_capacity(
        days, [build_topic_usage("=cmd/-x", None, days, lambda day: Usage(storage_bytes=2 - day // 7))]
    )

    (row,) = read_csv(rest, "usage.csv?groupBy=namespace")
    assert (row["tenant"], row["namespace"], row["storageBytesChange"]) == ("'=cmd", "'=cmd/-x", "-0.5")


def diagnose(rest: Rest, query: str = "") -> list[str]:
    runs.diagnose()
    found: list[Any] = rest.json(f"/admin/v2/scalable-problems?kind=capacity&{query}")["problems"]
    return sorted(problem["details"]["resourceKind"] for problem in found)


@pytest.mark.nightly
def test_resource_that_runs_out_in_under_two_weeks_is_a_problem(rest: Rest) -> None:
    call(rest, "POST", "/admin/v2/tenants/acme/limits", {"storageBytes": 1_000_000})
    call(rest, "POST", f"{SHOP}/quota", {"totalStorageBytes": 1_000_000})
    call(rest, "POST", f"{ROOT}/{ORDERS}/quota", {"storageBytes": 1_000_000})
    call(rest, "POST", f"{ROOT}/{ORDERS}/messages", [{"value": "v"}])
    call(rest, "PUT", "/admin/v2/webhooks/team", {"url": "http://127.0.0.1:1", "scope": "acme/shop"})
    collect_stats()

    assert diagnose(rest) == ["disk", "storage", "tenant_storage", "total_storage"]
    assert diagnose(grant(rest, "tenant")) == ["storage", "tenant_storage", "total_storage"]
    assert diagnose(grant(rest, "namespace")) == ["storage", "total_storage"]
    assert diagnose(grant(rest, "topic")) == ["storage"]

    deliveries = rest.json("/admin/v2/webhooks/team/deliveries")["deliveries"]
    assert {delivery["problem"]["resource"] for delivery in deliveries} == {"acme/shop", ORDERS}
    topics = rest.json("/admin/v2/scalable-topics")["topics"]
    assert [topic["name"] for topic in topics if topic["problem"]] == ["orders"]
    _, days_left = capacity_metrics()
    assert [sample.value for sample in days_left.samples] == [3, 9, 9, 13, 14]

    # The remedy ends the problem before the next report.
    call(rest, "POST", f"{SHOP}/quota", {"totalStorageBytes": 2_000_000})
    apply({"target": ORDERS, "setting": "quotaThreshold", "new": "off"})
    assert diagnose(rest) == ["disk", "tenant_storage"]

    CapacityReport.objects.update(day=list_days(1, age_days=3)[0])
    _, days_left = capacity_metrics()
    assert (diagnose(rest), rest.json(CAPACITY)["stale"], days_left.samples) == ([], True, [])


def test_uncounted_traffic_marks_the_usage_of_every_owner(rest: Rest) -> None:
    days = list_days(14, age_days=1)
    incarnation = Topic.objects.get(name="orders").pk
    orders = build_topic_usage(ORDERS, incarnation, days, lambda _: Usage(messages_in=1, storage_bytes=1))
    last_day = orders.days[-1].day
    store_capacity(days, [replace(orders, incomplete_days=(last_day,))], [])

    for usage in (rest.json(CAPACITY), *rest.json(f"{CAPACITY}/usage?groupBy=tenant")["usage"]):
        assert (usage["incompleteDays"], usage["weekIncomplete"]) == ([str(last_day)], True)
        assert (usage["weeklyChange"]["messagesIn"], usage["weeklyChange"]["storageBytes"]) == (None, 0)


def test_consumer_hours_are_added_up_over_the_topics_that_the_role_may_look_up(rest: Rest) -> None:
    assert rest.json(f"{CAPACITY}/consumers")["applications"] == [], "An older report has no consumers."

    days, ids = list_days(7), dict(Topic.objects.values_list("name", "pk"))
    scaled = ConsumerUsage(name="billing", consumer_hours=200, observed_hours=100, peak_consumers=8)
    fixed = ConsumerUsage(name="billing", consumer_hours=100, observed_hours=50, peak_consumers=2)
    mailer = replace(fixed, name="mailer")
    topics = [
        build_topic_usage(ORDERS, ids["orders"], days, lambda _: Usage(), subscriptions=(scaled,)),
        build_topic_usage(MAILS, ids["mails"], days, lambda _: Usage(), subscriptions=(fixed, mailer)),
    ]
    store_capacity(days, topics)

    page = rest.json(f"{CAPACITY}/consumers?limit=1")
    assert page["nextOffset"] == 1
    assert page["applications"] == [
        {
            "application": "billing",
            "subscriptionCount": 2,
            "consumerHours": 300,
            "peakConsumers": 10,
            "fixedConsumerHours": 900,
            "savedRatio": 0.6667,
            "observedHours": 100,
        }
    ]

    def read_hours(role: Rest, query: str = "") -> list[tuple[str, float]]:
        rows = read_csv(role, f"consumers.csv?{query}")
        return [(row["application"], float(row["consumerHours"])) for row in rows]

    assert read_hours(rest) == [("billing", 300), ("mailer", 100)]
    assert read_hours(grant(rest, "topic")) == read_hours(rest, "namespace=acme/shop") == [("billing", 200)]
    assert read_hours(grant(rest, "nobody")) == []


@pytest.mark.core
def test_topic_that_was_used_since_the_report_is_not_unused(rest: Rest) -> None:
    def record(traffic: Traffic) -> None:
        ids = Topic.objects.filter(name__in=["clicks", "mails"]).values_list("pk", flat=True)
        record_traffic(traffic=dict.fromkeys(ids, traffic), at_ms=milliseconds(database_now()))

    assert (find_topics(rest, "unused"), find_topics(rest, "unread")) == ([CLICKS], [MAILS])

    record(Traffic(messages_in=1))
    assert (find_topics(rest, "unused"), find_topics(rest, "unread")) == ([], [MAILS])
    assert list_usage(rest, "activity=unused") == []

    record(Traffic(messages_out=1))
    assert find_topics(rest, "unread") == []


@pytest.mark.core
def test_topic_is_not_unused_without_evidence(rest: Rest) -> None:
    clicks, now = Topic.objects.get(name="clicks"), database_now()
    now_ms = milliseconds(now)
    cluster = AttachedCluster.objects.create(name="east", admin_url="http://127.0.0.1:1", mode="observe")
    doubts = [
        ReplicationSource(topic=clicks, lineage_id="east"),
        TopicGap(incarnation=clicks.pk, from_ms=now_ms - HOUR_MS, to_ms=now_ms, has_levels=False),
        AttachedTopic(topic=clicks, cluster=cluster, epoch_offset=0, polled_at=now - timedelta(hours=1)),
    ]
    for doubt in doubts:
        doubt.save()
        assert find_topics(rest, "unused") == [], doubt
        doubt.delete()
    assert find_topics(rest, "unused") == [CLICKS]

    call(rest, "DELETE", f"{ROOT}/{CLICKS}")
    create_topic(CLICKS)
    assert find_topics(rest, "unused") == []


@pytest.mark.core
def test_dead_letter_topic_is_not_unused(rest: Rest) -> None:
    call(rest, "PUT", f"{ROOT}/{CLICKS}/properties", {"dead-letter-topic": "true"})

    assert find_topics(rest, "unused") == list_usage(rest, "activity=unused") == []


@pytest.mark.core
def test_topic_with_a_message_that_is_not_due_is_not_unused(rest: Rest) -> None:
    def publish_long_ago(**fields: int) -> None:
        call(rest, "POST", f"{ROOT}/{CLICKS}/messages", {"value": "reminder", **fields})
        TopicStats.objects.update(due_at_ms=0)
        collect_stats()
        TopicDelta.objects.all().delete()

    call(rest, "PUT", f"{ROOT}/{CLICKS}/subscriptions/mailer?type=QUEUE")
    publish_long_ago(deliverAtMs=4_000_000_000_000)
    assert find_topics(rest, "unused") == []

    call(rest, "DELETE", f"{ROOT}/{CLICKS}/subscriptions/mailer")
    call(rest, "PUT", f"{ROOT}/{CLICKS}/subscriptions/abandoned")
    publish_long_ago()
    assert find_topics(rest, "unused") == [CLICKS]


def test_topic_with_its_own_consumer_is_not_unused(rest: Rest) -> None:
    call(rest, "PUT", f"{ROOT}/{CLICKS}/subscriptions/mailer")
    collect_stats()
    assert SubscriptionStats.objects.update(consumers=1) == 1
    assert find_topics(rest, "unused") == []

    Subscription.objects.update(multi_topic=True)
    assert find_topics(rest, "unused") == [CLICKS]


def test_unused_topics_are_unknown_without_a_current_report(rest: Rest) -> None:
    def is_unknown() -> bool:
        return rest.call("GET", f"{TOPICS}?activity=unused").status_code == 409

    CapacityReport.objects.all().delete()
    assert rest.error("GET", f"{TOPICS}/acme/shop?activity=unused") == (409, "activity_unknown")
    store(age_days=3)
    assert is_unknown()

    store(age_days=2)
    assert not is_unknown()
    now_ms = milliseconds(database_now())
    StatsGap.objects.create(from_ms=now_ms - 4 * HOUR_MS, to_ms=now_ms - HOUR_MS)
    assert is_unknown()

    StatsGap.objects.all().delete()
    store_capacity(list_days(6))
    assert is_unknown()


def test_topics_are_listed_with_the_retention_in_effect(rest: Rest, settings: Settings) -> None:
    settings.SCALABLE_RETENTION_SECONDS = 86_400
    call(rest, "POST", f"{SHOP}/retentionPolicy", {"retentionSeconds": -1})
    call(rest, "POST", f"{ROOT}/{ORDERS}/retentionPolicy", {"retentionSeconds": 0})

    retentions = {topic["name"]: topic["retentionSeconds"] for topic in rest.json(TOPICS)["topics"]}
    assert retentions == {"orders": 0, "clicks": -1, "mails": 86_400, "logs": 86_400}
