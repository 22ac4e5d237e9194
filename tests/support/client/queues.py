"""Read a topic with queue consumers."""

from typing import Any

from scalable.client import Admin, AsyncQueueConsumer, QueueMessage
from tests.support.processes import LiveNode
from tests.support.waiting import eventually

WAIT_SECONDS = 60
LONG_ACK_TIMEOUT: dict[str, Any] = {"ack_timeout_seconds": 600.0}


def member(node: LiveNode, topic: str, name: str, **options: Any) -> AsyncQueueConsumer:
    return AsyncQueueConsumer(
        node.url, topic, "tasks", node.admin_token, name=name, **(LONG_ACK_TIMEOUT | options)
    )


async def take(consumer: AsyncQueueConsumer, count: int) -> list[QueueMessage]:
    return [await consumer.receive(timeout_seconds=WAIT_SECONDS) for _ in range(count)]


def numbers(messages: list[QueueMessage]) -> list[int]:
    return sorted(int(message.value) for message in messages)


async def wait_for_topic(admin: Admin, topic: str) -> str:
    await eventually(lambda: topic in admin.list_topics("public/default"))
    return topic


async def wait_for_claims(admin: Admin, topic: str, count: int) -> None:
    """Wait until the consumers hold at least `count` messages, received or prefetched."""
    await eventually(lambda: (admin.get_subscription(topic, "tasks")["unackedMessages"] or 0) >= count)
