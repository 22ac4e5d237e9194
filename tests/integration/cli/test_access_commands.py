"""The tokens, permissions, tenants and audit commands."""

import io
import json
import stat
from copy import copy
from pathlib import Path

import pytest
from django.contrib.auth.models import User
from django.utils import timezone

from scalable.domain.access import Subject
from scalable.models.audit import AuditEvent
from scalable.services.access import authorization, external_users, tokens
from tests.support.cli import Command
from tests.support.tokens import DAY_SECONDS, issue_aged_token


def _audited(command: Command, *filters: str) -> list[tuple[str, str]]:
    listed = command("-o", "json", "audit", "list", "--limit", "1000", *filters)
    assert listed.status == 0, listed
    return [(each["action"], each["target"]) for each in listed.body]


@pytest.mark.nightly
def test_manage_user(command: Command, tmp_path: Path) -> None:
    file = tmp_path / "password"
    for verb, *options in (("create", "--superuser"), ("set-password",)):
        file.write_text(f"a password for {verb}\n")
        assert command("users", verb, "vera", "--password-file", str(file), *options).status == 0
        assert User.objects.get(username="vera").check_password(f"a password for {verb}")
    command("users", "update", "vera", "--inactive")
    (user,) = command("-o", "json", "users", "list", "--search", "VER").body
    assert (user["superuser"], user["active"]) == (True, False)
    command("permissions", "grant", "public", user["role"], "lookup")
    assert "user:vera" in command("permissions", "find").out
    command("users", "delete", "vera", "--yes")
    assert "vera" not in command("users", "list").out


def test_issue_use_and_revoke_token(command: Command) -> None:
    issued = command("-o", "json", "tokens", "issue", "worker", "--ttl", "1h").body
    assert command("permissions", "grant", "public/default", "worker", "lookup").status == 0
    assert command("--token", issued["token"], "topics", "list", "public/default").status == 0
    listed = command("-o", "json", "tokens", "list")
    row = next(each for each in listed.body if each["id"] == issued["id"])
    assert (row["role"], row["expiresAtMs"], row["revokedAtMs"]) == ("worker", issued["expiresAtMs"], None)
    assert issued["token"] not in listed.out
    assert command("tokens", "revoke", issued["id"]).status == 0
    rejected = command("--token", issued["token"], "-o", "json", "topics", "list", "public/default")
    assert (rejected.status, rejected.error["code"]) == (4, "unauthenticated")
    absent = command("-o", "json", "tokens", "revoke", "no-such-token")
    assert (absent.status, absent.error["code"]) == (1, "token_not_found")
    assert _audited(command, "--target", f"tokens/{issued['id']}") == [
        ("token.revoke", f"tokens/{issued['id']}"),
        ("token.issue", f"tokens/{issued['id']}"),
    ]


@pytest.mark.nightly
def test_revoke_external_token(command: Command) -> None:
    signed = authorization.sign({"sub": "admin", "jti": "of-others"})
    assert command("--token", signed, "tokens", "list").status == 0
    assert command("tokens", "revoke", "of-others").status == 1
    assert command("tokens", "revoke", "of-others", "--role", "admin").status == 0
    rejected = command("--token", signed, "-o", "json", "tokens", "list")
    assert (rejected.status, rejected.error["code"]) == (4, "unauthenticated")


def test_token_goes_to_stdout_or_private_file(command: Command, tmp_path: Path) -> None:
    printed = command("tokens", "issue", "worker")
    assert printed.out.count(".") == 2
    assert printed.out.strip() not in printed.err
    path = tmp_path / "token"
    written = command("-o", "json", "tokens", "issue", "worker", "--file", str(path))
    assert "token" not in written.body
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert command("tokens", "issue", "worker", "--file", str(path)).status == 2
    assert command("permissions", "grant", "public", "worker", "lookup").status == 0
    assert command("--token", path.read_text().strip(), "topics", "list", "public/default").status == 0


@pytest.mark.nightly
def test_rotate_token_file(command: Command, tmp_path: Path) -> None:
    """A caller can rotate the token that it is using."""
    path = tmp_path / "admin-token"
    assert command("tokens", "issue", "admin", "--file", str(path)).status == 0
    former = path.read_text().strip()
    rotated = command("--token", former, "-o", "json", "tokens", "rotate", str(path))
    assert (rotated.status, rotated.body["role"], "token" in rotated.body) == (0, "admin", False)
    assert command("--token", former, "tokens", "list").status == 4
    assert command("--token", path.read_text().strip(), "tokens", "list").status == 0
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert [file.name for file in tmp_path.iterdir()] == [path.name]


@pytest.mark.nightly
def test_rotation_keeps_the_lifetime(command: Command, tmp_path: Path) -> None:
    path = tmp_path / "token"
    path.write_text(issue_aged_token("app", left_seconds=-1).token)

    for options in ([], ["--keep-old"], ["--keep-old", "--ttl", "1h"]):
        assert command("tokens", "rotate", str(path), *options).status == 0

    listed = command(
        "-o", "json", "tokens", "list", "--status", "active", "--sort", "expires", "--descending"
    )
    assert [token["ttlSeconds"] for token in listed.body] == [30 * DAY_SECONDS, 30 * DAY_SECONDS, 3_600]

    path.write_text(authorization.mint_token(role="unrecorded", ttl_seconds=60))
    assert "Pass --ttl" in command("tokens", "rotate", str(path)).err


@pytest.mark.nightly
def test_tokens_are_named_before_their_issuer_is_changed(
    command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    User.objects.create_superuser("vera")
    issued = tokens.issue_token(role="billing", actor="test", issuer=Subject("user:vera", superuser=True))
    named = f"{issued.token_id} of billing (last use: none recorded)"

    with monkeypatch.context() as terminal:
        terminal.setattr("sys.stdin", io.StringIO("n\n" * 3))
        terminal.setattr("sys.stdin.isatty", lambda: True)
        for verb, *options in (("update", "--inactive"), ("update", "--no-superuser"), ("delete",)):
            assert named in command("users", verb, "vera", *options).err
            listed = command("users", verb, "vera", *options, "--dry-run")
            assert (listed.status, issued.token_id in listed.out) == (0, True)
    assert command("--token", issued.token, "permissions", "whoami").status == 0

    assert issued.token_id in command("users", "update", "vera", "--inactive").err
    assert command("--token", issued.token, "permissions", "whoami").status == 4


@pytest.mark.nightly
def test_rotate_leaves_invalid_file_unchanged(command: Command, tmp_path: Path) -> None:
    for content in ("", "no token", "a.b.c", "a.bnVsbA.c"):
        path = tmp_path / "notes"
        path.write_text(content)
        assert command("tokens", "rotate", str(path)).status == 2
        assert path.read_text() == content


@pytest.mark.nightly
def test_failed_issue_leaves_no_file(command: Command, tmp_path: Path) -> None:
    path = tmp_path / "token"
    assert command("tokens", "issue", "no/role", "--file", str(path)).status == 1
    assert not path.exists()


@pytest.mark.nightly
def test_grant_and_revoke_in_each_scope(command: Command) -> None:
    for scope in ("public", "public/default", "public/default/orders"):
        assert command("permissions", "grant", scope, "worker", "consume", "lookup").status == 0
        listed = command("-o", "json", "permissions", "list", scope)
        assert sorted(listed.body["worker"]) == ["consume", "lookup"]
        assert "worker" in command("permissions", "list", scope).out
        assert command("permissions", "revoke", scope, "worker").status == 0
        assert command("-o", "json", "permissions", "list", scope).body == {}
    absent = command("-o", "json", "permissions", "grant", "nowhere/default", "worker", "consume")
    assert (absent.status, absent.error["code"]) == (1, "tenant_not_found")


@pytest.mark.nightly
def test_metrics_grant_on_the_installation(command: Command) -> None:
    assert command("permissions", "grant", "/", "prometheus", "metrics").status == 0
    assert command("-o", "json", "permissions", "list", "/").body == {"prometheus": ["metrics"]}
    assert command("permissions", "revoke", "/", "prometheus").status == 0
    assert command("-o", "json", "permissions", "list", "/").body == {}


@pytest.mark.nightly
def test_subscription_is_given_to_roles(command: Command) -> None:
    target = ("given", "-s", "billing")
    assert command("topics", "create", "given").status == 0
    assert command("subscriptions", "create", *target, "--role", "a", "--role", "b").status == 0
    assert command("-o", "json", "subscriptions", "get", *target).body["roles"] == ["a", "b"]
    assert command("subscriptions", "set-roles", *target, "c").status == 0
    assert command("-o", "json", "subscriptions", "get", *target).body["roles"] == ["c"]


@pytest.mark.nightly
def test_tenant_lifecycle(command: Command) -> None:
    assert command("tenants", "create", "acme", "-r", "boss").status == 0
    assert command("tenants", "list").out.splitlines() == ["acme", "public", "system"]
    assert command("-o", "json", "tenants", "get", "acme").body["adminRoles"] == ["boss"]
    assert command("tenants", "update", "acme", "-r", "chief", "-r", "boss").status == 0
    assert command("-o", "json", "tenants", "get", "acme").body["adminRoles"] == ["boss", "chief"]
    assert command("tenants", "update", "acme", "--no-admin-roles").status == 0
    assert command("namespaces", "create", "acme/n").status == 0
    assert command("namespaces", "list", "acme").out == "acme/n\n"
    full = command("-o", "json", "tenants", "delete", "acme", "--yes")
    assert (full.status, full.error["code"]) == (1, "tenant_not_empty")
    assert command("namespaces", "delete", "acme/n", "--yes").status == 0
    assert command("tenants", "delete", "acme", "--yes").status == 0
    assert "acme" not in command("tenants", "list").out


@pytest.mark.nightly
def test_audit_filters(command: Command) -> None:
    command("topics", "create", "public/default/audited")
    command("topics", "create", "public/default/audited")
    topic = "topic://public/default/audited"
    assert ("topic.create", topic) in _audited(command, "--from", "1h", "--outcome", "done")
    assert ("topic.create", topic) not in _audited(command, "--to", "1h")
    assert _audited(command, "--outcome", "topic_exists")
    assert _audited(command, "--actor", "unknown") == []
    assert topic in command("audit", "list", "--action", "topic.create").out


@pytest.mark.nightly
def test_audit_export_reads_all_pages(command: Command, tmp_path: Path) -> None:
    events = 1_005
    grants = [("permissions", "grant", "public", f"role-{n % 3}", "consume") for n in range(3)]
    for arguments in grants:
        assert command(*arguments).status == 0
    now = timezone.now()
    more = AuditEvent(at=now, actor="test", action="test.event", target="x", outcome="done")
    AuditEvent.objects.bulk_create(copy(more) for _ in range(events))
    path = tmp_path / "audit.jsonl"
    written = command("audit", "export", "--file", str(path))
    assert written.status == 0, written
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    assert [each["eventId"] for each in lines] == sorted({each["eventId"] for each in lines}, reverse=True)
    assert len(lines) == events + len(grants)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    printed = command("audit", "export", "--action", "grant.set")
    assert [json.loads(line)["action"] for line in printed.out.splitlines()] == ["grant.set"] * len(grants)
    assert f"{len(grants)} events" in printed.err
    assert command("audit", "export", "--file", str(path)).status == 2


def test_audit_tokens_and_nodes_require_superuser(command: Command) -> None:
    token = command("-o", "json", "tokens", "issue", "worker").body["token"]
    for arguments in (("audit", "list"), ("audit", "export"), ("tokens", "list"), ("nodes", "list")):
        rejected = command("--token", token, "-o", "json", *arguments)
        assert (rejected.status, rejected.error["code"], rejected.out) == (4, "forbidden", "")


@pytest.mark.nightly
def test_single_sign_on_user_is_listed_with_name_and_effective_rights(command: Command) -> None:
    def list_rights() -> tuple[bool, list[str]]:
        (user,) = command("-o", "json", "users", "list", "--search", "Grace").body
        return user["superuser"], user["mappedRoles"]

    command("mappings", "set", "group", "platform", "admin")
    external_users.log_in(username="oidc:363a", display_name="Grace", groups=["platform", "staff"])
    assert list_rights() == (True, ["admin"])
    assert "Grace" in command("users", "list").out
    assert "Grace" in command("audit", "list", "--actor", "user:oidc:363a").out
    command("mappings", "remove", "group", "platform")
    assert list_rights() == (False, [])


def test_temporary_grant_is_listed_with_its_end(command: Command) -> None:
    grant = ("permissions", "grant", "public/default", "ada")
    command(*grant, "lookup")
    assert "also has lookup there without an end" in command(*grant, "read", "--for", "1h").err

    for listing in (("list", "public/default"), ("find",)):
        standing, temporary = (
            line for line in command("permissions", *listing).out.splitlines() if "ada" in line
        )
        assert ("never" in standing, "read" in temporary, "never" in temporary) == (True, True, False)
    assert [row["actions"] for row in command("-o", "json", "permissions", "temporary").body] == [["read"]]

    assert command("permissions", "revoke", "public/default", "ada", "--temporary").status == 0
    assert command("-o", "json", "permissions", "temporary").body == []
    assert command("-o", "json", "permissions", "list", "public/default").body == {"ada": ["lookup"]}
