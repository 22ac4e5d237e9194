"""Producers share a connection, but not their fate."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from scalable.api.sessions.producer import MAX_QUEUED_BYTES
from scalable.client import Admin, AsyncProducer
from scalable.client.producer import connections
from scalable.domain.errors import Forbidden, QuotaExceeded, TopicDeleted, TopicNotFound
from tests.support.client.proxy import TcpProxy
from tests.support.client.topic_reader import stored_records
from tests.support.processes import LiveNode
from tests.support.topology import make_topic
from tests.support.waiting import eventually
from tests.support.ws.locks import locked_log
from tests.support.ws.peers import run_sync

MIB = 1024 * 1024


def connected(admin: Admin, topic: str) -> list[str]:
    return [each["producerName"] for each in admin.get_stats(topic)["connectedProducers"]]


@pytest.mark.nightly
async def test_failure_of_one_producer_does_not_disturb_the_others(live_node: LiveNode, admin: Admin) -> None:
    topics = {name: f"public/default/{name}" for name in ("healthy", "revoked", "full", "deleted")}
    for topic in topics.values():
        admin.create_topic(topic)
        admin.grant_on_topic(topic, "app", ["produce"])
    admin.create_topic("readable")
    admin.grant_on_topic("readable", "app", ["consume"])
    admin.set_quota(topics["full"], storage_bytes=1)
    token = admin.mint_token("app")["token"]
    async with (
        TcpProxy(live_node.url) as proxy,
        AsyncProducer(proxy.url, "healthy", token, name="a") as healthy,
    ):
        revoked, full, deleted = (AsyncProducer(proxy.url, name, token) for name in list(topics)[1:])
        for producer in (revoked, full, deleted):
            await producer.start()
            await producer.send("k", "first")
        with pytest.raises(Forbidden):
            await AsyncProducer(proxy.url, "readable", token).start()
        async with AsyncProducer(proxy.url, "healthy", token, name="b") as closed:
            await closed.send("k", "closed")
            assert connected(admin, "healthy") == ["a", "b"]
        await eventually(lambda: connected(admin, "healthy") == ["a"])
        admin.revoke_on_topic("revoked", "app")
        admin.delete_topic("deleted", force=True)
        await eventually(lambda: revoked.stopped and deleted.stopped)
        with pytest.raises(Forbidden):
            await revoked.close()
        with pytest.raises((TopicDeleted, Forbidden)):  # The deletion also removes the grant.
            await deleted.close()
        with pytest.raises(QuotaExceeded):
            await send_forever(full)
        await full.close()
        assert (await healthy.send("k", "still there")).offset == 1
        assert proxy.connections == 1


async def send_forever(producer: AsyncProducer) -> None:
    async with asyncio.timeout(120):
        while True:
            await producer.send("k", "more")


@pytest.mark.nightly
@pytest.mark.slow
async def test_stalled_producer_does_not_stall_the_others(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    """It has more to send than the node buffers for one producer."""
    url, token, locked = live_node.url, live_node.admin_token, await run_sync(make_topic, segments=1)
    sent_bytes = 0

    class CountingProxy(TcpProxy):
        def on_data(self, data: bytes, *, from_node: bool) -> None:
            nonlocal sent_bytes
            sent_bytes += 0 if from_node else len(data)

    async with (
        CountingProxy(url) as proxy,
        AsyncProducer(proxy.url, topic, token) as healthy,
        AsyncProducer(
            proxy.url, locked.name, token, max_pending_bytes=64 * MIB, send_timeout_seconds=None
        ) as stalled,
    ):
        async with locked_log(locked):
            ids = await stalled.submit_batch([("k", bytes(MIB))] * 36)
            await eventually(lambda: sent_bytes > MAX_QUEUED_BYTES)
            await healthy.send("k", "not behind")
            assert not ids.done()
        assert [each.offset for each in await ids] == list(range(36))
        assert proxy.connections == 1


@pytest.mark.nightly
async def test_connection_is_shared_only_within_its_token_and_limit(
    live_node: LiveNode, admin: Admin, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "MAX_PRODUCERS", 3)
    tokens = [live_node.admin_token]
    async with TcpProxy(live_node.url) as proxy, AsyncExitStack() as stack:

        def create(name: str = topic) -> AsyncProducer:
            return AsyncProducer(proxy.url, name, lambda: tokens[-1])

        producers = [await stack.enter_async_context(create()) for _ in range(4)]
        with pytest.raises(TopicNotFound):
            await create("missing").start()
        assert proxy.connections == 2
        tokens.append(admin.mint_token("stranger")["token"])
        with pytest.raises(Forbidden):
            await create().start()
        tokens.pop()
        proxy.pause_responses()
        sent = [await each.submit("k", str(number)) for number, each in enumerate(producers)]
        await eventually(lambda: len(stored_records(admin, topic)) == len(producers))
        proxy.cut()
        proxy.resume_responses()
        assert all(each.duplicate for each in await asyncio.gather(*sent))
    assert len(stored_records(admin, topic)) == len(producers)
