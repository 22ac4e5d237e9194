"""Console users and the search for grants."""

import pytest
from django.contrib.auth.models import User
from django.test import Client

from scalable.services.access import users
from tests.support.rest.client import NAMESPACE, Rest

USERS = "/admin/v2/users"
VERA = f"{USERS}/vera"
PASSWORD = "correct horse battery"


@pytest.fixture
def vera(rest: Rest) -> Client:
    """The session of a superuser who was created through the API."""
    assert rest.call("PUT", VERA, {"password": PASSWORD, "superuser": True}).status_code == 204
    client = Client()
    client.force_login(User.objects.get(username="vera"))
    assert client.get(USERS).status_code == 200
    return client


@pytest.mark.parametrize(
    ("change", "status"),
    [({"superuser": False}, 403), ({"active": False}, 401), ({"password": PASSWORD * 2}, 401), ({}, 200)],
)
def test_change_applies_to_open_session(rest: Rest, vera: Client, change: object, status: int) -> None:
    assert rest.call("POST", VERA, change).status_code == 204
    assert vera.get(USERS).status_code == status
    events = rest.json("/admin/v2/audit?target=users/vera")["events"]
    assert len(events) == (2 if change else 1)
    assert PASSWORD not in str(events)


@pytest.mark.core
def test_new_user_inherits_no_grants_from_a_deleted_one(rest: Rest, vera: Client) -> None:
    grant_path = "/admin/v2/namespaces/public/default/permissions/user:vera"
    assert rest.call("POST", grant_path, ["lookup"]).status_code == 204

    assert rest.call("DELETE", VERA).status_code == 204
    assert rest.call("PUT", VERA, {"password": PASSWORD}).status_code == 204

    vera.force_login(User.objects.get(username="vera"))
    assert vera.get(NAMESPACE).status_code == 403


def test_superuser_cannot_lock_themselves_out(vera: Client) -> None:
    for method, body in (("POST", '{"active": false}'), ("POST", '{"superuser": false}'), ("DELETE", "")):
        assert vera.generic(method, VERA, body, "application/json").json()["code"] == "user_protected"


def test_invalid_requests_change_nothing(rest: Rest, vera: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    body = {"password": PASSWORD}
    assert rest.error("PUT", VERA, body) == (409, "user_exists")
    assert rest.error("POST", VERA, {"password": "short", "active": False}) == (400, "weak_password")
    assert rest.error("DELETE", f"{USERS}/bob") == (404, "user_not_found")
    assert rest.error("DELETE", f"{USERS}/a%00") == (400, "invalid_name")
    for name in ("user:bob", "x" * 151, "%EF%AC%81"):
        assert rest.error("PUT", f"{USERS}/{name}", body) == (400, "invalid_parameter")
    monkeypatch.setattr(users, "MAX_USERS", 1)
    assert rest.error("PUT", f"{USERS}/bob", body)[1] == "access_quota_exceeded"
    assert vera.get(USERS).json()["total"] == 1


def test_deletion_revokes_grants_and_tokens(rest: Rest, vera: Client) -> None:
    rest.call("POST", f"{NAMESPACE}/orders/permissions/user:vera", ["consume"])
    token = rest.call("POST", "/admin/v2/tokens", {"role": "user:vera"}).json()["token"]
    assert rest.call("DELETE", VERA).status_code == 204
    assert rest.json("/admin/v2/grants")["grants"] == []
    assert Rest(None, token=token).error("GET", NAMESPACE) == (401, "unauthenticated")


def test_grants_are_found_by_role_or_scope(rest: Rest) -> None:
    rest.call("POST", f"{NAMESPACE}/orders/permissions/billing", ["consume"])
    rest.call("POST", "/admin/v2/tenants/public/permissions/ops", ["admin"])
    for search, scopes in (("OPS", ["public"]), ("default/ord", ["public/default/orders"]), ("_", [])):
        assert [
            grant["scope"] for grant in rest.json(f"/admin/v2/grants?search={search}")["grants"]
        ] == scopes
    assert rest.json(f"{NAMESPACE}/orders/permissions?inherited=false") == {"billing": ["consume"]}
