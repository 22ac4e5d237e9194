"""The `subscriptions` commands for a queue's jobs, and for keeping a blocked key's message."""

from collections.abc import Callable
from functools import partial
from typing import Any

import click

from scalable.cli.invocation import Invocation, with_admin
from scalable.cli.output import format_timestamp
from scalable.cli.params import (
    MESSAGE_ID,
    TIMESTAMP,
    TOPIC,
    preview_option,
    subscription_option,
    topic_argument,
    yes_option,
)
from scalable.client import Admin
from scalable.domain.load import abbreviate_key
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.queue_jobs import STATES
from scalable.wire import rest

COLUMNS = ("job", "due", "attempts", "consumer", "heldSince")
TOTALS = ("changed", "running", "skipped", "undecoded", "deadLetterTopic")

running_option = click.option(
    "--include-running", is_flag=True, help="Also take running jobs. Their handlers are not stopped."
)
target_option = click.option(
    "--dead-letter-topic", type=TOPIC, help="Required unless <topic>-<subscription>-DLQ exists."
)


def _action_options(command: Callable[..., None]) -> Callable[..., None]:
    condition: dict[str, Any] = {"metavar": "CONDITION", "multiple": True}
    options = (
        topic_argument,
        subscription_option,
        click.option("-m", "--message", "jobs", type=MESSAGE_ID, multiple=True, help="This job. Repeatable."),
        click.option("--state", type=click.Choice(STATES), help="Jobs in this state."),
        click.option("-k", "--key", help="Jobs with this key."),
        click.option("--from", "since_ms", type=TIMESTAMP, help="Jobs stored from this time or age on."),
        click.option("--to", "until_ms", type=TIMESTAMP, help="Jobs stored before this time or age."),
        click.option("-t", "--text", help="Jobs with this text in the key, value or a property."),
        click.option("--field", "fields", **condition, help="By JSON field, such as id=7. Repeatable."),
        click.option("-p", "--property", "properties", **condition, help="By property. Repeatable."),
        click.option("--all", is_flag=True, help="The whole backlog."),
        click.option("--cursor", help="Continue an interrupted command, or act on what a preview has seen."),
        preview_option,
        yes_option,
    )
    for option in reversed(options):
        command = option(command)
    return command


@click.command("jobs")
@topic_argument
@subscription_option
@click.option("--state", type=click.Choice(STATES), default="ready", show_default=True, help="Jobs to list.")
@click.option("--content", is_flag=True, help="Add keys and errors, which needs the read permission.")
@click.option("--limit", type=click.IntRange(1, 100), default=20, show_default=True, help="Number of jobs.")
@click.option("--offset", type=click.IntRange(0), default=0, help="Number of jobs to leave out.")
@with_admin
def list_jobs(
    invocation: Invocation, admin: Admin, /, topic: TopicName, subscription: str, **query: Any
) -> None:
    """Count a queue's jobs by state, and list those of one state."""
    output = invocation.output
    page = admin.list_queue_jobs(topic, subscription, **query)
    if output.as_json:
        output.document(page)
        return

    counts = [(state, page["counts"][state]) for state in STATES]
    output.note(
        ", ".join(f"{count['jobs']:,}{'' if count['exact'] else '+'} {state}" for state, count in counts)
    )
    columns = (*COLUMNS, "key", "lastError") if query["content"] else COLUMNS
    output.rows([_to_row(job) for job in page["jobs"]], columns, empty=f"Found no {query['state']} jobs.")

    if page["nextOffset"] is not None:
        output.note(f"For more, pass --offset {page['nextOffset']}.")
    if not page["complete"]:
        output.note("Further jobs are too far back to be listed. The actions' searches still find them.")


def _to_row(job: rest.QueueJob) -> dict[str, Any]:
    key = job["message"]["key"] if job["message"] else None
    return {
        **job,
        "job": "(hidden)" if job["offset"] is None else f"{job['segmentId']}:{job['offset']}",
        "due": format_timestamp(job["dueAtMs"]),
        "heldSince": format_timestamp(job["heldSinceMs"]),
        "key": repr(abbreviate_key(key)) if key else key,
        "lastError": repr(job["lastError"]) if job["lastError"] else None,
    }


@click.command("run-jobs")
@_action_options
@with_admin
def run_jobs(invocation: Invocation, admin: Admin, /, **options: Any) -> None:
    """Run a queue's scheduled or retrying jobs now. A job must meet all conditions."""
    _act(invocation, admin.run_queue_jobs, "Run", **options)


@click.command("cancel-jobs")
@_action_options
@running_option
@with_admin
def cancel_jobs(invocation: Invocation, admin: Admin, /, **options: Any) -> None:
    """Cancel a queue's jobs, which cannot be undone. A job must meet all conditions."""
    _act(invocation, admin.cancel_queue_jobs, "Cancel", **options)


@click.command("dead-letter-jobs")
@_action_options
@running_option
@target_option
@with_admin
def dead_letter_jobs(invocation: Invocation, admin: Admin, /, **options: Any) -> None:
    """Move a queue's jobs to its dead letters. A job must meet all conditions."""
    _act(invocation, admin.dead_letter_queue_jobs, "Dead-letter", **options)


def _act(
    invocation: Invocation,
    method: Callable[..., rest.QueueJobProgress],
    verb: str,
    *,
    jobs: tuple[rest.MessageId, ...],
    cursor: str | None,
    preview: bool,
    yes: bool,
    **selection: Any,
) -> None:
    output = invocation.output
    call = partial(method, jobs=jobs or None, **selection)

    def show_progress(totals: rest.QueueJobProgress, outcome: str) -> None:
        if totals["cursor"]:
            output.note(f"{totals['changed']:,} {outcome}, {totals['remaining']:,} offsets left to search")

    if preview or not yes:
        counted = call(preview=True, cursor=cursor, on_progress=partial(show_progress, outcome="found"))
        _warn(invocation, counted["warnings"])
        if preview or not counted["changed"]:
            _show_totals(invocation, counted, startCursor=counted["startCursor"])
            return

        noun = "job" if counted["changed"] == 1 else "jobs"
        click.confirm(f"{verb} {counted['changed']:,} {noun}?", abort=True, err=True)
        cursor = counted["startCursor"]

    def remember(totals: rest.QueueJobProgress) -> None:
        nonlocal cursor
        cursor = totals["cursor"]
        show_progress(totals, "done")

    try:
        totals = call(cursor=cursor, on_progress=remember)
    except BaseException:
        if cursor:
            output.warn(f"To continue, repeat the command with --cursor {cursor}")
        raise

    if yes:
        _warn(invocation, totals["warnings"])
    _show_totals(invocation, totals)


def _warn(invocation: Invocation, warnings: list[str]) -> None:
    for warning in warnings:
        invocation.output.warn(warning)


def _show_totals(invocation: Invocation, totals: rest.QueueJobProgress, **more: str | None) -> None:
    if totals["running"]:
        invocation.output.warn(
            f"Jobs that were left alone, because a handler may have them: {totals['running']:,}"
        )
    if totals["undecoded"]:
        invocation.output.warn(
            f"Jobs that were left alone, because they could not be searched: {totals['undecoded']:,}"
        )

    shown = {name: value for name, value in totals.items() if name in TOTALS and value is not None}
    invocation.output.document(shown | more)


@click.command("dead-letter-key")
@topic_argument
@subscription_option
@click.option(
    "-m", "--message", type=MESSAGE_ID, required=True, help="The message, as listed by blocked-keys."
)
@target_option
@preview_option
@with_admin
def dead_letter_key(invocation: Invocation, admin: Admin, /, **options: Any) -> None:
    """Move a blocked key's oldest message to the dead letters, so that the key goes on."""
    kept = admin.dead_letter_blocked_key(**options)
    if kept["outcome"] == "running":
        raise click.ClickException(
            "A consumer holds the key. Try again when it has failed, or disconnect it."
        )

    _warn(invocation, kept["warnings"])
    invocation.output.document({"outcome": kept["outcome"], "deadLetterTopic": kept["deadLetterTopic"]})


COMMANDS = (list_jobs, run_jobs, cancel_jobs, dead_letter_jobs, dead_letter_key)
