"""A classic consumer gets as much work per turn on a busy node as a producer does."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from scalable.api.sessions.commit_order import CommitOrderReader
from scalable.domain.commit_order import LogWindow
from scalable.metadata.topics import TopicRecord
from scalable.node.fairness import Caller
from scalable.node.runtime import node
from scalable.services.messages import commit_order, streams
from scalable.storage.types import CommitOrderBatch
from scalable.wire.records.batch import Record, encode_batch
from tests.support.topology import make_topic
from tests.support.waiting import eventually
from tests.support.ws.peers import run_sync


class Client:
    """Counts the batches that it gets in each of the reader's turns."""

    def __init__(self) -> None:
        self.turns = [0]

    async def wait_for_permits(self) -> int:
        return 1_000

    async def deliver(self, batch: CommitOrderBatch) -> bool:
        self.turns[-1] += 1
        return True


@pytest.fixture
async def client(
    transactional_db: None, redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Client]:
    counting = Client()

    async def start_turn(caller: Caller) -> None:
        counting.turns.append(0)

    monkeypatch.setattr(Caller, "wait_for_time_slice", start_turn)
    await node.start()
    yield counting
    await node.stop()


def fill_topic(batches: int, value_bytes: int) -> TopicRecord:
    topic = make_topic(segments=1)
    commit_order.start_commit_timestamps(name=topic.name)
    batch = encode_batch([Record(None, bytes(value_bytes))], published_at_ms=0)
    streams.append(
        name=topic.name, incarnation=topic.incarnation, segment_id=0, batches=[batch] * batches, producer=None
    )
    return topic


@pytest.mark.parametrize(("value_bytes", "turns"), [(10, [65, 35]), (40_000, [2, 2, 2])])
async def test_reader_waits_for_a_time_slice_by_bytes(
    client: Client, value_bytes: int, turns: list[int]
) -> None:
    topic = await run_sync(fill_topic, sum(turns), value_bytes)
    reader = CommitOrderReader(topic.name, topic.incarnation)
    window, _ = await reader.settle(LogWindow())

    reading = asyncio.create_task(reader.run(window, client))
    try:
        await eventually(lambda: sum(client.turns) == sum(turns))
    finally:
        reading.cancel()
        await asyncio.wait([reading])

    assert client.turns == turns
