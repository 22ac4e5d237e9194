"""The `operations` commands."""

from typing import Any, get_args

import click

from scalable.cli.invocation import Invocation, with_admin
from scalable.cli.params import (
    NAMESPACE,
    topic_argument,
    wait_option,
)
from scalable.client import Admin
from scalable.domain.names import NamespaceName, TopicName
from scalable.domain.operations import OperationStatus

COLUMNS = ("operationId", "kind", "phase", "outcome", "actor", "reason")


@click.group()
def operations() -> None:
    """Track, abort and retry splits, merges and rebuckets."""


@operations.command("list")
@topic_argument
@click.option(
    "--limit", type=click.IntRange(1, 1_000), default=50, show_default=True, help="Maximum number of results."
)
@click.option("--unfinished", is_flag=True, help="Show only unfinished operations.")
@with_admin
def list_operations(
    invocation: Invocation, admin: Admin, topic: TopicName, limit: int, unfinished: bool
) -> None:
    """List a topic's operations, newest first."""
    rows = admin.list_operations(topic, limit=limit, unfinished=unfinished)
    invocation.output.rows(rows, COLUMNS, empty="No operations.")


@operations.command()
@click.argument("namespace", type=NAMESPACE, required=False)
@click.option("--search", default="", help="Text that the topic name must contain.")
@click.option(
    "--limit", type=click.IntRange(1, 1_000), default=50, show_default=True, help="Maximum number of results."
)
@click.option("--status", type=click.Choice(get_args(OperationStatus)), help="Show only this status.")
@with_admin
def search(invocation: Invocation, admin: Admin, /, namespace: NamespaceName | None, **criteria: Any) -> None:
    """List operations across topics, newest first."""
    rows = admin.search_operations(str(namespace or ""), **criteria)
    invocation.output.rows(rows, ("topic", *COLUMNS), empty="No operations.")


@operations.command()
@topic_argument
@click.argument("operation_id")
@with_admin
def get(invocation: Invocation, admin: Admin, topic: TopicName, operation_id: str) -> None:
    """Show an operation's phase, outcome and timings."""
    invocation.output.document(admin.get_operation(topic, operation_id))


@operations.command()
@topic_argument
@click.argument("operation_id")
@with_admin
def abort(invocation: Invocation, admin: Admin, topic: TopicName, operation_id: str) -> None:
    """Abort an operation that has not sealed any segment yet."""
    invocation.output.document(admin.abort_operation(topic, operation_id))


@operations.command()
@topic_argument
@click.argument("operation_id")
@wait_option
@with_admin
def retry(invocation: Invocation, admin: Admin, topic: TopicName, operation_id: str, wait: bool) -> None:
    """Retry a failed or aborted operation."""
    started = admin.retry_operation(topic, operation_id, wait=wait)
    if started is not None:
        invocation.output.document(started)
    else:
        invocation.output.done(f"Retried {operation_id}", topic=str(topic), operationId=operation_id)
