"""The audit of logins and client addresses, and users' changes of their own password."""

from typing import Any

import httpx
import pytest
from django.contrib.auth.models import User
from django.test import Client
from pytest_django.fixtures import Settings

from tests.support.processes import ProcessFactory
from tests.support.rest.client import Rest

pytestmark = pytest.mark.core

OLD, NEW = "the old long password", "the new long password"
CHANGE, IDENTITY = "/admin/v2/identity/password", "/admin/v2/identity"


@pytest.fixture
def ada(db: None, redis_url: str) -> Client:
    User.objects.create_user("ada", password=OLD)
    return log_in(OLD)


def log_in(password: str) -> Client:
    client = Client()
    client.post("/login", {"username": "ada", "password": password})
    return client


def change(client: Client, current: str, new: str = NEW) -> Any:
    return client.post(CHANGE, {"currentPassword": current, "newPassword": new}, "application/json")


def test_user_changes_own_password_and_keeps_only_this_session(rest: Rest, ada: Client) -> None:
    elsewhere = log_in(OLD)
    assert change(ada, "a wrong password").json()["code"] == "wrong_password"
    assert change(ada, OLD, "short").json()["code"] == "weak_password"
    assert elsewhere.get(IDENTITY).status_code == 200
    assert change(ada, OLD).status_code == 204
    clients = (ada, elsewhere, log_in(OLD), log_in(NEW))
    assert [client.get(IDENTITY).status_code for client in clients] == [200, 401, 401, 200]
    events = rest.json("/admin/v2/audit?action=user.password")["events"]
    assert [event["outcome"] for event in events] == ["done", "wrong_password"]
    assert "long password" not in str(events)


def test_only_a_local_user_has_a_password(ada: Client) -> None:
    body = {"currentPassword": OLD, "newPassword": NEW}
    assert Rest("ada").error("POST", CHANGE, body) == (404, "user_not_found")
    assert Rest("user:oidc:ada").error("POST", CHANGE, body) == (409, "external_user")
    assert Rest("user:ada").call("POST", CHANGE, body).status_code == 204
    assert ada.get(IDENTITY).status_code == 401


def test_session_cannot_guess_its_password(ada: Client, settings: Settings) -> None:
    settings.SCALABLE_LOGIN_ATTEMPTS = 2
    assert [change(ada, guess).status_code for guess in ("one", "two", OLD)] == [403, 403, 429]


def test_logins_and_logouts_are_audited(rest: Rest, ada: Client) -> None:
    log_in("a wrong password")
    for _ in range(2):
        ada.post("/logout")
    events = rest.json("/admin/v2/audit?target=users/ada")["events"]
    assert [(event["actor"], event["action"], event["outcome"], event["after"]) for event in events] == [
        ("user:ada", "logout", "done", None),
        ("anonymous", "login", "unauthenticated", None),
        ("user:ada", "login", "done", {"method": "password"}),
    ]


def test_audit_has_the_address_that_only_a_trusted_proxy_can_set(processes: ProcessFactory) -> None:
    node = processes.node(SCALABLE_BEHIND_PROXY="true", SCALABLE_PROXY_ADDRESSES="127.0.0.2")
    headers = {**node.headers, "X-Forwarded-For": "192.0.2.66, 203.0.113.7"}  # The client forged the first.
    User.objects.create_user("ada", password=OLD)
    for source in ("127.0.0.1", "127.0.0.2"):
        transport = httpx.HTTPTransport(local_address=source)
        with httpx.Client(base_url=node.url, transport=transport, headers=headers, timeout=60) as client:
            client.put(f"/admin/v2/users/from-{source}", json={"password": NEW}).raise_for_status()
            form = {
                "username": "ada",
                "password": OLD,
                "csrfmiddlewaretoken": client.get("/login").cookies["csrftoken"],
            }
            assert client.post("/login", data=form).status_code == 302
    events = Rest().json("/admin/v2/audit?target=users/")["events"]
    assert [(event["action"], event["address"]) for event in reversed(events)] == [
        (action, address) for address in ("127.0.0.1", "203.0.113.7") for action in ("user.create", "login")
    ]
