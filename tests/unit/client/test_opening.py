"""Many clients of one process connect to the same node."""

import asyncio

import pytest

from scalable.client import connection, nodes
from scalable.wire.frames import PROTOCOL_VERSION, Hello


async def test_waiting_clients_share_the_timeout_of_a_silent_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nodes, "OPEN_TIMEOUT_SECONDS", 0.2)
    monkeypatch.setattr(connection, "silent_nodes", nodes.SilentNodes())
    accepted: list[asyncio.StreamWriter] = []
    async with await asyncio.start_server(lambda _, writer: accepted.append(writer), "127.0.0.1") as server:
        address = nodes.ServiceAddress(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", "token")
        hello = Hello(protocol=PROTOCOL_VERSION)
        attempts = [connection.open_connection(address, "produce", None, hello=hello) for _ in range(50)]
        errors = await asyncio.gather(*attempts, return_exceptions=True)
        for writer in accepted:
            writer.close()
    assert len(accepted) <= connection.MAX_OPENING_SOCKETS
    assert all(isinstance(each, connection.FAILOVER_ERRORS) for each in errors)
