"""The token files that the launcher writes to the data directory."""

from pathlib import Path

import pytest
from django.core.management import call_command
from pytest_django.fixtures import Settings

from scalable.domain.errors import AccessQuotaExceeded
from scalable.management.commands.prepare import write_tokens
from scalable.models.access import ServiceToken
from scalable.services.access import authorization, tokens

pytestmark = pytest.mark.django_db


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """A data directory after the first start."""
    write_tokens(tmp_path)
    return tmp_path


def read(directory: Path) -> dict[str, str]:
    """The tokens by role."""
    return {role: (directory / f"{role}-token").read_text().strip() for role in ("admin", "system")}


def test_tokens_are_registered_and_private(directory: Path) -> None:
    listed = {each.role: each.token_id for each in tokens.list_tokens(limit=9)[0]}
    subjects = {role: authorization.authenticate(token=token) for role, token in read(directory).items()}
    assert {role: subject.token_id for role, subject in subjects.items()} == listed
    assert {file.stat().st_mode & 0o777 for file in directory.iterdir()} == {0o600}


def test_restart_keeps_valid_tokens(directory: Path) -> None:
    before = read(directory)
    write_tokens(directory)
    assert read(directory) == before
    assert ServiceToken.objects.count() == 2


@pytest.mark.parametrize("former", ["", "no token", "unlisted", "of another role", "revoked"])
def test_restart_replaces_invalid_token(directory: Path, former: str) -> None:
    file = directory / "admin-token"
    if former == "revoked":
        subject = authorization.authenticate(token=file.read_text().strip())
        tokens.revoke_token(token_id=subject.token_id, actor="test")
    else:
        made = {
            "unlisted": authorization.mint_token(role="admin"),
            "of another role": read(directory)["system"],
        }
        file.write_text(made.get(former, former))
    before = read(directory)
    write_tokens(directory)
    after = read(directory)
    assert after["admin"] != before["admin"]
    assert authorization.authenticate(token=after["admin"]).superuser
    assert after["system"] == before["system"]


def test_token_quota_does_not_block_startup(directory: Path, settings: Settings) -> None:
    settings.SCALABLE_MAX_TOKENS = 2
    revoked = authorization.authenticate(token=read(directory)["admin"])
    tokens.revoke_token(token_id=revoked.token_id, actor="test")
    with pytest.raises(AccessQuotaExceeded, match="tokens"):
        tokens.issue_token(role="somebody", actor="test")
    write_tokens(directory)
    assert authorization.authenticate(token=read(directory)["admin"]).superuser


def test_pods_share_one_token_until_it_is_revoked(tmp_path: Path, settings: Settings) -> None:
    def start_pod(name: str) -> str:
        call_command("mint_token", "system", "--shared", f"--file={tmp_path / name}")
        return authorization.authenticate(token=(tmp_path / name).read_text().strip()).token_id

    settings.SCALABLE_TOKEN_SECRET_CONFIGURED = True
    first = start_pod("first")
    settings.SCALABLE_TOKEN_SECRET = "the next secret, which is longer than 32 bytes"
    assert start_pod("second") == first
    assert ServiceToken.objects.count() == 1
    tokens.revoke_token(token_id=first, actor="test")
    assert start_pod("second") == start_pod("third") != first
