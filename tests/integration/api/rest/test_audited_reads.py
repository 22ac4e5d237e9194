"""Reading messages is audited once per role, topic and hour, apart from changes."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from threading import Barrier
from time import monotonic
from typing import Any

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from scalable.domain.names import TopicName
from scalable.metadata.clock import database_now
from scalable.metadata.subscriptions import get_incarnation
from scalable.services import audit, audited_reads
from tests.support.rest.changes import apply, change
from tests.support.rest.client import NAMESPACE, Rest

ORDERS = f"{NAMESPACE}/orders"
READS = {
    "browseMessages": "messages?text=secret",
    "inspectMessages": "maskedMessages",
    "countFailureReasons": "failureReasons",
    "traceKey": "trace?key=ada",
    "getHotKeys": "segments/0/hotKeys",
    "readBatches": "segments/0/batches",
    "peek": "subscriptions/billing/peek",
    "listBlockedKeys": "subscriptions/billing/blockedKeys",
}


@pytest.fixture
def orders(rest: Rest) -> None:
    apply(
        change("orders", "topic", {}),
        change("orders", "subscription", {}, subscription="billing"),
        change("", "grant", ["read"], role="support"),
        change("orders", "grant", ["admin"], role="owner"),
    )
    rest.call("POST", f"{ORDERS}/messages", {"key": "ada", "value": "secret"})


def list_events(query: str = "action=topic.read") -> list[Any]:
    return list(Rest().json(f"/admin/v2/audit?{query}")["events"])


def browse(role: str = "support", topic: str = "orders") -> int:
    return int(Rest(role).call("GET", f"{NAMESPACE}/{topic}/messages").status_code)


def test_every_way_to_read_is_recorded(orders: None) -> None:
    apply(*(change("", "grant", ["read"], role=role) for role in READS))

    for role, path in READS.items():
        assert Rest(role).call("GET", f"{ORDERS}/{path}").status_code == 200

    assert [(event["actor"], event["target"], event["after"]) for event in reversed(list_events())] == [
        (role, "topic://public/default/orders", {"operation": role}) for role in READS
    ]


def test_role_and_topic_get_one_event_per_hour(orders: None, monkeypatch: pytest.MonkeyPatch) -> None:
    apply(change("carts", "topic", {}))
    for role, topic in [("support", "orders"), ("owner", "orders"), ("support", "carts")] * 2:
        assert browse(role, topic) == 200
    assert len(list_events()) == 3

    def count_after(minutes: int) -> int:
        start = monotonic()
        with monkeypatch.context() as later:
            later.setattr(audited_reads, "database_now", lambda: database_now() + timedelta(minutes=minutes))
            later.setattr(audited_reads, "monotonic", lambda: start + 60 * minutes)
            browse()
        return len(list_events())

    audited_reads.recorded.clear()  # Another node knows nothing of these reads.
    assert (count_after(59), count_after(61)) == (3, 4)

    listed = Rest("owner").json(f"{ORDERS}/reads")["reads"]
    assert [(reads["actor"], reads["hours"]) for reads in listed] == [("support", 2), ("owner", 1)]
    assert Rest("support").error("GET", f"{ORDERS}/reads") == (403, "forbidden")


def test_repeated_read_does_not_query_the_audit_log(orders: None) -> None:
    browse()
    with CaptureQueriesContext(connection) as queries:
        browse()
    assert not [query for query in queries if "auditevent" in query["sql"]]


def test_further_deliveries_to_a_recorded_reader_need_no_query(orders: None) -> None:
    name = TopicName("public", "default", "orders")
    delivery = audited_reads.Reader("support", "", "127.0.0.1"), name, get_incarnation(name)
    deliveries = audited_reads.NotedDeliveries()
    deliveries.note(*delivery)
    deliveries.store()

    with CaptureQueriesContext(connection) as queries:
        deliveries.note(*delivery)
        deliveries.store()

    assert (len(queries), len(list_events())) == (0, 1)


def test_failed_read_adds_no_event(orders: None) -> None:
    assert (browse(topic="missing"), browse("stranger")) == (404, 403)
    assert list_events() == []


def test_reads_are_not_changes(rest: Rest, orders: None, django_capture_on_commit_callbacks: Any) -> None:
    def read_changes() -> object:
        return list_events("withReads=false"), rest.json(f"{ORDERS}/changes"), audit.budgets.measure()

    before = read_changes()
    with django_capture_on_commit_callbacks(execute=True):
        assert browse() == 200

    assert read_changes() == before
    assert "topic.read" not in str(rest.json("/admin/v2/scalable-problems/changes"))


def test_recreated_topic_does_not_list_earlier_reads(rest: Rest, orders: None) -> None:
    browse()
    rest.call("DELETE", f"{ORDERS}?force=true")
    rest.call("PUT", ORDERS)
    assert rest.json(f"{ORDERS}/reads")["reads"] == []


def test_returning_reader_of_a_recreated_topic_is_listed(rest: Rest, orders: None) -> None:
    browse()
    rest.call("DELETE", f"{ORDERS}?force=true")
    rest.call("PUT", ORDERS)

    assert (browse(), browse()) == (200, 200)

    listed = rest.json(f"{ORDERS}/reads")["reads"]
    assert [(reads["actor"], reads["hours"]) for reads in listed] == [("support", 1)]
    assert len(list_events()) == 2


def test_simultaneous_reads_add_one_event(transactional_db: None, orders: None) -> None:
    barrier = Barrier(4)

    def read(_: int) -> None:
        connection.ensure_connection()
        barrier.wait()
        audited_reads.record_read(name=TopicName("public", "default", "orders"), operation="peek")
        connection.close()

    with ThreadPoolExecutor(barrier.parties) as threads:
        list(threads.map(read, range(barrier.parties)))
    assert len(list_events()) == 1
