"""The `schedules` commands."""

import click

from scalable.cli.output import format_timestamp
from scalable.cli.session import Session, with_admin
from scalable.client import Admin

COLUMNS = ("name", "intervalSeconds", "paused", "lastRun", "nextRun", "failures")


@click.group()
def schedules() -> None:
    """Manage periodic tasks (superusers only)."""


@schedules.command("list")
@with_admin
def list_schedules(session: Session, admin: Admin) -> None:
    """List periodic tasks with their last and next runs."""
    rows = [
        {
            **task,
            "lastRun": format_timestamp(task["lastRunAtMs"]),
            "nextRun": format_timestamp(task["nextRunAtMs"]),
        }
        for task in admin.list_schedules()
    ]
    session.output.rows(rows, COLUMNS, empty="No periodic tasks. Start Celery beat.")


@schedules.command()
@click.argument("name")
@with_admin
def pause(session: Session, admin: Admin, name: str) -> None:
    """Pause a periodic task."""
    admin.pause_schedule(name)
    session.output.done(f"Paused {name}", schedule=name)


@schedules.command()
@click.argument("name")
@with_admin
def resume(session: Session, admin: Admin, name: str) -> None:
    """Resume a periodic task."""
    admin.resume_schedule(name)
    session.output.done(f"Resumed {name}", schedule=name)


@schedules.command()
@click.argument("name")
@with_admin
def run(session: Session, admin: Admin, name: str) -> None:
    """Queue one run of a periodic task, even if it is paused."""
    admin.run_schedule(name)
    session.output.done(f"Queued {name}", schedule=name)
