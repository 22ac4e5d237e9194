"""The `writes` commands."""

import time

import click

from scalable.cli.invocation import Invocation, with_admin
from scalable.cli.output import format_timestamp
from scalable.cli.params import DURATION, TIMESTAMP, preview_option, topic_argument
from scalable.client import Admin
from scalable.domain.names import TopicName
from scalable.domain.write_pauses import describe_writers


@click.group()
def writes() -> None:
    """Pause and resume the writes to a topic."""


@writes.command()
@topic_argument
@click.option("--role", "roles", multiple=True, help="Pause only this role. Can be repeated.")
@click.option("--for", "duration_seconds", type=DURATION, help="Resume after this long, such as 30min.")
@click.option("--until", "until_ms", type=TIMESTAMP, help="Resume at this ISO 8601 time.")
@click.option("--reason", help="A text for the producers' error.")
@preview_option
@with_admin
def pause(
    invocation: Invocation,
    admin: Admin,
    topic: TopicName,
    roles: tuple[str, ...],
    duration_seconds: float | None,
    until_ms: int | None,
    reason: str | None,
    preview: bool,
) -> None:
    """Refuse new messages. Repeat the command to change the end."""
    if duration_seconds is not None:
        if until_ms is not None:
            raise click.UsageError("Pass either --for or --until.")
        until_ms = round((time.time() + duration_seconds) * 1000)

    predicted = admin.pause_writes(topic, roles=roles or None, until_ms=until_ms, reason=reason, preview=True)
    assert predicted is not None
    if preview:
        invocation.output.rows(predicted["warnings"], ("code", "message"), empty="No warnings.")
        invocation.output.note(f"Recent writers: {', '.join(predicted['writers']) or 'none'}")
        return

    admin.pause_writes(topic, roles=roles or None, until_ms=until_ms, reason=reason)
    whose = f" of {', '.join(roles)}" if roles else ""
    end = "" if until_ms is None else f" until {format_timestamp(until_ms)}"
    invocation.output.done(f"Paused the writes{whose} to {topic}{end}", topic=str(topic), untilMs=until_ms)
    for warning in predicted["warnings"]:
        invocation.output.warn(warning["message"])


@writes.command()
@topic_argument
@click.option("--role", "roles", multiple=True, help="End only this role's pause. Can be repeated.")
@with_admin
def resume(invocation: Invocation, admin: Admin, topic: TopicName, roles: tuple[str, ...]) -> None:
    """Accept new messages again."""
    admin.resume_writes(topic, roles=roles or None)
    whose = f" of {', '.join(roles)}" if roles else ""
    invocation.output.done(f"Resumed the writes{whose} to {topic}", topic=str(topic))
    for remaining in admin.list_write_pauses(topic):
        invocation.output.warn(f"{describe_writers(remaining['role'])} are still paused.")


@writes.command()
@topic_argument
@with_admin
def status(invocation: Invocation, admin: Admin, topic: TopicName) -> None:
    """List the pauses. The role * stands for everybody."""
    pauses = admin.list_write_pauses(topic)
    if invocation.output.as_json:
        invocation.output.document(pauses)
        return

    rows = [
        {**row, "since": format_timestamp(row["sinceMs"]), "until": format_timestamp(row["untilMs"])}
        for row in pauses
    ]
    invocation.output.rows(rows, ("role", "since", "until", "by", "reason"), empty="No writes are paused.")
