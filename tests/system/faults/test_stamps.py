"""Two nodes append to different segments of a topic, whose entry ids must still follow the commit order."""

import asyncio
import itertools
from contextlib import AsyncExitStack

from scalable.domain.keyspace import key_hash, segment_hash
from scalable.services.messages import commit_order
from scalable.services.topics.lifecycle import TopicRecord
from scalable.wire.frames import Publish, Receipt, Welcome
from scalable.wire.records.batch import Record, encode_batch
from tests.support.processes import ProcessFactory
from tests.support.services.aged_topics import split
from tests.support.services.commit_order import CommitOrderLog, set_clock_back
from tests.support.storage import keys_within
from tests.support.topology import append, make_topic, read_layout
from tests.support.ws.peers import Peer, run_sync, socket

STAGE_MESSAGES = 40


async def produce(peer: Peer, topic: TopicRecord, key: str, sent: list[str], stop: asyncio.Event) -> None:
    segment_id = None
    while not stop.is_set():
        if segment_id is None:
            active, point = (await run_sync(read_layout, topic)).active, segment_hash(key_hash(key))
            segment_id = next(each.segment_id for each in active if each.hash_range.contains(point))
        value = f"{key} {len(sent)}"
        batch = encode_batch([Record(key, value.encode(), len(sent))], published_at_ms=0)
        await peer.send(Publish(0, segment_id, True, batch))
        if isinstance(await peer.receive(), Receipt):
            sent.append(value)
        else:
            segment_id = None


async def test_ids_ascend_while_timestamps_start_and_the_clock_is_set_back(processes: ProcessFactory) -> None:
    nodes = [await asyncio.to_thread(processes.node) for _ in range(2)]
    topic = await run_sync(make_topic, "stamped", segments=5)
    keys = [keys_within(topic.layout.get(segment_id).hash_range, 1)[0] for segment_id in range(4)]
    sent: dict[str, list[str]] = {key: [] for key in [*keys, "direct"]}
    log, stop = CommitOrderLog(topic), asyncio.Event()

    async def run_stage(*, reads: bool = True) -> None:
        goal = min(len(sent[key]) for key in keys) + STAGE_MESSAGES
        while min(len(sent[key]) for key in keys) < goal:
            sent["direct"].append(f"direct {len(sent['direct'])}")
            await run_sync(append, topic, 4, sent["direct"][-1])
            if reads:
                await run_sync(log.catch_up, max_messages=1_000)

    async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        for key, node in zip(keys, itertools.cycle(nodes)):
            peer = await stack.enter_async_context(socket(node, f"produce/{topic.name.path}", producer=key))
            await peer.expect(Welcome)
            tasks.create_task(produce(peer, topic, key, sent[key], stop))
        await run_stage(reads=False)
        await run_sync(commit_order.start_commit_timestamps, name=topic.name)
        earlier = len(await run_sync(log.catch_up, max_messages=1_000))
        await run_stage()
        await run_sync(split, topic, 0)
        await run_stage()
        await run_sync(set_clock_back, topic)
        await run_stage()
        stop.set()

    values = await run_sync(log.catch_up)
    assert {key: [value for value in values if value.split()[0] == key] for key in sent} == sent
    assert len({each.timestamp_us for each in log.ids[earlier:]}) == len(values) - earlier
