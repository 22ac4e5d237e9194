"""The `migrations` commands."""

import shlex
import time
from typing import Any, get_args

import click
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from scalable.cli.exit_codes import FAILED
from scalable.cli.invocation import Invocation, fetch_all, with_admin
from scalable.cli.output import format_timestamp
from scalable.cli.params import PAIR, TopicType, pairs_to_dict, yes_option
from scalable.client import Admin
from scalable.domain.errors import error_from_json
from scalable.domain.in_place_migration.plan import InPlaceState
from scalable.domain.migration import MAX_PARTITIONS, PERSISTENT_SCHEME, AcceptableKind
from scalable.domain.names import TopicName
from scalable.wire import rest

COLUMNS = ("started", "topic", "source", "kind", "state", "blocked", "copiedMessages", "remainingEntries")
POLL_SECONDS = 0.5
IN_PLACE_FIELDS = ("topic", "source", "state", "segments")
IN_PLACE_STEPS = [state for state in InPlaceState if not state.is_finished]


class RegularTopicType(TopicType):
    """A regular Pulsar topic, which may also have the `persistent://` scheme."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> TopicName:
        if isinstance(value, str):
            without_scheme = value.removeprefix(PERSISTENT_SCHEME)
            # A name with two schemes stays as it is, so that it is rejected.
            if "://" not in without_scheme:
                value = without_scheme
        return super().convert(value, param, ctx)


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
@yes_option
@wait_option
@with_admin
def start(
    invocation: Invocation,
    admin: Admin,
    /,
    topic: TopicName,
    dry_run: bool,
    yes: bool,
    wait: bool,
    **options: Any,
) -> int:
    """Copy a classic Pulsar topic to this server, or migrate it in place.

    A TOPIC of the form pulsar.CLUSTER.TENANT/NAMESPACE/NAME stays in its attached cluster. That migration
    cannot be undone, so the command asks first.

    Any other TOPIC is copied while its clients keep running, and is created by `migrations cut-over`.
    """
    preview = admin.preview_migrate(topic, **options)
    in_place = preview["inPlace"]

    if dry_run or (in_place and in_place["refusals"]):
        if in_place and not invocation.output.as_json:
            _show_outlook(invocation, in_place)
        else:
            invocation.output.document(preview)
        return FAILED if in_place and in_place["refusals"] else 0

    if in_place:
        if not yes:
            _show_outlook(invocation, in_place)
            question = f"Classic clients can never use {preview['source']} again. Migrate it?"
            click.confirm(question, abort=True, err=True)
        options["terminate_source"] = preview["source"]
    return _follow(invocation, admin, admin.migrate(topic, **options), wait=wait)


def _show_outlook(invocation: Invocation, in_place: rest.InPlaceMigration) -> None:
    refusals = [f"{refusal['problem']} {refusal['remedy']}" for refusal in in_place["refusals"]]
    sections = {
        "Kept": in_place["kept"],
        "Lost": in_place["lost"],
        "What the applications must change": in_place["applications"],
        "Also note": [*in_place["notes"], "The migration cannot be undone."],
        "The topic cannot be migrated now": refusals,
    }
    for heading, sentences in sections.items():
        if sentences:
            invocation.output.note(f"{heading}:")
        for sentence in sentences:
            invocation.output.note(f"  - {sentence}")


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
            "kind": "in place" if migration.get("inPlace") else "copy",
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
    """Cancel a migration and delete any copy. The source keeps its messages."""
    admin.cancel_migration(topic)
    invocation.output.done(f"Cancelled the migration to {topic}", topic=str(topic))


def _follow(invocation: Invocation, admin: Admin, migration: rest.Migration, *, wait: bool) -> int:
    """Print the migration and return the exit status. A blocked, failed or abandoned one raises its error."""
    was_cutting_over = migration["state"] in {"VERIFYING", "TERMINATING"}
    if wait:
        migration = _show_progress(invocation, admin, migration)

    in_place = migration.get("inPlace")
    for finding in in_place["findings"] if in_place else ():
        invocation.output.warn(finding)

    is_abandoned = was_cutting_over and migration["state"] in {"COPYING", "READY"}
    if migration["error"] and (migration["blocked"] or is_abandoned or migration["state"] == "FAILED"):
        raise error_from_json(migration["error"])

    if in_place and not invocation.output.as_json:
        invocation.output.document({field: migration.get(field) for field in IN_PLACE_FIELDS})
    else:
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
            state = migration["state"]
            unit, done, total = _measure(migration)
            progress.update(
                bar,
                completed=done,
                total=total,
                description=f"{state.replace('_', ' ').capitalize()}: {unit}",
            )
            if migration["blocked"] or migration["endedAtMs"] or state == "READY":
                return migration

            error = migration["error"]
            if error and error != reported_error:
                invocation.output.warn(error["reason"])
            reported_error = error

            time.sleep(POLL_SECONDS)
            migration = admin.get_migration(migration["topic"])


def _measure(migration: rest.Migration) -> tuple[str, int, int]:
    """Return the unit of the current step, with the amount that is done and the total."""
    if migration.get("inPlace"):
        state = InPlaceState(migration["state"])
        done = IN_PLACE_STEPS.index(state) if state in IN_PLACE_STEPS else 0
        return "steps", len(IN_PLACE_STEPS) if state is InPlaceState.COMPLETED else done, len(IN_PLACE_STEPS)

    partitions = migration["partitions"]
    if verified := sum(partition["verifiedMessages"] for partition in partitions):
        return "messages verified", verified, sum(partition["copiedMessages"] for partition in partitions)

    copied = sum(partition["copiedEntries"] for partition in partitions)
    return "entries copied", copied, copied + sum(partition["remainingEntries"] for partition in partitions)
