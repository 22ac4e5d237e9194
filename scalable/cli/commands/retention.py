"""Commands for retention and session grace."""

from __future__ import annotations

import click

from scalable.cli.params import (
    DURATION,
    Target,
    target_argument,
    target_field,
)
from scalable.cli.session import Session, with_admin
from scalable.client import Admin
from scalable.domain.names import TopicName

FOREVER = -1


@click.group("retention")
def retention() -> None:
    """Manage how long consumed messages are kept."""


@retention.command("get")
@target_argument
@with_admin
def get_retention(session: Session, admin: Admin, target: Target) -> None:
    """Show the retention of a topic or namespace and the level that sets it."""
    if isinstance(target, TopicName):
        session.output.document(admin.get_retention(target))
    else:
        session.output.document(admin.get_namespace_retention(str(target)))


@retention.command("set")
@target_argument
@click.option("--time", "duration", type=DURATION, help="How long to keep consumed messages, such as 7d.")
@click.option("--forever", is_flag=True, help="Never delete messages.")
@with_admin
def set_retention(
    session: Session, admin: Admin, target: Target, duration: float | None, forever: bool
) -> None:
    """Set the retention of a topic or namespace."""
    if forever == (duration is not None):
        raise click.UsageError("Pass either --time or --forever.")
    seconds = FOREVER if duration is None else int(duration)
    if isinstance(target, TopicName):
        admin.set_retention(target, seconds)
    else:
        admin.set_namespace_retention(str(target), seconds)
    session.output.done(f"Set the retention of {target}", **target_field(target))


@retention.command("remove")
@target_argument
@with_admin
def remove_retention(session: Session, admin: Admin, target: Target) -> None:
    """Make a topic or namespace inherit its retention."""
    if isinstance(target, TopicName):
        admin.remove_retention(target)
    else:
        admin.remove_namespace_retention(str(target))
    session.output.done(f"Removed the retention of {target}", **target_field(target))


@click.group("session-grace")
def session_grace() -> None:
    """Manage how long a disconnected consumer keeps its segments."""


@session_grace.command("get")
@target_argument
@with_admin
def get_session_grace(session: Session, admin: Admin, target: Target) -> None:
    """Show the session grace of a topic or namespace and the level that sets it."""
    if isinstance(target, TopicName):
        session.output.document(admin.get_session_grace(target))
    else:
        session.output.document(admin.get_namespace_session_grace(str(target)))


@session_grace.command("set")
@target_argument
@click.option("--time", "seconds", type=DURATION, required=True, help="The grace period, such as 30s.")
@with_admin
def set_session_grace(session: Session, admin: Admin, target: Target, seconds: float) -> None:
    """Set the session grace of a topic or namespace."""
    if isinstance(target, TopicName):
        admin.set_session_grace(target, seconds)
    else:
        admin.set_namespace_session_grace(str(target), seconds)
    session.output.done(f"Set the session grace of {target}", **target_field(target))


@session_grace.command("remove")
@target_argument
@with_admin
def remove_session_grace(session: Session, admin: Admin, target: Target) -> None:
    """Make a topic or namespace inherit its session grace."""
    if isinstance(target, TopicName):
        admin.remove_session_grace(target)
    else:
        admin.remove_namespace_session_grace(str(target))
    session.output.done(f"Removed the session grace of {target}", **target_field(target))
