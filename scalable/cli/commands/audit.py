"""The `audit` commands."""

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from functools import partial
from typing import Any, TypeVar

import click
from rich.console import Console

from scalable.cli.invocation import MAX_PAGE_SIZE, Invocation, with_admin
from scalable.cli.output import format_timestamp, private_file
from scalable.cli.params import (
    TIMESTAMP,
)
from scalable.cli.terminal import escaping
from scalable.client import Admin
from scalable.wire import rest

COLUMNS = ("at", "actor", "actorName", "tokenId", "action", "target", "outcome", "address")
Command = TypeVar("Command", bound=Callable[..., Any])


def filter_options(command: Command) -> Command:
    options = (
        click.option("--actor", default="", help="Filter by role or user:NAME."),
        click.option("--action", default="", help="Filter by action, such as topic.create."),
        click.option("--target", default="", help="Filter by resource, including resources within it."),
        click.option("--outcome", default="", help="Filter by outcome: done or an error code."),
        click.option("--from", "from_ms", type=TIMESTAMP, help="Start time: ISO 8601 or an age such as 1d."),
        click.option("--to", "to_ms", type=TIMESTAMP, help="End time (exclusive), in the same format."),
    )
    for option in reversed(options):
        command = option(command)
    return command


@click.group()
def audit() -> None:
    """Read the audit log (superusers only)."""


@audit.command("list")
@filter_options
@click.option(
    "--limit",
    type=click.IntRange(1, MAX_PAGE_SIZE),
    default=50,
    show_default=True,
    help="Maximum number of results.",
)
@with_admin
def list_events(invocation: Invocation, admin: Admin, /, limit: int, **filters: Any) -> None:
    """List audit events, newest first."""
    rows = [
        {**event, "at": format_timestamp(event["atMs"])}
        for event in admin.list_audit_events(limit=limit, **filters)
    ]
    invocation.output.rows(rows, COLUMNS, empty="No events.")


@audit.command()
@filter_options
@click.option("-f", "--file", "path", help="Write to a new file with mode 0600 instead of stdout.")
@with_admin
def export(invocation: Invocation, admin: Admin, /, path: str | None, **filters: Any) -> None:
    """Export audit events as JSON Lines, newest first."""
    fetch = partial(admin.list_audit_events, limit=MAX_PAGE_SIZE, **filters)
    console = Console(stderr=True, quiet=invocation.output.as_json)

    count = 0
    with (
        private_file(path) if path else nullcontext(escaping(sys.stdout)) as file,
        console.status("exporting") as status,
    ):
        for page in _pages(fetch):
            file.writelines(json.dumps(event, ensure_ascii=False) + "\n" for event in page)
            count += len(page)
            status.update(f"exporting: {count:,} events")

    invocation.output.note(f"Exported {count} events")


def _pages(fetch: Callable[..., list[rest.AuditEvent]]) -> Iterator[list[rest.AuditEvent]]:
    """Page by event id, so that events added during the export cause no duplicates."""
    before_id: int | None = None
    while page := fetch(before_id=before_id):
        yield page
        if len(page) < MAX_PAGE_SIZE:
            return
        before_id = page[-1]["eventId"]
