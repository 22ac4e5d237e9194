"""A grant with an end stops by itself, and nothing makes it last longer."""

import time
from datetime import timedelta

import pytest
from django.db.models import F

from scalable.domain.errors import UpgradeIncomplete
from scalable.metadata import clock_steps
from scalable.metadata.clock import database_now
from scalable.models import AuditEvent, Clock, Grant, TemporaryGrant
from scalable.services import versions
from scalable.services.access import authorization, grants, users
from tests.support.rest.changes import CHANGES, change
from tests.support.rest.client import NAMESPACE, Rest

ORDERS = f"{NAMESPACE}/orders"
SCOPE = "/admin/v2/namespaces/public/default"
TEMPORARY = "/admin/v2/temporary-grants"
REFUSED = (403, "permission_temporary")


@pytest.fixture(autouse=True)
def orders(rest):
    rest.call("PUT", ORDERS)


def grant(role, *actions, seconds=None, by="admin", on=SCOPE, query=""):
    ttl = f"ttlSeconds={seconds}" if seconds else ""
    response = Rest(by).call("POST", f"{on}/permissions/{role}?{ttl}{query}", actions)
    assert response.status_code < 300, response.content


def read_permissions(role):
    own = Rest(role).json("/admin/v2/identity")["grants"]
    return {permission for granted in own for permission in granted["permissions"]}


def list_temporary(role="admin", query=""):
    return [(row["role"], row["scope"]) for row in Rest(role).json(f"{TEMPORARY}?{query}")["grants"]]


@pytest.mark.core
def test_grant_ends_without_any_write_and_leaves_the_standing_grant(rest, monkeypatch, settings):
    settings.SCALABLE_ACCESS_RESYNC_SECONDS = 10**6
    grant("ada", "lookup")
    grant("ada", "read", seconds=3600)
    assert Rest("ada").call("GET", f"{ORDERS}/messages").status_code == 200

    # An hour passes, and the version of the rules stays the same.
    version = authorization.rules.refresh().version
    TemporaryGrant.objects.update(ends_at=database_now())
    monkeypatch.setattr("scalable.metadata.access.read_rules_version", lambda: version)
    monkeypatch.setattr(authorization, "time", LaterClock(3601))

    assert Rest("ada").error("GET", f"{ORDERS}/messages") == (403, "forbidden")
    assert (read_permissions("ada"), list_temporary()) == ({"lookup"}, [])

    for _ in range(2):
        grants.remove_ended()
    events = AuditEvent.objects.filter(action__startswith="grant.").order_by("pk")
    assert [event.action for event in events] == ["grant.set", "grant.set_temporary", "grant.end"]
    assert events[2].before["actions"] == events[1].after["actions"] == ["read"]


class LaterClock:
    time = staticmethod(time.time)

    def __init__(self, seconds):
        self.monotonic = lambda: time.monotonic() + seconds


@pytest.mark.core
def test_temporary_admin_gives_no_access_that_outlasts_the_end(rest):
    grant("ada", "consume")
    grant("ada", "admin", "replicate", seconds=3600)
    rest.call("PUT", f"{ORDERS}/subscriptions/billing?role=app")
    ada = Rest("ada")

    attempts = [
        ("POST", f"{SCOPE}/permissions/bob", ["read"]),
        ("POST", f"{ORDERS}/permissions/topic:orders", ["read"]),
        ("POST", f"{SCOPE}/permissions/ada?ttlSeconds=3601", ["admin"]),
        ("PUT", f"{ORDERS}/subscriptions/billing/roles", ["app", "ada"]),
        ("PUT", f"{ORDERS}/subscriptions/billing?role=ada", None),
        ("PUT", f"{ORDERS}/subscriptions/dlq-redrive-all?role=ada&type=QUEUE", None),
        ("PUT", f"{SCOPE}/webhooks/mine", {"url": "http://127.0.0.1:1"}),
        ("PUT", f"{ORDERS}/replication/peers/west", {}),
    ]
    for attempt in attempts:
        assert ada.error(*attempt) == REFUSED, attempt

    for wanted in (
        change("orders", "grant", ["read"], role="bob"),
        change("orders", "roles", ["ada"], subscription="billing"),
        change("orders", "visibleFields", ["key"]),
    ):
        response = ada.call("POST", CHANGES, {"changes": [wanted], "allowDisruption": True})
        assert REFUSED[1] in response.content.decode()
    assert list(Grant.objects.values_list("role", "actions")) == [("ada", ["consume"])]

    grant("bob", "admin", seconds=600, by="ada")
    assert Rest("bob").error("POST", f"{ORDERS}/permissions/eve?ttlSeconds=900", ["read"]) == REFUSED


def test_temporary_admin_of_a_tenant_creates_no_namespace_with_grants(rest):
    grant("ada", "admin", seconds=3600, on="/admin/v2/tenants/public")
    policies = {"auth_policies": {"namespace_auth": {"ada": ["consume"]}}}

    assert Rest("ada").error("PUT", "/admin/v2/namespaces/public/new", policies) == REFUSED
    assert not Grant.objects.exists()


def test_standing_admin_is_not_limited_by_a_temporary_grant(rest):
    grant("ada", "admin")
    grant("ada", "admin", "replicate", seconds=3600)

    grant("bob", "read", by="ada")
    assert Rest("ada").error("POST", f"{SCOPE}/permissions/bob", ["replicate"]) == REFUSED


def test_nothing_that_can_be_copied_has_a_temporary_grant(rest):
    grant("visitor", "read", seconds=3600, on=ORDERS)

    for path in (f"{ORDERS}/permissions", "/admin/v2/grants", f"{SCOPE}/config?grants=true"):
        assert "visitor" not in str(rest.json(path))
    assert not AuditEvent.objects.filter(action="grant.set").exists()


def test_list_has_the_callers_own_grants_and_those_that_it_administers(rest):
    grant("ada", "read", seconds=3600)
    grant("bob", "read", seconds=3600, on=ORDERS)
    grant("owner", "admin", on=ORDERS)
    ada, bob = ("ada", "public/default"), ("bob", "public/default/orders")

    assert list_temporary() == list_temporary("owner", "scope=public/default/orders") == [ada, bob]
    assert list_temporary("ada") == list_temporary(query="scope=public/default") == [ada]
    assert list_temporary("owner") == list_temporary(query="search=BO") == [bob]
    assert Rest("ada").error("GET", f"{TEMPORARY}?scope=public/default") == (403, "forbidden")


@pytest.mark.parametrize(
    ("query", "kept"), [("", set()), ("temporary=true", {"produce"}), ("temporary=false", {"read"})]
)
def test_revocation_removes_both_grants_unless_it_names_one(rest, query, kept):
    grant("ada", "produce")
    grant("ada", "read", seconds=3600, query="&createOnly=true")
    again = f"{SCOPE}/permissions/ada?ttlSeconds=60&createOnly=true"
    assert rest.error("POST", again, ["admin"]) == (409, "already_exists")

    assert rest.call("DELETE", f"{SCOPE}/permissions/ada?{query}").status_code < 300
    assert read_permissions("ada") - {"lookup", "inspect"} == kept


@pytest.mark.django_db(transaction=True)
def test_change_conflicts_only_with_an_unseen_grant_of_its_own_kind(rest):
    def take_snapshot():
        response = rest.call("GET", TEMPORARY, Prefer="snapshot")
        return {"X_Scalable_If_Unchanged": response["X-Scalable-Snapshot"]}

    path = f"{SCOPE}/permissions/ada"
    seen = take_snapshot()
    grant("ada", "read", seconds=60)
    assert rest.error("POST", f"{path}?ttlSeconds=900", ["read"], **seen) == (409, "change_conflict")
    assert rest.call("POST", path, ["lookup"], **seen).status_code < 300

    seen = take_snapshot()
    rest.call("DELETE", f"{path}?temporary=true")
    assert rest.error("POST", f"{path}?ttlSeconds=900", ["read"], **seen) == (409, "change_conflict")


def test_grant_goes_with_its_topic_or_user(rest):
    grant("app", "read", seconds=3600, on=ORDERS)
    grant("user:ada", "read", seconds=3600)

    rest.call("DELETE", ORDERS)
    users.delete_role(role="user:ada", actor="admin")
    assert list_temporary() == []


def test_clock_that_is_set_back_does_not_extend_a_grant(rest):
    grant("ada", "read", seconds=3600)
    clock_steps.record_time()
    # This is what the tables look like after a step of a day.
    Clock.objects.update(seen_at=F("seen_at") + timedelta(days=1))
    TemporaryGrant.objects.update(ends_at=F("ends_at") + timedelta(days=1))

    for _ in range(2):
        clock_steps.record_time()
    remaining = TemporaryGrant.objects.get().ends_at - database_now()
    assert timedelta(0) < remaining < timedelta(hours=2)


def test_grant_with_an_end_waits_for_the_upgrade(rest, monkeypatch):
    monkeypatch.setattr(versions, "list_older_processes", lambda _: ["node-1 (0.9.0)"])

    _, code = rest.error("POST", f"{SCOPE}/permissions/ada?ttlSeconds=60", ["read"])
    assert (code, read_permissions("ada")) == (UpgradeIncomplete.code, set())


@pytest.mark.parametrize("seconds", ["0", "-1", "", "null", "1h", "99999999999"])
def test_bad_duration_grants_nothing(rest, seconds):
    status, _ = rest.error("POST", f"{SCOPE}/permissions/ada?ttlSeconds={seconds}", ["read"])
    assert (status, read_permissions("ada")) == (400, set())
