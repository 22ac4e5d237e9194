"""The `silences` commands."""

from collections.abc import Sequence
from typing import get_args

import click

from scalable.cli.invocation import Invocation, fetch_all, with_admin
from scalable.cli.output import format_timestamp
from scalable.cli.params import DURATION, limit_option
from scalable.client import Admin
from scalable.domain.diagnosis.problems import KINDS, ProblemKind, Severity
from scalable.wire import rest

COLUMNS = ("id", "resource", "kind", "subscription", "cause", "severity", "until", "note")


@click.group()
def silences() -> None:
    """Keep webhooks from reporting known problems for a time."""


@silences.command()
@click.argument("resources", nargs=-1, required=True)
@click.option("--kind", type=click.Choice(KINDS), required=True, help="The kind of the problems.")
@click.option("--for", "seconds", type=DURATION, required=True, help="How long, such as 1d. At most 30d.")
@click.option("--note", required=True, help="The reason.")
@click.option("-s", "--subscription", help="Only the problems of subscriptions with this name.")
@click.option("--cause", help="Only problems with this cause, such as no_consumers.")
@click.option("--severity", type=click.Choice(get_args(Severity)), help="Only problems of this severity.")
@with_admin
def create(
    invocation: Invocation,
    admin: Admin,
    *,
    resources: tuple[str, ...],
    kind: ProblemKind,
    seconds: float,
    note: str,
    subscription: str | None,
    cause: str | None,
    severity: Severity | None,
) -> None:
    """Silence problems. They stay visible.

    Each resource is TENANT, TENANT/NAMESPACE or TENANT/NAMESPACE/TOPIC, or / for the cluster's own problems.
    """
    created = admin.create_silences(
        *resources,
        kind=kind,
        seconds=seconds,
        note=note,
        subscription=subscription,
        cause=cause,
        severity=severity,
    )
    _show(invocation, created)
    for silence in created:
        if "warning" in silence:
            invocation.output.warn(silence["warning"])


@silences.command("list")
@click.argument("resource", required=False)
@limit_option
@with_admin
def list_silences(invocation: Invocation, admin: Admin, resource: str | None, limit: int | None) -> None:
    """List the silences in effect, or those in and around a tenant, namespace or topic."""
    records = fetch_all(lambda size, offset: admin.list_silences(resource, limit=size, offset=offset), limit)
    _show(invocation, records)


@silences.command()
@click.argument("silence_id", type=click.IntRange(1))
@with_admin
def end(invocation: Invocation, admin: Admin, silence_id: int) -> None:
    """End a silence now."""
    admin.end_silence(silence_id)
    invocation.output.done(f"Ended silence {silence_id}", id=silence_id)


def _show(invocation: Invocation, records: Sequence[rest.Silence]) -> None:
    if invocation.output.as_json:
        invocation.output.document(records)
        return

    rows = [{**silence, "until": format_timestamp(silence["endsAtMs"])} for silence in records]
    invocation.output.rows(rows, COLUMNS, empty="No silences.")
