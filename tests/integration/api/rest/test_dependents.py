"""The recorded writers of topics, and what depends on a grant."""

from datetime import timedelta

import pytest
from django.db import OperationalError, connection, transaction
from django.db.models import F
from django.db.models.functions import Now
from django.test.utils import CaptureQueriesContext

from scalable.domain.access import Permission, Subject
from scalable.domain.identity import MappingKind, RoleMapping
from scalable.models import Topic, TopicWriter
from scalable.services import dependents
from tests.support.rest.client import NAMESPACE, Rest

pytestmark = pytest.mark.core

GRANTS = "/admin/v2/namespaces/public/default/permissions"
USES = "/admin/v2/scalable-grant-uses"
ORDERS, INVOICES = "public/default/orders", "public/default/invoices"


def publish(role: str, topic: str) -> int:
    status: int = Rest(role).call("POST", f"/admin/v2/scalable/{topic}/messages", {"value": "v"}).status_code
    return status


def list_writers(query: str = "", caller: str = "admin") -> list[tuple[str, str]]:
    dependents.writes.store()
    writers = Rest(caller).json(f"/admin/v2/scalable-writers?{query}")["writers"]
    return [(writer["topic"], writer["role"]) for writer in writers]


def list_uses(role: str, scope: str = "public/default", keep: str = "") -> list[tuple[str, str | None]]:
    dependents.writes.store()
    uses = Rest().json(f"{USES}?scope={scope}&role={role}&keep={keep}")["uses"]
    return [(use["topic"], use["subscription"]) for use in uses]


@pytest.fixture(autouse=True)
def applications(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    """The shop writes orders. Billing consumes them, and writes invoices."""
    monkeypatch.setattr(dependents, "writes", dependents.NotedWrites())
    monkeypatch.setattr(dependents, "RESOLUTION_SECONDS", 3_600)
    for role, topic in (("shop", ORDERS), ("billing", INVOICES)):
        rest.call("PUT", f"/admin/v2/scalable/{topic}")
        rest.call("POST", f"{GRANTS}/{role}", ["produce", "consume"])
        assert publish(role, topic) == 200
    Rest("billing").call("PUT", f"{NAMESPACE}/orders/subscriptions/invoicing")


# Writers


def test_writers_are_listed_by_topic_role_and_application() -> None:
    assert publish("stranger", ORDERS) == 403

    assert list_writers(f"topic={ORDERS}") == list_writers("role=shop") == [(ORDERS, "shop")]
    assert list_writers("application=invoicing") == [(INVOICES, "billing")]
    assert list_writers("application=invoicing&role=shop") == list_writers("application=other") == []
    assert list_writers("sort=role&descending=true&limit=1") == [(ORDERS, "shop")]

    TopicWriter.objects.filter(role="billing").update(last_write_at=Now() - timedelta(hours=1))
    assert list_writers("sort=lastWrite&descending=true&limit=1") == [(ORDERS, "shop")]


@pytest.mark.parametrize(("visible", "writer"), [(ORDERS, "shop"), (INVOICES, "billing")])
def test_role_learns_nothing_about_other_topics(rest: Rest, visible: str, writer: str) -> None:
    rest.call("POST", f"/admin/v2/scalable/{visible}/permissions/vera", ["lookup"])
    (hidden,) = {ORDERS, INVOICES} - {visible}

    assert list_writers(caller="vera") == [(visible, writer)]
    assert list_writers(f"topic={hidden}", "vera") == list_writers("application=invoicing", "vera") == []
    assert Rest("vera").error("GET", f"{USES}?scope={visible}&role=shop") == (403, "forbidden")


def test_publish_gains_no_statement_and_all_writers_share_one() -> None:
    with CaptureQueriesContext(connection) as statements:
        publish("billing", ORDERS)
    assert statements.captured_queries
    assert not any("topicwriter" in statement["sql"] for statement in statements)

    orders_id = Topic.objects.get(name="orders").pk
    with CaptureQueriesContext(connection) as statements:
        dependents.writes.note(orders_id, Subject("other"))
        dependents.writes.store()
    assert (len(statements), TopicWriter.objects.count()) == (1, 4)


def test_steady_writer_is_stored_once_in_each_period(monkeypatch: pytest.MonkeyPatch) -> None:
    dependents.writes.store()
    TopicWriter.objects.update(last_write_at=F("last_write_at") - timedelta(days=31))

    publish("shop", ORDERS)
    monkeypatch.setattr(dependents, "RESOLUTION_SECONDS", 0)
    assert list_writers() == []

    publish("shop", ORDERS)
    assert list_writers() == [(ORDERS, "shop")]


def test_writes_wait_for_the_database_within_a_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    def store_read_only() -> None:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("SET LOCAL transaction_read_only = on")
            dependents.writes.store()

    monkeypatch.setattr(dependents, "MAX_NOTED_WRITES", 2)
    with pytest.raises(OperationalError):
        store_read_only()
    publish("billing", ORDERS)

    assert list_writers() == [(INVOICES, "billing"), (ORDERS, "shop")]


def test_writer_is_kept_for_30_days() -> None:
    dependents.writes.store()
    for role, days in (("shop", 29), ("billing", 31)):
        TopicWriter.objects.filter(role=role).update(last_write_at=F("last_write_at") - timedelta(days=days))

    assert list_writers() == [(ORDERS, "shop")]
    dependents.expire_writers()
    assert TopicWriter.objects.get().role == "shop"


def test_recreated_topic_has_no_writers(rest: Rest) -> None:
    rest.call("DELETE", f"{NAMESPACE}/orders")
    rest.call("PUT", f"{NAMESPACE}/orders")

    assert list_writers() == [(INVOICES, "billing")]


# Grants


def test_grant_names_only_the_uses_that_would_stop(rest: Rest) -> None:
    assert list_uses("billing") == [(INVOICES, None), (ORDERS, "invoicing")]
    assert list_uses("billing", keep="produce,read") == [(ORDERS, "invoicing")]
    assert list_uses("billing", keep="admin") == list_uses("billing", scope=ORDERS) == []
    assert rest.error("GET", f"{USES}?scope=public&role=shop&keep=all") == (400, "invalid_parameter")

    rest.call("POST", f"{NAMESPACE}/orders/permissions/billing", ["consume"])
    assert list_uses("billing") == [(INVOICES, None)]


def test_administrator_of_the_tenant_needs_no_grant(rest: Rest) -> None:
    rest.call("POST", "/admin/v2/tenants/public/permissions/shop", ["produce"])
    rest.call("DELETE", f"{GRANTS}/shop")
    assert list_uses("shop", scope="public") == [(ORDERS, None)]

    rest.call("POST", "/admin/v2/tenants/public", {"adminRoles": ["shop"]})
    assert list_uses("shop", scope="public") == []


def test_workers_depend_on_their_shared_grant(rest: Rest) -> None:
    rest.call("POST", f"{NAMESPACE}/orders/permissions/worker", ["produce", "consume"])
    rest.call("POST", f"{NAMESPACE}/invoices/permissions/topic:orders", ["produce"])
    assert publish("worker", INVOICES) == 200

    assert list_uses("topic:orders", scope=INVOICES) == [(INVOICES, None)]


def test_mapped_caller_and_peer_depend_on_the_grants_that_they_use(rest: Rest) -> None:
    invoices_id = Topic.objects.get(name="invoices").pk
    mapping = RoleMapping(MappingKind.GROUP, "sales", "shop")
    dependents.writes.note(invoices_id, Subject("user:ada", mappings=frozenset([mapping])))
    rest.call("POST", f"{GRANTS}/east", ["replicate"])
    dependents.writes.note(invoices_id, Subject("east"), Permission.REPLICATE)

    assert list_uses("shop") == [(INVOICES, None), (ORDERS, None)]
    assert list_uses("east", keep="admin") == [(INVOICES, None)]
