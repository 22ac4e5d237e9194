"""Commands for storage policies."""

from __future__ import annotations

from typing import get_args

import click

from scalable.cli.params import Target, target_argument, target_field
from scalable.cli.session import Session, with_admin
from scalable.client import Admin
from scalable.domain.names import TopicName
from scalable.domain.topics.storage import StorageBackend


@click.group("storage")
def storage() -> None:
    """Store messages in PostgreSQL or Apache Pulsar."""


@storage.command("get")
@target_argument
@with_admin
def get_storage(session: Session, admin: Admin, target: Target) -> None:
    """Show the backend and size of a topic or namespace."""
    if isinstance(target, TopicName):
        session.output.document(admin.get_storage_policy(target))
    else:
        session.output.document(admin.get_namespace_storage_policy(str(target)))


@storage.command("set")
@target_argument
@click.option(
    "--backend",
    required=True,
    type=click.Choice(get_args(StorageBackend)),
    help="Where to store new messages.",
)
@with_admin
def set_storage(session: Session, admin: Admin, target: Target, backend: StorageBackend) -> None:
    """Select the backend of a topic or namespace.

    Stored messages stay where they are. Producers and consumers keep running.
    """
    if isinstance(target, TopicName):
        admin.set_storage_policy(target, backend)
    else:
        admin.set_namespace_storage_policy(str(target), backend)
    session.output.done(f"Set the storage backend of {target} to {backend}", **target_field(target))


@storage.command("remove")
@target_argument
@with_admin
def remove_storage(session: Session, admin: Admin, target: Target) -> None:
    """Make a topic or namespace inherit its backend."""
    if isinstance(target, TopicName):
        admin.remove_storage_policy(target)
    else:
        admin.remove_namespace_storage_policy(str(target))
    session.output.done(f"Removed the storage policy of {target}", **target_field(target))
