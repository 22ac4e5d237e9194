"""Access control and auditing in the Django admin site."""

import re
from collections.abc import Iterator
from typing import Any

import pytest
from django.contrib.auth.models import User
from django.db import DataError, connection
from django.db.models import Model
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.urls import URLPattern, URLResolver
from django.utils.html import escape
from pytest_django.fixtures import Settings

from scalable.admin.site import site
from scalable.admin.urls import routes
from scalable.cli import root as command_line
from scalable.domain.access import Scope
from scalable.models.access import Grant, ServiceToken, Tenant
from scalable.models.audit import AuditEvent
from scalable.services import audit
from scalable.services.access import grants, tokens

ROOT = "/manage/"
PARTS = {"<path:object_id>": "1", "<id>": "1", "<app_label>": "scalable"}
REDIRECTING = {f"{ROOT}login/", f"{ROOT}logout/"}
USERS = f"{ROOT}auth/user/"
GRANTS = f"{ROOT}scalable/grant/"
TOPIC = Scope("public", "default", "orders")


def _routes(entries: list[URLPattern | URLResolver], before: str) -> Iterator[str]:
    for entry in entries:
        route = before + str(entry.pattern)
        if isinstance(entry, URLResolver):
            yield from _routes(entry.url_patterns, route)
        else:
            yield route


def _addresses() -> list[str]:
    found = []
    for route in _routes(routes[0], ROOT):
        for name, value in PARTS.items():
            route = route.replace(name, value)
        found.append(re.sub(r"\(\?P<app_label>.*", "scalable/", route))
    return sorted({address for address in found if re.fullmatch(r"[\w/.-]+", address)})


@pytest.fixture
def ada(db: None) -> Client:
    """A client logged in as a superuser."""
    client = Client()
    client.force_login(User.objects.create_superuser("ada", password="x"))
    return client


@pytest.mark.sweep
@pytest.mark.parametrize("address", _addresses())
def test_only_superusers_have_access(db: None, address: str) -> None:
    anonymous = Client().get(address)
    assert (anonymous.status_code, anonymous["Location"].partition("?")[0]) == (302, "/login")
    client = Client()
    client.force_login(User.objects.create_user("bob", is_staff=True))
    response = client.get(address)
    assert response.status_code == 403 or address in REDIRECTING, address
    assert client.post(address, {}).status_code in {302, 403}


def test_list_pages_comply_with_csp(ada: Client) -> None:
    grants.grant(scope=TOPIC, role="worker", actions=["consume"], actor="test")
    tokens.issue_token(role="worker", actor="test")
    lists = ("auth/user", *(f"scalable/{name}" for name in ("grant", "tenant")))
    for name in (*lists, "scalable/servicetoken", "scalable/auditevent"):
        page = ada.get(f"{ROOT}{name}/")
        assert page.status_code == 200, name
        assert "script-src 'self' 'unsafe-eval'" in page["Content-Security-Policy"].split("; ")
        assert not re.search(rb"<script(?![^>]*(?: src=|application/json))", page.content)


@pytest.mark.core
@pytest.mark.parametrize(
    ("model", "console_url"),
    [
        (User, "/access?tab=users"),
        (Grant, "/access?tab=grants"),
        (ServiceToken, "/access?tab=tokens"),
        (Tenant, "/tenants"),
    ],
)
def test_access_records_are_read_only_and_link_to_the_console(
    ada: Client, model: type[Model], console_url: str
) -> None:
    grants.grant(scope=TOPIC, role="worker", actions=["consume"], actor="test")
    tokens.issue_token(role="worker", actor="test")
    address = f"{ROOT}{model._meta.app_label}/{model._meta.model_name}/"
    before = list(model._default_manager.order_by("pk").values())
    key = before[0]["id"]

    assert f'href="{console_url}"' in ada.get(address).text
    assert ada.get(f"{address}{key}/change/").status_code == 200
    for path in ("add/", f"{key}/change/", f"{key}/delete/"):
        assert ada.post(address + path, {"post": "yes"}).status_code == 403
    for action in ("delete_selected", "revoke"):
        ada.post(address, {"action": action, "_selected_action": [key], "post": "yes"})
    assert list(model._default_manager.order_by("pk").values()) == before


@pytest.mark.core
def test_passwords_cannot_be_read_or_changed(ada: Client) -> None:
    user = User.objects.get(username="ada")
    passwords = dict.fromkeys(("password1", "password2", "new_password1", "new_password2"), "a long secret 1")

    assert user.password.rpartition("$")[2] not in ada.get(f"{USERS}{user.pk}/change/").text
    assert ada.get(f"{USERS}?password__gt=a").status_code == 400

    for address in (f"{ROOT}password_change/", f"{USERS}{user.pk}/password/"):
        ada.post(address, {"old_password": "x", **passwords})
    assert User.objects.get(pk=user.pk).password == user.password


@pytest.mark.parametrize(
    "path", ["auth/group/", "autocomplete/?app_label=auth&model_name=group&field_name=user"]
)
def test_groups_are_not_offered(ada: Client, path: str) -> None:
    assert ada.get(ROOT + path).status_code == 404


def test_audit_log_is_read_only(ada: Client) -> None:
    grants.grant(scope=TOPIC, role="worker", actions=["consume"], actor="test")
    address = f"{ROOT}scalable/auditevent/"
    event = AuditEvent.objects.get()
    assert ada.get(f"{address}{event.pk}/change/").status_code == 200
    for path in ("add/", f"{event.pk}/delete/"):
        assert ada.get(f"{address}{path}").status_code == 403
    assert ada.post(f"{address}{event.pk}/change/", {"actor": "nobody"}).status_code == 403


@pytest.mark.parametrize("model", list(site._registry), ids=lambda model: model.__name__)
def test_disabled_add_page_names_alternative(ada: Client, model: type[Model]) -> None:
    response = ada.get(f"{ROOT}{model._meta.app_label}/{model._meta.model_name}/add/")
    rows: Any = site._registry[model]
    assert response.status_code == 403
    assert escape(rows.creation_hint) in response.content.decode()

    for words in re.findall("`scalable-topics ([a-z -]+)", rows.creation_hint):
        command: Any = command_line.command
        for word in words.split():
            command = command.commands[word]


def test_audit_page_query_count_is_constant(ada: Client) -> None:
    address = f"{ROOT}scalable/auditevent/"
    with CaptureQueriesContext(connection) as few:
        assert ada.get(address).status_code == 200
    for number in range(120):
        audit.record("test.event", f"target-{number}", actor=f"role-{number}")
    with CaptureQueriesContext(connection) as many:
        page = ada.get(address)
    assert b"target-119" in page.content
    assert len(many) <= len(few)


def test_audit_filter_offers_existing_values(ada: Client) -> None:
    for action in ("test.one", "test.other"):
        audit.record(action, f"target of {action}", actor="a")
    page = ada.get(f"{ROOT}scalable/auditevent/?action=test.one")
    assert b"target of test.one" in page.content
    assert b"target of test.other" not in page.content
    assert b"?action=test.other" in page.content


@pytest.mark.parametrize(
    "query",
    [
        "scalable/grant/?role__regex=(",
        "scalable/grant/?role__iregex=(",
        "scalable/tenant/?name__regex=(",
        "scalable/auditevent/?target__regex=(",
        "auth/user/?last_login__year=99999999",
        "auth/user/?last_login__year__gte=99999999",
        "auth/user/?groups__name__regex=(",
    ],
)
def test_complex_lookups_are_rejected(ada: Client, query: str) -> None:
    assert ada.get(f"{ROOT}{query}").status_code == 400


@pytest.mark.parametrize(
    "query",
    [
        "is_active__exact=1",
        "last_login__gte=2026-01-01T00:00:00Z",
        "email__isnull=False",
        "id=1",
    ],
)
def test_simple_lookups_are_accepted(ada: Client, query: str) -> None:
    assert ada.get(f"{USERS}?{query}").status_code == 200


@pytest.mark.parametrize("key", ["x", "\x00", "", "-1", "9" * 30, "1.5", "१"])
def test_invalid_selected_key_is_rejected(ada: Client, key: str) -> None:
    chosen = {"action": "split", "_selected_action": [key]}
    assert ada.post(f"{ROOT}scalable/segment/", chosen).status_code == 400


def test_unstorable_value_returns_400(ada: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    def read(*_: object) -> None:
        raise DataError("out of range")

    monkeypatch.setattr(site._registry[Grant], "get_queryset", read)
    assert ada.get(GRANTS).status_code == 400


def denied_events() -> list[tuple[str, str, str, str]]:
    events = AuditEvent.objects.exclude(outcome="done").order_by("pk")
    return list(events.values_list("actor", "action", "target", "outcome"))


def test_denied_changes_are_audited(ada: Client, settings: Settings) -> None:
    bob = Client()
    bob.force_login(User.objects.create_user("bob", is_staff=True))
    add, tokens_add = f"{GRANTS}add/", f"{ROOT}scalable/servicetoken/add/"
    assert bob.get(add).status_code == 403  # Denied reads are not audited.
    assert bob.post(add, {}).status_code == 403
    assert ada.post(tokens_add, {}).status_code == 403
    settings.SCALABLE_READ_ONLY = True
    assert ada.post(add, {}).status_code == 403
    assert denied_events() == [
        ("user:bob", "POST admin:scalable_grant_add", add, "forbidden"),
        ("user:ada", "POST admin:scalable_servicetoken_add", tokens_add, "forbidden"),
        ("user:ada", "POST admin:scalable_grant_add", add, "read_only"),
    ]


def test_failed_login_is_audited_without_password(db: None) -> None:
    User.objects.create_user("bob", password="right")
    for name, password in (("bob", "wrong"), ("my password\x01", "guess"), ("bob", "right")):
        Client().post("/login", {"username": name, "password": password})
    assert denied_events() == [
        ("anonymous", "login", f"users/{name}", "unauthenticated") for name in ("bob", "(unknown)")
    ]
    assert "wrong" not in str(list(AuditEvent.objects.values()))
    assert "my password" not in str(list(AuditEvent.objects.values()))
