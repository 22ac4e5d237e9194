"""A transaction client in virtual time, against nodes that are slow or silent."""

import asyncio
from uuid import uuid4

import pytest

from scalable.client import AsyncTransactionClient
from scalable.client.transactions import client as transaction_client
from scalable.client.transactions.client import RESPONSE_TIMEOUT_SECONDS
from scalable.wire.frames import BeginTransaction, TransactionStatus
from tests.support.simulation.clock import VirtualLoop

CONCURRENCY = 8


class SlowNode:
    """Answers one request after another."""

    def __init__(self, request_seconds: float) -> None:
        self._request_seconds = request_seconds
        self._requests: asyncio.Queue[BeginTransaction] = asyncio.Queue()

    async def send(self, frame: BeginTransaction) -> None:
        self._requests.put_nowait(frame)

    async def receive(self) -> TransactionStatus:
        request = await self._requests.get()
        await asyncio.sleep(self._request_seconds)
        return TransactionStatus(
            request_id=request.request_id, transaction_id=str(uuid4()), state="OPEN", timeout_seconds=60
        )

    async def close(self) -> None:
        pass


@pytest.mark.parametrize(
    ("request_seconds", "is_given_up"),
    [(RESPONSE_TIMEOUT_SECONDS / 4, False), (RESPONSE_TIMEOUT_SECONDS * 2, True)],
)
def test_node_is_given_up_only_if_it_answers_nothing(
    monkeypatch: pytest.MonkeyPatch, request_seconds: float, is_given_up: bool
) -> None:
    unused_nodes = [SlowNode(request_seconds), SlowNode(0)]

    async def connect(*_: object, **__: object) -> SlowNode:
        return unused_nodes.pop(0)

    async def begin_all() -> None:
        async with AsyncTransactionClient("http://127.0.0.1", "token") as client:
            await asyncio.gather(*(client.begin() for _ in range(CONCURRENCY)))

    monkeypatch.setattr(transaction_client, "open_connection", connect)
    loop = VirtualLoop()
    try:
        loop.run_until_complete(begin_all())
    finally:
        loop.shut_down()
    assert len(unused_nodes) == (0 if is_given_up else 1)
