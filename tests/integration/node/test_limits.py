"""How a node shares its connections and rates between tenants."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from unittest.mock import Mock

import pytest
from pytest_django.fixtures import Settings

from scalable.api.sessions.producer import ProducerSession, validate
from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.errors import ScalableError, Throttled
from scalable.domain.names import TopicName
from scalable.node import limits, memory
from scalable.node.connections import ConnectionRegistry, Credentials
from scalable.node.limits import Throttle
from scalable.services.access import grants, tenants
from scalable.services.access.authorization import rules
from scalable.wire.frames import Publish
from scalable.wire.records.batch import Record, encode_batch

_numbers = count()


class Client:
    def evict(self, error: ScalableError) -> None:
        raise error

    async def wait_closed(self) -> None:
        pass


@pytest.fixture
def registry(db: None) -> ConnectionRegistry:
    """The roles `a` and `b` belong to the tenant `public`. It has also granted something to `foreign`."""
    tenants.create_tenant(tenant="other", admin_roles=["foreign"])
    for role in ("a", "b", "foreign"):
        grants.grant(scope=Scope("public"), role=role, actions=["produce"], actor="test")
    rules.refresh()
    return ConnectionRegistry()


def connect(registry: ConnectionRegistry, role: str, *scope: str) -> Client:
    permission, client = Permission.PRODUCE if scope else Permission.AUTHENTICATED, Client()
    registry.admit(client, Credentials(Subject(role), permission, Scope(*scope)))
    return client


def fill(registry: ConnectionRegistry, role: str, *scope: str) -> Iterator[Client]:
    with suppress(Throttled):
        while True:
            yield connect(registry, role, *scope)


def test_tenant_cannot_fill_a_node_with_many_roles(registry: ConnectionRegistry, settings: Settings) -> None:
    settings.SCALABLE_MAX_SOCKETS = 50
    assert len([*fill(registry, "a", "public", "default", "t"), *fill(registry, "b")]) == 40
    assert len(list(fill(registry, "without grants"))) == 8
    connect(registry, "foreign")
    connect(registry, "foreign", "other", "default", "t")


def test_dead_letters_have_connections_in_reserve(registry: ConnectionRegistry, settings: Settings) -> None:
    settings.SCALABLE_TENANT_LIMITS, settings.SCALABLE_NAMESPACE_LIMITS = (
        {"connections": 3},
        {"connections": 2},
    )
    first, _ = fill(registry, "a", "public", "default", "t")
    (_,) = fill(registry, "b", "public", "second", "t")
    registry.remove(first)
    (_,) = fill(registry, "b", "public", "default", "t")
    connect(registry, "a")
    # Joined consumers can take the namespace to 6 connections, and dead letters get 2 more.
    assert len(list(fill(registry, "a", "public", "default", "t-s-DLQ"))) == 6


def test_segments_cannot_take_a_joined_consumer_beyond_a_limit(
    registry: ConnectionRegistry, settings: Settings
) -> None:
    settings.SCALABLE_NAMESPACE_LIMITS, settings.SCALABLE_MAX_SOCKETS_PER_ROLE = {"connections": 1}, 2
    connect(registry, "a", "public", "default", "t")

    def read(segment_id: int) -> Client:
        client, reader = Client(), limits.SegmentConnection("connection", segment_id)
        credentials = Credentials(Subject("a"), Permission.PRODUCE, Scope("public", "default", "t"))
        registry.admit(client, credentials, is_follow_up=True, reader=reader)
        return client

    readers = [read(segment_id) for _ in range(2) for segment_id in range(100)]
    with pytest.raises(Throttled):
        read(0)
    for each in readers:
        registry.remove(each)
    assert registry.counts.by_path == {"public": 1, "public/default": 1}
    assert registry.counts.by_role == {"a": 1}

    settings.SCALABLE_MAX_SOCKETS = 50
    with pytest.raises(Throttled):
        list(map(read, range(100)))
    connect(registry, "foreign", "other", "default", "t")


@pytest.mark.nightly
async def test_waiting_clients_take_turns_with_requests(
    settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = [0.0]
    monkeypatch.setattr(limits, "monotonic", lambda: now[0])
    monkeypatch.setattr(limits, "RECHECK_SECONDS", 0)
    settings.SCALABLE_NAMESPACE_LIMITS = {"publishMessagesPerSecond": 10}
    topic, served = TopicName(f"rates-{next(_numbers)}", "default", "t"), list[int]()
    request = Throttle.for_publishing(topic)
    request.admit(20, 0)

    async def publish(number: int) -> None:
        throttle = Throttle.for_publishing(topic)
        await throttle.wait()
        throttle.spend(20, 0)
        served.append(number)

    first, second = (asyncio.create_task(publish(number)) for number in range(2))
    await asyncio.sleep(0)
    with pytest.raises(Throttled):
        request.admit(1, 0)
    assert Throttle.for_publishing(TopicName(topic.tenant, "other", "t")).is_open
    now[0] += 1
    await first
    await asyncio.sleep(0)
    request.admit(1, 0)
    with pytest.raises(Throttled):
        request.admit(1, 0)
    assert served == [0]
    now[0] += 3
    await second


async def test_batches_that_wait_for_a_rate_count_towards_the_memory_limit(settings: Settings) -> None:
    settings.SCALABLE_NAMESPACE_LIMITS = {"publishMessagesPerSecond": 1}
    topic, before = TopicName(f"rates-{next(_numbers)}", "default", "t"), memory.appends.used
    Throttle.for_publishing(topic).spend(1_000_000, 0)
    batch = encode_batch([Record(None, b"x" * 10_000)], published_at_ms=0)
    session = ProducerSession(Mock(), Subject("a"), topic)
    try:
        for number in range(3):
            session.publish([validate(Publish(request_id=number, segment_id=0, restart=False, batch=batch))])
        assert memory.appends.used - before >= 3 * len(batch)
    finally:
        await session.release()
