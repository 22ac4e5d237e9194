"""The `writes` commands."""

import time
from functools import partial

import click

from scalable.cli.invocation import Invocation, with_admin
from scalable.cli.output import format_timestamp
from scalable.cli.params import DURATION, TIMESTAMP, preview_option, topic_argument
from scalable.cli.pauses import describe_end, replace_pause_option, review_pause, review_resume, show_preview
from scalable.client import Admin
from scalable.domain.access import EVERY_ROLE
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
@replace_pause_option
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
    replace: bool,
    preview: bool,
) -> None:
    """Refuse new messages. An existing pause stays if it lasts at least as long."""
    if duration_seconds is not None:
        if until_ms is not None:
            raise click.UsageError("Pass either --for or --until.")
        until_ms = round((time.time() + duration_seconds) * 1000)

    send = partial(
        admin.pause_writes,
        topic,
        roles=roles or None,
        until_ms=until_ms,
        reason=reason,
        keep_longer=not replace,
    )
    predicted = send(preview=True)
    assert predicted is not None
    if preview:
        show_preview(invocation.output, predicted)
        invocation.output.note(f"Recent writers: {', '.join(predicted['writers']) or 'none'}")
        return

    warnings = review_pause(predicted["warnings"])
    send()

    # A longer pause may have stayed, even one that began after the preview.
    stored = [row for row in admin.list_write_pauses(topic) if row["role"] in (roles or [EVERY_ROLE])]
    ends_ms = [row["untilMs"] for row in stored if row["untilMs"] is not None]
    first_end_ms = min(ends_ms, default=None) if stored else until_ms

    whose = f" of {', '.join(roles)}" if roles else ""
    message = f"Paused the writes{whose} to {topic} {describe_end(first_end_ms)}"
    invocation.output.done(message, topic=str(topic), untilMs=first_end_ms)
    for warning in warnings:
        invocation.output.warn(warning)


@writes.command()
@topic_argument
@click.option("--role", "roles", multiple=True, help="End only this role's pause. Can be repeated.")
@preview_option
@with_admin
def resume(
    invocation: Invocation, admin: Admin, topic: TopicName, roles: tuple[str, ...], preview: bool
) -> None:
    """Accept new messages again. A warning names the pauses of other people."""
    send = partial(admin.resume_writes, topic, roles=roles or None)
    review_resume(invocation.output, send, preview=preview)

    send()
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
