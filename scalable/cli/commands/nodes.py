"""The `nodes` commands."""

from __future__ import annotations

import click

from scalable.cli.pagination import fetch_all
from scalable.cli.params import (
    limit_option,
)
from scalable.cli.session import Session, with_admin
from scalable.client import Admin

NODE_COLUMNS = ("nodeId", "url", "alive", "heartbeatAgeMs", "topicsLed")
LED_COLUMNS = ("topic", "term")


@click.group()
def nodes() -> None:
    """Inspect server nodes (superusers only)."""


@nodes.command("list")
@limit_option
@with_admin
def list_nodes(session: Session, admin: Admin, limit: int | None) -> None:
    """List nodes, oldest first."""
    rows = fetch_all(lambda size, offset: admin.list_nodes(limit=size, offset=offset), limit)
    session.output.rows(rows, NODE_COLUMNS, empty="No nodes.")


@nodes.command()
@click.argument("node_id")
@limit_option
@with_admin
def topics(session: Session, admin: Admin, node_id: str, limit: int | None) -> None:
    """List the topics that a node leads."""
    rows = fetch_all(lambda size, offset: admin.list_led_topics(node_id, limit=size, offset=offset), limit)
    session.output.rows(rows, LED_COLUMNS, empty="No topics.")


@nodes.command()
@with_admin
def metrics(session: Session, admin: Admin) -> None:
    """Print the connected node's Prometheus metrics.

    The output is always in the Prometheus text format, even with -o json.
    """
    click.echo(admin.get_metrics(), nl=False)
