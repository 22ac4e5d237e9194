"""The transaction commands. Any node can end any transaction, so each one acts as the only coordinator."""

import secrets
from typing import Any
from uuid import UUID

from scalable.api.binary.connection import Connection
from scalable.api.binary.handlers import handles
from scalable.api.binary.names import transaction_id
from scalable.node.runtime import node
from scalable.pulsar.protocol import commands
from scalable.services import transactions

COORDINATOR = 0
"""The high half of a transaction's id names its coordinator."""


@handles(commands.WatchTcAssignments)
def watch_coordinators(connection: Connection, command: commands.WatchTcAssignments) -> None:
    coordinator = commands.TcAssignment(tc_id=COORDINATOR)
    if node.binary_urls.plain:
        coordinator.broker_service_url = node.binary_urls.plain
    if node.binary_urls.tls:
        coordinator.broker_service_url_tls = node.binary_urls.tls

    snapshot = commands.TcAssignmentsSnapshot(parallelism=1, assignments=[coordinator])
    connection.send(commands.WatchTcAssignmentsUpdate(watch_id=command.watch_id, snapshot=snapshot))


@handles(commands.WatchTcAssignmentsClose)
def close_watch(connection: Connection, command: commands.WatchTcAssignmentsClose) -> None:
    """Do nothing, because the snapshot never changes."""


@handles(commands.TcClientConnect)
def connect(connection: Connection, command: commands.TcClientConnect) -> None:
    connection.send(commands.TcClientConnectResponse(request_id=command.request_id))


@handles(commands.NewTxn)
async def begin(connection: Connection, command: commands.NewTxn) -> None:
    low_bits = secrets.randbits(63)
    await node.call(
        transactions.begin,
        subject=connection.subject,
        timeout_seconds=command.txn_ttl_millis / 1_000 or None,
        transaction_id=UUID(int=COORDINATOR << 64 | low_bits),
    )

    connection.send(
        commands.NewTxnResponse(
            request_id=command.request_id, txnid_least_bits=low_bits, txnid_most_bits=COORDINATOR
        )
    )


@handles(commands.AddPartitionToTxn)
def add_partition(connection: Connection, command: commands.AddPartitionToTxn) -> None:
    """Only confirm. A write registers its segment itself."""
    connection.send(commands.AddPartitionToTxnResponse(**_echo(command)))


@handles(commands.AddSubscriptionToTxn)
def add_subscription(connection: Connection, command: commands.AddSubscriptionToTxn) -> None:
    """Only confirm. A reservation registers its cursor itself."""
    connection.send(commands.AddSubscriptionToTxnResponse(**_echo(command)))


@handles(commands.EndTxn)
async def end(connection: Connection, command: commands.EndTxn) -> None:
    decide = transactions.abort if command.abort else transactions.commit
    await node.call(decide, subject=connection.subject, transaction_id=transaction_id(command))
    connection.send(commands.EndTxnResponse(**_echo(command)))


def _echo(
    command: commands.AddPartitionToTxn | commands.AddSubscriptionToTxn | commands.EndTxn,
) -> dict[str, Any]:
    return {name: getattr(command, name) for name in ("request_id", "txnid_least_bits", "txnid_most_bits")}
