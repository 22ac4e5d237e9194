"""A checkpoint consumer reads everything after its checkpoint exactly once, or raises an error."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest
from django.db import transaction

from scalable.client import AsyncCheckpointConsumer, CheckpointDataLoss, CheckpointGroupRunning
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.resumption import Skipped
from scalable.services import retention
from scalable.services.topics.lifecycle import get_topic
from tests.support.client.proxy import crashing
from tests.support.client.streams import fill
from tests.support.services.aged_topics import split
from tests.support.waiting import eventually
from tests.support.ws.peers import run_sync


def member(node, topic, **options):
    return AsyncCheckpointConsumer(node.url, topic, node.admin_token, group="group", **options)


async def values(consumer, count):
    return [int((await consumer.receive(timeout_seconds=60)).value) for _ in range(count)]


async def checkpoint_after(node, topic, count):
    """Store 10 messages, and let the group read some of them without a commit."""
    await fill(node, topic, 0, 10)
    async with member(node, topic) as consumer:
        await values(consumer, count)
        return consumer.checkpoint()


@pytest.mark.nightly
async def test_successor_starts_at_its_checkpoint_while_its_predecessor_is_a_member(live_node, admin, topic):
    admin.set_session_grace(topic, 4)
    await fill(live_node, topic, 0, 10)
    async with crashing(
        live_node.url, lambda url: AsyncCheckpointConsumer(url, topic, live_node.admin_token, group="group")
    ) as lost:
        await values(lost, 6)
        saved = lost.checkpoint()
    await eventually(lambda: not admin.get_assignments(topic, "group")["consumers"][0]["connected"])

    async with member(live_node, topic, initial_position=saved) as successor:
        assert await values(successor, 4) == [6, 7, 8, 9]


async def test_running_group_accepts_only_the_checkpoint_that_it_started_from(live_node, topic):
    saved = replace(await checkpoint_after(live_node, topic, 10), positions={0: 6})
    async with member(live_node, topic, initial_position=saved) as first:
        assert await values(first, 2) == [6, 7]
        await first.commit(first.checkpoint())

        with pytest.raises(CheckpointGroupRunning):
            await member(live_node, topic, initial_position=replace(saved, positions={0: 2})).start()
        async with member(live_node, topic, initial_position=saved):
            assert await values(first, 2) == [8, 9]


@pytest.mark.nightly
async def test_members_that_start_together_share_one_restore(live_node, topic):
    saved = await checkpoint_after(live_node, topic, 6)
    members = [member(live_node, topic, initial_position=saved) for _ in range(4)]

    async with AsyncExitStack() as stack:
        await asyncio.gather(*map(stack.enter_async_context, members))

        assert len({consumer.checkpoint().restored for consumer in members}) == 1
        (owner,) = [consumer for consumer in members if not consumer.standby]
        assert await values(owner, 4) == [6, 7, 8, 9]


def trim(topic, end):
    record = get_topic(name=TopicName.parse(topic))
    retention.delete_batches(record.incarnation, {0: ((0, end),)})


async def trim_all_and_refill(node, topic):
    await run_sync(transaction.atomic(lambda: trim(topic, 10)))
    await fill(node, topic, 10, 12)


async def test_start_or_restore_before_deleted_messages_fails_every_time(live_node, topic):
    saved = await checkpoint_after(live_node, topic, 4)
    await trim_all_and_refill(live_node, topic)

    for _ in range(2):
        with pytest.raises(CheckpointDataLoss):
            await member(live_node, topic, initial_position=saved).start()

    async with member(live_node, topic, initial_position=saved, fail_on_data_loss=False) as tolerant:
        assert await values(tolerant, 2) == [10, 11]
        assert tolerant.skipped == [Skipped(0, (0,))]
        with pytest.raises(CheckpointDataLoss):
            await member(live_node, topic, initial_position=saved).start()
        await tolerant.commit(tolerant.checkpoint())

    async with member(live_node, topic) as consumer:
        with pytest.raises(CheckpointDataLoss):
            await consumer.restore(saved)


@pytest.mark.nightly
async def test_failed_start_does_not_hide_the_loss_from_a_start_without_a_checkpoint(live_node, topic):
    saved = await checkpoint_after(live_node, topic, 4)
    await trim_all_and_refill(live_node, topic)

    for options in ({"initial_position": saved}, {}, {}):
        with pytest.raises(CheckpointDataLoss):
            await member(live_node, topic, **options).start()

    async with member(live_node, topic, fail_on_data_loss=False) as tolerant:
        assert (await values(tolerant, 1), tolerant.skipped) == ([10], [Skipped(0, (0,))])
        await tolerant.commit(tolerant.checkpoint())
    async with member(live_node, topic) as consumer:
        assert await values(consumer, 1) == [11]


async def test_group_does_not_pass_messages_that_were_deleted_after_its_commit(live_node, topic):
    await checkpoint_after(live_node, topic, 4)
    await trim_all_and_refill(live_node, topic)

    for _ in range(2):
        consumer = member(live_node, topic)
        with pytest.raises(CheckpointDataLoss):  # noqa: PT012
            await consumer.start()
            await values(consumer, 1)
        await consumer.close()


async def test_group_learns_of_a_segment_that_was_pruned_while_it_had_no_members(live_node, topic):
    def prune():
        record = get_topic(name=TopicName.parse(topic))
        split(record, 0)
        retention.prune_segment(incarnation=record.incarnation, segment_id=0, force=True)

    await checkpoint_after(live_node, topic, 4)
    await run_sync(prune)
    await fill(live_node, topic, 10, 11)

    with pytest.raises(CheckpointDataLoss):
        await member(live_node, topic).start()

    async with member(live_node, topic, fail_on_data_loss=False) as tolerant:
        assert (await values(tolerant, 1), tolerant.skipped) == ([10], [Skipped(0, (1, 2))])
        await tolerant.commit(tolerant.checkpoint())
    async with member(live_node, topic) as consumer:
        assert not consumer.skipped
