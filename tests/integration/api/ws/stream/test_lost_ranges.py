"""Reassigning thousands of key ranges at once."""

from types import SimpleNamespace
from typing import Any

import pytest

from scalable.api.sessions.stream.acks import OwnershipVerifier
from scalable.api.sessions.stream.dispatcher import Dispatcher
from scalable.api.sessions.stream.session import StreamSession
from scalable.api.ws.sessions import ConsumeSocket
from scalable.domain.access import Subject
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.node.runtime import node
from scalable.wire.frames import Attach

MANY = 2_000


async def test_mass_reassignment_does_not_overflow_send_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    async def owned(*_: object) -> dict[KeyRange, Any]:
        return {}

    monkeypatch.setattr(node.coalesced, "owned", owned)
    socket = ConsumeSocket()
    session: Any = StreamSession(socket, Subject("t"), TopicName.resolve("orders"), "s")
    session.subscription = SimpleNamespace(subscription_id=1, incarnation=1, replicated=False)
    session._ownership = OwnershipVerifier(session.subscription, "a", "")
    dispatcher = session.dispatcher = Dispatcher(
        TopicName.resolve("orders"),
        session._ownership,
        sink=socket,
        on_error=session._detach_with_error,
    )
    for hash16 in range(MANY):
        dispatcher.attach(Attach(segment_id=0, hashes=(hash16, hash16), generation=1, permits=0))
    dropping = session.spawn(session._follow_assignment())
    frames: list[Any] = [await socket.send_queue.take() for _ in range(2 * MANY)]
    await dropping
    assert (len(frames), socket.send_queue.close_request, dispatcher.readers) == (2 * MANY, None, {})
    assert [text.count('"type":"detached"') for text in frames] == [0, 1] * MANY
