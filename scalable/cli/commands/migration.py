"""The `migrations` commands."""

from __future__ import annotations

import shlex
import time
from typing import Any, get_args

import click
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from scalable.cli.exit_codes import FAILED
from scalable.cli.invocation import Invocation, fetch_all, with_admin
from scalable.cli.output import format_timestamp
from scalable.cli.params import PAIR, RegularTopicType, pairs_to_dict, yes_option
from scalable.client import Admin
from scalable.domain.errors import error_from_json
from scalable.domain.migration import MAX_PARTITIONS, AcceptableKind, MigrationState
from scalable.domain.names import TopicName
from scalable.wire import rest

COLUMNS = ("started", "topic", "source", "state", "blocked", "copiedMessages", "remainingEntries")
POLL_SECONDS = 0.5

topic_argument = click.argument("topic", type=RegularTopicType())
wait_option = click.option("--wait/--no-wait", default=True, help="Show the progress and wait (the default).")
types_option = click.option(
    "--subscription-type",
    "subscription_types",
    type=PAIR,
    multiple=True,
    metavar="NAME=TYPE",
    callback=lambda _context, _option, pairs: pairs_to_dict((name, kind.upper()) for name, kind in pairs),
    help="Make a subscription STREAM, KEY_SHARED or QUEUE. Repeatable.",
)


@click.group()
def migrations() -> None:
    """Migrate Pulsar topics to scalable topics (superusers only)."""


@migrations.command()
@topic_argument
@click.option("--source", help="Pulsar topic to copy. Defaults to the one named TOPIC.")
@click.option(
    "--segments",
    type=click.IntRange(1, MAX_PARTITIONS),
    help="Active segments. Defaults to the partition count.",
)
@types_option
@click.option("--dry-run", is_flag=True, help="Check the source and list what would change.")
@wait_option
@with_admin
def start(
    invocation: Invocation, admin: Admin, /, topic: TopicName, dry_run: bool, wait: bool, **options: Any
) -> int:
    """Start copying a partitioned or plain Pulsar topic.

    Its clients can keep running. TOPIC is created by `migrations cut-over`.
    """
    if dry_run:
        invocation.output.document(admin.preview_migrate(topic, **options))
        return 0
    return _follow(invocation, admin, admin.migrate(topic, **options), wait=wait)


@migrations.command("cut-over")
@topic_argument
@click.option(
    "--accept",
    type=click.Choice(get_args(AcceptableKind)),
    multiple=True,
    metavar="KIND",
    help="Cut over despite the warnings of this kind. Repeatable.",
)
@click.option("-f", "--force", is_flag=True, help="Allow connected consumers. Producers must always stop.")
@types_option
@yes_option
@wait_option
@with_admin
def cut_over(
    invocation: Invocation, admin: Admin, /, topic: TopicName, yes: bool, wait: bool, **options: Any
) -> int:
    """Verify the copy, terminate the source and create TOPIC.

    This cannot be undone: the source never accepts messages again. It is not deleted.
    """
    migration = admin.get_migration(topic)
    source = migration["source"]
    if not yes:
        for warning in migration["warnings"]:
            invocation.output.warn(f"[{warning['kind']}] {warning['message']}")
        question = f"{source} will never accept messages again. This cannot be undone. Terminate it?"
        click.confirm(question, abort=True, err=True)

    migration = admin.cut_over_migration(topic, terminate_source=source, **options)
    return _follow(invocation, admin, migration, wait=wait)


@migrations.command("list")
@with_admin
def list_migrations(invocation: Invocation, admin: Admin, /) -> None:
    """List migrations, newest first."""
    rows = [
        {
            **migration,
            "started": format_timestamp(migration["createdAtMs"]),
            "copiedMessages": sum(partition["copiedMessages"] for partition in migration["partitions"]),
            "remainingEntries": sum(partition["remainingEntries"] for partition in migration["partitions"]),
        }
        for migration in fetch_all(
            lambda limit, offset: admin.list_migrations(limit=limit, offset=offset), None
        )
    ]
    invocation.output.rows(rows, COLUMNS, empty="No migrations.")


@migrations.command()
@topic_argument
@with_admin
def get(invocation: Invocation, admin: Admin, /, topic: TopicName) -> None:
    """Show a migration's state and the progress of each partition."""
    invocation.output.document(admin.get_migration(topic))


@migrations.command()
@topic_argument
@with_admin
def watch(invocation: Invocation, admin: Admin, /, topic: TopicName) -> int:
    """Show the progress until a migration is ready, blocked or finished.

    Ctrl-C does not cancel the migration.
    """
    return _follow(invocation, admin, admin.get_migration(topic), wait=True)


@migrations.command()
@topic_argument
@wait_option
@with_admin
def resume(invocation: Invocation, admin: Admin, /, topic: TopicName, wait: bool) -> int:
    """Continue a blocked migration."""
    return _follow(invocation, admin, admin.resume_migration(topic), wait=wait)


@migrations.command()
@topic_argument
@with_admin
def cancel(invocation: Invocation, admin: Admin, /, topic: TopicName) -> None:
    """Cancel a migration and delete its copy. The source keeps its messages."""
    admin.cancel_migration(topic)
    invocation.output.done(f"Cancelled the migration to {topic}", topic=str(topic))


def _follow(invocation: Invocation, admin: Admin, migration: rest.Migration, *, wait: bool) -> int:
    """Print the migration and return the exit status. A blocked or abandoned step raises its error."""
    was_cutting_over = MigrationState(migration["state"]).is_cutting_over
    if wait:
        migration = _show_progress(invocation, admin, migration)

    is_abandoned = was_cutting_over and migration["state"] in {"COPYING", "READY"}
    if migration["error"] and (migration["blocked"] or is_abandoned):
        raise error_from_json(migration["error"])

    invocation.output.document(migration)
    if migration["state"] == "READY":
        command = f"scalable-topics migrations cut-over {shlex.quote(migration['topic'])}"
        invocation.output.note(f"The copy has caught up. Stop the source's clients, then run: {command}")
    return FAILED if is_abandoned or migration["state"] == "CANCELLED" else 0


def _show_progress(invocation: Invocation, admin: Admin, migration: rest.Migration) -> rest.Migration:
    console = Console(stderr=True, quiet=invocation.output.as_json)
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())

    with Progress(*columns, console=console) as progress:
        bar = progress.add_task("", total=None)
        reported_error = None
        while True:
            state = MigrationState(migration["state"])
            unit, done, total = _measure(migration)
            progress.update(bar, completed=done, total=total, description=f"{state.title()}: {unit}")
            if migration["blocked"] or state.is_finished or state is MigrationState.READY:
                return migration

            error = migration["error"]
            if error and error != reported_error:
                invocation.output.warn(error["reason"])
            reported_error = error

            time.sleep(POLL_SECONDS)
            migration = admin.get_migration(migration["topic"])


def _measure(migration: rest.Migration) -> tuple[str, int, int]:
    """Return the unit of the current step, with the amount that is done and the total."""
    partitions = migration["partitions"]
    if verified := sum(partition["verifiedMessages"] for partition in partitions):
        return "messages verified", verified, sum(partition["copiedMessages"] for partition in partitions)

    copied = sum(partition["copiedEntries"] for partition in partitions)
    return "entries copied", copied, copied + sum(partition["remainingEntries"] for partition in partitions)
