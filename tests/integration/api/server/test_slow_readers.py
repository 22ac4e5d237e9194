"""The node releases the connection and buffers of a client that stops reading."""

import asyncio
import socket

import pytest

from scalable.domain.names import TopicName
from scalable.services.access import tokens
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.rest.slow_requests import client_addresses
from tests.support.waiting import eventually
from tests.support.ws.peers import run_sync
from tests.support.ws.raw_peer import SEGMENTS_THAT_FILL_A_SOCKET, accepted
from tests.support.ws.topic_watcher import ACTOR, create, split

NAME = TopicName("public", "default", "unread")


def watch(node: LiveNode, token: str) -> socket.socket:
    """Open a watch without reading its snapshot."""
    return accepted(node, f"lookup/{NAME.path}", token=token, receive_bytes=4_096)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("reason", ["too slow", "evicted"])
async def test_slow_reader_is_disconnected(processes: ProcessFactory, reason: str) -> None:
    """An evicted client is disconnected without waiting for the send timeout."""
    node = processes.node(SCALABLE_SOCKET_SEND_SECONDS="1" if reason == "too slow" else "300")
    await run_sync(create, NAME, segments=SEGMENTS_THAT_FILL_A_SOCKET)
    issued = await run_sync(tokens.issue_token, role="admin", actor=ACTOR)
    with await asyncio.to_thread(watch, node, issued.token) as sock:

        async def is_buffer_full() -> bool:
            before = sock.recv(65_536, socket.MSG_PEEK)
            await asyncio.sleep(0.5)
            return len(before) > 0 and sock.recv(65_536, socket.MSG_PEEK) == before

        async def is_disconnected() -> bool:
            return sock.getsockname() not in await asyncio.to_thread(client_addresses, node)

        await eventually(is_buffer_full)
        assert not await is_disconnected()
        if reason == "too slow":
            await run_sync(split, NAME, 0)
        else:
            await run_sync(tokens.revoke_token, token_id=issued.token_id, actor=ACTOR)
        await eventually(is_disconnected)
