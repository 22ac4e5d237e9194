"""An asyncio client refuses a second event loop, and stays usable in its own."""

import asyncio
from collections.abc import Callable
from inspect import isawaitable
from typing import Any

import pytest

from scalable.client import (
    Admin,
    AsyncCheckpointConsumer,
    AsyncMultiTopicStreamConsumer,
    AsyncProducer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
    AsyncTopologyWatch,
    AsyncTransactionClient,
    ServiceAddress,
    UsedInAnotherLoop,
)
from tests.support.client.topic_reader import stored_records
from tests.support.processes import LiveNode
from tests.support.waiting import TIMEOUT_SECONDS


async def assert_refused(*calls: Callable[[], object]) -> None:
    """Make the calls in the loop of another thread, while this loop runs."""

    async def call_all() -> None:
        for call in calls:
            with pytest.raises(UsedInAnotherLoop, match="blocking client"):
                await complete(call)

    await asyncio.to_thread(asyncio.run, call_all())


async def complete(call: Callable[[], object]) -> None:
    result = call()
    if isawaitable(result):
        await asyncio.wait_for(result, TIMEOUT_SECONDS)


@pytest.mark.nightly
async def test_refused_calls_store_and_end_nothing(live_node: LiveNode, admin: Admin, topic: str) -> None:
    url, token = live_node.url, live_node.admin_token
    async with AsyncProducer(url, topic, token) as producer, AsyncTransactionClient(url, token) as client:
        await assert_refused(
            lambda: producer.send("key", "refused"),
            lambda: producer.submit("key", "refused"),
            lambda: producer.send_batch([("key", "refused")]),
            producer.flush,
            producer.close,
        )

        async with client.transaction() as transaction:
            await assert_refused(
                client.begin, transaction.flush, transaction.commit, transaction.abort, client.close
            )
            await producer.send("key", "accepted", transaction=transaction)

    assert [record.value for record in stored_records(admin, topic)] == [b"accepted"]


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["stream", "queue", "checkpoint", "multi-topic"])
async def test_refused_calls_take_no_message(
    live_node: LiveNode, admin: Admin, topic: str, kind: str
) -> None:
    url, token = live_node.url, live_node.admin_token
    admin.set_properties(topic, {"test": topic})
    admin.publish_messages(topic, [{"key": "key", "value": value} for value in "01"])
    consumers: dict[str, Any] = {
        "stream": AsyncStreamConsumer(url, topic, "s", token),
        "queue": AsyncQueueConsumer(url, topic, "s", token),
        "checkpoint": AsyncCheckpointConsumer(url, topic, token, group="s"),
        "multi-topic": AsyncMultiTopicStreamConsumer(
            url, "public/default", "s", token, properties={"test": topic}
        ),
    }

    async with consumers[kind] as consumer:
        first = await consumer.receive(TIMEOUT_SECONDS)
        await assert_refused(consumer.receive, consumer.receive_batch, consumer.close)
        if kind == "checkpoint":
            checkpoint = consumer.checkpoint()
            await assert_refused(lambda: consumer.commit(checkpoint), lambda: consumer.restore(checkpoint))
        else:
            await assert_refused(lambda: consumer.acknowledge(first), consumer.flush)

        second = await consumer.receive(TIMEOUT_SECONDS)
        assert {first.value, second.value} == {b"0", b"1"}


@pytest.mark.nightly
def test_client_refuses_a_later_loop_of_the_same_thread(live_node: LiveNode, topic: str) -> None:
    watch = AsyncTopologyWatch(ServiceAddress(live_node.url, live_node.admin_token), topic)
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as home:
        home.run(watch.start())

        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as other:
            with pytest.raises(UsedInAnotherLoop):
                other.run(watch.wait_for(lambda _: True))
            with pytest.raises(UsedInAnotherLoop):
                other.run(watch.close())

        home.run(watch.wait_for(lambda _: True))
        home.run(watch.close())
