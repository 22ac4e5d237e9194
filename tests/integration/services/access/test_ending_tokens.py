"""A preview names exactly the valid tokens that the change then revokes."""

import pytest
from django.contrib.auth.models import User
from django.db import connection

from scalable.domain.access import Subject
from scalable.domain.identity import MappingKind
from scalable.models.access import ServiceToken
from scalable.services.access import authorization, mappings, tokens, users
from scalable.services.access.identity import Claims, group_names
from tests.support.rest.client import Rest

pytestmark = [pytest.mark.core, pytest.mark.django_db]

VERA = "/admin/v2/users/vera"
MAPPINGS = "/admin/v2/roleMappings"


def issue_chain(issuer: Subject) -> None:
    direct = tokens.issue_token(role="admin", actor="test", issuer=issuer)
    tokens.issue_token(role="billing", actor="test", issuer=authorization.authenticate(token=direct.token))
    tokens.issue_token(role="expired", ttl_seconds=-1, actor="test", issuer=issuer)
    tokens.issue_token(role="unrelated", actor="test")


def preview(path: str) -> list[str]:
    return [token["role"] for token in Rest().json(path)["tokens"]]


def list_revoked() -> list[str]:
    rows = ServiceToken.objects.exclude(revoked_at=None).exclude(role="expired")
    return sorted(row.role for row in rows)


@pytest.mark.parametrize(
    ("query", "body", "roles"),
    [
        ("change=deactivate", {"active": False}, ["admin", "billing", "user:vera"]),
        ("change=deactivate&keepIssued=true", {"active": False, "keepIssued": True}, ["user:vera"]),
        ("change=demote", {"superuser": False}, ["admin", "billing"]),
        ("change=demote&keepIssued=true", {"superuser": False, "keepIssued": True}, []),
        ("change=delete&keepIssued=true", None, ["admin", "billing", "user:vera"]),
    ],
)
def test_change_of_a_user(query: str, body: object, roles: list[str]) -> None:
    User.objects.create_superuser("vera")
    issue_chain(Subject("user:vera", superuser=True))
    tokens.issue_token(role="user:vera", actor="test")

    assert preview(f"{VERA}/endingTokens?{query}") == roles
    assert preview(f"{VERA}/endingTokens?{query}&offset=1&limit=1") == roles[1:2]
    assert list_revoked() == []

    assert Rest().call("POST" if body else "DELETE", VERA, body).status_code == 204
    assert list_revoked() == roles


def test_change_of_a_mapping_or_of_its_user() -> None:
    mappings.set_mapping(kind=MappingKind.GROUP, name="platform", role="admin", actor="test")
    issue_chain(authorization.accept(Claims("user:oidc:1", group_names(["platform"]))))
    path = f"{MAPPINGS}/endingTokens?name=platform"

    assert preview("/admin/v2/users/oidc:1/endingTokens") == ["admin", "billing"]
    assert preview("/admin/v2/users/oidc:1/endingTokens?change=demote") == []
    assert preview(f"{path}&role=admin") == []
    assert preview(f"{path}&role=staff") == preview(path) == ["admin", "billing"]

    Rest().call("DELETE", f"{MAPPINGS}?name=platform")
    assert list_revoked() == ["admin", "billing"]
    assert preview(path) == []


def test_preview_leaves_no_lock_in_an_enclosing_transaction() -> None:
    User.objects.create_superuser("vera")

    users.list_ending_tokens(username="vera", change="delete")

    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()")
        assert cursor.fetchone() == (0,)
