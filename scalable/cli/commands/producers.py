"""The `producers` commands."""

from __future__ import annotations

import click

from scalable.cli.pagination import fetch_all
from scalable.cli.params import limit_option, topic_argument, yes_option
from scalable.cli.session import Session, with_admin
from scalable.client import Admin
from scalable.domain.names import TopicName

COLUMNS = ("producerName", "role", "lastSequence", "expiry", "lastUsedAtMs")


@click.group()
def producers() -> None:
    """Manage the deduplication state of producers."""


@producers.command("list")
@topic_argument
@limit_option
@with_admin
def list_producers(session: Session, admin: Admin, topic: TopicName, limit: int | None) -> None:
    """List the producers that have deduplication state."""
    rows = fetch_all(lambda size, offset: admin.list_producers(topic, limit=size, offset=offset), limit)
    session.output.rows(rows, COLUMNS, empty="No producers.")


@producers.command()
@topic_argument
@click.argument("producer")
@click.option("--role", help="Delete only the state of this role. The default is all roles.")
@yes_option
@with_admin
def delete(
    session: Session, admin: Admin, topic: TopicName, producer: str, role: str | None, yes: bool
) -> None:
    """Delete a producer's deduplication state.

    Messages that the producer resends afterwards are stored again.
    """
    if not yes:
        click.confirm(f"Delete the deduplication state of {producer}?", abort=True, err=True)
    admin.delete_producer(topic, producer, role=role)
    session.output.done(f"Deleted the deduplication state of {producer}", producer=producer)
