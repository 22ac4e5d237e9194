"""An exception in an application callback stops the client, even if its type is normally retried."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from scalable.client import (
    AsyncMultiTopicStreamConsumer,
    AsyncNamespaceWatch,
    AsyncProducer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
    AsyncTopologyWatch,
    ServiceAddress,
)
from scalable.domain.errors import Internal, TopicNotFound
from scalable.domain.names import TopicName
from tests.support.processes import LiveNode

WAIT_SECONDS = 20
CAUSE = KeyError("why")
ERRORS = (
    OSError(28, "No space left on device"),
    TimeoutError("from the callback"),
    ValueError("no such thing"),
    TopicNotFound(topic="topic://of/its/own"),
    Internal(reference="from the callback"),
)


class FailingCallback:
    """A callback that counts its calls and raises an error."""

    def __init__(self, error: Exception) -> None:
        self.calls = 0
        self._error = error

    def __call__(self, *_: object) -> None:
        self.calls += 1
        raise self._error from CAUSE


WatchFactory = Callable[[LiveNode, str, FailingCallback], AsyncTopologyWatch | AsyncNamespaceWatch]
WATCHES: dict[str, WatchFactory] = {
    "topic": lambda node, topic, callback: AsyncTopologyWatch(
        ServiceAddress(node.url, node.admin_token), TopicName.parse(topic), on_change=callback
    ),
    "namespace": lambda node, _, callback: AsyncNamespaceWatch(
        ServiceAddress(node.url, node.admin_token), "public/default", on_change=callback
    ),
}


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("kind", WATCHES)
@pytest.mark.parametrize("error", ERRORS, ids=lambda error: type(error).__name__)
async def test_callback_error_stops_watch(
    live_node: LiveNode, topic: str, kind: str, error: Exception
) -> None:
    callback = FailingCallback(error)
    async with WATCHES[kind](live_node, topic, callback) as watch:
        for _ in range(2):
            with pytest.raises(type(error)) as raised:
                await watch.wait_for(lambda _: False, timeout_seconds=WAIT_SECONDS)
            assert raised.value is error
            assert raised.value.__cause__ is CAUSE
    assert callback.calls == 1


CONSUMERS: dict[str, Callable[[LiveNode, str], Any]] = {
    "stream": lambda node, topic: AsyncStreamConsumer(node.url, topic, "s", node.admin_token),
    "queue": lambda node, topic: AsyncQueueConsumer(node.url, topic, "q", node.admin_token),
    "multi-topic": lambda node, _: AsyncMultiTopicStreamConsumer(
        node.url, "public/default", "n", node.admin_token
    ),
}


@pytest.mark.nightly
@pytest.mark.parametrize("kind", CONSUMERS)
async def test_callback_error_stops_consumer(live_node: LiveNode, topic: str, kind: str) -> None:
    callback = FailingCallback(ERRORS[0])
    async with (
        CONSUMERS[kind](live_node, topic) as consumer,
        AsyncProducer(live_node.url, topic, live_node.admin_token) as producer,
    ):
        consumer.on_change = callback
        await producer.send("k", b"it comes, and wakes the consumer")
        async with asyncio.timeout(WAIT_SECONDS):
            with pytest.raises(type(ERRORS[0])) as raised:
                await _receive_all(consumer)
    assert raised.value is ERRORS[0]
    assert callback.calls == 1


async def _receive_all(consumer: Any) -> None:
    while True:
        await consumer.receive()


@pytest.mark.nightly
async def test_callback_error_takes_priority_over_buffered_messages(live_node: LiveNode, topic: str) -> None:
    """Otherwise a busy consumer would never report the error."""
    async with (
        AsyncStreamConsumer(live_node.url, topic, "s", live_node.admin_token) as consumer,
        AsyncProducer(live_node.url, topic, live_node.admin_token) as producer,
    ):
        failed = asyncio.Event()

        def fail() -> None:
            failed.set()
            raise ERRORS[0]

        consumer.on_change = fail
        await asyncio.gather(*[producer.send("k", b"waits") for _ in range(10)])
        async with asyncio.timeout(WAIT_SECONDS):
            await failed.wait()
            with pytest.raises(type(ERRORS[0])):
                await consumer.receive()
