"""Service errors in the Django admin site are reported, audited and rolled back."""

import re

import pytest
from django.contrib.auth.models import User
from django.db import connection
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.utils.html import escape

from scalable.admin import access
from scalable.domain.access import Scope
from scalable.metadata.clock import ClockTimestamp
from scalable.models import Namespace
from scalable.models.access import Grant, Tenant
from scalable.models.audit import AuditEvent
from scalable.services.access import grants

pytestmark = pytest.mark.core

GRANTS = "/manage/scalable/grant/"
TOPIC = Scope("public", "default", "orders")
HTML = {"Accept": "text/html"}
FORM = {"tenant": "public", "namespace": "default", "topic": "orders", "actions": ["produce"]}


@pytest.fixture
def ada(db: None) -> Client:
    """A client logged in as a superuser."""
    client = Client(headers=HTML)
    client.force_login(User.objects.create_superuser("ada", password="x"))
    return client


@pytest.fixture
def skip_validation(monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate a concurrent change between form validation and saving."""
    monkeypatch.setattr(access, "_validate_by_dry_run", lambda call: None)


def denied_events() -> list[tuple[str, str, str, str]]:
    events = AuditEvent.objects.exclude(outcome="done").order_by("pk")
    return list(events.values_list("actor", "action", "target", "outcome"))


@pytest.fixture
def row(db: None) -> Grant:
    grants.grant(scope=TOPIC, role="worker", actions=["consume"], actor="test")
    return Grant.objects.get()


@pytest.mark.parametrize("role", ["worker", "other"])
def test_grant_in_deleting_namespace_is_rejected(
    ada: Client, skip_validation: None, row: Grant, role: str
) -> None:
    Namespace.objects.filter(tenant="public", name="default").update(deleting=True)
    address = f"{GRANTS}{row.pk}/change/"
    response = ada.post(address, {**FORM, "role": role})
    assert response.status_code == 409
    assert escape("public/default") in response.content.decode()
    assert "default-src" in response["Content-Security-Policy"]
    row.refresh_from_db()
    assert (row.role, row.actions) == ("worker", ["consume"])
    assert denied_events() == [
        ("user:ada", "POST admin:scalable_grant_change", address, "namespace_deleting")
    ]


def test_failed_move_keeps_original_grant(ada: Client, skip_validation: None, row: Grant) -> None:
    moved = {**FORM, "namespace": "nowhere", "role": "other"}
    assert ada.post(f"{GRANTS}{row.pk}/change/", moved).status_code == 404
    assert list(Grant.objects.values_list("namespace", "role")) == [("default", "worker")]
    assert not AuditEvent.objects.filter(action="grant.remove").exists()


def test_moving_grant_takes_locks_in_order(ada: Client, skip_validation: None, row: Grant) -> None:
    with CaptureQueriesContext(connection) as executed:
        assert ada.post(f"{GRANTS}{row.pk}/change/", {**FORM, "role": "other"}).status_code == 302
    statements = [each["sql"] for each in executed]
    (taken,) = [
        number for number, each in enumerate(statements) if each.startswith('DELETE FROM "scalable_grant')
    ]
    locks = [
        re.findall('FROM "scalable_([a-z]+)"', each)[0] for each in statements[:taken] if " FOR " in each
    ]
    assert locks == ["tenant", "namespace", "grant"]


def test_grant_of_missing_namespace_returns_404(ada: Client) -> None:
    lost = Grant.objects.create(
        tenant="public", namespace="nowhere", role="worker", actions=["consume"], created_at=ClockTimestamp()
    )
    address = f"{GRANTS}{lost.pk}/delete/"
    response = ada.post(address, {"post": "yes"}, headers={"Accept": "application/json"})
    assert (response.status_code, response.json()["code"]) == (404, "namespace_not_found")
    assert denied_events() == [
        ("user:ada", "POST admin:scalable_grant_delete", address, "namespace_not_found")
    ]


def test_system_tenant_is_protected(ada: Client, skip_validation: None) -> None:
    system = Tenant.objects.get(name="system")
    address = f"/manage/scalable/tenant/{system.pk}/change/"
    assert ada.post(address, {"admin_roles": "boss"}).status_code == 412
    assert denied_events() == [("user:ada", "POST admin:scalable_tenant_change", address, "tenant_protected")]


def test_invalid_input_is_not_audited(ada: Client, skip_validation: None) -> None:
    assert ada.post(f"{GRANTS}add/", {**FORM, "role": "a/b"}).status_code == 400
    assert denied_events() == []


def test_bulk_delete_revokes_selected_grants(ada: Client, row: Grant) -> None:
    grants.grant(scope=TOPIC, role="other", actions=["consume"], actor="test")
    grants.grant(scope=Scope("public"), role="worker", actions=["consume"], actor="test")
    chosen = list(Grant.objects.filter(topic="orders").values_list("pk", flat=True))
    response = ada.post(GRANTS, {"action": "delete_selected", "_selected_action": chosen, "post": "yes"})
    assert response.status_code == 302
    assert list(Grant.objects.values_list("role", "topic")) == [("worker", "")]
    removed = AuditEvent.objects.filter(action="grant.remove").values_list("actor", "target")
    assert sorted(removed) == [
        ("user:ada", f"public/default/orders/permissions/{role}") for role in ("other", "worker")
    ]


def test_autocomplete_is_disabled(ada: Client) -> None:
    params = {"app_label": "auth", "model_name": "group", "field_name": "user"}
    assert ada.get("/manage/autocomplete/", params).status_code == 404
