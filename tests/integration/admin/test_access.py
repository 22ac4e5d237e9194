"""Access control and auditing in the Django admin site."""

import re
from collections.abc import Callable, Iterator
from html.parser import HTMLParser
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
from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.errors import Unauthenticated
from scalable.models.access import Grant, ServiceToken, Tenant
from scalable.models.audit import AuditEvent
from scalable.services import audit
from scalable.services.access import authorization, grants, tenants, tokens
from scalable.services.access.authorization import rules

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


def form(**fields: object) -> dict[str, object]:
    return {"tenant": "public", "namespace": "default", "topic": "orders", "role": "worker", **fields}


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


def test_create_update_and_delete_grant(ada: Client) -> None:
    worker = Subject("worker")
    assert ada.post(f"{GRANTS}add/", form(actions=["consume"])).status_code == 302
    assert authorization.has_permission(subject=worker, permission=Permission.CONSUME, scope=TOPIC)
    row = Grant.objects.get()
    changed = form(role="other", actions=["produce"])
    assert ada.post(f"{GRANTS}{row.pk}/change/", changed).status_code == 302
    assert not authorization.has_permission(subject=worker, permission=Permission.CONSUME, scope=TOPIC)
    assert authorization.has_permission(subject=Subject("other"), permission=Permission.PRODUCE, scope=TOPIC)
    row = Grant.objects.get()
    assert ada.post(f"{GRANTS}{row.pk}/delete/", {"post": "yes"}).status_code == 302
    assert not authorization.has_permission(
        subject=Subject("other"), permission=Permission.PRODUCE, scope=TOPIC
    )
    events = AuditEvent.objects.order_by("pk").values_list("actor", "action")
    assert set(events) == {("user:ada", "grant.set"), ("user:ada", "grant.remove")}


class OpenForm(HTMLParser):
    """The inputs of a page, as a browser would post them."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.values: dict[str, Any] = {}
        self.feed(page)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        found = dict(attrs)
        is_off = "disabled" in found or (found.get("type") == "checkbox" and "checked" not in found)
        if tag == "input" and (name := found.get("name")) and not is_off:
            self.values.setdefault(name, []).append("on" if "checked" in found else found.get("value", ""))


def test_user_form_keeps_a_concurrent_deactivation(ada: Client) -> None:
    bob = User.objects.create_superuser("bob")
    address = f"{USERS}{bob.pk}/change/"
    values = OpenForm(page := ada.get(address).text).values
    assert bob.password not in page
    User.objects.filter(pk=bob.pk).update(is_active=False, is_superuser=False)
    del values["is_staff"]
    values = OpenForm(ada.post(address, values | {"email": "mistyped"}).text).values
    assert ada.post(address, values | {"email": "bob@example.com"}).status_code == 302
    bob.refresh_from_db()
    assert bob.email == "bob@example.com"
    assert (bob.is_active, bob.is_superuser, bob.is_staff) == (False, False, False)


def test_grant_and_tenant_forms_keep_a_concurrent_revocation(ada: Client) -> None:
    both = ["consume", "produce"]
    grants.grant(scope=TOPIC, role="worker", actions=both, actor="test")
    address = f"{GRANTS}{Grant.objects.get().pk}/change/"
    values = OpenForm(ada.get(address).text).values | {"actions": both}
    grants.grant(scope=TOPIC, role="worker", actions=["consume"], actor="test")
    assert ada.post(address, values | {"role": "other"}).status_code == 302
    assert list(Grant.objects.values_list("role", "actions")) == [("other", ["consume"])]

    tenants.update_tenant(tenant="public", admin_roles=["boss", "chief"], actor="test")
    address = f"{ROOT}scalable/tenant/{Tenant.objects.get(name='public').pk}/change/"
    values = OpenForm(ada.get(address).text).values | {"admin_roles": "boss,chief"}
    tenants.update_tenant(tenant="public", admin_roles=["boss"], actor="test")
    assert ada.post(address, values).status_code == 302
    assert Tenant.objects.get(name="public").admin_roles == ["boss"]


def test_users_are_audited_without_their_passwords(ada: Client) -> None:
    address = f"{ROOT}auth/user/"
    password = {"password1": "a long password 1", "password2": "a long password 1"}
    created = ada.post(f"{address}add/", {"username": "bob", "usable_password": "true", **password})
    assert created.status_code == 302, created.content
    bob = User.objects.get(username="bob")
    times = {"date_joined_0": "2026-01-01", "date_joined_1": "00:00:00"}
    promoted = {"username": "bob", "is_active": "on", "is_superuser": "on", **times}
    assert ada.post(f"{address}{bob.pk}/change/", promoted).status_code == 302
    other = {"password1": "another password 2", "password2": "another password 2", "usable_password": "true"}
    assert ada.post(f"{address}{bob.pk}/password/", other).status_code == 302
    chosen = {"action": "delete_selected", "_selected_action": [bob.pk], "post": "yes"}
    assert ada.post(address, chosen).status_code == 302
    assert not User.objects.filter(username="bob").exists()
    events = AuditEvent.objects.order_by("pk")
    assert [(each.actor, each.action, each.target) for each in events] == [
        ("user:ada", f"user.{verb}", "users/bob") for verb in ("create", "change", "change", "delete")
    ]
    promotion: Any = events[1].after
    assert promotion["superuser"]
    assert "password 1" not in str(list(events.values()))


def test_groups_are_not_offered(ada: Client) -> None:
    assert ada.get(f"{ROOT}auth/group/").status_code == 404
    form = ada.get(f"{ROOT}auth/user/{User.objects.get(username='ada').pk}/change/").text
    assert 'name="is_superuser"' in form
    assert 'name="groups"' not in form


def delete_one(ada: Client, bob: User) -> None:
    response = ada.post(f"{USERS}{bob.pk}/delete/", {"post": "yes"})
    assert response.status_code == 302


def delete_chosen(ada: Client, bob: User) -> None:
    carl = User.objects.create_user("carl")
    chosen = {"action": "delete_selected", "_selected_action": [bob.pk, carl.pk], "post": "yes"}
    assert ada.post(USERS, chosen).status_code == 302


def rename(ada: Client, bob: User, name: str = "robert") -> None:
    fields = {"username": name, "is_active": "on", "date_joined_0": "2026-01-01", "date_joined_1": "00:00:00"}
    assert ada.post(f"{USERS}{bob.pk}/change/", fields).status_code == 302


@pytest.mark.parametrize("leave", [delete_one, delete_chosen, rename])
def test_reused_username_inherits_no_grants(ada: Client, leave: Callable[[Client, User], None]) -> None:
    bob = User.objects.create_user("bob")
    grants.grant(scope=TOPIC, role="user:bob", actions=["consume"], actor="test")
    grants.grant(scope=TOPIC, role="user:carla", actions=["consume"], actor="test")
    tenants.update_tenant(tenant="public", admin_roles=["user:bob", "user:carla"], actor="test")
    leave(ada, bob)
    assert not User.objects.filter(username="bob").exists()
    left = [role for role in ("user:bob", "user:carl", "user:carla") if role in rules.refresh().grants]
    assert left == ["user:carla"]
    events = AuditEvent.objects.filter(action="grant.remove").values_list("actor", "target")
    assert list(events) == [("user:ada", "public/default/orders/permissions/user:bob")]


@pytest.mark.parametrize(
    ("change", "role"),
    [({"is_active": []}, "billing"), ({"is_superuser": []}, "billing"), ({"username": "robert"}, "user:bob")],
)
def test_tokens_are_named_before_they_end(ada: Client, change: dict[str, Any], role: str) -> None:
    bob = User.objects.create_superuser("bob")
    issued = tokens.issue_token(role=role, actor="test", issuer=Subject("user:bob", superuser=True))
    ServiceToken.objects.update(last_used_at="2026-03-04T05:06Z")
    named = f"Token {issued.token_id} of {role} (last use: 2026-03-04 05:06 UTC)"
    address = f"{USERS}{bob.pk}/change/"

    assert named in ada.get(f"{USERS}{bob.pk}/delete/").text
    assert named in ada.post(USERS, {"action": "delete_selected", "_selected_action": [bob.pk]}).text
    page = ada.post(address, OpenForm(ada.get(address).text).values | change).text
    assert named in page
    assert tokens.find_issued(token=issued.token)

    assert ada.post(address, OpenForm(page).values | {"revoke_tokens": "on"}).status_code == 302
    assert not tokens.find_issued(token=issued.token)


def test_grants_follow_renamed_user(ada: Client) -> None:
    bob = User.objects.create_user("bob")
    grants.grant(scope=TOPIC, role="user:bob", actions=["consume"], actor="test")
    rename(ada, bob, "bob")
    assert authorization.has_permission(
        subject=Subject("user:bob"), permission=Permission.CONSUME, scope=TOPIC
    )
    rename(ada, bob)
    assert authorization.has_permission(
        subject=Subject("user:robert"), permission=Permission.CONSUME, scope=TOPIC
    )


@pytest.mark.parametrize(
    "wrong",
    [
        {"tenant": "nowhere"},
        {"tenant": "system"},
        {"namespace": "nowhere"},
        {"role": "a/b"},
        {"actions": ["all"]},
    ],
)
def test_service_errors_become_form_errors(ada: Client, wrong: dict[str, object]) -> None:
    page = ada.post(f"{GRANTS}add/", form(actions=["consume"]) | wrong)
    assert page.status_code == 200
    assert b"errornote" in page.content
    assert not Grant.objects.exists()


def test_update_tenant_admin_roles(ada: Client) -> None:
    address = f"{ROOT}scalable/tenant/"
    acme, system = Tenant.objects.get(name="public"), Tenant.objects.get(name="system")
    assert ada.post(f"{address}{acme.pk}/change/", {"admin_roles": "boss,chief"}).status_code == 302
    assert authorization.has_permission(subject=Subject("chief"), permission=Permission.ADMIN, scope=TOPIC)
    rejected = ada.post(f"{address}{system.pk}/change/", {"admin_roles": "boss"})
    assert rejected.status_code == 200
    assert b"errornote" in rejected.content
    assert ada.get(f"{address}add/").status_code == 403


def test_tokens_can_only_be_revoked(ada: Client) -> None:
    issued = tokens.issue_token(role="worker", actor="test")
    row = ServiceToken.objects.get()
    address = f"{ROOT}scalable/servicetoken/"
    assert ada.get(f"{address}add/").status_code == 403
    assert ada.post(f"{address}{row.pk}/delete/", {"post": "yes"}).status_code == 403
    chosen = {"action": "revoke", "_selected_action": [row.pk]}
    assert ada.post(address, chosen).status_code == 302
    with pytest.raises(Unauthenticated):
        authorization.authenticate(token=issued.token)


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
    if response.status_code != 200:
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
@pytest.mark.parametrize(
    ("address", "action"),
    [(USERS, "delete_selected"), (GRANTS, "delete_selected"), (f"{ROOT}scalable/servicetoken/", "revoke")],
)
def test_invalid_selected_key_is_rejected(ada: Client, address: str, action: str, key: str) -> None:
    chosen = {"action": action, "_selected_action": [key], "post": "yes"}
    assert ada.post(address, chosen).status_code == 400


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
    assert bob.post(add, form(actions=["consume"])).status_code == 403
    assert ada.post(tokens_add, {}).status_code == 403
    settings.SCALABLE_READ_ONLY = True
    assert ada.post(add, form(actions=["consume"])).status_code == 403
    assert denied_events() == [
        ("user:bob", "POST admin:scalable_grant_add", add, "forbidden"),
        ("user:ada", "POST admin:scalable_servicetoken_add", tokens_add, "forbidden"),
        ("user:ada", "POST admin:scalable_grant_add", add, "read_only"),
    ]


def test_failed_login_is_audited_without_password(db: None) -> None:
    User.objects.create_user("bob", password="right")
    for name, password in (("bob", "wrong"), ("nobody\x01", "guess"), ("bob", "right")):
        Client().post("/login", {"username": name, "password": password})
    assert denied_events() == [
        ("anonymous", "login", f"users/{name}", "unauthenticated") for name in ("bob", "nobody")
    ]
    assert "wrong" not in str(list(AuditEvent.objects.values()))


def test_read_only_mode_rejects_changes(ada: Client, settings: Settings) -> None:
    settings.SCALABLE_READ_ONLY = True
    assert ada.get(GRANTS).status_code == 200
    assert ada.post(f"{GRANTS}add/", form(actions=["consume"])).status_code == 403
    assert not Grant.objects.exists()
