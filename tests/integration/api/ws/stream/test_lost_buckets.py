"""Reassigning thousands of entry buckets at once."""

from types import SimpleNamespace
from typing import Any

import pytest

from scalable.api.ws.stream.consumer import ConsumeSocket
from scalable.domain.subscriptions.assignment import BucketKey
from scalable.node.runtime import node

MANY = 2_000


async def test_mass_reassignment_does_not_overflow_send_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    async def owned(_: object) -> dict[BucketKey, Any]:
        return {}

    monkeypatch.setattr(node.coalesced, "owned", owned)
    session: Any = ConsumeSocket()
    session.subscription = SimpleNamespace(subscription_id=1, incarnation=1)
    session._context = SimpleNamespace(consumer="a")
    for bucket in range(MANY):
        key = BucketKey(0, bucket)
        session._readers[key] = SimpleNamespace(key=key, generation=1, task=None)
        session._reader_counts[0] += 1
    dropping = session.spawn(session._drop_lost_segments())
    frames = [await session.send_queue.take() for _ in range(2 * MANY)]
    await dropping
    assert (len(frames), session.send_queue.close_request, session._readers) == (2 * MANY, None, {})
    assert [text.count('"type":"detached"') for text in frames] == [0, 1] * MANY
