"""The interface between a session and the protocol that carries it.

A *session* is what a node does for one connected client, such as a consumer. It takes frames as structs and
knows no transport, so the same sessions serve the WebSockets and Pulsar's binary protocol.

The protocol's *adapter* calls `open` once, `receive` for each request in order, and finally `release`.
The session answers through a `Sink`, which the adapter implements. A sink queues what it gets and never makes
the session wait. A session that can produce much output therefore calls `wait_until_ready` first.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol, cast

from scalable.api.sessions.lifetime import Lifetime, known_error
from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.errors import (
    ScalableError,
    SubscriptionNotFound,
    TermSuperseded,
    TopicDeleted,
    TopicNotFound,
    error_from_json,
)
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.key_ranges import ALL_HASHES, Hashes
from scalable.node.connections import Credentials
from scalable.node.runtime import node
from scalable.node.watch.topics import wait_for_deletion
from scalable.wire.frames import Delivery, ErrorFrame, Frame, Hello, QueueDelivery, TopicDeletedFrame


class Sink(Protocol):
    """Takes a session's output, in order. No method may raise."""

    @property
    def is_ended(self) -> bool:
        """Whether `end` was called or the client has gone. Further output is discarded."""

    def push(self, frame: Frame) -> None:
        """Take a control frame."""

    def end(self, error: ScalableError | None = None) -> None:
        """End the session after the earlier output. Only the first call counts."""


class DeliverySink(Sink, Protocol):
    @property
    def has_capacity(self) -> bool:
        """Whether the client keeps up with the output."""

    async def wait_until_ready(self) -> None:
        """Wait until the sink has capacity or has ended."""


class StreamSink(DeliverySink, Protocol):
    def deliver(self, deliveries: Sequence[Delivery]) -> None:
        """Take the batches that the stream dispatcher has collected for one frame."""


class QueueSink(DeliverySink, Protocol):
    def deliver_claims(
        self, deliveries: Sequence[QueueDelivery], deadline: float, on_late: Callable[[], None]
    ) -> None:
        """Take the batches that one statement has claimed for this queue consumer.

        A claim expires, so the batches must not wait for long. A sink that still has them at `deadline`
        (monotonic seconds) discards them and calls `on_late`, unless the sink renews their claims.
        """


class Session(Lifetime):
    """Serves one client's frames."""

    def __init__(self, sink: Sink, subject: Subject) -> None:
        super().__init__()
        self.sink = sink
        self.subject = subject

    async def open(self, hello: Hello) -> None:
        """Start the session. After a ScalableError, it can only be released."""

    async def receive(self, frame: Frame) -> None:
        """Handle a request. It waits while too many are unprocessed. A ScalableError rejects the request."""

    def send_error(
        self,
        error: ScalableError,
        *,
        segment_id: int | None = None,
        hashes: Hashes = ALL_HASHES,
        request_id: int | None = None,
    ) -> None:
        """Report an error and continue."""
        self.sink.push(error_frame(error, segment_id=segment_id, hashes=hashes, request_id=request_id))

    def fail(self, error: BaseException) -> None:
        client_error = known_error(error)
        self.send_error(client_error)
        self.sink.end(client_error)


class SubscriptionSession(Session):
    """Base of a consumer's sessions. They end when the topic is deleted."""

    address = ""
    """The client's IP address, for the statistics."""

    def __init__(self, sink: Sink, subject: Subject, topic: TopicName, subscription_name: str) -> None:
        super().__init__(sink, subject)
        self.topic = topic
        self.subscription_name = subscription_name
        self.incarnation = 0
        """The topic's id, which tells it from a deleted topic of the same name. It is 0 until it is known."""

    async def authorize(self) -> None:
        """Check the permission to consume, now and after each change, unless the connection does that."""
        scope = Scope(self.topic.tenant, self.topic.namespace, self.topic.name)
        await self.load_and_admit(
            Credentials(self.subject, Permission.CONSUME, scope, subscription=self.subscription_name)
        )

    def follow(self, incarnation: int) -> None:
        """Bind the session to a topic incarnation and watch for its deletion."""
        self.incarnation = incarnation
        self.spawn(self._watch_topic())

    def end_with_topic(self) -> None:
        """Send `topic_deleted` and end."""
        self.sink.push(TopicDeletedFrame(topic=str(self.topic), incarnation=self.incarnation))
        self.sink.end(TopicDeleted(topic=str(self.topic)))

    def fail(self, error: BaseException) -> None:
        """End with an error. Services report a deleted subscription by id, so substitute its name."""
        if isinstance(error, SubscriptionNotFound):
            error = SubscriptionNotFound(subscription=self.subscription_name)
        super().fail(error)

    async def run_unless_deleted(self, work: Awaitable[None]) -> None:
        """Await `work`, and send `topic_deleted` if it fails because the topic was deleted.

        A deletion can surface as SubscriptionNotFound, TermSuperseded or TopicNotFound. These errors
        propagate if the topic still exists. TopicNotFound also propagates while the session has no
        `incarnation`, because the topic may never have existed.
        """
        try:
            await work
        except (SubscriptionNotFound, TermSuperseded, TopicNotFound) as error:
            if isinstance(error, TopicNotFound) and not self.incarnation:
                raise
            if await node.coalesced.topic_exists(self.incarnation):
                raise
            self.end_with_topic()

    async def _watch_topic(self) -> None:
        await wait_for_deletion(self.incarnation)
        self.end_with_topic()


def error_frame(
    error: ScalableError,
    *,
    segment_id: int | None = None,
    hashes: Hashes = ALL_HASHES,
    request_id: int | None = None,
) -> ErrorFrame:
    fields = cast("dict[str, object]", error.fields)
    return ErrorFrame(
        code=error.code,
        reason=error.reason,
        fields=fields,
        hint=error.hint,
        segment_id=segment_id,
        hashes=hashes,
        request_id=request_id,
    )


def error_from_frame(frame: ErrorFrame) -> ScalableError:
    return error_from_json(
        {"code": frame.code, "reason": frame.reason, "fields": frame.fields, "hint": frame.hint}
    )
