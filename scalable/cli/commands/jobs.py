"""The `jobs` commands."""

import time
from collections.abc import Callable
from datetime import date
from pathlib import Path
from typing import Any, TypeVar

import click
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from scalable.cli.exit_codes import FAILED
from scalable.cli.invocation import Invocation, with_admin
from scalable.cli.output import format_timestamp
from scalable.cli.params import (
    DAY,
    NAMESPACE,
    read_json,
)
from scalable.client import Admin
from scalable.domain.jobs import UNFINISHED, JobKind, JobState
from scalable.wire import rest

COLUMNS = ("created", "jobId", "kind", "state", "tasks", "actor", "error")
POLICY_COLUMNS = ("policy", "topics", "violation_percent", "segments_over_clairvoyant", "actions")
POLL_SECONDS = 0.5
Command = TypeVar("Command", bound=Callable[..., Any])

wait_option = click.option("--wait/--no-wait", default=True, help="Wait for the job to finish (the default).")
job_argument = click.argument("job_id")


@click.group()
def jobs() -> None:
    """Run and monitor Spark batch jobs (superusers only)."""


@jobs.command("daily-report")
@click.option("--day", type=DAY, help="Date to report on. Defaults to yesterday.")
@wait_option
@with_admin
def daily_report(invocation: Invocation, admin: Admin, /, wait: bool, **options: Any) -> int:
    """Create a day's load report, which the `reports` commands and the console show."""
    return _start(invocation, admin, JobKind.DAILY_REPORT, options, wait)


@jobs.command()
@click.option("--before", type=DAY, help="Compact days before this date. Defaults to today.")
@wait_option
@with_admin
def compact(invocation: Invocation, admin: Admin, /, wait: bool, **options: Any) -> int:
    """Compact the load history into one file per day."""
    return _start(invocation, admin, JobKind.COMPACT, options, wait)


@jobs.command("policy-replay")
@click.option("--day", type=DAY, help="First date to replay. Defaults to yesterday.")
@click.option("--last-day", type=DAY, help="Last date to replay. Defaults to --day.")
@click.option("--namespace", type=NAMESPACE, help="Limit the replay to one namespace.")
@click.option(
    "--profile", "profiles", multiple=True, help="Built-in policy to compare. Repeatable. Defaults to all."
)
@click.option(
    "--policy",
    "policies",
    multiple=True,
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="JSON policy to compare, labelled with its file name. Repeatable.",
)
@click.option("--capacity", type=float, help="Capacity of one segment in messages/s.")
@click.option("--max-segments", type=int, help="Segment limit for all policies.")
@click.option("--warm-up-seconds", type=float, help="Initial period to exclude from the results.")
@wait_option
@with_admin
def policy_replay(
    invocation: Invocation, admin: Admin, /, wait: bool, policies: tuple[Path, ...], **options: Any
) -> int:
    """Compare autoscaling policies on recorded load."""
    bodies = {path.stem: _read_policy(path) for path in policies}
    if len(bodies) < len(policies):
        raise click.UsageError("Policy files need distinct names because the names label the results.")
    return _start(invocation, admin, JobKind.POLICY_REPLAY, {**options, "policies": bodies}, wait)


@jobs.command("list")
@click.option("--kind", type=click.Choice([kind.value for kind in JobKind]), help="Filter by kind.")
@click.option("--state", type=click.Choice([state.value for state in JobState]), help="Filter by state.")
@click.option(
    "--limit", type=click.IntRange(1, 1_000), default=50, show_default=True, help="Maximum number of results."
)
@with_admin
def list_jobs(
    invocation: Invocation, admin: Admin, /, kind: str | None, state: str | None, limit: int
) -> None:
    """List jobs, newest first."""
    recent_jobs = admin.list_jobs(kind=kind or "", state=state or "", limit=limit)
    invocation.output.rows([_row(job) for job in recent_jobs], COLUMNS, empty="No jobs.")
    for job in recent_jobs:
        _warn_if_incomplete(invocation, job)


@jobs.command()
@job_argument
@with_admin
def get(invocation: Invocation, admin: Admin, /, job_id: str) -> None:
    """Show a job's state, progress and result."""
    job = admin.get_job(job_id)
    invocation.output.document(job)
    _warn_if_incomplete(invocation, job)


@jobs.command()
@job_argument
@with_admin
def watch(invocation: Invocation, admin: Admin, /, job_id: str) -> int:
    """Show a job's progress until it ends.

    Exits with 0 only if the job succeeds. Ctrl-C does not cancel the job.
    """
    return _follow(invocation, admin, admin.get_job(job_id))


@jobs.command()
@job_argument
@with_admin
def cancel(invocation: Invocation, admin: Admin, /, job_id: str) -> None:
    """Cancel a queued or running job."""
    invocation.output.document(admin.cancel_job(job_id))


@jobs.command()
@job_argument
@click.argument("file", default="")
@click.option(
    "-f", "--file", "path", type=click.Path(path_type=Path), help="Destination. Defaults to the file's name."
)
@with_admin
def download(invocation: Invocation, admin: Admin, /, job_id: str, file: str, path: Path | None) -> None:
    """Download a result file.

    FILE defaults to the job's main result, such as results.csv.
    """
    job = admin.get_job(job_id)
    result = job["result"] or {}
    main_file = next(iter(result.get("files", ())), "")
    name = file or main_file
    if not name:
        raise click.UsageError("The job has no result files. Check its state with `jobs get`.")

    target = path or Path(name)
    target.write_bytes(admin.get_job_file(job_id, name))
    invocation.output.done(f"Wrote {target}", file=name, path=str(target))
    _warn_if_incomplete(invocation, job)


def _warn_if_incomplete(invocation: Invocation, job: rest.Job) -> None:
    result = job["result"] or {}
    if unreadable := result.get("unreadable"):
        invocation.output.warn(
            f"The result of job {job['jobId']} is incomplete, because Spark could not read "
            f"{len(unreadable)} of its history files, such as {unreadable[0]}."
        )


def _row(job: rest.Job) -> dict[str, Any]:
    tasks = job["tasks"]
    return {
        **job,
        "created": format_timestamp(job["createdAtMs"]),
        "tasks": f"{tasks['done']}/{tasks['total']}",
    }


def _read_policy(path: Path) -> Any:
    try:
        return read_json(path.read_text(encoding="utf-8-sig"))
    except (OSError, ValueError) as error:
        raise click.UsageError(f"Cannot read {path}: {error}") from error


def _start(invocation: Invocation, admin: Admin, kind: JobKind, options: dict[str, Any], wait: bool) -> int:
    given_options = {name: value for name, value in options.items() if value not in (None, (), {})}
    body = {_camel_case(name): _to_json(value) for name, value in given_options.items()}
    job = admin.start_job(kind.value, body)

    if wait:
        return _follow(invocation, admin, job)
    invocation.output.document(job)
    return 0


def _camel_case(name: str) -> str:
    head, *tail = name.split("_")
    return head + "".join(word.title() for word in tail)


def _to_json(value: Any) -> Any:
    if isinstance(value, date):
        return value.isoformat()
    return list(value) if isinstance(value, tuple) else value


def _follow(invocation: Invocation, admin: Admin, job: rest.Job) -> int:
    """Show progress until the job ends and return the exit status."""
    console = Console(stderr=True, quiet=invocation.output.as_json)
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())

    with Progress(*columns, console=console) as progress:
        bars = {name: progress.add_task(name, total=None) for name in ("stages", "tasks")}
        while True:
            for name, counts in (("stages", job["stages"]), ("tasks", job["tasks"])):
                done = counts["done"]
                total = counts["total"] or None
                text = f"{job['kind']} {job['state'].lower()}: {name}"
                progress.update(bars[name], completed=done, total=total, description=text)

            if job["state"] not in UNFINISHED:
                break
            time.sleep(POLL_SECONDS)
            job = admin.get_job(job["jobId"])

    _show_result(invocation, job)
    _warn_if_incomplete(invocation, job)
    return 0 if job["state"] == JobState.SUCCEEDED else FAILED


def _show_result(invocation: Invocation, job: rest.Job) -> None:
    result = job["result"] or {}
    policies = result.get("policies")
    if "notice" in result and not invocation.output.as_json:
        invocation.output.note(f"{result['notice']} Choose another day with --day.")
    elif invocation.output.as_json or not policies:
        invocation.output.document(job)
    else:
        invocation.output.rows(policies, POLICY_COLUMNS, empty="No topics.")
        invocation.output.note(
            f"Download the full results with: scalable-topics jobs download {job['jobId']}"
        )
