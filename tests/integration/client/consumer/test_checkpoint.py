"""The checkpoint consumer against a real node and worker."""

import asyncio
import signal
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import replace

import pytest

from launch.processes.process import ManagedProcess
from scalable.client import Admin, AsyncCheckpointConsumer, CheckpointConsumer
from scalable.client.consumer.options import InitialPosition
from scalable.domain.errors import CheckpointSuperseded, InvalidParameter, TopicDeleted
from scalable.domain.keyspace import FULL_RANGE
from scalable.domain.names import SegmentName, TopicName
from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.domain.subscriptions.resumption import Skipped
from tests.support.client.proxy import TcpProxy, crashing
from tests.support.client.streams import fill
from tests.support.leaders import make_leader
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.waiting import eventually
from tests.support.ws.peers import run_sync


def member(
    node: LiveNode, topic: str, name: str, start: InitialPosition = "earliest"
) -> AsyncCheckpointConsumer:
    return AsyncCheckpointConsumer(
        node.url, topic, node.admin_token, group="group", name=name, initial_position=start
    )


async def values(consumer: AsyncCheckpointConsumer, count: int) -> list[int]:
    return [int((await consumer.receive(timeout_seconds=60)).value) for _ in range(count)]


@pytest.mark.core
async def test_checkpoint_survives_split(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess
) -> None:
    await fill(live_node, topic, 0, 20)
    async with member(live_node, topic, "a") as consumer:
        assert await values(consumer, 12) == list(range(12))
        saved = consumer.checkpoint()
        assert (await consumer.commit(saved)).positions == {0: 12}
        await asyncio.to_thread(admin.split, topic, 0)
        await fill(live_node, topic, 20, 40)
        assert sorted(await values(consumer, 28)) == list(range(12, 40))
        await consumer.restore(saved)
        assert sorted(await values(consumer, 28)) == list(range(12, 40))
    async with member(live_node, topic, "b") as consumer:
        await consumer.restore(saved)
        assert sorted(await values(consumer, 28)) == list(range(12, 40))


@pytest.mark.nightly
async def test_checkpoint_forgets_segments_that_were_pruned_long_ago(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("scalable.client.consumer.stream.checkpoint.MAX_PRUNED_ENTRIES", 1)
    async with member(live_node, topic, "a") as consumer:
        for segment_id in 0, 1:
            await fill(live_node, topic, 0, 40)
            await asyncio.to_thread(admin.split, topic, segment_id)
        await fill(live_node, topic, 0, 40)
        await values(consumer, 120)
        for segment_id, hashes in enumerate([FULL_RANGE, FULL_RANGE.midpoint_split()[0]]):
            pruned = SegmentName(TopicName.parse(topic), hashes, segment_id)
            with Admin(live_node.url, live_node.system_token) as system:
                await asyncio.to_thread(system.delete_segment, pruned, force=True)
        await consumer.commit(consumer.checkpoint())
        assert consumer.checkpoint().positions.keys() == {1, 2, 3, 4}
        await consumer.restore(consumer.checkpoint())
        assert not consumer.skipped


async def test_restore_discards_prefetched_messages(live_node: LiveNode, topic: str) -> None:
    await fill(live_node, topic, 0, 300)
    async with member(live_node, topic, "a") as consumer:
        assert await values(consumer, 5) == list(range(5))
        saved = consumer.checkpoint()
        assert await values(consumer, 100) == list(range(5, 105))
        for _ in range(3):
            assert (await consumer.restore(saved)).positions == {0: 5}
            assert await values(consumer, 20) == list(range(5, 25))
            assert consumer.checkpoint().positions == {0: 25}


async def test_checkpoint_from_before_restore_cannot_be_committed(live_node: LiveNode, topic: str) -> None:
    await fill(live_node, topic, 0, 10)
    async with member(live_node, topic, "a") as consumer:
        await values(consumer, 4)
        early = consumer.checkpoint()
        await values(consumer, 4)
        late = consumer.checkpoint()
        restored = await consumer.restore(early)
        with pytest.raises(CheckpointSuperseded):
            await consumer.commit(late)
        assert (await consumer.commit(restored)).positions == {0: 4}
        assert await values(consumer, 6) == list(range(4, 10))


async def test_rejected_checkpoint_does_not_affect_session(live_node: LiveNode, topic: str) -> None:
    await fill(live_node, topic, 0, 10)
    async with member(live_node, topic, "a") as consumer:
        await values(consumer, 4)
        current = consumer.checkpoint()
        for positions in ({0: 11}, {7: 0}):
            for move in (consumer.commit, consumer.restore):
                with pytest.raises(InvalidParameter):
                    await move(replace(current, positions=positions))
        with pytest.raises(InvalidParameter):
            await consumer.restore(Checkpoint(current.incarnation + 1, {0: 1}))
        assert await values(consumer, 6) == list(range(4, 10))
        assert (await consumer.commit(consumer.checkpoint())).positions == {0: 10}


async def commit_four_of_seven(consumer: AsyncCheckpointConsumer) -> None:
    await values(consumer, 4)
    await consumer.commit(consumer.checkpoint())
    await values(consumer, 3)


async def test_successor_resumes_from_committed_checkpoint(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    admin.set_session_grace(topic, 0.1)
    await fill(live_node, topic, 0, 10)
    async with crashing(
        live_node.url, lambda url: AsyncCheckpointConsumer(url, topic, live_node.admin_token, group="group")
    ) as lost:
        await commit_four_of_seven(lost)
    async with member(live_node, topic, "heir") as successor:
        assert await values(successor, 6) == list(range(4, 10))


@asynccontextmanager
async def closed_in_finally(consumer: AsyncCheckpointConsumer) -> AsyncIterator[None]:
    await consumer.start()
    try:
        yield
    finally:
        await consumer.close()


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("block", ["with", "finally"])
@pytest.mark.parametrize("error", [None, asyncio.CancelledError])
async def test_only_a_clean_exit_hands_over_uncommitted_progress(
    live_node: LiveNode, topic: str, block: str, error: type[BaseException] | None
) -> None:
    await fill(live_node, topic, 0, 10)
    first = member(live_node, topic, "first")
    async with AsyncExitStack() as stack:
        with suppress(asyncio.CancelledError):
            async with first if block == "with" else closed_in_finally(first):
                await commit_four_of_seven(first)
                successor = await stack.enter_async_context(member(live_node, topic, "heir"))
                if error is not None:
                    raise error
        assert await values(successor, 1) == [7 if error is None else 4]


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("receiver", ["finishes", "fails", "is another thread"])
def test_blocking_close_hands_over_no_unfinished_message(
    live_node: LiveNode, admin: Admin, topic: str, receiver: str
) -> None:
    admin.publish_messages(topic, [{"key": "k", "value": value} for value in "01"])
    first = CheckpointConsumer(live_node.url, topic, live_node.admin_token, group="group", name="first")
    with CheckpointConsumer(live_node.url, topic, live_node.admin_token, group="group", name="heir") as heir:
        with suppress(KeyError), closing(first), ThreadPoolExecutor() as pool:
            if receiver == "is another thread":
                pool.submit(first.receive, 60).result()
            else:
                first.receive(60)
            if receiver == "fails":
                raise KeyError
        assert heir.receive(60).value == (b"1" if receiver == "finishes" else b"0")


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(("receiver", "resumes_at"), [("cancelled", 6), ("committed", 7), ("returned", 7)])
async def test_closing_from_another_task_skips_no_unfinished_message(
    live_node: LiveNode, topic: str, receiver: str, resumes_at: int
) -> None:
    async def work() -> None:
        await commit_four_of_seven(first)
        if receiver == "committed":
            await first.commit(first.checkpoint())
        if receiver != "returned":
            raise asyncio.CancelledError

    await fill(live_node, topic, 0, 10)
    async with member(live_node, topic, "first") as first, member(live_node, topic, "heir") as successor:
        await asyncio.wait([asyncio.create_task(work())])
        await first.close()
        assert await values(successor, 1) == [resumes_at]


async def test_segment_pruned_while_reading_is_reported_as_skipped(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess
) -> None:
    await fill(live_node, topic, 0, 20)
    async with AsyncCheckpointConsumer(
        live_node.url, topic, live_node.admin_token, group="group", fail_on_data_loss=False
    ) as consumer:
        assert await values(consumer, 12) == list(range(12))
        await asyncio.to_thread(admin.split, topic, 0)
        pruned = SegmentName(TopicName.parse(topic), FULL_RANGE, 0)
        with Admin(live_node.url, live_node.system_token) as system:
            await asyncio.to_thread(system.delete_segment, pruned, force=True)
        await eventually(lambda: consumer.skipped)
        assert consumer.skipped == [Skipped(0, (1, 2))]
        await fill(live_node, topic, 20, 30)
        assert sorted(await values(consumer, 10)) == list(range(20, 30))
        await consumer.commit(consumer.checkpoint())
        assert consumer.skipped == [Skipped(0, (1, 2))]


async def test_topic_deletion_stops_consumer(live_node: LiveNode, admin: Admin, topic: str) -> None:
    await fill(live_node, topic, 0, 2)
    async with member(live_node, topic, "a") as consumer:
        await values(consumer, 2)
        await asyncio.to_thread(admin.delete_topic, topic, force=True)
        with pytest.raises(TopicDeleted):
            await consumer.receive(timeout_seconds=60)
        with pytest.raises(TopicDeleted):
            await consumer.commit(consumer.checkpoint())


@pytest.mark.nightly
@pytest.mark.parametrize("old_leader_dies", [False, True])
async def test_finished_segment_stays_finished_after_leader_failover(
    processes: ProcessFactory, admin: Admin, topic: str, worker: ManagedProcess, old_leader_dies: bool
) -> None:
    quick = {"SCALABLE_NODE_TIMEOUT_SECONDS": "2", "SCALABLE_NODE_HEARTBEAT_SECONDS": "0.5"}
    first, second = processes.node(**quick), processes.node(**quick)
    await run_sync(make_leader, first.url, topic)
    await fill(first, topic, 0, 10)
    consumer = AsyncCheckpointConsumer(
        [first.url, second.url], topic, first.admin_token, group="group", name="a"
    )
    async with consumer:
        await asyncio.to_thread(admin.split, topic, 0)
        await fill(second, topic, 10, 20)
        assert sorted(await values(consumer, 20)) == list(range(20))
        saved = consumer.checkpoint()
        if old_leader_dies:
            first.process.send_signal(signal.SIGKILL)
        await fill(second, topic, 20, 30)
        assert sorted(await values(consumer, 10)) == list(range(20, 30)), "no duplicates"
        assert sum((await consumer.commit(saved)).positions.values()) == 20


async def test_expired_member_resumes_from_its_own_position(processes: ProcessFactory) -> None:
    topic = "topic://public/default/given-up"
    async with TcpProxy() as proxy:
        node = await asyncio.to_thread(
            lambda: processes.node(SCALABLE_NODE_URL=proxy.url, SCALABLE_SESSION_GRACE_SECONDS="0.5")
        )
        proxy.target_url = node.url
        with Admin(node.url, node.admin_token) as admin:
            await asyncio.to_thread(admin.create_topic, topic)
            await fill(node, topic, 0, 10)
            async with AsyncCheckpointConsumer(
                proxy.url, topic, node.admin_token, group="group", name="a"
            ) as consumer:
                assert await values(consumer, 7) == list(range(7))
                proxy.pause_responses()
                proxy.cut()
                await eventually(lambda: not admin.get_assignments(topic, "group")["consumers"])
                proxy.resume_responses()
                assert await values(consumer, 3) == [7, 8, 9]
                assert consumer.checkpoint().positions == {0: 10}


@pytest.mark.nightly
async def test_segment_end_is_reported_again_after_reconnect(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess
) -> None:
    """Only the controller session is lost; the consume socket bypasses the proxy."""
    await fill(live_node, topic, 0, 5)
    async with (
        TcpProxy(live_node.url) as proxy,
        AsyncCheckpointConsumer(proxy.url, topic, live_node.admin_token, group="group", name="a") as consumer,
    ):
        assert await values(consumer, 5) == list(range(5))
        await asyncio.to_thread(admin.split, topic, 0)
        await fill(live_node, topic, 5, 10)
        proxy.drop_requests()
        following = asyncio.create_task(values(consumer, 5))
        async with asyncio.timeout(60):
            await proxy.lost.wait()
        proxy.cut()
        assert sorted(await following) == list(range(5, 10))
