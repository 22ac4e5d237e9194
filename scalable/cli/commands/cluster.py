"""The `cluster` commands."""

import click

from scalable.cli.exit_codes import FAILED
from scalable.cli.output import format_timestamp
from scalable.cli.session import Session, with_admin
from scalable.client import Admin

PIPELINE_COLUMNS = ("query", "lagMs", "batchDurationMs", "malformed", "late", "future", "missing")
RESTART_COLUMNS = ("kind", "name", "restarts", "last restart", "lastError")
COLUMNS = ("kind", "name", "status", "detail")


@click.group()
def cluster() -> None:
    """Inspect the cluster."""


@cluster.command()
@with_admin
def health(session: Session, admin: Admin) -> int:
    """Show the health of each component, and the processes that were restarted.

    Exits with 0 only if the cluster is healthy.
    """
    result = admin.get_health()
    if session.output.as_json:
        session.output.document(result)
    else:
        session.output.rows(result["components"], COLUMNS, empty=f"The cluster is {result['status']}.")
        if result["pipeline"]:
            session.output.rows(result["pipeline"], PIPELINE_COLUMNS, empty="")
        restarts = [
            {
                **process,
                "restarts": process["count"],
                "last restart": format_timestamp(process["lastRestartAtMs"]),
            }
            for process in result["restarts"]
        ]
        if restarts:
            session.output.rows(restarts, RESTART_COLUMNS, empty="")
    return 0 if result["status"] == "healthy" else FAILED
