"""The `users` commands."""

from __future__ import annotations

from typing import TextIO

import click

from scalable.cli.output import format_timestamp
from scalable.cli.pagination import fetch_all
from scalable.cli.params import limit_option, yes_option
from scalable.cli.session import Session, with_admin
from scalable.client import Admin

COLUMNS = ("username", "role", "superuser", "active", "last login")
MAX_LINE_LENGTH = 4096

username_argument = click.argument("username")
password_option = click.option(
    "--password-file",
    type=click.File(encoding="utf-8"),
    help="Read the password from this file (- for stdin) instead of prompting.",
)


@click.group()
def users() -> None:
    """Manage console users (superusers only)."""


@users.command("list")
@click.option("--search", default="", help="Filter by part of the username.")
@limit_option
@with_admin
def list_users(session: Session, admin: Admin, search: str, limit: int | None) -> None:
    """List users."""
    found = fetch_all(lambda size, offset: admin.list_users(search, limit=size, offset=offset), limit)
    rows = [{**user, "last login": format_timestamp(user["lastLoginAtMs"])} for user in found]
    session.output.rows(rows, COLUMNS, empty="No users.")


@users.command()
@username_argument
@password_option
@click.option("--superuser", is_flag=True, help="Give the user all permissions.")
@with_admin
def create(
    session: Session, admin: Admin, username: str, password_file: TextIO | None, superuser: bool
) -> None:
    """Create a user with the role user:USERNAME."""
    admin.create_user(username, _read_password(password_file), superuser=superuser)
    session.output.done(f"Created {username}", username=username)


@users.command()
@username_argument
@click.option("--superuser/--no-superuser", default=None, help="Give or remove superuser status.")
@click.option("--active/--inactive", default=None, help="Allow or block logins.")
@with_admin
def update(
    session: Session, admin: Admin, username: str, superuser: bool | None, active: bool | None
) -> None:
    """Change a user's status."""
    if superuser is None and active is None:
        raise click.UsageError("Pass --superuser, --no-superuser, --active or --inactive.")
    admin.update_user(username, superuser=superuser, active=active)
    session.output.done(f"Updated {username}", username=username)


@users.command("set-password")
@username_argument
@password_option
@with_admin
def set_password(session: Session, admin: Admin, username: str, password_file: TextIO | None) -> None:
    """Set a user's password and log the user out."""
    admin.update_user(username, password=_read_password(password_file))
    session.output.done(f"Set the password of {username}", username=username)


@users.command()
@username_argument
@yes_option
@with_admin
def delete(session: Session, admin: Admin, username: str, yes: bool) -> None:
    """Delete a user and revoke the user's grants and tokens."""
    if not yes:
        click.confirm(f"Delete {username}?", abort=True, err=True)
    admin.delete_user(username)
    session.output.done(f"Deleted {username}", username=username)


def _read_password(file: TextIO | None) -> str:
    if file is None:
        return str(click.prompt("Password", hide_input=True, confirmation_prompt=True, err=True))
    try:
        return file.readline(MAX_LINE_LENGTH).rstrip("\r\n")
    except UnicodeDecodeError as error:
        raise click.UsageError("The password file must contain UTF-8 text.") from error
