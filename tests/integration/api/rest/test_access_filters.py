"""Someone who checks a role's access finds all of it, and only what works."""

from urllib.parse import quote

import pytest

from scalable.domain.access import Subject
from scalable.metadata import access
from scalable.services.access import tokens, users
from tests.support.rest.client import NAMESPACE, Rest

TOKENS = "/admin/v2/tokens"


@pytest.fixture
def ada(rest: Rest) -> None:
    """A user with a grant and a token, who is an admin role of the tenant globex."""
    users.create_user(username="ada", password="correct horse battery")
    assert rest.call("POST", f"{NAMESPACE}/orders/permissions/user:ada", ["lookup"]).status_code == 204
    assert rest.call("POST", TOKENS, {"role": "user:ada"}).status_code == 200
    assert rest.call("PUT", "/admin/v2/tenants/globex", {"adminRoles": ["user:ada"]}).status_code == 204


@pytest.mark.usefixtures("ada")
def test_lists_find_a_pasted_role(rest: Rest) -> None:
    for name in ("users", "grants", "tokens"):
        for text in ("ada ", " user:ada", "\tUser:Ada\n"):
            rows = rest.json(f"/admin/v2/{name}?search={quote(text)}")[name]
            assert [row["role"] for row in rows] == ["user:ada"], (name, text)

    expected = [{"role": "user:ada", "scope": "globex", "actions": ["admin"]}]
    for text, admins in (("user:ada", expected), ("GLOB", expected), ("bob", []), (",", [])):
        assert rest.json(f"/admin/v2/grants?search={text}")["tenantAdmins"] == admins


@pytest.mark.usefixtures("ada")
def test_audit_log_finds_the_events_about_a_role(rest: Rest) -> None:
    def find_actions(query: str) -> list[str]:
        return [event["action"] for event in rest.json(f"/admin/v2/audit?{query}")["events"]]

    rest.call("POST", TOKENS, {"role": "user:adam"})
    rest.call("POST", f"{NAMESPACE}/orders/permissions/user:adam", ["lookup"])

    assert find_actions("target=user:ada%20") == ["tenant.create", "token.issue", "grant.set", "user.create"]
    assert find_actions("target=%20globex&actor=admin%20&action=%20tenant.create") == ["tenant.create"]


@pytest.mark.usefixtures("ada")
def test_token_that_cannot_work_is_refused_or_not_active(rest: Rest) -> None:
    def list_ids(status: str) -> set[str]:
        return {token["id"] for token in rest.json(f"{TOKENS}?status={status}&search=ada")["tokens"]}

    rest.call("POST", "/admin/v2/users/ada", {"active": False})
    assert rest.error("POST", TOKENS, {"role": "user:ada"}) == (409, "user_inactive")

    access.insert_token("stored-earlier", role="user:ada", created_by="admin", expires_at=None)
    assert not list_ids("active")

    rest.call("POST", "/admin/v2/users/ada", {"active": True})
    new = rest.call("POST", TOKENS, {"role": "user:ada"}).json()
    assert list_ids("active") == {new["id"]}
    assert "stored-earlier" in list_ids("revoked")
    assert rest.json(f"{TOKENS}?search=stored-earlier")["tokens"][0]["endedWithUser"]


def test_revocation_names_the_tokens_that_end_with_it(rest: Rest) -> None:
    first = tokens.issue_token(role="admin", actor="test")
    second = Rest(token=first.token).call("POST", TOKENS, {"role": "admin"}).json()
    Rest(token=second["token"]).call("POST", TOKENS, {"role": "billing-app"})
    tokens.issue_token(role="unrelated", actor="test", issuer=Subject("admin", superuser=True))

    ending = rest.json(f"{TOKENS}/{first.token_id}/endingTokens")["tokens"]
    assert [token["role"] for token in ending] == ["admin", "billing-app"]

    rest.call("DELETE", f"{TOKENS}/{first.token_id}")
    revoked = {token["id"] for token in rest.json(f"{TOKENS}?status=revoked")["tokens"]}
    assert revoked == {first.token_id, *(token["id"] for token in ending)}
