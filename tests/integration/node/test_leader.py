"""Session tracking on the leader, with a fake clock."""

import asyncio
import gc
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import ParamSpec, TypeVar

import pytest
import pytest_asyncio
from pytest_django import Settings

from scalable.domain.errors import NotLeader, SessionSuperseded
from scalable.metadata import subscriptions
from scalable.models import Namespace, Topic
from scalable.node.executor import ServiceExecutor
from scalable.node.leader import RETURN_SECONDS, SessionState, SessionTracker
from scalable.services.controller import sessions as controller
from scalable.services.topics import lifecycle as topics
from tests.support.leaders import move_to, register_node
from tests.support.services.consumer_group import Group, elect_leader, new_node
from tests.support.topology import ACTOR, make_topic

P = ParamSpec("P")
T = TypeVar("T")

pytestmark = pytest.mark.django_db(transaction=True)
GRACE_SECONDS = 60.0


class Node:
    """A fake node. If `removal_error` is set, the next removal of a consumer raises it."""

    def __init__(self) -> None:
        self.executor = ServiceExecutor(threads=1)
        self.now = 0.0
        self.removal_error: Exception | None = None
        self.tracker = SessionTracker(call=self.call, clock=lambda: self.now)

    def call(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> Awaitable[T]:
        removal_error = self.removal_error
        if removal_error is not None and function == controller.remove_consumers:
            self.removal_error = None
            raise removal_error
        return self.executor.call(function, *args, **kwargs)


class Connection:
    """A fake socket that records the error it was closed with."""

    error: BaseException | None = None
    session_id = ""
    is_saturated = False

    def fail(self, error: BaseException) -> None:
        self.error = error


@pytest_asyncio.fixture
async def node(settings: Settings) -> AsyncIterator[Node]:
    settings.SCALABLE_SESSION_GRACE_SECONDS = GRACE_SECONDS
    made = Node()
    yield made
    await asyncio.to_thread(made.executor.close)


@pytest_asyncio.fixture
async def group(node: Node) -> Group:
    """A subscription with the registered consumer `a`."""

    def make() -> Group:
        made = Group(make_topic(segments=2))
        made.join("a")
        return made

    return await node.executor.call(make)


async def consumers(node: Node, group: Group) -> list[str]:
    return await node.executor.call(lambda: subscriptions.consumers(group.subscription_id))


async def session_key(node: Node, group: Group) -> tuple[int, str]:
    return await node.executor.call(lambda: group.subscription_id), "a"


async def test_failed_leave_expires_after_grace(node: Node, group: Group) -> None:
    node_id = group.leader.node_id
    led = await node.tracker.lead(group.topic.name, node_id=node_id)
    key, connection = await session_key(node, group), Connection()
    node.tracker.connect(led, key, connection)
    node.removal_error = ConnectionError("once")
    with pytest.raises(ConnectionError):
        await node.tracker.leave(led, key, connection)
    node.now = GRACE_SECONDS - 1
    await node.tracker.sweep(node_id=node_id)
    assert await consumers(node, group) == ["a"]
    node.now = GRACE_SECONDS
    await node.tracker.sweep(node_id=node_id)
    assert await consumers(node, group) == []


async def test_new_leader_outwaits_the_leases_of_one_that_has_not_noticed_a_move(
    node: Node, group: Group, settings: Settings
) -> None:
    settings.SCALABLE_NODE_TIMEOUT_SECONDS = 600
    node_id = await node.executor.call(register_node, "http://new")
    await node.executor.call(move_to, "http://new", group.topic.name)
    await node.tracker.sweep(node_id=node_id)

    node.now = 500 + GRACE_SECONDS
    await node.tracker.sweep(node_id=node_id)
    assert await consumers(node, group) == ["a"]

    node.now = 600 + GRACE_SECONDS
    await node.tracker.sweep(node_id=node_id)
    assert await consumers(node, group) == []


async def test_only_a_confirmed_leader_grants_leases(node: Node, group: Group) -> None:
    node_id = group.leader.node_id
    led = await node.tracker.lead(group.topic.name, node_id=node_id)
    node.tracker.connect(led, await session_key(node, group), Connection())
    assert node.tracker.grant_lease(led)
    await node.tracker.sweep(node_id=node_id, alive_until=10)
    assert node.tracker.grant_lease(led) == GRACE_SECONDS
    node.now = 11
    assert node.tracker.grant_lease(led) is None


async def test_sweep_stores_who_is_disconnected(node: Node, group: Group) -> None:
    async def sweep(tracker: SessionTracker) -> list[str]:
        await tracker.sweep(node_id=node_id)
        return await node.call(subscriptions.disconnected_consumers, key[0])

    node_id, key, connection = group.leader.node_id, await session_key(node, group), Connection()
    successor = SessionTracker(call=node.call, clock=lambda: node.now)
    for tracker in (node.tracker, node.tracker, successor):
        led = await tracker.lead(group.topic.name, node_id=node_id)
        tracker.connect(led, key, connection)
        assert await sweep(tracker) == []
        tracker.disconnect(led, key, connection)
        assert await sweep(tracker) == ["a"]


async def test_new_leader_waits_before_it_reports_a_consumer(node: Node, group: Group) -> None:
    node_id, (subscription_id, _) = group.leader.node_id, await session_key(node, group)
    await node.tracker.lead(group.topic.name, node_id=node_id)
    for seconds, reported in ((RETURN_SECONDS - 1, []), (RETURN_SECONDS, ["a"])):
        node.now = seconds
        await node.tracker.sweep(node_id=node_id)
        assert await node.call(subscriptions.disconnected_consumers, subscription_id) == reported


async def test_consumer_that_waits_to_join_does_not_expire(node: Node, group: Group) -> None:
    node_id = group.leader.node_id
    await node.tracker.lead(group.topic.name, node_id=node_id)
    node.now = GRACE_SECONDS
    for waiting, remaining in (("a", ["a"]), ("b", [])):
        with node.tracker.expect(group.topic.name, waiting):
            await node.tracker.sweep(node_id=node_id)
        assert await consumers(node, group) == remaining


async def test_consumer_does_not_expire_while_others_are_still_returning(node: Node, group: Group) -> None:
    await node.call(group.join, "b")
    node_id, key = group.leader.node_id, await session_key(node, group)
    led = await node.tracker.lead(group.topic.name, node_id=node_id)
    node.now = GRACE_SECONDS - 1
    for seconds, remaining in ((RETURN_SECONDS - 1, ["a", "b"]), (1, ["a"])):
        node.tracker.connect(led, key, Connection())  # Only the first one is a return.
        node.now += seconds
        await node.tracker.sweep(node_id=node_id)
        assert await consumers(node, group) == remaining


async def test_failed_expiry_is_retried(node: Node, group: Group) -> None:
    node_id = group.leader.node_id
    await node.tracker.lead(group.topic.name, node_id=node_id)
    node.now = GRACE_SECONDS
    node.removal_error = ConnectionError("once")
    await node.tracker.sweep(node_id=node_id)
    assert await consumers(node, group) == ["a"]
    await node.tracker.sweep(node_id=node_id)
    assert await consumers(node, group) == []


@pytest.mark.parametrize(
    ("topic_seconds", "namespace_seconds", "expected_seconds"),
    [(None, None, GRACE_SECONDS), (None, 5.0, 5.0), (90.0, 5.0, 90.0), (0.0, 5.0, 1.0)],
)
async def test_grace_precedence_is_topic_namespace_default(
    node: Node,
    group: Group,
    topic_seconds: float | None,
    namespace_seconds: float | None,
    expected_seconds: float,
) -> None:
    def write() -> None:
        Topic.objects.update(session_grace_seconds=topic_seconds)
        Namespace.objects.update(session_grace_seconds=namespace_seconds)

    await node.executor.call(write)
    node_id = group.leader.node_id
    await node.tracker.lead(group.topic.name, node_id=node_id)
    if expected_seconds:
        node.now = expected_seconds - 1
        await node.tracker.sweep(node_id=node_id)
        assert await consumers(node, group) == ["a"]
    node.now = expected_seconds
    await node.tracker.sweep(node_id=node_id)
    assert await consumers(node, group) == []


async def test_extended_grace_applies_to_disconnected_consumer(node: Node, group: Group) -> None:
    node_id = group.leader.node_id
    led = await node.tracker.lead(group.topic.name, node_id=node_id)
    key = await session_key(node, group)
    assert node.tracker.state(group.topic.incarnation, key) is SessionState.GRACE
    await node.executor.call(lambda: Topic.objects.update(session_grace_seconds=2 * GRACE_SECONDS))
    node.now = GRACE_SECONDS
    await node.tracker.sweep(node_id=node_id)
    assert await consumers(node, group) == ["a"]
    node.tracker.connect(led, key, Connection())
    assert node.tracker.state(group.topic.incarnation, key) is SessionState.CONNECTED
    assert node.tracker.state(group.topic.incarnation + 1, key) is SessionState.UNKNOWN


async def test_sessions_of_deleted_topic_are_dropped(node: Node, group: Group) -> None:
    node_id = group.leader.node_id
    await node.tracker.lead(group.topic.name, node_id=node_id)
    key = await session_key(node, group)
    await node.executor.call(topics.delete_topic, name=group.topic.name, actor=ACTOR, force=True)
    await node.tracker.sweep(node_id=node_id)
    assert node.tracker.state(group.topic.incarnation, key) is SessionState.UNKNOWN


async def test_new_leader_restarts_grace(node: Node, group: Group) -> None:
    node_id = group.leader.node_id
    node.now = 1_000.0
    await node.tracker.lead(group.topic.name, node_id=node_id)
    node.now += GRACE_SECONDS - 1
    await node.tracker.sweep(node_id=node_id)
    assert await consumers(node, group) == ["a"]
    node.now += 1
    await node.tracker.sweep(node_id=node_id)
    assert await consumers(node, group) == []


async def test_failover_grants_exactly_one_more_grace_period(node: Node, group: Group) -> None:
    """The new leader cannot know how long the consumer has been disconnected."""
    key = await session_key(node, group)
    led = await node.tracker.lead(group.topic.name, node_id=group.leader.node_id)
    connection = Connection()
    node.tracker.connect(led, key, connection)
    node.tracker.disconnect(led, key, connection)
    node.now = GRACE_SECONDS / 2
    await node.executor.call(controller.remove_node, node_id=group.leader.node_id)
    successor_id = await node.executor.call(new_node)
    successor = SessionTracker(call=node.call, clock=lambda: node.now)
    await successor.lead(group.topic.name, node_id=successor_id)
    node.now += GRACE_SECONDS - 1
    await successor.sweep(node_id=successor_id)
    assert await consumers(node, group) == ["a"]
    node.now += 1
    await successor.sweep(node_id=successor_id)
    assert await consumers(node, group) == []


async def test_connections_with_same_name_share_session(node: Node, group: Group) -> None:
    led = await node.tracker.lead(group.topic.name, node_id=group.leader.node_id)
    key, first, second = await session_key(node, group), Connection(), Connection()
    for connection in (first, second):
        registering = Registering(node, group, key)
        registering.go.set()
        await node.tracker.enter(led, key, connection, registering)
    assert await consumers(node, group) == ["a"]
    await node.tracker.leave(led, key, first)
    assert (node.tracker.holds(led, key, second), await consumers(node, group)) == (True, ["a"])
    await node.tracker.leave(led, key, second)
    assert (node.tracker.holds(led, key, second), await consumers(node, group)) == (False, [])


async def test_disconnect_of_replaced_connection_is_ignored(node: Node, group: Group) -> None:
    node_id = group.leader.node_id
    led = await node.tracker.lead(group.topic.name, node_id=node_id)
    key, older, newer = await session_key(node, group), Connection(), Connection()
    assert node.tracker.connect(led, key, older) is None
    assert node.tracker.connect(led, key, newer) is older
    node.tracker.disconnect(led, key, older)
    node.now = 10 * GRACE_SECONDS
    await node.tracker.sweep(node_id=node_id)
    assert await consumers(node, group) == ["a"]
    assert node.tracker.holds(led, key, newer)


async def test_superseded_leader_closes_connections(node: Node, group: Group) -> None:
    node_id = group.leader.node_id
    led = await node.tracker.lead(group.topic.name, node_id=node_id)
    key, connection = await session_key(node, group), Connection()
    node.tracker.connect(led, key, connection)
    node.tracker.session(led, (key[0], "gone"))
    await node.executor.call(controller.remove_node, node_id=node_id)
    await node.executor.call(elect_leader, group.topic)
    node.now = GRACE_SECONDS
    await node.tracker.sweep(node_id=node_id)
    assert getattr(connection.error, "code", None) == "term_superseded"
    assert await consumers(node, group) == ["a"]


class Registering:
    """A registration that sets `begun` while holding the session lock, then waits for `go`."""

    def __init__(self, node: Node, group: Group, key: tuple[int, str]) -> None:
        self.begun, self.go = asyncio.Event(), asyncio.Event()
        self._node, self._group, self._key = node, group, key

    async def __call__(self) -> None:
        self.begun.set()
        await self.go.wait()
        subscription_id, consumer = self._key
        await self._node.executor.call(
            controller.register_consumer,
            leader=self._group.leader,
            subscription_id=subscription_id,
            consumer=consumer,
        )


@pytest.fixture
def no_minimum_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let sessions expire while the clock stands still."""
    monkeypatch.setattr("scalable.node.leader.MIN_GRACE_SECONDS", 0)


async def without_grace(node: Node) -> None:
    await node.executor.call(lambda: Topic.objects.update(session_grace_seconds=0.0))


async def test_leave_does_not_remove_concurrent_registration(node: Node, group: Group) -> None:
    """This happens in a rolling restart that reuses the consumer name."""
    led = await node.tracker.lead(group.topic.name, node_id=group.leader.node_id)
    key, older, newer = await session_key(node, group), Connection(), Connection()
    node.tracker.connect(led, key, older)
    registering = Registering(node, group, key)
    joining = asyncio.create_task(node.tracker.enter(led, key, newer, registering))
    await registering.begun.wait()
    leaving = asyncio.create_task(node.tracker.leave(led, key, older))
    await asyncio.sleep(0)  # Let it block on the lock.
    registering.go.set()
    assert await joining is older
    await leaving
    assert node.tracker.holds(led, key, newer)
    assert await consumers(node, group) == ["a"]


@pytest.mark.usefixtures("no_minimum_grace")
@pytest.mark.parametrize("ends", [False, True])
async def test_registration_during_leave_gets_new_session(node: Node, group: Group, ends: bool) -> None:
    """A sweep that was waiting for the old session must not remove the new one."""
    await without_grace(node)
    node_id = group.leader.node_id
    led = await node.tracker.lead(group.topic.name, node_id=node_id)
    key, older, newer = await session_key(node, group), Connection(), Connection()
    node.tracker.connect(led, key, older)
    registering = Registering(node, group, key)
    leaving = asyncio.create_task(node.tracker.leave(led, key, older))
    await asyncio.sleep(0)  # Let it acquire the lock.
    joining = asyncio.create_task(node.tracker.enter(led, key, newer, registering))
    await asyncio.sleep(0)
    sweeping = asyncio.create_task(node.tracker.sweep(node_id=node_id))
    await leaving
    await registering.begun.wait()
    if ends:
        joining.cancel()
    registering.go.set()
    await asyncio.wait({joining, sweeping})
    await node.tracker.sweep(node_id=node_id)
    assert node.tracker.holds(led, key, newer) is not ends
    assert await consumers(node, group) == ([] if ends else ["a"])


@pytest.mark.usefixtures("no_minimum_grace")
async def test_expiry_waits_for_pending_registration(node: Node, group: Group) -> None:
    """The socket closes during a registration that takes longer than the grace period."""
    await without_grace(node)
    node_id = group.leader.node_id
    led = await node.tracker.lead(group.topic.name, node_id=node_id)
    key = (await session_key(node, group))[0], "b"
    registering = Registering(node, group, key)
    joining = asyncio.create_task(node.tracker.enter(led, key, Connection(), registering))
    await registering.begun.wait()
    joining.cancel()
    sweeping = asyncio.create_task(node.tracker.sweep(node_id=node_id))
    for _ in range(3):
        await asyncio.sleep(0.01)  # Long enough for an unblocked sweep to finish.
    registering.go.set()
    await asyncio.wait({joining, sweeping})
    await node.tracker.sweep(node_id=node_id)
    assert await consumers(node, group) == []
    assert node.tracker.state(group.topic.incarnation, key) is SessionState.UNKNOWN


@pytest.mark.parametrize("refused", [True, False])
async def test_abandoned_registration_logs_only_unexpected_errors(
    node: Node, group: Group, caplog: pytest.LogCaptureFixture, refused: bool
) -> None:
    led = await node.tracker.lead(group.topic.name, node_id=group.leader.node_id)
    key = (await session_key(node, group))[0], "b"

    async def register() -> None:
        await asyncio.sleep(0.05)
        raise SessionSuperseded(consumer="b") if refused else ZeroDivisionError

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(node.tracker.enter(led, key, Connection(), register), 0.01)
    gc.collect()  # Asyncio reports a lost error when its task is freed.
    assert any(record.levelname == "ERROR" for record in caplog.records) is not refused


async def test_registration_fails_after_leadership_is_lost(node: Node, group: Group) -> None:
    """The session would otherwise never expire."""
    node_id = group.leader.node_id
    led = await node.tracker.lead(group.topic.name, node_id=node_id)
    key = await session_key(node, group)
    await node.executor.call(controller.remove_node, node_id=node_id)
    await node.executor.call(elect_leader, group.topic)
    await node.tracker.sweep(node_id=node_id)
    with pytest.raises(NotLeader):
        await node.tracker.enter(led, key, Connection(), Registering(node, group, key))
