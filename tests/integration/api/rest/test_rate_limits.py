"""A subscription's rate limit over REST: its state, refusals, preview and diagnosis."""

import uuid
from datetime import timedelta
from typing import Any

import pytest
from django.db import connection
from django.db.models import F
from pytest_django.fixtures import Settings

from scalable.metadata import pauses, rate_limits
from scalable.models import AuditEvent, ClientConnection, Node, RateBooking, Subscription, TopicStats
from scalable.services.controller.sessions import register_node
from scalable.services.diagnosis import runs
from scalable.services.stats.collector import collect_stats
from tests.support.locks import race
from tests.support.rest.changes import CHANGES, rate_limit
from tests.support.rest.client import NAMESPACE, Rest

pytestmark = pytest.mark.core

ORDERS = f"{NAMESPACE}/orders"
BILLING = f"{ORDERS}/subscriptions/billing"
CONFIG = "/admin/v2/namespaces/public/default/config"


@pytest.fixture(autouse=True)
def billing(rest: Rest) -> None:
    """A subscription that is 600 messages and ten minutes behind."""
    rest.call("PUT", ORDERS)
    rest.call("PUT", f"{BILLING}?type=QUEUE")
    rest.call("POST", f"{ORDERS}/messages", [{"key": "key", "value": "order"}] * 600)
    with connection.cursor() as cursor:
        cursor.execute("UPDATE segment_batch SET appended_at = appended_at - interval '10 minutes'")


def request(
    rest: Rest, rate: object, subscription: str = "billing", query: str = "", **fields: object
) -> Any:
    change = {**rate_limit("public/default/orders", subscription, rate), **fields}
    return rest.call("POST", CHANGES + query, {"changes": [change]})


def limit(rest: Rest, rate: int | None, subscription: str = "billing") -> None:
    response = request(rest, rate, subscription)
    assert response.json().get("complete"), response.content


def book(messages: int, known_rate: int | None = None) -> float:
    row = Subscription.objects.get(name="billing")
    return rate_limits.book(
        row.pk, messages, messages_per_second=known_rate or row.rate_limit, past_seconds=0
    )


def test_limit_is_shown_and_only_its_changes_are_audited(rest: Rest) -> None:
    for rate in (10, 10, 20):
        limit(rest, rate)
    assert rest.json(BILLING)["rateLimit"] == 20

    for _ in range(2):
        limit(rest, None)
    assert rest.json(BILLING)["rateLimit"] is None
    events = AuditEvent.objects.filter(action="subscription.rate_limit").order_by("pk")
    assert [event.after["messagesPerSecond"] for event in events] == [10, 20, None]


def test_repeated_request_keeps_the_bookings_and_a_new_limit_cancels_them(rest: Rest) -> None:
    limit(rest, 1)
    book(3_600)

    limit(rest, 1)
    assert book(0) > 3_000
    limit(rest, 2)
    assert book(0) <= 0


@pytest.mark.parametrize("known_rate", [10_000, 6])
def test_node_that_knows_only_the_previous_limit_books_no_long_time(rest, known_rate):
    limit(rest, 5)
    assert book(1_250, known_rate) < 1


@pytest.mark.django_db(transaction=True)
def test_booking_that_waits_for_a_change_of_the_limit_lapses(rest):
    limit(rest, 1)
    subscription_id = Subscription.objects.get(name="billing").pk

    race(lambda: rate_limits.write(subscription_id, 10_000), lambda: book(3_600))
    assert book(0) <= 0


@pytest.mark.parametrize("rate", [0, -1, 0.5, "10/s", 10**10])
def test_bad_rate_is_refused(rest: Rest, rate: object) -> None:
    assert request(rest, rate).status_code == 400


def test_another_application_cannot_change_the_limit(rest: Rest) -> None:
    rest.call("POST", f"{ORDERS}/permissions/shipping", ["consume"])

    assert request(Rest("shipping"), 1).status_code == 403
    assert request(Rest("shipping"), None).status_code == 403


def test_job_does_not_take_over_a_limited_subscription(rest):
    path = f"{ORDERS}/subscriptions/totals"
    rest.call("PUT", f"{path}?type=CHECKPOINT")
    limit(rest, 5, "totals")
    incarnation = Subscription.objects.get(name="totals").topic_id
    hold = {"incarnation": incarnation, "positions": {}, "engine": "flink"}

    assert "remove that limit" in rest.call("PUT", f"{path}/checkpoint", hold).json()["reason"]
    limit(rest, None, "totals")
    assert rest.call("PUT", f"{path}/checkpoint", hold).status_code == 200
    assert "a Flink job holds it" in request(rest, 5, "totals", "?preview=true").json()["reason"]


def test_colleagues_limit_is_not_replaced_and_can_be_restored(rest: Rest) -> None:
    limit(rest, 10)
    assert request(rest, 20, old=None).json()["code"] == "change_conflict"

    limit(rest, None)
    removal, creation, *_ = rest.json(f"{ORDERS}/changes")["changes"]
    assert removal["text"] == "Rate limit from 10 to none"
    assert [change["new"] for change in removal["restore"] + creation["restore"]] == [10, None]


def test_limit_is_reported_as_done_only_once_every_node_applies_it(rest: Rest, settings: Settings) -> None:
    node_id = uuid.uuid4()
    register_node(node_id=node_id, url="http://node")
    Node.objects.update(heartbeat_at=F("heartbeat_at") + timedelta(hours=1))
    settings.SCALABLE_NODE_TIMEOUT_SECONDS = settings.SCALABLE_NODE_HEARTBEAT_SECONDS = 0.01

    for _ in range(2):
        report = request(rest, 10).json()
        assert (report["complete"], report["error"]["code"]) == (False, "rate_limit_unconfirmed")

    pauses.confirm(node_id, pauses.read_version())
    limit(rest, 10)


def test_file_changes_the_limit_only_if_it_names_it(rest: Rest) -> None:
    def plan(**subscriptions: object) -> list[tuple[str, str, object]]:
        document = {
            "version": 1,
            "namespace": "public/default",
            "topics": {"orders": {"subscriptions": subscriptions}},
        }
        report = rest.call("POST", f"{CONFIG}?preview=true", document).json()
        changes = [outcome["change"] for outcome in report["changes"]]
        return [(each["subscription"], each["new"]) for each in changes if each["setting"] == "rateLimit"]

    limit(rest, 10)
    exported = rest.json(CONFIG)["topics"]["orders"]["subscriptions"]
    assert exported["billing"]["rateLimit"] == 10

    assert plan(**exported) == plan(billing={}) == []
    assert plan(billing={"rateLimit": None}, mail={"rateLimit": 5}) == [("billing", None), ("mail", 5)]


def test_preview_warns_if_messages_would_expire(rest: Rest) -> None:
    def preview(rate: int) -> list[str]:
        (outcome,) = request(rest, rate, query="?preview=true").json()["changes"]
        return [effect["description"] for effect in outcome["effects"]]

    rest.call("POST", f"{ORDERS}/messages", [{"value": "order"}] * 600)
    rest.call("POST", f"{ORDERS}/quota", {"messageTtlSeconds": 900})

    assert any("TTL deletes unread messages" in effect for effect in preview(1))
    assert not any("TTL" in effect for effect in preview(100))
    assert rest.json(BILLING)["rateLimit"] is None


def test_lag_names_the_limit_only_while_nodes_wait_for_it(rest: Rest, settings: Settings) -> None:
    def measure() -> Any:
        TopicStats.objects.update(due_at_ms=0)
        collect_stats()
        runs.diagnose()
        return rest.json("/admin/v2/scalable-subscriptions")["subscriptions"][0]

    limit(rest, 2)  # Before the node exists, because the request would wait for its confirmation.
    settings.SCALABLE_NODE_TIMEOUT_SECONDS = 600
    node_id = uuid.uuid4()
    register_node(node_id=node_id, url="http://node")
    subscription = Subscription.objects.get(name="billing")
    ClientConnection.objects.create(
        id=uuid.uuid4(),
        node_id=node_id,
        incarnation=subscription.topic_id,
        subscription_id=subscription.pk,
        name="worker",
        connected_at_ms=0,
    )
    book(10)
    book(1)
    RateBooking.objects.update(waited_at=F("waited_at") + timedelta(minutes=5))  # The diagnosis may be slow.

    summary = measure()
    assert "rate limit of 2 messages per second" in summary["problem"]["summary"]
    assert (summary["clearsInSeconds"], summary["suggestedConsumers"]) == (300, 1)
    assert summary["suggestionReason"] == "rate_limit"

    RateBooking.objects.update(waited_at=F("waited_at") - timedelta(minutes=6))
    assert measure()["problem"]["details"]["cause"] != "rate_limit"
