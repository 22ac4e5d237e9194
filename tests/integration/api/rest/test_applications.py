"""Applications, and the subscriptions of one of them."""

from typing import Any

import pytest
from django.db import connection
from django.db.models.functions import Now
from django.test.utils import CaptureQueriesContext

from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.models import ConsumerRegistration, Subscription
from scalable.services.diagnosis import runs
from scalable.services.stats.collector import collect_stats
from scalable.services.subscriptions.lifecycle import create_subscription
from tests.support.rest.client import Rest

pytestmark = pytest.mark.core

APPLICATIONS = "/admin/v2/scalable-applications"
SUBSCRIPTIONS = "/admin/v2/scalable-subscriptions"
BILLING = "eu/billing"
DEAD_LETTERS = "public/prod/orders-eu_billing-DLQ"


def create(rest: Rest, topic: str, *subscriptions: str, messages: int = 0) -> None:
    path = f"/admin/v2/scalable/{topic}"
    rest.call("PUT", path, {"env": topic.split("/")[1]})
    for name in subscriptions:
        # Django's test client cannot put a slash into a part of a path.
        create_subscription(name=TopicName.resolve(topic), subscription=name, kind=SubscriptionType.STREAM)
    if messages:
        rest.call("POST", f"{path}/messages", [{"value": "v"}] * messages)


def list_applications(caller: Rest, query: str = "") -> dict[str, dict[str, Any]]:
    return {row["name"]: row for row in caller.json(f"{APPLICATIONS}?{query}")["applications"]}


@pytest.fixture(autouse=True)
def company(rest: Rest) -> None:
    for namespace in ("prod", "staging"):
        rest.call("PUT", f"/admin/v2/namespaces/public/{namespace}")
    create(rest, "public/prod/orders", BILLING, "eu/billing-2", messages=5)
    create(rest, "public/prod/refunds", BILLING, messages=2)
    create(rest, "public/staging/orders", BILLING, messages=1)
    create(rest, DEAD_LETTERS, "dlq-redrive-all", messages=3)

    with connection.cursor() as cursor:
        cursor.execute("UPDATE segment_batch SET appended_at = appended_at - interval '1 hour'")
    collect_stats()
    runs.diagnose()


def test_application_sums_the_subscriptions_of_its_name(rest: Rest) -> None:
    Subscription.objects.filter(topic__namespace__name="staging").update(paused_at=Now())
    for subscription in Subscription.objects.filter(topic__name="orders", name=BILLING):
        ConsumerRegistration.objects.create(subscription=subscription, name="worker", created_at=Now())

    found = list_applications(rest)
    assert list(found) == [BILLING, "eu/billing-2"]
    assert found[BILLING].pop("lagMs") >= 3_600_000
    assert found[BILLING].pop("problemCount") >= 2
    assert found[BILLING].pop("msgAckRate") == 0
    assert found[BILLING] == {
        "name": BILLING,
        "topicCount": 3,
        "namespaceCount": 2,
        "consumerCount": 2,
        "msgBacklog": 8,
        "laggingCount": 2,
        "pausedCount": 1,
        "deadLetters": 3,
        "lagExact": True,
        "backlogInEntries": False,
        "backlogKnown": True,
        "stale": False,
    }
    assert list_applications(rest, "namespace=public/staging")[BILLING]["msgBacklog"] == 1
    assert list(list_applications(rest, "search=G-2")) == ["eu/billing-2"]
    assert list(list_applications(rest, f"name={BILLING}")) == [BILLING]

    for sort in ("topics", "backlog", "deadLetters"):
        page = rest.json(f"{APPLICATIONS}?sort={sort}&limit=1")
        assert (page["applications"][0]["name"], page["nextOffset"], page["total"]) == ("eu/billing-2", 1, 2)


def test_total_backlog_is_that_of_the_applications(rest: Rest) -> None:
    backlogs = [application["msgBacklog"] for application in list_applications(rest).values()]
    assert rest.json("/admin/v2/scalable-stats")["msgBacklog"] == sum(backlogs) == 13


def test_dead_letters_name_their_source(rest: Rest) -> None:
    (problem,) = rest.json("/admin/v2/scalable-problems?kind=dead_letters")["problems"]
    assert problem["details"]["sourceTopic"] == "public/prod/orders"
    assert problem["details"]["sourceSubscription"] == BILLING


def test_subscriptions_are_selected_by_exact_name_and_topic_property(rest: Rest) -> None:
    rows = rest.json(f"{SUBSCRIPTIONS}?name={BILLING}&property=env=prod")["subscriptions"]

    assert [(row["topic"], row["deadLetterTopic"], row["deadLetters"]) for row in rows] == [
        ("public/prod/orders", DEAD_LETTERS, 3),
        ("public/prod/refunds", None, None),
    ]
    assert rows[0]["topicProperties"] == {"env": "prod"}


def test_subscriptions_are_filtered_and_sorted_before_the_limit(rest: Rest) -> None:
    def find_first(query: str) -> str:
        (row,) = rest.json(f"{SUBSCRIPTIONS}?name={BILLING}&limit=1&{query}")["subscriptions"]
        return str(row["topic"])

    assert (
        find_first("topicSearch=STAG") == find_first("sort=topic&descending=true") == "public/staging/orders"
    )
    assert find_first("sort=deadLetters") == "public/prod/refunds"
    assert find_first("sort=deadLetters&descending=true") == "public/prod/orders"


def test_totals_cover_only_what_the_caller_can_look_up(rest: Rest) -> None:
    vera = Rest("vera")
    assert list_applications(vera) == {}

    rest.call("POST", "/admin/v2/scalable/public/prod/orders/permissions/vera", ["lookup"])
    billing = list_applications(vera)[BILLING]
    (row,) = vera.json(f"{SUBSCRIPTIONS}?name={BILLING}")["subscriptions"]
    assert (billing["topicCount"], billing["msgBacklog"], billing["problemCount"]) == (1, 5, 1)
    assert (billing["deadLetters"], row["deadLetters"], row["deadLetterTopic"]) == (None, None, None)

    rest.call("POST", f"/admin/v2/scalable/{DEAD_LETTERS}/permissions/vera", ["lookup"])
    assert list_applications(vera)[BILLING]["deadLetters"] == 3


def test_more_topics_and_applications_need_no_more_queries(rest: Rest) -> None:
    def count_queries() -> list[int]:
        counts = []
        for path in (APPLICATIONS, f"{SUBSCRIPTIONS}?name={BILLING}"):
            rest.json(path)  # Fill the caches.
            with CaptureQueriesContext(connection) as queries:
                rest.json(path)
            counts.append(len(queries))
        return counts

    before = count_queries()
    for number in range(5):
        create(rest, f"public/prod/events-{number}", BILLING, f"indexer-{number}")
    assert count_queries() == before
