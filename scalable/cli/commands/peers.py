"""The `peers` commands."""

from __future__ import annotations

from typing import TextIO

import click

from scalable.cli.params import yes_option
from scalable.cli.session import Session, with_admin
from scalable.client import Admin

COLUMNS = ("name", "url", "state", "msgRate", "backlogMessages", "lagSeconds", "linksWithGaps")
MAX_FILE_CHARACTERS = 65_536
TEXT_FILE = click.File(encoding="utf-8", errors="replace")


@click.group()
def peers() -> None:
    """Manage the installations that topics are replicated to."""


@peers.command("list")
@with_admin
def list_peers(session: Session, admin: Admin) -> None:
    """List peers with their state, rate and lag."""
    session.output.rows(admin.list_peers(), COLUMNS, empty="No peers.")


@peers.command("get")
@click.argument("name")
@with_admin
def get_peer(session: Session, admin: Admin, name: str) -> None:
    """Show a peer, without its credentials."""
    session.output.document(admin.get_peer(name))


@peers.command("set")
@click.argument("name")
@click.argument("peer_url", metavar="URL")
@click.option(
    "--peer-token-file",
    type=TEXT_FILE,
    help="Read the peer's token from this file (- for stdin) instead of prompting.",
)
@click.option("--ca-certificate", type=TEXT_FILE, help="Trust the certificates in this PEM file.")
@click.option("--client-certificate", type=TEXT_FILE, help="A PEM certificate for mutual TLS.")
@click.option("--client-key", type=TEXT_FILE, help="The PEM key of the client certificate.")
@with_admin
def set_peer(
    session: Session,
    admin: Admin,
    /,
    name: str,
    peer_url: str,
    peer_token_file: TextIO | None,
    **files: TextIO | None,
) -> None:
    """Verify and register a peer, or replace all its settings."""
    if peer_token_file is None:
        token = str(click.prompt("Token of the peer", hide_input=True, err=True))
    else:
        token = peer_token_file.read(MAX_FILE_CHARACTERS)
    tls = {option: file.read(MAX_FILE_CHARACTERS) for option, file in files.items() if file}
    admin.set_peer(name, url=peer_url, token=token.strip(), **tls)
    session.output.done(f"Saved peer {name}", peer=name)


@peers.command()
@click.argument("name")
@click.option("--force", is_flag=True, help="Also remove its replication rules and release their backlogs.")
@yes_option
@with_admin
def delete(session: Session, admin: Admin, name: str, force: bool, yes: bool) -> None:
    """Delete a peer."""
    if not yes:
        click.confirm(f"Delete peer {name}?", abort=True, err=True)
    admin.delete_peer(name, force=force)
    session.output.done(f"Deleted peer {name}", peer=name)


@peers.command()
@with_admin
def installation(session: Session, admin: Admin) -> None:
    """Show the identity of this installation."""
    session.output.document(admin.get_installation())
