"""Running consumers of other subscriptions pass a redrive."""

from collections.abc import Iterable
from contextlib import ExitStack, suppress
from typing import Any

import pytest

from scalable.client import Admin, QueueConsumer, StreamConsumer, TransactionClient
from scalable.domain.names import TopicName
from scalable.services.operations.requests import request_split
from tests.support.processes import LiveNode
from tests.support.topology import ACTOR, drive
from tests.support.waiting import TIMEOUT_SECONDS, wait_until

KEYS = [f"order-{number}" for number in range(20)]


def send(admin: Admin, topic: str, value: str, keys: Iterable[str] = KEYS) -> None:
    admin.publish_messages(topic, [{"key": key, "value": value} for key in keys])


def redrive(admin: Admin, topic: str) -> None:
    send(admin, f"{topic}-mail-DLQ", "copy")
    assert admin.redrive(topic, "mail")["redriven"] == len(KEYS)


def backlog(admin: Admin, topic: str, subscription: str) -> int:
    return admin.get_subscription(topic, subscription)["msgBacklog"]


@pytest.fixture(autouse=True)
def mail(admin: Admin, topic: str) -> None:
    admin.create_topic(f"{topic}-mail-DLQ")
    admin.create_subscription(topic, "mail", kind="QUEUE")


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.usefixtures("transactional_db")
@pytest.mark.parametrize("replicated", [False, True])
def test_consumers_that_share_a_segment_pass_copies_and_continue_after_a_split(
    live_node: LiveNode, admin: Admin, topic: str, replicated: bool
) -> None:
    url, token = live_node.url, live_node.admin_token
    received: list[bytes] = []

    with ExitStack() as stack:
        consumers = [
            stack.enter_context(StreamConsumer(url, topic, "payments", token, replicated=replicated))
            for _ in range(3)
        ]

        def has_received(count: int) -> bool:
            for consumer in consumers:
                with suppress(TimeoutError):
                    messages = consumer.receive_batch(100, timeout_seconds=0.05)
                    received.extend(message.value for message in messages)
                    consumer.acknowledge_batch(messages)
            return len(received) >= count

        send(admin, topic, "before")
        wait_until(lambda: has_received(20))
        redrive(admin, topic)
        send(admin, topic, "between")
        redrive(admin, topic)
        drive(request_split(name=TopicName.resolve(topic), segment_id=0, actor=ACTOR))
        send(admin, topic, "after")
        wait_until(lambda: has_received(60))

    assert sorted(received) == sorted([b"before", b"between", b"after"] * 20)
    assert (backlog(admin, topic, "payments"), backlog(admin, topic, "mail")) == (0, 100)


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("consumer_class", [StreamConsumer, QueueConsumer])
def test_transaction_acknowledges_the_messages_around_copies(
    live_node: LiveNode, admin: Admin, topic: str, consumer_class: Any
) -> None:
    url, token = live_node.url, live_node.admin_token
    for value in ("first", "second"):
        send(admin, topic, value, ["key"])
        redrive(admin, topic)

    with TransactionClient(url, token) as client, consumer_class(url, topic, "payments", token) as consumer:
        for ending in ("abort", "commit"):
            messages = [consumer.receive(timeout_seconds=TIMEOUT_SECONDS) for _ in range(2)]
            assert [message.value for message in messages] == [b"first", b"second"]
            transaction = client.begin()
            consumer.acknowledge_batch(messages, transaction=transaction)
            getattr(transaction, ending)()

        assert backlog(admin, topic, "payments") == 0


@pytest.mark.nightly
def test_copy_that_fails_again_leaves_no_target_on_its_dead_letter_or_resend(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    letters = f"{topic}-mail-DLQ"
    admin.create_subscription(letters, "support")
    admin.create_subscription(topic, "payments")
    send(admin, topic, "placed", ["key"])
    original = admin.browse_messages(topic)["messages"][0]

    with QueueConsumer(live_node.url, topic, "mail", live_node.admin_token, max_deliveries=1) as consumer:
        for _ in range(2):
            consumer.negative_acknowledge(consumer.receive(timeout_seconds=TIMEOUT_SECONDS))
            wait_until(lambda: admin.redrive(topic, "mail")["redriven"])
        copy = consumer.receive(timeout_seconds=TIMEOUT_SECONDS)
        consumer.acknowledge(copy)

    assert copy.properties == {"redrive-of": f"{original['segmentId']}:{original['offset']}"}
    assert (backlog(admin, letters, "support"), backlog(admin, topic, "payments")) == (2, 1)

    admin.resend_message(topic, copy.message_id.segment_id, copy.message_id.offset)
    assert [message["properties"] for message in admin.peek(topic, "payments")] == [{}, {}]
