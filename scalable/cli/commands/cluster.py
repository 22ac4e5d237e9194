"""Commands for the cluster's health, nodes and periodic tasks."""

import asyncio

import click

from scalable.cli.exit_codes import FAILED
from scalable.cli.invocation import Invocation, fetch_all, with_admin
from scalable.cli.output import format_timestamp
from scalable.cli.params import TIMEOUT, limit_option
from scalable.cli.smoke.runner import SmokeTest
from scalable.client import Admin
from scalable.wire import rest

# The `cluster` commands

PIPELINE_COLUMNS = ("query", "lagMs", "batchDurationMs", "malformed", "late", "future", "missing")
RESTART_COLUMNS = ("kind", "name", "restarts", "last restart", "lastError")
DATABASE_COLUMNS = ("commitRate", "walByteRate")
HEALTH_COLUMNS = ("kind", "name", "status", "detail")


@click.group()
def cluster() -> None:
    """Inspect the cluster."""


@cluster.command()
@with_admin
def health(invocation: Invocation, admin: Admin) -> int:
    """Show the health of each component, and the processes that were restarted.

    Exits with 0 only if the cluster is healthy, and so not while it is starting.
    """
    result = admin.get_health()
    if invocation.output.as_json:
        invocation.output.document(result)
    else:
        _show_health(invocation, result)
    return 0 if result["status"] == "healthy" else FAILED


def _show_health(invocation: Invocation, result: rest.Health) -> None:
    invocation.output.rows(result["components"], HEALTH_COLUMNS, empty=f"The cluster is {result['status']}.")
    if result["database"]:
        invocation.output.rows([result["database"]], DATABASE_COLUMNS, empty="")
    if result["pipeline"]:
        invocation.output.rows(result["pipeline"], PIPELINE_COLUMNS, empty="")

    restarts = [
        {
            **process,
            "restarts": process["count"],
            "last restart": format_timestamp(process["lastRestartAtMs"]),
        }
        for process in result["restarts"]
    ]
    if restarts:
        invocation.output.rows(restarts, RESTART_COLUMNS, empty="")


@cluster.command("smoke-test")
@click.option("--tenant", default="public", show_default=True, help="Tenant of the scratch namespace.")
@click.option("--no-spark", is_flag=True, help="Request the split, for a deployment without a load reporter.")
@click.option(
    "--step-timeout",
    "step_seconds",
    type=TIMEOUT,
    default=240.0,
    show_default=True,
    help="Seconds for each step.",
)
@with_admin
def smoke_test(
    invocation: Invocation, admin: Admin, tenant: str, no_spark: bool, step_seconds: float
) -> None:
    """Check a deployment from end to end.

    Loads the console's login page, publishes until Spark and Celery have split a topic, sees the split on
    the watch, and consumes the messages in order. Exits with 1 and names the step if one fails.

    The test works in a scratch namespace, which it deletes. It needs an administrator of the tenant.
    """
    test = SmokeTest(invocation, admin, tenant=tenant, with_spark=not no_spark, step_seconds=step_seconds)
    asyncio.run(test.run())
    invocation.output.note("The deployment works.")


# The `nodes` commands

NODE_COLUMNS = ("nodeId", "url", "version", "alive", "heartbeatAgeMs", "topicsLed")
USAGE_COLUMNS = (
    "url",
    "cpuRatio",
    "cpuLimitCores",
    "loopDelayMs",
    "connections",
    "msgRateIn",
    "msgRateOut",
    "saturated",
)
BUSY_COLUMNS = ("url", "topic", "nodeShare")
MOVE_COLUMNS = ("time", "topic", "sourceUrl", "targetUrl", "text")
LED_COLUMNS = ("topic", "term")


@click.group()
def nodes() -> None:
    """Inspect server nodes (superusers only)."""


@nodes.command("list")
@limit_option
@with_admin
def list_nodes(invocation: Invocation, admin: Admin, limit: int | None) -> None:
    """List nodes, oldest first, and show how busy they are and with which topics."""
    rows = fetch_all(lambda size, offset: admin.list_nodes(limit=size, offset=offset), limit)
    invocation.output.rows(rows, NODE_COLUMNS, empty="No nodes.")

    usages = [{"url": row["url"], **row["usage"]} for row in rows if row["usage"]]
    if usages and not invocation.output.as_json:
        invocation.output.rows(usages, USAGE_COLUMNS, empty="")

    busiest = [
        {"url": row["url"], **topic}
        for row in rows
        if row["usage"]
        for topic in row["usage"]["busiestTopics"]
    ]
    if busiest and not invocation.output.as_json:
        invocation.output.rows(busiest, BUSY_COLUMNS, empty="")


@nodes.command("moves")
@limit_option
@with_admin
def list_moves(invocation: Invocation, admin: Admin, limit: int | None) -> None:
    """List the moves of topics between nodes with their reasons, newest first."""
    moves = fetch_all(lambda size, offset: admin.list_moves(limit=size, offset=offset), limit)
    rows = [{**move, "time": format_timestamp(move["atMs"])} for move in moves]
    invocation.output.rows(moves if invocation.output.as_json else rows, MOVE_COLUMNS, empty="No moves.")


@nodes.command()
@click.argument("node_id")
@limit_option
@with_admin
def topics(invocation: Invocation, admin: Admin, node_id: str, limit: int | None) -> None:
    """List the topics that a node leads."""
    rows = fetch_all(lambda size, offset: admin.list_led_topics(node_id, limit=size, offset=offset), limit)
    invocation.output.rows(rows, LED_COLUMNS, empty="No topics.")


@nodes.command()
@with_admin
def metrics(invocation: Invocation, admin: Admin) -> None:
    """Print the connected node's Prometheus metrics.

    The output is always in the Prometheus text format, even with -o json.
    """
    click.echo(admin.get_metrics(), nl=False)


# The `schedules` commands

SCHEDULE_COLUMNS = ("name", "intervalSeconds", "paused", "lastRun", "nextRun", "failures")


@click.group()
def schedules() -> None:
    """Manage periodic tasks (superusers only)."""


@schedules.command("list")
@with_admin
def list_schedules(invocation: Invocation, admin: Admin) -> None:
    """List periodic tasks with their last and next runs."""
    rows = [
        {
            **task,
            "lastRun": format_timestamp(task["lastRunAtMs"]),
            "nextRun": format_timestamp(task["nextRunAtMs"]),
        }
        for task in admin.list_schedules()
    ]
    invocation.output.rows(rows, SCHEDULE_COLUMNS, empty="No periodic tasks. Start Celery beat.")


@schedules.command("pause")
@click.argument("name")
@with_admin
def pause_schedule(invocation: Invocation, admin: Admin, name: str) -> None:
    """Pause a periodic task."""
    admin.pause_schedule(name)
    invocation.output.done(f"Paused {name}", schedule=name)


@schedules.command("resume")
@click.argument("name")
@with_admin
def resume_schedule(invocation: Invocation, admin: Admin, name: str) -> None:
    """Resume a periodic task."""
    admin.resume_schedule(name)
    invocation.output.done(f"Resumed {name}", schedule=name)


@schedules.command("run")
@click.argument("name")
@with_admin
def run_schedule(invocation: Invocation, admin: Admin, name: str) -> None:
    """Queue one run of a periodic task, even if it is paused."""
    admin.run_schedule(name)
    invocation.output.done(f"Queued {name}", schedule=name)
