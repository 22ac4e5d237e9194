"""A new user never inherits the access of a deleted user with the same name."""

import pytest
from django.db import connection

from scalable.domain.access import Permission, Scope
from scalable.domain.errors import InvalidName, Unauthenticated
from scalable.models.audit import AuditEvent
from scalable.services import idempotency
from scalable.services.access import authorization, grants, tenants, tokens, users
from scalable.services.access.authorization import rules
from scalable.services.topics import namespaces

pytestmark = pytest.mark.django_db

ACTOR = "test"
OLD_ROLE, OTHER = "user:leaver", "user:other"
TENANT = Scope("public")
NAMESPACE = Scope("public", "default")
TOPIC = Scope("public", "default", "future topic")
ELSEWHERE = Scope("acme", "shop")
HISTORY_TABLES = {"scalable_servicetoken", "scalable_auditevent"}
"""Tables that keep a deleted role's name: revoked tokens and the audit log."""
TEXT_COLUMNS = """
SELECT table_name, column_name FROM information_schema.columns
WHERE table_schema = current_schema()
    AND (data_type IN ('text', 'character varying', 'jsonb') OR udt_name = '_varchar')
"""


@pytest.fixture(autouse=True)
def access_rows() -> None:
    """Create every kind of row that can refer to a role, for several roles."""
    tenants.create_tenant(tenant="acme", admin_roles=[OLD_ROLE, OTHER])
    tenants.create_tenant(tenant="bolt", admin_roles=[OLD_ROLE])
    namespaces.create_namespace(tenant="acme", namespace="shop")
    for scope in (TENANT, NAMESPACE, TOPIC, ELSEWHERE):
        grants.grant(scope=scope, role=OLD_ROLE, actions=["produce"], actor=ACTOR)
    grants.grant(scope=TOPIC, role=OTHER, actions=["consume"], actor=ACTOR)
    for role in (OLD_ROLE, OTHER):
        store_response(role, "first")


def response_body(role: str) -> str:
    """Return a response body that identifies a role without containing its full name."""
    return role.removeprefix("user:")


def store_response(role: str, key: str) -> None:
    row_id = idempotency.begin(role=role, key=key, fingerprint="the same request")
    assert isinstance(row_id, int)
    idempotency.finish(row_id, status=200, body=response_body(role), headers={})


def stored_response(role: str, key: str) -> str | None:
    known = idempotency.begin(role=role, key=key, fingerprint="the same request")
    return None if isinstance(known, int) else known.body


def read_permissions(role: str) -> dict[Scope, set[Permission]]:
    """Return a role's permissions as the access cache loads them."""
    return {scope: set(permissions) for scope, permissions in rules.refresh().grants.get(role, {}).items()}


def tables_with(role: str) -> set[str]:
    """Return every table that contains the role's name."""
    found = set()
    with connection.cursor() as cursor:
        cursor.execute(TEXT_COLUMNS)
        for table, column in cursor.fetchall():
            cursor.execute(f'SELECT 1 FROM "{table}" WHERE strpos("{column}"::text, %s) > 0 LIMIT 1', [role])
            if cursor.fetchone():
                found.add(table)
    return found


def delete_role() -> None:
    users.delete_role(role=OLD_ROLE, actor=ACTOR)


def test_old_role_name_keeps_no_access() -> None:
    issued = tokens.issue_token(role=OLD_ROLE, actor=ACTOR)
    others = tokens.issue_token(role=OTHER, actor=ACTOR)
    assert tables_with(OLD_ROLE) == {
        "scalable_grant",
        "scalable_tenant",
        "scalable_idempotentrequest",
        *HISTORY_TABLES,
    }
    before = read_permissions(OTHER)
    delete_role()
    assert tables_with(OLD_ROLE) == HISTORY_TABLES | {"scalable_tokencutoff"}
    assert read_permissions(OLD_ROLE) == {}
    with pytest.raises(Unauthenticated, match="revoked"):
        authorization.authenticate(token=issued.token)
    assert read_permissions(OTHER) == before
    assert authorization.authenticate(token=others.token).role == OTHER


def test_every_change_is_audited() -> None:
    issued = tokens.issue_token(role=OLD_ROLE, actor=ACTOR)
    last = AuditEvent.objects.latest("pk").pk
    delete_role()
    events = AuditEvent.objects.filter(pk__gt=last, actor=ACTOR).values_list("action", "target")
    scopes = ["public", "public/default", "public/default/future topic", "acme/shop"]
    expected = [
        ("tenant.update", "acme"),
        ("tenant.update", "bolt"),
        ("token.revoke", f"tokens/{issued.token_id}"),
    ]
    expected += [("grant.remove", f"{scope}/permissions/{OLD_ROLE}") for scope in scopes]
    assert sorted(events) == sorted(expected)


def test_only_the_roles_stored_responses_are_deleted() -> None:
    delete_role()
    assert stored_response(OLD_ROLE, "first") is None
    assert stored_response(OTHER, "first") == response_body(OTHER)


@pytest.mark.parametrize("role", [" reader", "reader ", "\u00a0reader"])
def test_token_is_denied_for_role_with_surrounding_whitespace(db: None, role: str) -> None:
    with pytest.raises(InvalidName):
        tokens.issue_token(role=role, actor="admin")
