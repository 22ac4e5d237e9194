"""Multi-topic consumers against a live node."""

import asyncio
from collections.abc import Callable
from typing import Any
from urllib.parse import urlsplit

import psutil
import pytest

from scalable.client import (
    Admin,
    AsyncCheckpointConsumer,
    AsyncMultiTopicQueueConsumer,
    AsyncMultiTopicStreamConsumer,
    AsyncNamespaceWatch,
    AsyncProducer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
    MultiTopicQueueConsumer,
    MultiTopicStreamConsumer,
    ServiceAddress,
)
from scalable.domain.errors import (
    InvalidName,
    InvalidParameter,
    NamespaceNotFound,
    SessionSuperseded,
    SubscriptionTypeMismatch,
)
from scalable.domain.names import TopicName
from tests.support.client.namespaces import make, space
from tests.support.client.tasks import list_tasks
from tests.support.processes import LiveNode
from tests.support.waiting import eventually

__all__ = ["space"]

WAIT_SECONDS = 60


async def send(node: LiveNode, topic: TopicName, *values: str) -> None:
    async with AsyncProducer(node.url, topic, node.admin_token) as producer:
        for value in values:
            await producer.send(value, value.encode())


def stream(node: LiveNode, space: str, **options: Any) -> AsyncMultiTopicStreamConsumer:
    return AsyncMultiTopicStreamConsumer(node.url, space, "sub", node.admin_token, **options)


def queue(node: LiveNode, space: str, **options: Any) -> AsyncMultiTopicQueueConsumer:
    return AsyncMultiTopicQueueConsumer(node.url, space, "tasks", node.admin_token, **options)


async def take(consumer: Any, number: int) -> list[Any]:
    return [await consumer.receive(timeout_seconds=WAIT_SECONDS) for _ in range(number)]


def contents(messages: list[Any]) -> set[tuple[str, str]]:
    return {(message.topic.name, message.value.decode()) for message in messages}


@pytest.mark.core
async def test_messages_identify_their_topic(live_node: LiveNode, admin: Admin, space: str) -> None:
    one, two = make(admin, space, "one"), make(admin, space, "two")
    await send(live_node, one, "a", "b")
    await send(live_node, two, "c")
    async with stream(live_node, space) as consumer:
        assert consumer.topics == {one, two}
        assert contents(await take(consumer, 3)) == {("one", "a"), ("one", "b"), ("two", "c")}
    async with queue(live_node, space) as workers:
        assert contents(await take(workers, 3)) == {("one", "a"), ("one", "b"), ("two", "c")}


@pytest.mark.nightly
async def test_topics_are_added_and_removed_by_filter(live_node: LiveNode, admin: Admin, space: str) -> None:
    red = make(admin, space, "red", team="red")
    blue = make(admin, space, "blue", team="blue")
    async with stream(live_node, space, properties={"team": "red"}, initial_position="latest") as consumer:
        assert consumer.topics == {red}
        later = make(admin, space, "later", team="red")
        await send(live_node, later, "a", "b", "c")
        messages = await take(consumer, 3)
        assert contents(messages) == {("later", "a"), ("later", "b"), ("later", "c")}
        assert consumer.acknowledge(messages[1])
        admin.set_properties(later, {"team": "none"})
        await eventually(lambda: later not in consumer.topics and later not in consumer.owned_segments)
        assert not consumer.acknowledge(messages[2])
        admin.set_properties(blue, {"team": "red"})
        await send(live_node, blue, "d")
        assert contents(await take(consumer, 1)) == {("blue", "d")}
        admin.set_properties(later, {"team": "red"})
        assert contents(await take(consumer, 1)) == {("later", "c")}  # a and b were acknowledged
        assert consumer.topics == {red, blue, later}


@pytest.mark.slow
async def test_acks_are_routed_to_their_topic(live_node: LiveNode, admin: Admin, space: str) -> None:
    one, two = make(admin, space, "one"), make(admin, space, "two")
    await send(live_node, one, "a", "b")
    await send(live_node, two, "c", "d")
    async with queue(live_node, space, negative_ack_backoff=(0.0, 0.0, 1.0)) as workers:
        first = await take(workers, 4)
        for message in first:
            if message.value in {b"a", b"d"}:
                assert workers.acknowledge(message)
            elif message.value == b"b":
                assert workers.negative_acknowledge(message)
        (again,) = await take(workers, 1)
        assert (again.topic, again.value, again.deliveries) == (one, b"b", 2)
        workers.acknowledge(again)
    async with queue(live_node, space) as workers:
        assert contents(await take(workers, 1)) == {("two", "c")}
        with pytest.raises(TimeoutError):
            await workers.receive(timeout_seconds=0.5)


@pytest.mark.slow
async def test_cumulative_ack_spans_topics(live_node: LiveNode, admin: Admin, space: str) -> None:
    topics = [make(admin, space, name) for name in ("one", "two", "three")]
    for topic in topics:
        await send(live_node, topic, *(f"{topic.name}-{number}" for number in range(4)))
    async with stream(live_node, space) as consumer:
        messages = await take(consumer, 12)
        assert consumer.acknowledge_cumulative(messages[6])
    async with stream(live_node, space) as consumer:
        rest = await take(consumer, 5)
        assert contents(rest) == contents(messages[7:])
        vector = consumer.positions()
        await send(live_node, topics[0], "new")
        (new,) = await take(consumer, 1)
        consumer.acknowledge_positions(vector)
        await consumer.flush()
    async with stream(live_node, space) as consumer:
        assert contents(await take(consumer, 1)) == contents([new])
        consumer.acknowledge_all()
    async with stream(live_node, space) as consumer:
        with pytest.raises(TimeoutError):
            await consumer.receive(timeout_seconds=0.5)


@pytest.mark.sweep(rest="nightly")
@pytest.mark.slow
@pytest.mark.parametrize("make_consumer", [stream, queue])
async def test_ack_of_another_consumers_message_is_ignored(
    live_node: LiveNode, admin: Admin, space: str, make_consumer: Callable[..., Any]
) -> None:
    topics = [make(admin, space, name) for name in ("one", "two", "three")]
    for topic in topics:
        await send(live_node, topic, "a", "b")
    async with make_consumer(live_node, space) as former:
        late = await take(former, 6)
    async with make_consumer(live_node, space) as consumer:
        held = await take(consumer, 6)  # left unacknowledged
        for message in late:
            assert not acknowledge_with_all_before(consumer, message)
            assert not consumer.acknowledge(message)
        await consumer.flush()
    for topic in topics:
        assert admin.get_subscription(topic, consumer.subscription)["msgBacklog"] == 2
    assert contents(held) == contents(late)


def acknowledge_with_all_before(consumer: Any, message: Any) -> bool:
    several = isinstance(consumer, AsyncMultiTopicStreamConsumer)
    return bool((consumer.acknowledge_cumulative if several else consumer.negative_acknowledge)(message))


@pytest.mark.nightly
async def test_failed_topic_is_retried(live_node: LiveNode, admin: Admin, space: str) -> None:
    good, bad = make(admin, space, "good"), make(admin, space, "bad")
    admin.create_subscription(bad, "sub", kind="QUEUE")
    await send(live_node, good, "a")
    await send(live_node, bad, "b")
    async with stream(live_node, space) as consumer:
        assert isinstance(consumer.topic_errors[bad], SubscriptionTypeMismatch)
        assert consumer.topics == {good, bad}
        assert contents(await take(consumer, 1)) == {("good", "a")}
        admin.delete_subscription(bad, "sub")
        assert contents(await take(consumer, 1)) == {("bad", "b")}
        assert not consumer.topic_errors


@pytest.mark.slow
async def test_old_acks_do_not_affect_recreated_topic(live_node: LiveNode, admin: Admin, space: str) -> None:
    topic = make(admin, space, "again")
    await send(live_node, topic, "old")
    async with queue(live_node, space) as workers, stream(live_node, space) as consumer:
        (old_work,), (old,) = await take(workers, 1), await take(consumer, 1)
        vector = consumer.positions()
        admin.delete_topic(topic, force=True)
        make(admin, space, "again")
        await send(live_node, topic, "new")
        (work,), (new,) = await take(workers, 1), await take(consumer, 1)
        assert {work.value, new.value} == {b"new"}
        assert not workers.acknowledge(old_work)
        assert not consumer.acknowledge(old)
        consumer.acknowledge_positions(vector)
    async with queue(live_node, space) as workers, stream(live_node, space) as consumer:
        assert contents(await take(workers, 1)) == contents(await take(consumer, 1)) == {("again", "new")}


def connections(node: LiveNode) -> int:
    """Count this process's connections to the node."""
    port = urlsplit(node.url).port
    return sum(1 for each in psutil.Process().net_connections() if each.raddr and each.raddr.port == port)


@pytest.mark.nightly
@pytest.mark.slow
async def test_topic_churn_leaks_no_tasks_or_sockets(live_node: LiveNode, admin: Admin, space: str) -> None:
    make(admin, space, "lasting")
    before = len(list_tasks())
    async with stream(live_node, space) as consumer, queue(live_node, space) as workers:
        last = make(admin, space, "last")
        await eventually(lambda: last in consumer.owned_segments)
        await send(live_node, last, "x")
        assert contents(await take(workers, 1)) == contents(await take(consumer, 1)) == {("last", "x")}
        await asyncio.to_thread(admin.delete_topic, last, force=True)
        both = (consumer, workers)
        await eventually(lambda: all(last not in each.topics for each in both))
        await eventually(lambda: not any(each.closing_topics for each in both))
        held, tasks = connections(live_node), len(list_tasks())
        for number in range(6):
            name = f"passing-{number % 2}"
            await asyncio.to_thread(make, admin, space, name)
            if number % 3:
                await eventually(lambda: len(consumer.topics) > 1)
            await asyncio.to_thread(admin.delete_topic, f"topic://{space}/{name}", force=True)
        await eventually(lambda: all(len(each.topics) == 1 and not each.closing_topics for each in both))
        await eventually(lambda: len(list_tasks()) <= tasks)
        await eventually(lambda: connections(live_node) <= held)
        assert not consumer.topic_errors
    await eventually(lambda: len(list_tasks()) <= before)


@pytest.mark.nightly
async def test_name_takeover_and_namespace_deletion_stop_consumers(
    live_node: LiveNode, admin: Admin, space: str
) -> None:
    make(admin, space, "one")
    async with stream(live_node, space, name="me") as older, stream(live_node, space, name="me") as newer:
        with pytest.raises(SessionSuperseded):
            await older.receive(timeout_seconds=WAIT_SECONDS)
        await asyncio.to_thread(admin.delete_namespace, space, force=True)
        with pytest.raises(NamespaceNotFound):
            await newer.receive(timeout_seconds=WAIT_SECONDS)
    admin.create_namespace(space)  # for the fixture


@pytest.mark.nightly
async def test_dead_letter_topics_are_excluded(live_node: LiveNode, admin: Admin, space: str) -> None:
    topic = make(admin, space, "one")
    await send(live_node, topic, "poison")
    options: dict[str, Any] = {"max_deliveries": 1, "negative_ack_backoff": (0.0, 0.0, 1.0)}
    async with queue(live_node, space, **options) as workers:
        (poison,) = await take(workers, 1)
        workers.negative_acknowledge(poison)
        dead_letter_topic = f"topic://{space}/one-tasks-DLQ"
        await eventually(lambda: dead_letter_topic in admin.list_topics(space))
        other = make(admin, space, "other")
        await eventually(lambda: other in workers.topics)
        assert workers.topics == {topic, other}


async def test_dead_letter_topics_of_others_must_be_asked_for(live_node, admin, space):
    marker = {"dead-letter-topic": "true"}
    orders, named = make(admin, space, "orders"), make(admin, space, "orders-billing-DLQ")
    marked, late = TopicName.resolve(f"{space}/failed"), make(admin, space, "late")
    admin.create_topic(marked, properties=marker)
    admin.publish_messages(orders, [{"value": "x", "properties": {"original-topic": str(late)}}])

    async with (
        queue(live_node, space) as archive,
        queue(live_node, space, properties=marker) as handler,
        AsyncNamespaceWatch(ServiceAddress(live_node.url, live_node.admin_token), space) as watch,
    ):
        assert (archive.topics, handler.topics) == ({orders, late}, {named, marked})
        assert watch.topics == {orders, late, named, marked}

        admin.set_properties(late, marker)
        await eventually(lambda: late not in archive.topics and late in handler.topics)


def test_blocking_consumers(live_node: LiveNode, admin: Admin, space: str) -> None:
    one, two = make(admin, space, "one"), make(admin, space, "two")
    asyncio.run(send(live_node, one, "a"))
    asyncio.run(send(live_node, two, "b"))
    with MultiTopicStreamConsumer(live_node.url, space, "sub", live_node.admin_token) as consumer:
        assert consumer.topics == {one, two}
        messages = [consumer.receive(timeout_seconds=WAIT_SECONDS) for _ in range(2)]
        assert contents(messages) == {("one", "a"), ("two", "b")}
        assert consumer.acknowledge_cumulative(messages[1])
        consumer.flush()
        assert consumer.owned_segments == {one: (0,), two: (0,)}
    with MultiTopicQueueConsumer(live_node.url, space, "tasks", live_node.admin_token) as workers:
        assert workers.acknowledge(workers.receive(timeout_seconds=WAIT_SECONDS))
        assert not workers.topic_errors


def test_constructor_rejects_invalid_options() -> None:
    url, token = "http://localhost", "token"
    with pytest.raises(InvalidName):
        AsyncMultiTopicStreamConsumer(url, "no-namespace", "s", token)
    with pytest.raises(InvalidParameter):
        AsyncMultiTopicStreamConsumer(url, "a/b", "s", token, initial_position="middle")  # type: ignore[arg-type]
    with pytest.raises(InvalidParameter):
        AsyncMultiTopicQueueConsumer(url, "a/b", "s", token, initial_position="middle")  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="prefetch"):
        AsyncMultiTopicStreamConsumer(url, "a/b", "s", token, prefetch_messages=0)
    with pytest.raises(ValueError, match="ack_timeout"):
        AsyncMultiTopicQueueConsumer(url, "a/b", "s", token, ack_timeout_seconds=0.0)


def checkpoint_consumer(
    url: str, topic: str, group: str, token: str, *, name: str = "c"
) -> AsyncCheckpointConsumer:
    return AsyncCheckpointConsumer(url, topic, token, group=group, name=name)


@pytest.mark.parametrize("bad", ["a\n", "..", "x" * 256])
@pytest.mark.parametrize(
    ("kind", "source"),
    [
        (AsyncMultiTopicStreamConsumer, "a/b"),
        (AsyncMultiTopicQueueConsumer, "a/b"),
        (AsyncStreamConsumer, "topic://a/b/c"),
        (AsyncQueueConsumer, "topic://a/b/c"),
        (checkpoint_consumer, "topic://a/b/c"),
    ],
)
def test_constructor_rejects_invalid_names(kind: Callable[..., Any], source: str, bad: str) -> None:
    for subscription, name in ((bad, "c"), ("s", bad)):
        with pytest.raises(InvalidName):
            kind("http://localhost", source, subscription, "token", name=name)
    with pytest.raises(InvalidName):
        kind("http://localhost", source, "", "token")
