"""The `transactions` commands."""

from typing import Any, get_args

import click

from scalable.cli.changes import describe_failed_preview, warn_and_confirm
from scalable.cli.invocation import Invocation, fetch_all, with_admin
from scalable.cli.params import DURATION, limit_option, yes_option
from scalable.client import Admin
from scalable.domain.errors import ScalableError
from scalable.domain.transactions import TransactionState
from scalable.wire import rest

COLUMNS = ("transactionId", "owner", "label", "ageMs")
STATE_COLUMNS = {"OPEN": ("blocked",), "ABORTED": ("abortReason",)}

transaction_argument = click.argument("transaction_id")


@click.group()
def transactions() -> None:
    """Begin, inspect and end transactions."""


@transactions.command()
@click.option("--timeout", "timeout_seconds", type=DURATION, help="Abort after this time. Defaults to 60s.")
@click.option("--label", help="A name that helps operators to recognize the transaction.")
@click.option("--epoch", type=click.IntRange(0), help="Commit at most once for this label and number.")
@with_admin
def begin(
    invocation: Invocation,
    admin: Admin,
    /,
    timeout_seconds: float | None,
    label: str | None,
    epoch: int | None,
) -> None:
    """Begin a transaction and show its ID."""
    invocation.output.document(
        admin.begin_transaction(timeout_seconds=timeout_seconds, label=label, epoch=epoch)
    )


@transactions.command()
@transaction_argument
@with_admin
def commit(invocation: Invocation, admin: Admin, /, transaction_id: str) -> None:
    """Make a transaction's messages visible and apply its acknowledgements."""
    invocation.output.document(admin.commit_transaction(transaction_id))


@transactions.command()
@transaction_argument
@yes_option
@with_admin
def abort(invocation: Invocation, admin: Admin, /, transaction_id: str, yes: bool) -> None:
    """Discard a transaction's messages and acknowledgements."""
    if not yes:
        warn_and_confirm(_list_discarded(admin, transaction_id), "Abort the transaction?")
    invocation.output.document(admin.abort_transaction(transaction_id))


def _list_discarded(admin: Admin, transaction_id: str) -> list[str]:
    try:
        transaction = admin.get_transaction(transaction_id)
    except ScalableError as error:
        return describe_failed_preview(error)

    written = [use["topic"] for use in transaction["topics"] if use["writtenSegmentIds"]]
    if transaction["state"] != "OPEN" or not written:
        return []
    return [f"This discards the messages that {transaction['owner']} has written to {', '.join(written)}."]


@transactions.command()
@transaction_argument
@with_admin
def get(invocation: Invocation, admin: Admin, /, transaction_id: str) -> None:
    """Show a transaction's state, topics and blocked subscriptions."""
    invocation.output.document(admin.get_transaction(transaction_id))


@transactions.command("list")
@click.option(
    "--state",
    type=click.Choice(get_args(TransactionState), case_sensitive=False),
    default="OPEN",
    show_default=True,
    help="The state to list.",
)
@limit_option
@with_admin
def list_transactions(
    invocation: Invocation, admin: Admin, /, state: TransactionState, limit: int | None
) -> None:
    """List the oldest open transactions, or the most recently ended ones."""
    records = fetch_all(
        lambda size, offset: admin.list_transactions(state=state, limit=size, offset=offset), limit
    )

    rows = [_row(transaction) for transaction in records]
    columns = (*COLUMNS, *STATE_COLUMNS.get(state, ()))
    invocation.output.rows(rows, columns, empty=f"No {state.lower()} transactions.")


def _row(transaction: rest.TransactionInfo) -> dict[str, Any]:
    blocked = sum(len(topic["blockedSubscriptions"]) for topic in transaction["topics"])
    return {**transaction, "blocked": blocked}
