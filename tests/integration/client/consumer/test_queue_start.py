"""A queue consumer creates its subscription with the `hello` of its socket."""

import pytest

from scalable.api.sessions.queue.session import QueueSession
from scalable.client import AsyncAdmin, AsyncProducer, AsyncQueueConsumer
from scalable.domain.errors import FrameInvalid, SubscriptionTypeMismatch
from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.wire.frames import Hello
from tests.support.topology import make_topic
from tests.support.ws.counted_node import serve_counted_node
from tests.support.ws.peers import run_sync

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("redis_url")]


def reject_subscribe(monkeypatch: pytest.MonkeyPatch) -> None:
    """Refuse the frame, as a node does if its checkpoint is very large."""
    open_session = QueueSession.open

    async def open_without_subscribe(session: QueueSession, hello: Hello) -> None:
        if hello.subscribe:
            raise FrameInvalid(problem="the frame is too large")
        await open_session(session, hello)

    monkeypatch.setattr(QueueSession, "open", open_without_subscribe)


@pytest.mark.nightly
@pytest.mark.parametrize("is_too_large", [False, True])
async def test_subscription_is_created_as_by_rest(
    monkeypatch: pytest.MonkeyPatch, is_too_large: bool
) -> None:
    if is_too_large:
        reject_subscribe(monkeypatch)
    topic = await run_sync(make_topic, "orders", segments=1)

    async with serve_counted_node(monkeypatch) as node, AsyncAdmin(node.url, node.token) as admin:
        async with AsyncProducer(node.url, "orders", node.token) as producer:
            await producer.send_batch([("key", "first"), ("key", "second")])

        start = Checkpoint(topic.incarnation, {0: 1})
        async with AsyncQueueConsumer(
            node.url, "orders", "jobs", node.token, initial_position=start, replicated=True
        ) as consumer:
            assert (await consumer.receive(20)).value == b"second"
        details = await admin.get_subscription("orders", "jobs")
        assert (details["type"], details["replicated"], details["roles"]) == ("QUEUE", True, [])

        await admin.create_subscription("orders", "stream")
        with pytest.raises(SubscriptionTypeMismatch):
            await AsyncQueueConsumer(node.url, "orders", "stream", node.token).start()

        events = await admin.list_audit_events(action="subscription.create")
        assert [(event["actor"], event["target"], event["outcome"]) for event in reversed(events)] == [
            ("admin", f"{topic.name}/subscriptions/jobs", "done"),
            ("admin", f"{topic.name}/subscriptions/stream", "done"),
            ("admin", f"{topic.name}/subscriptions/stream", SubscriptionTypeMismatch.code),
        ]
