"""Consumer sessions: reconnects, grace periods, leaving and leader failover."""

import asyncio
import signal

import pytest

from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import subscriptions as subscription_metadata
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.node.leader import SessionState
from scalable.node.runtime import node as this_node
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.topics.lifecycle import TopicRecord
from scalable.wire.frames import (
    PROTOCOL_VERSION,
    Assignment,
    ErrorFrame,
    Hello,
    Leave,
    Register,
    Released,
    Welcome,
    encode,
)
from tests.support.leaders import make_leader
from tests.support.processes import paused
from tests.support.topology import make_topic
from tests.support.waiting import eventually
from tests.support.ws.peers import raw_socket, run_sync, socket
from tests.support.ws.stalled_peer import StalledPeer
from tests.support.ws.stream_members import CONTROL, Member, member, version
from tools.sandbox import LiveNode, ProcessFactory

SHORT_GRACE = {"SCALABLE_SESSION_GRACE_SECONDS": "1.5"}
LONG_GRACE = {"SCALABLE_SESSION_GRACE_SECONDS": "600"}
QUICK_FAILOVER = {"SCALABLE_NODE_HEARTBEAT_SECONDS": "0.2", "SCALABLE_NODE_TIMEOUT_SECONDS": "1.5"}


@pytest.fixture
def topic(processes: ProcessFactory) -> TopicRecord:
    return make_topic("orders", segments=4)


async def share(a: Member, b: Member) -> None:
    """Hand half of the segments over from `a` to `b`."""
    await a.next_assignment()
    releasing = a.releasing
    for segment_id in releasing:
        released = Released(segment_id=segment_id, generation=a.owned[segment_id])
        await a.peer.send(released)
    await a.until_owned(*(set(a.owned) - set(releasing)))
    await b.until_owned(*releasing)


async def assert_no_assignment(to: Member, seconds: float) -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(seconds):
            await to.peer.connection.recv()


async def owners(topic: TopicRecord) -> dict[int, str | None]:
    """Read each segment's owner from the database."""

    def read() -> dict[int, str | None]:
        (subscription,) = subscription_metadata.list_for_topic(topic.incarnation)
        owned = subscription_metadata.ownerships(subscription.subscription_id).owned
        return {key.segment_id: known.owner for key, known in owned.items()}

    return await run_sync(read)


async def test_reconnect_within_grace_keeps_assignment(processes: ProcessFactory, topic: TopicRecord) -> None:
    node = processes.node(**LONG_GRACE)
    async with member(node, "b") as b:
        async with member(node, "a") as a:
            await share(b, a)
            before = a.owned
            a.peer.connection.transport.abort()
        async with member(node, "a") as back:
            assert (back.owned, len(before)) == (before, 2)
            assert version(back.assignment) == version(a.assignment)
        await assert_no_assignment(b, 1)


@pytest.mark.nightly
async def test_only_affected_consumers_receive_assignment(
    processes: ProcessFactory, topic: TopicRecord
) -> None:
    node = processes.node(**LONG_GRACE)
    async with member(node, "a") as a, member(node, "b") as b:
        await share(a, b)
        async with member(node, "c") as c:
            await b.next_assignment()
            segment_id = b.releasing[0]
            await b.peer.send(Released(segment_id=segment_id, generation=b.owned[segment_id]))
            await c.until_owned(segment_id)
            await b.until_owned(*(set(b.owned) - {segment_id}))
            await assert_no_assignment(a, 1)


async def test_disconnect_during_blocked_send_starts_grace(transactional_db: None, redis_url: str) -> None:
    subscription = await run_sync(_group)
    key = subscription.subscription_id, "a"
    await this_node.start()
    try:
        peer = StalledPeer(CONTROL)
        await peer.open(consumer="a")
        await peer.session.send(type="websocket.receive", text=encode(Register()))
        await eventually(lambda: _is(SessionState.CONNECTED, subscription.incarnation, key))
        assert [message["type"] for message in peer.sent] == ["websocket.accept"]
        await peer.session.send(type="websocket.disconnect", code=1006)
        await eventually(lambda: _is(SessionState.GRACE, subscription.incarnation, key))
        await peer.session.ended()
    finally:
        await this_node.stop()


def _group() -> SubscriptionRecord:
    topic = make_topic("orders")
    return subscriptions.create_subscription(name=topic.name, subscription="s", kind=SubscriptionType.STREAM)


async def _is(state: SessionState, incarnation: int, key: tuple[int, str]) -> bool:
    return this_node.leader.state(incarnation, key) is state


async def test_expired_consumer_loses_segments_and_can_rejoin(
    processes: ProcessFactory, topic: TopicRecord
) -> None:
    node = processes.node(**SHORT_GRACE)
    async with member(node, "b") as b:
        async with member(node, "a") as a:
            await share(b, a)
        await b.until_owned(0, 1, 2, 3)
        async with member(node, "a") as back:
            await share(b, back)
            assert len(back.owned) == 2


async def test_newer_connection_replaces_older(processes: ProcessFactory, topic: TopicRecord) -> None:
    node = processes.node(**SHORT_GRACE)
    async with member(node, "a") as old, member(node, "a") as new:
        assert (await old.peer.expect(ErrorFrame)).code == "session_superseded"
        assert await old.peer.close_code() == 4423
        assert new.owned == old.owned
        await assert_no_assignment(new, 3)
        assert set((await owners(topic)).values()) == {"a"}


@pytest.mark.nightly
async def test_leave_reassigns_immediately(processes: ProcessFactory, topic: TopicRecord) -> None:
    node = processes.node(**LONG_GRACE)
    async with member(node, "b") as b:
        async with member(node, "a") as a:
            await share(b, a)
            await a.peer.send(Leave())
            assert await a.peer.close_code() == 1000
        await b.until_owned(0, 1, 2, 3)
        async with socket(node, CONTROL, consumer="b") as unregistered:
            await unregistered.expect(Welcome)
            await unregistered.send(Leave())
            assert await unregistered.close_code() == 1000
        await assert_no_assignment(b, 0.5)


@pytest.mark.nightly
async def test_leave_is_processed_after_immediate_disconnect(
    processes: ProcessFactory, topic: TopicRecord
) -> None:
    """The client closes its transport without waiting for a response."""
    node = processes.node(**LONG_GRACE)
    async with member(node, "b") as b:
        async with member(node, "a") as a:
            await share(b, a)
            await a.peer.send(Leave())
            a.peer.connection.transport.close()
        await b.until_owned(0, 1, 2, 3)
        before = await generation(topic)
        async with socket(node, CONTROL, consumer="c") as hasty:
            await hasty.send(Register())
            await hasty.send(Leave())
            hasty.connection.transport.close()

        async def was_registered() -> bool:
            return await generation(topic) > before

        await eventually(was_registered)  # `b` gets no frame if its assignment ends up unchanged.
        await eventually(lambda: are_registered(topic, "b"))
        assert await owners(topic) == dict.fromkeys(range(4), "b")


async def generation(topic: TopicRecord) -> int:
    (subscription,) = await run_sync(subscription_metadata.list_for_topic, topic.incarnation)
    return subscription.generation


async def test_unregistered_leave_ends_only_disconnected_session(
    processes: ProcessFactory, topic: TopicRecord
) -> None:
    """The client must not register first, because that would evict a newer consumer with its name."""
    node = processes.node(**LONG_GRACE)
    async with member(node, "b") as b:
        async with member(node, "a") as a:
            await share(b, a)
            await leave_from_elsewhere(node, a)
            await assert_no_assignment(a, 0.5)
            a.peer.connection.transport.abort()

        async def left() -> bool:
            await leave_from_elsewhere(node, a)
            return await are_registered(topic, "b")

        await eventually(left)
        await b.until_owned(0, 1, 2, 3)
        await leave_from_elsewhere(node, a)
        await assert_no_assignment(b, 0.5)


@pytest.mark.nightly
async def test_unregistered_leave_ends_session_with_matching_id(
    processes: ProcessFactory, topic: TopicRecord
) -> None:
    """The server still considers the original connection open."""
    node = processes.node(**LONG_GRACE)
    async with member(node, "b") as b, member(node, "a", session_id="mine") as a:
        await share(b, a)
        for session_id in ("", "another"):
            await leave_from_elsewhere(node, a, session_id=session_id)
        await assert_no_assignment(a, 0.5)
        await leave_from_elsewhere(node, a, session_id="mine")
        assert await are_registered(topic, "b")
        await b.until_owned(0, 1, 2, 3)


async def leave_from_elsewhere(node: LiveNode, left: Member, *, session_id: str = "") -> None:
    """Send `leave` for the member on a new socket, without registering."""
    assignment = left.assignment
    async with raw_socket(node, CONTROL) as peer:
        hello = Hello(
            protocol=PROTOCOL_VERSION,
            session_id=session_id,
            consumer="a",
            incarnation=assignment.incarnation,
            subscription_id=assignment.subscription_id,
        )
        await peer.send(hello)
        await peer.expect(Welcome)
        await peer.send(Leave())
        assert await peer.close_code() == 1000


async def are_registered(topic: TopicRecord, *names: str) -> bool:
    """Return whether exactly these consumers are registered."""
    return [each.name for each in await registered(topic)] == list(names)


@pytest.mark.nightly
async def test_leave_is_idempotent(processes: ProcessFactory, topic: TopicRecord) -> None:
    node = processes.node(**LONG_GRACE)
    for _ in range(2):
        async with member(node, "a") as a:
            await a.peer.send(Leave())
            await a.peer.send(Leave())
            assert await a.peer.close_code() == 1000
    assert await registered(topic) == []


@pytest.mark.nightly
async def test_registration_can_be_retried_on_new_connection(
    processes: ProcessFactory, topic: TopicRecord
) -> None:
    node = processes.node(**LONG_GRACE)
    async with socket(node, CONTROL, consumer="a") as lost:
        await lost.expect(Welcome)
        await lost.send(Register())
        await eventually(lambda: registered(topic))
        lost.connection.transport.abort()
    async with member(node, "a", register=Register()) as again:
        assert set(again.owned) == {0, 1, 2, 3}
        await again.peer.send(Register())
        assert (await again.peer.expect(ErrorFrame)).code == "frame_invalid"


async def registered(topic: TopicRecord) -> list[subscription_metadata.Registration]:
    return await run_sync(subscription_metadata.registrations, topic.incarnation)


async def test_non_leader_redirects_to_leader(processes: ProcessFactory, topic: TopicRecord) -> None:
    first, second = processes.node(**LONG_GRACE), processes.node(**LONG_GRACE)
    await run_sync(make_leader, first.url)
    async with member(first, "a"), socket(second, CONTROL, consumer="b") as elsewhere:
        await elsewhere.expect(Welcome)
        await elsewhere.send(Register())
        rejected = await elsewhere.expect(ErrorFrame)
        assert (rejected.code, rejected.fields["url"]) == ("not_leader", first.url)
        assert await elsewhere.close_code() == 4421


@pytest.mark.nightly
async def test_failover_keeps_assignments_for_grace_period(
    processes: ProcessFactory, topic: TopicRecord
) -> None:
    timing = {"SCALABLE_SESSION_GRACE_SECONDS": "8", **QUICK_FAILOVER}
    first = processes.node(**timing)
    async with member(first, "a") as a, member(first, "b") as b:
        await share(a, b)
        kept = a.owned
        first.process.send_signal(signal.SIGKILL)
    second = processes.node(**timing)
    await eventually(lambda: leads(second, topic))
    async with member(second, "a") as back:
        assert back.owned == kept
        assert version(back.assignment) > version(a.assignment)
        assert back.assignment.term == a.assignment.term + 1
        await back.until_owned(0, 1, 2, 3)


async def leads(node: LiveNode, topic: TopicRecord) -> bool:
    """Return whether the node accepts a registration as leader."""
    async with socket(node, CONTROL, consumer="probe") as peer:
        await peer.expect(Welcome)
        await peer.send(Register())
        if not isinstance(await peer.receive(), Assignment):
            return False
        await peer.send(Leave())
        await peer.close_code()
        return True


async def test_paused_leader_is_fenced(processes: ProcessFactory, topic: TopicRecord) -> None:
    timing = {"SCALABLE_SESSION_GRACE_SECONDS": "600", **QUICK_FAILOVER}
    first, second = processes.node(**timing), processes.node(**timing)
    await run_sync(make_leader, first.url)
    async with member(first, "a") as old:
        with paused(first):
            await eventually(lambda: leads(second, topic))
            async with member(second, "b") as b:
                await assert_no_assignment(old, 0.1)
                before = await owners(topic)
                assert b.assignment.term > old.assignment.term
        assert (await old.peer.wait_for(ErrorFrame)).code in {"term_superseded", "not_leader"}
        assert await old.peer.close_code() in {4409, 4421}
        assert await owners(topic) == before


@pytest.mark.nightly
async def test_a_queue_subscription_has_no_sessions(processes: ProcessFactory, topic: TopicRecord) -> None:
    node = processes.node()
    await run_sync(
        subscriptions.create_subscription, name=topic.name, subscription="s", kind=SubscriptionType.QUEUE
    )
    async with socket(node, CONTROL, consumer="a") as peer:
        await peer.expect(Welcome)
        await peer.send(Register())
        assert (await peer.expect(ErrorFrame)).code == "subscription_type_mismatch"
        assert await peer.close_code() == 4409
