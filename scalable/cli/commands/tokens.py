"""The `tokens` commands."""

from __future__ import annotations

from base64 import urlsafe_b64decode
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from scalable.cli.files import private_file, replace_private_file
from scalable.cli.output import format_timestamp
from scalable.cli.pagination import fetch_all
from scalable.cli.params import (
    DURATION,
    limit_option,
)
from scalable.cli.session import Session, with_admin
from scalable.client import Admin
from scalable.client.admin import results
from scalable.domain.errors import TokenNotFound
from scalable.domain.strict_json import load_json

COLUMNS = ("id", "role", "created by", "created", "expires", "revoked")


@click.group()
def tokens() -> None:
    """Manage service tokens (superusers only)."""


@tokens.command()
@click.argument("role")
@click.option("--ttl", type=DURATION, help="Lifetime, such as 30d. By default the token does not expire.")
@click.option("-f", "--file", "path", help="Write to a new file with mode 0600 instead of stdout.")
@with_admin
def issue(session: Session, admin: Admin, role: str, ttl: float | None, path: str | None) -> None:
    """Issue a token for a role.

    The token cannot be retrieved later.
    """
    if path is None:
        _show(session, admin.mint_token(role, ttl_seconds=ttl))
        return
    with private_file(path) as file:
        issued = admin.mint_token(role, ttl_seconds=ttl)
        file.write(issued["token"] + "\n")
    session.output.done(
        f"Wrote token {issued['id']} for {role} to {path}", **_without_secret(issued), file=path
    )


def _without_secret(issued: results.IssuedToken) -> dict[str, object]:
    return {key: value for key, value in issued.items() if key != "token"}


def _show(session: Session, issued: results.IssuedToken) -> None:
    """Print only the token to stdout, so that a shell can capture it."""
    if session.output.as_json:
        session.output.document(issued)
        return
    session.output.document(issued["token"])
    session.output.note(f"Issued token {issued['id']} for {issued['role']}")


@tokens.command("list")
@limit_option
@with_admin
def list_tokens(session: Session, admin: Admin, limit: int | None) -> None:
    """List issued tokens without their secrets, newest first."""
    rows = fetch_all(lambda size, offset: admin.list_tokens(limit=size, offset=offset), limit)
    session.output.rows([_row(each) for each in rows], COLUMNS, empty="No tokens.")


def _row(token: results.TokenInfo) -> dict[str, Any]:
    return {
        **token,
        "created by": token["createdBy"],
        "created": format_timestamp(token["createdAtMs"]),
        "expires": format_timestamp(token["expiresAtMs"]),
        "revoked": format_timestamp(token["revokedAtMs"]),
    }


@tokens.command()
@click.argument("path", type=click.Path(exists=True, dir_okay=False), metavar="FILE")
@click.option("--ttl", type=DURATION, help="Lifetime, such as 30d. By default the new token does not expire.")
@with_admin
def rotate(session: Session, admin: Admin, path: str, ttl: float | None) -> None:
    """Replace the token in a file and revoke the old one."""
    old_claims = _read_claims(path)
    issued = admin.mint_token(old_claims["sub"], ttl_seconds=ttl)
    replace_private_file(path, issued["token"] + "\n")
    if "jti" in old_claims:
        with suppress(TokenNotFound):  # An external token's id may be too long to store.
            admin.revoke_token(old_claims["jti"], role=old_claims["sub"])
    session.output.done(
        f"Rotated {path} to token {issued['id']} for {issued['role']}", **_without_secret(issued), file=path
    )


def _read_claims(path: str) -> dict[str, str]:
    """Read `sub` and `jti` from a token file without verifying the signature."""
    try:
        payload = Path(path).read_text().strip().split(".")[1]
        claims = load_json(urlsafe_b64decode(payload + "=" * (-len(payload) % 4)))
        return {name: str(claims[name]) for name in ("sub", "jti") if name in claims or name == "sub"}
    except (OSError, ValueError, LookupError, TypeError) as error:
        raise click.UsageError(f"{path} does not contain a valid token.") from error


@tokens.command()
@click.argument("token_id")
@click.option("--role", help="Role of an externally issued token. TOKEN_ID is then its jti claim.")
@with_admin
def revoke(session: Session, admin: Admin, token_id: str, role: str | None) -> None:
    """Revoke a token and close its connections."""
    admin.revoke_token(token_id, role=role)
    session.output.done(f"Revoked {token_id}", id=token_id)
