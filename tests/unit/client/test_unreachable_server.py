"""Where nobody answers each client says so when its time is over, with what its last attempt ended with."""

from collections.abc import Callable
from typing import Any

import pytest

from launch.ports import free_port
from scalable.client import (
    AsyncCheckpointConsumer,
    AsyncKeySharedConsumer,
    AsyncMultiTopicQueueConsumer,
    AsyncMultiTopicStreamConsumer,
    AsyncNamespaceWatch,
    AsyncProducer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
    AsyncTopologyWatch,
    ConnectionLost,
    ServiceAddress,
)
from scalable.domain.names import TopicName

TOPIC = TopicName("public", "default", "t")
CLIENTS: dict[str, Callable[[str], Any]] = {
    "producer": lambda url: AsyncProducer(url, TOPIC, ""),
    "stream": lambda url: AsyncStreamConsumer(url, TOPIC, "s", ""),
    "key-shared": lambda url: AsyncKeySharedConsumer(url, TOPIC, "s", ""),
    "queue": lambda url: AsyncQueueConsumer(url, TOPIC, "s", ""),
    "checkpoint": lambda url: AsyncCheckpointConsumer(url, TOPIC, "", group="g"),
    "streams of a namespace": lambda url: AsyncMultiTopicStreamConsumer(url, "public/default", "s", ""),
    "queues of a namespace": lambda url: AsyncMultiTopicQueueConsumer(url, "public/default", "s", ""),
    "watch of a topic": lambda url: AsyncTopologyWatch(ServiceAddress(url, ""), TOPIC, client="test"),
    "watch of a namespace": lambda url: AsyncNamespaceWatch(
        ServiceAddress(url, ""), "public/default", client="test"
    ),
}


@pytest.mark.parametrize("kind", CLIENTS)
async def test_who_finds_nobody_tells_the_last_failure(kind: str) -> None:
    client = CLIENTS[kind](f"http://127.0.0.1:{free_port()}")
    with pytest.raises(ConnectionLost, match=r"[Cc]onnect"):
        await client.start(2)
