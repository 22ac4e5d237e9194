"""The transactions socket on a real node."""

from scalable.wire.frames import BeginTransaction, EndTransaction, ErrorFrame, TransactionStatus
from tests.support.ws.peers import socket
from tools.sandbox import LiveNode


async def test_transaction_outlives_its_socket(live_node: LiveNode) -> None:
    async with socket(live_node, "transactions") as peer:
        await peer.send(BeginTransaction(request_id=1, timeout_seconds=600))
        begun = await peer.wait_for(TransactionStatus)
    assert (begun.request_id, begun.state, begun.timeout_seconds) == (1, "OPEN", 600)

    async with socket(live_node, "transactions") as peer:
        for _ in range(2):
            await peer.send(EndTransaction(request_id=2, transaction_id=begun.transaction_id, commit=True))
            assert (await peer.wait_for(TransactionStatus)).state == "COMMITTED"
            await peer.send(EndTransaction(request_id=3, transaction_id=begun.transaction_id, commit=False))
            error = await peer.expect(ErrorFrame)
            assert (error.request_id, error.code) == (3, "transaction_committed")
