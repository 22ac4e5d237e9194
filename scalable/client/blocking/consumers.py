"""The blocking consumers."""

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from functools import partial
from types import TracebackType
from typing import Any, Generic, Self, Unpack

from scalable.client.blocking.consumer_portal import ConsumerPortal, start_consumer
from scalable.client.consumer.base import (
    DEFAULT_BATCH_MESSAGES,
    DEFAULT_TIMEOUT_SECONDS,
    BaseConsumer,
    MessageT,
    validate_max_messages,
)
from scalable.client.consumer.message import BaseMessage, Message
from scalable.client.consumer.multi_topic.base import BaseMultiTopicConsumer
from scalable.client.consumer.multi_topic.queue import AsyncMultiTopicQueueConsumer, MultiTopicQueueMessage
from scalable.client.consumer.multi_topic.stream import (
    AsyncMultiTopicStreamConsumer,
    MultiTopicMessage,
    PositionVector,
)
from scalable.client.consumer.options import ConsumerOptions, QueueOptions, StreamOptions
from scalable.client.consumer.queue.consumer import AsyncQueueConsumer, validate_rejection
from scalable.client.consumer.queue.segment import QueueMessage
from scalable.client.consumer.stream.checkpoint import AsyncCheckpointConsumer
from scalable.client.consumer.stream.consumer import AsyncStreamConsumer, Positions
from scalable.client.consumer.stream.group_member import GroupMember
from scalable.client.credentials import Token, mask
from scalable.client.nodes import ConnectionLost, Urls
from scalable.client.serializers import ReceivedT, Serializer
from scalable.client.transactions.work import BaseTransaction
from scalable.domain.names import NamespaceName, TopicName
from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.subscriptions.resumption import Skipped


class BlockingConsumer(Generic[MessageT]):
    """Base class of the blocking consumers. Iterating over one yields messages until it is closed."""

    _portal: ConsumerPortal
    _consumer: BaseConsumer[MessageT]

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._portal.close(lambda: self._consumer.__aexit__(kind, error, traceback))

    def __iter__(self) -> Iterator[MessageT]:
        try:
            while True:
                yield self.receive()
        except ConnectionLost:
            if not self._portal.closing:
                raise

    def receive(self, timeout_seconds: float | None = None) -> MessageT:
        """Wait for the next message.

        If the call is interrupted, for example by Ctrl-C, it has received nothing.

        Args:
            timeout_seconds: How long to wait. `None` waits indefinitely.

        Returns:
            The next message.

        Raises:
            TimeoutError: No message arrived in time.
            DeserializationError: The serializer could not decode the next message.
            UsedAfterFork: The consumer belongs to the parent process.
            DeadLetterFailed: A queue consumer is idle and cannot store a dead letter. It keeps trying.
            AcknowledgementOverdue: Later messages have waited too long for this consumer to acknowledge.
            LastAttemptShared: A failed transaction combined a queue message that must run alone with others.
            ConnectionLost: The consumer is closed.
            ScalableError: The consumer has failed, for example with `TopicDeleted`.
        """
        return self._portal.receive(None, timeout_seconds)  # type: ignore[no-any-return]

    def receive_batch(
        self, max_messages: int = DEFAULT_BATCH_MESSAGES, timeout_seconds: float | None = None
    ) -> list[MessageT]:
        """Wait for a message, and return it with the messages that are already buffered.

        The call never waits to fill the batch. If the call is interrupted, for example by Ctrl-C, it has
        received nothing.

        Args:
            max_messages: The most messages to return.
            timeout_seconds: How long to wait for the first message. `None` waits indefinitely.

        Returns:
            At least one message. They can come from several segments.

        Raises:
            ValueError: `max_messages` is not a positive integer. The other errors are those of `receive`.
            DeserializationError: The serializer could not decode the next message. A batch ends before such
                a message, and the following call raises the error.
        """
        validate_max_messages(max_messages)
        return self._portal.receive(max_messages, timeout_seconds)  # type: ignore[no-any-return]

    def trace(self, message: BaseMessage) -> AbstractContextManager[None]:
        """Run a `with` block in an OpenTelemetry span that continues the trace of the message's producer.

        This does nothing unless the application has set a tracer provider. A `Worker` does it for you.
        """
        return self._consumer.trace(message)

    def _settle(
        self, method: Callable[..., Any], message: MessageT, transaction: BaseTransaction | None
    ) -> bool:
        """Call an acknowledgement method. Only one in a transaction has to wait for the event loop."""
        if transaction is not None:
            return bool(self._portal.call(method, message, transaction=transaction))

        accepted = self._portal.control.owns(message)
        self._portal.defer(method, message)
        return accepted

    def _settle_batch(
        self, method: Callable[..., Any], messages: Iterable[MessageT], transaction: BaseTransaction | None
    ) -> bool:
        messages = list(messages)
        if transaction is not None:
            return bool(self._portal.call(method, messages, transaction=transaction))

        accepted = self._portal.control.owns_all(messages)
        self._portal.defer(method, messages)
        return accepted

    def close(self, timeout_seconds: float = 10.0) -> None:
        """Flush acknowledgements, leave the subscription and disconnect.

        A stream consumer first calls `on_revoked`. Unacknowledged messages are redelivered.

        Args:
            timeout_seconds: How long to wait for unconfirmed acknowledgements. Leaving a stream subscription
                can take up to 5 seconds more.
        """
        self._portal.close(lambda: self._consumer.close(timeout_seconds))


class _BlockingGroupMember(BlockingConsumer[Message[ReceivedT]]):
    _consumer: GroupMember[ReceivedT]

    @property
    def name(self) -> str:
        """The name under which the consumer is registered."""
        return self._consumer.name

    @property
    def owned_segments(self) -> tuple[int, ...]:
        """The ids of the segments of which this consumer reads all keys or some."""
        return self._portal.call(lambda: self._consumer.owned_segments)

    @property
    def standby(self) -> bool:
        """Whether this consumer is idle because nothing is assigned to it."""
        return self._portal.call(lambda: self._consumer.standby)


class StreamConsumer(_BlockingGroupMember[ReceivedT]):
    """Consumes a STREAM subscription in key order, with at-least-once delivery.

    The consumers of a subscription divide the keys among themselves, however few segments the topic has. A
    key continues at another consumer once its received messages are acknowledged. If you keep state per
    key, pass `on_revoked`.

    The other consumers share the arguments and errors below, and document only their differences.

    Example:
        ```python
        with StreamConsumer(topic="orders", subscription="billing", serializer=JSON) as consumer:
            for message in consumer:
                print(message.key, message.value)
                consumer.acknowledge(message)
        ```

    Args:
        url: The node URL. For failover, pass several as a list or a comma-separated string. Defaults to
            `SCALABLE_URL`, then to `http://127.0.0.1:8080`.
        topic: The topic, such as `orders` or `tenant/namespace/orders`. Required.
        subscription: The subscription name. It is created if it does not exist.
        token: The bearer token, or a function that returns the current one. Defaults to `SCALABLE_TOKEN`,
            then to the file `SCALABLE_TOKEN_FILE`.
        serializer: Decodes each value, such as `JSON` or `TEXT`. By default, values are bytes.
        **options: See `ConsumerOptions`, `SubscriptionOptions` and `StreamOptions`.

    Raises:
        InvalidParameter: `initial_position` is invalid.
        InvalidName: A name is malformed.
        ValueError: The URL, the token or an option is invalid.
        TypeError: An option is unknown.
        TopicNotFound: The topic does not exist.
        SubscriptionTypeMismatch: The subscription exists with a different type, or is not `exclusive`.
        Unauthenticated: The token was rejected.
        Forbidden: The token's role lacks the required permission.
        ConnectionLost: No node could be reached within 30 seconds.
    """

    _consumer: AsyncStreamConsumer[ReceivedT]

    def __init__(
        self,
        url: Urls | None = None,
        topic: TopicName | str = "",
        subscription: str = "",
        token: Token | None = None,
        *,
        serializer: Serializer[ReceivedT] | None = None,
        **options: Unpack[StreamOptions],
    ) -> None:
        token = mask(token)
        self._portal, self._consumer = start_consumer(
            self,
            lambda: AsyncStreamConsumer(url, topic, subscription, token, serializer=serializer, **options),
        )

    def acknowledge(self, message: Message, *, transaction: BaseTransaction | None = None) -> bool:
        """Acknowledge a message and those received before it from its segment.

        It also covers the earlier messages that the consumer holds from segments that have ended or moved.
        The acknowledgement is sent in the background; `flush()` waits for it.

        Args:
            message: A message received from this consumer.
            transaction: Acknowledge only if this transaction commits. An abort causes a redelivery. If the
                acknowledgement is rejected, the commit raises `TransactionConflict`.

        Returns:
            `False` if the consumer has lost the message, for example to a seek or with its session. The
                acknowledgement is then ignored.
        """
        return self._settle(self._consumer.acknowledge, message, transaction)

    def acknowledge_individually(
        self, message: Message, *, transaction: BaseTransaction | None = None
    ) -> bool:
        """Like `acknowledge`, but for this message alone.

        Use it if you process several keys at once. Unless the subscription is exclusive, a message that
        stays unacknowledged keeps only its own key from other consumers.
        """
        return self._settle(self._consumer.acknowledge_individually, message, transaction)

    def acknowledge_batch(
        self, messages: Iterable[Message], *, transaction: BaseTransaction | None = None
    ) -> bool:
        """Like `acknowledge`, for several messages, such as a result of `receive_batch`.

        Returns:
            `False` if `acknowledge` would return `False` for any of them. The others are still acknowledged.
        """
        return self._settle_batch(self._consumer.acknowledge_batch, messages, transaction)

    def flush(self, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS) -> None:
        """Wait until all acknowledgements are stored durably.

        Raises:
            TimeoutError: The server did not confirm them within `timeout_seconds`.
            ScalableError: The consumer has failed, for example with `TopicDeleted`.
        """
        self._portal.run(self._consumer.flush, timeout_seconds)

    def positions(self) -> Positions:
        """Return the position after the last received message of each assigned segment."""
        return self._portal.call(self._consumer.positions)

    def acknowledge_positions(self, positions: Positions) -> None:
        """Acknowledge all messages before the positions, except those that the consumer has lost.

        Args:
            positions: An earlier result of `positions()`. Segments whose cursor has been reset since are
                skipped too.

        Raises:
            TypeError: `positions` was converted, for example to a dict, which loses that protection.
        """
        self._portal.call(self._consumer.acknowledge_positions, positions)

    def acknowledge_all(self) -> None:
        """Acknowledge every message received so far."""
        self._portal.call(self._consumer.acknowledge_all)

    @property
    def owned_ranges(self) -> tuple[KeyRange, ...]:
        """The assigned key ranges, each a segment id with its first and last bucket hash."""
        return self._portal.call(lambda: self._consumer.owned_ranges)


class CheckpointConsumer(_BlockingGroupMember[ReceivedT]):
    """Reads a topic in key order from positions that the application stores itself.

    Consumers in a group divide the segments among themselves. Instead of acknowledging messages, save
    `checkpoint()` together with your state. If an exception leaves the `with` block, the next owner
    resumes from the last commit. To resume from your own state instead, pass
    `initial_position=checkpoint_from_text(saved)`.

    See `StreamConsumer` for the errors and the arguments that are not listed here.

    Example:
        ```python
        with CheckpointConsumer(topic="orders", group="totals") as consumer:
            total = sum(len(message.value) for message in consumer.receive_batch(100))
            checkpoint = consumer.checkpoint()
            save(total, checkpoint.to_text())  # In one transaction of your own database.
            consumer.commit(checkpoint)
        ```

    Args:
        group: The group name. It is created if it does not exist.
        auto_commit_interval_seconds: How often to commit in the background; never by default. A message
            counts as processed once the application calls `receive` again.
        fail_on_data_loss: Whether to raise `CheckpointDataLoss` if messages were deleted before the consumer
            read them. Otherwise it continues after them, and lists their segments in `skipped`.
        **options: See `ConsumerOptions`. A `Checkpoint` as `initial_position` also moves an existing group.
            If other members are connected, the group must have started from the same checkpoint, or this
            raises `CheckpointGroupRunning`.
    """

    _consumer: AsyncCheckpointConsumer[ReceivedT]

    def __init__(
        self,
        url: Urls | None = None,
        topic: TopicName | str = "",
        token: Token | None = None,
        *,
        serializer: Serializer[ReceivedT] | None = None,
        group: str,
        auto_commit_interval_seconds: float | None = None,
        fail_on_data_loss: bool = True,
        **options: Unpack[ConsumerOptions],
    ) -> None:
        token = mask(token)
        self._portal, self._consumer = start_consumer(
            self,
            lambda: AsyncCheckpointConsumer(
                url,
                topic,
                token,
                serializer=serializer,
                group=group,
                auto_commit_interval_seconds=auto_commit_interval_seconds,
                fail_on_data_loss=fail_on_data_loss,
                **options,
            ),
        )

    def checkpoint(self) -> Checkpoint:
        """Return the position after the last message that this consumer received from each segment.

        Use `merge_checkpoints` to combine the checkpoints of a group's consumers.
        """
        return self._portal.call(self._consumer.checkpoint)

    def commit(self, checkpoint: Checkpoint, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS) -> Checkpoint:
        """Commit a checkpoint, allowing the server to delete the messages before it.

        Args:
            checkpoint: A result of `checkpoint()` or `merge_checkpoints`.
            timeout_seconds: How long to wait for the server.

        Returns:
            The committed checkpoint of the whole group.

        Raises:
            TimeoutError: The server did not respond in time. The commit may still take effect.
            ConsumerStalled: The consumer exceeded `max_poll_interval_seconds` and has not rejoined.
            CheckpointSuperseded: The checkpoint was taken before the last restore.
            InvalidParameter: The checkpoint is not valid for this topic.
            ScalableError: The consumer has failed, for example with `TopicDeleted`.
        """
        return self._portal.run(self._consumer.commit, checkpoint, timeout_seconds)

    def restore(self, checkpoint: Checkpoint, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS) -> Checkpoint:
        """Move the whole group to a checkpoint and discard prefetched messages.

        Args:
            checkpoint: The checkpoint to resume from.
            timeout_seconds: How long to wait for the server.

        Returns:
            The positions at which the group resumes.

        Raises:
            TimeoutError: The server did not respond in time. The restore may still take effect.
            CheckpointDataLoss: Messages after the checkpoint have been deleted.
            InvalidParameter: The checkpoint is not valid for this topic.
            ScalableError: The consumer has failed, for example with `TopicDeleted`.
        """
        return self._portal.run(self._consumer.restore, checkpoint, timeout_seconds)

    def close(self, timeout_seconds: float = 10.0) -> None:
        """Leave the group and disconnect. The next owner resumes after the last received message.

        While an exception is being handled, as in a `finally` block, that message may be unfinished. The next
        owner then resumes from the last commit. If another thread received the last message or batch, the
        next owner gets it again unless it is committed. So it does if another task received it, and has not
        returned.

        Args:
            timeout_seconds: How long to wait for the server. Leaving can take up to 5 seconds more.
        """
        error = sys.exception()  # The event loop's thread cannot see it.

        async def close() -> None:
            if error is not None:
                self._portal.control.abort()
            await self._consumer.close(timeout_seconds)

        self._portal.close(close)

    @property
    def skipped(self) -> tuple[Skipped, ...]:
        """The segments whose unread messages were deleted, each with the segments where reading resumed.

        The group's `missedMessages` in `Admin.get_subscription` counts all deleted messages.
        """
        return self._portal.call(lambda: tuple(self._consumer.skipped))


class QueueConsumer(BlockingConsumer[QueueMessage[ReceivedT]]):
    """Consumes a QUEUE subscription, sharing its messages with any number of other consumers.

    Delivery is unordered and at least once. A message that is not acknowledged in time is redelivered to
    any consumer (PIP-460, QueueConsumer).

    See `StreamConsumer` for the errors and the arguments that are not listed here.

    Example:
        ```python
        with QueueConsumer(topic="emails", subscription="senders", max_deliveries=5) as consumer:
            for message in consumer:
                try:
                    send_email(message.value)
                except OSError:
                    consumer.negative_acknowledge(message)
                else:
                    consumer.acknowledge(message)
        ```

    Args:
        **options: See `QueueOptions`.
    """

    _consumer: AsyncQueueConsumer[ReceivedT]

    def __init__(
        self,
        url: Urls | None = None,
        topic: TopicName | str = "",
        subscription: str = "",
        token: Token | None = None,
        *,
        serializer: Serializer[ReceivedT] | None = None,
        **options: Unpack[QueueOptions],
    ) -> None:
        token = mask(token)
        self._portal, self._consumer = start_consumer(
            self,
            lambda: AsyncQueueConsumer(url, topic, subscription, token, serializer=serializer, **options),
        )

    def acknowledge(self, message: QueueMessage, *, transaction: BaseTransaction | None = None) -> None:
        """Acknowledge a single message.

        The acknowledgement is sent in the background; `flush()` waits for it. Messages from another topic
        or subscription are ignored.

        See `StreamConsumer.acknowledge` for `transaction`.
        """
        self._settle(self._consumer.acknowledge, message, transaction)

    def acknowledge_batch(
        self, messages: Iterable[QueueMessage], *, transaction: BaseTransaction | None = None
    ) -> None:
        """Like `acknowledge`, for several messages in any order. No other message is acknowledged."""
        self._settle_batch(self._consumer.acknowledge_batch, messages, transaction)

    def negative_acknowledge(
        self, message: QueueMessage, *, delay_seconds: float | None = None, reason: str | None = None
    ) -> None:
        """Request redelivery of a message after a delay.

        Any consumer may receive it. If it has reached `max_deliveries`, it moves to the dead-letter topic
        without delay.

        Args:
            message: A message received from this consumer.
            delay_seconds: The delay, at most 7 days. By default, `negative_ack_backoff` decides.
            reason: Why the message failed. If this was its last attempt, the dead letter keeps the first
                1,000 characters in the property `failure-reason`.

        Raises:
            ValueError: `delay_seconds` is out of range.
        """
        validate_rejection(delay_seconds, reason)
        reject = partial(self._consumer.negative_acknowledge, delay_seconds=delay_seconds, reason=reason)
        self._settle(reject, message, None)

    def extend_deadline(self, message: QueueMessage, seconds: float) -> bool:
        """Ask for more time to process a message. You can call this repeatedly, from any thread.

        The message is still redelivered early if this consumer disconnects or its process hangs.

        Args:
            message: A message received from this consumer, whose deadline has not passed.
            seconds: The time needed from now, at most 12 hours. A later deadline is kept.

        Returns:
            `False` if the consumer knows that it has already lost the message.

        Raises:
            ValueError: `seconds` is out of range.
        """
        return self._portal.call(self._consumer.extend_deadline, message, seconds)

    def flush(self, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS) -> None:
        """Wait until all acknowledgements are stored durably.

        Raises:
            TimeoutError: The server did not confirm them in time. The consumer keeps trying.
            ScalableError: The consumer has failed, for example with `TopicDeleted`.
        """
        self._portal.run(self._consumer.flush, timeout_seconds)

    @property
    def interruptions(self) -> int:
        """How many times a disconnect or server error released this consumer's messages for redelivery."""
        return self._consumer.interruptions

    @property
    def dead_letter_topic(self) -> TopicName | None:
        """The dead-letter topic, or `None` if `max_deliveries` is not set."""
        return self._consumer.dead_letter_topic

    @property
    def segments(self) -> tuple[int, ...]:
        """The ids of the segments that may still have messages for this subscription."""
        return self._portal.call(lambda: self._consumer.segments)


class _BlockingMultiTopicConsumer(BlockingConsumer[MessageT]):
    _consumer: BaseMultiTopicConsumer[MessageT, Any]

    @property
    def namespace(self) -> NamespaceName:
        """The namespace whose topics are consumed."""
        return self._consumer.namespace

    @property
    def topics(self) -> frozenset[TopicName]:
        """The matching topics, including those in `topic_errors`."""
        return self._portal.call(lambda: self._consumer.topics)

    @property
    def closing_topics(self) -> frozenset[TopicName]:
        """The topics that no longer match and whose consumers are still closing."""
        return self._portal.call(lambda: self._consumer.closing_topics)

    @property
    def topic_errors(self) -> Mapping[TopicName, Exception]:
        """The last error of each topic that cannot currently be consumed."""
        return self._portal.call(lambda: self._consumer.topic_errors)

    def flush(self, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS) -> None:
        """Wait until all acknowledgements are stored durably.

        Topics whose consumer stops in the meantime are skipped.

        Raises:
            TimeoutError: The server did not confirm them within `timeout_seconds`.
            ScalableError: The consumer has failed, for example with `NamespaceNotFound`.
        """
        self._portal.run(self._consumer.flush, timeout_seconds)


class MultiTopicStreamConsumer(_BlockingMultiTopicConsumer[MultiTopicMessage[ReceivedT]]):
    """Consumes a STREAM subscription on every matching topic in a namespace.

    Messages are ordered per key within each topic. Topics are added and removed as they start or stop
    matching. A failing topic is retried with a backoff of 100 ms to 30 minutes.

    See `StreamConsumer` for the arguments that are not listed here.

    Example:
        ```python
        with MultiTopicStreamConsumer(namespace="acme/shop", subscription="audit") as consumer:
            for message in consumer:
                print(message.topic, message.value)
                consumer.acknowledge(message)
        ```

    Args:
        namespace: The namespace, such as `public/default`.
        properties: Include only topics that have all of these properties. The default is every topic but
            the dead-letter topics. `{"dead-letter-topic": "true"}` selects only those.
        **options: Those of `StreamConsumer`, with two differences. `prefetch_messages` is the total across
            all topics (at least one per segment). `initial_position` cannot be a `Checkpoint`, and `"latest"`
            means `"earliest"` for topics that appear later.

    Raises:
        NamespaceNotFound: The namespace does not exist. The other errors are those of `StreamConsumer`,
            except that an error of a single topic appears in `topic_errors`.
    """

    _consumer: AsyncMultiTopicStreamConsumer[ReceivedT]

    def __init__(
        self,
        url: Urls | None = None,
        namespace: NamespaceName | str = "",
        subscription: str = "",
        token: Token | None = None,
        *,
        serializer: Serializer[ReceivedT] | None = None,
        properties: Mapping[str, str] | None = None,
        **options: Unpack[StreamOptions],
    ) -> None:
        token = mask(token)
        self._portal, self._consumer = start_consumer(
            self,
            lambda: AsyncMultiTopicStreamConsumer(
                url, namespace, subscription, token, serializer=serializer, properties=properties, **options
            ),
        )

    def acknowledge(self, message: MultiTopicMessage, *, transaction: BaseTransaction | None = None) -> bool:
        """Acknowledge a message and those received before it from its segment.

        See `StreamConsumer.acknowledge` for `transaction`.

        Returns:
            `False` if the consumer has lost this message or did not receive it. The message
                is then redelivered.
        """
        return self._settle(self._consumer.acknowledge, message, transaction)

    def acknowledge_batch(
        self, messages: Iterable[MultiTopicMessage], *, transaction: BaseTransaction | None = None
    ) -> bool:
        """Like `acknowledge`, for several messages, such as a result of `receive_batch`.

        Returns:
            `False` if `acknowledge` would return `False` for any of them. The others are still acknowledged.
        """
        return self._settle_batch(self._consumer.acknowledge_batch, messages, transaction)

    def acknowledge_individually(
        self, message: MultiTopicMessage, *, transaction: BaseTransaction | None = None
    ) -> bool:
        """Acknowledge a single message. See `StreamConsumer.acknowledge_individually`."""
        return self._settle(self._consumer.acknowledge_individually, message, transaction)

    def acknowledge_cumulative(self, message: MultiTopicMessage) -> bool:
        """Acknowledge a message and all messages received before it, across all topics.

        Returns:
            `False` if the consumer has lost the message. For another consumer's message,
                the result is `False` and nothing is acknowledged.
        """
        return self._settle(self._consumer.acknowledge_cumulative, message, None)

    def positions(self) -> PositionVector:
        """Return the position after the last received message, by topic and segment id."""
        return self._portal.call(self._consumer.positions)

    def acknowledge_positions(self, positions: PositionVector) -> None:
        """Acknowledge all messages before the positions, except those that the consumer has lost.

        Args:
            positions: An earlier result of `positions()`.
        """
        self._portal.call(self._consumer.acknowledge_positions, positions)

    def acknowledge_all(self) -> None:
        """Acknowledge every message received so far."""
        self._portal.call(self._consumer.acknowledge_all)

    @property
    def owned_segments(self) -> dict[TopicName, tuple[int, ...]]:
        """The ids of the segments assigned to this consumer, by topic."""
        return self._portal.call(lambda: self._consumer.owned_segments)


class MultiTopicQueueConsumer(_BlockingMultiTopicConsumer[MultiTopicQueueMessage[ReceivedT]]):
    """Consumes a QUEUE subscription on every matching topic in a namespace.

    Topics are added and removed as they start or stop matching. The subscription's own dead-letter topics
    are excluded. A failing topic is retried with a backoff of 100 ms to 30 minutes.

    See `MultiTopicStreamConsumer` for the errors, `namespace`, `properties`, `initial_position` and
    `prefetch_messages`. See `QueueConsumer` for the rest.

    Example:
        ```python
        with MultiTopicQueueConsumer(
            namespace="acme/shop", subscription="workers", properties={"kind": "jobs"}
        ) as consumer:
            for message in consumer:
                print(message.topic, message.value)
                consumer.acknowledge(message)
        ```
    """

    _consumer: AsyncMultiTopicQueueConsumer[ReceivedT]

    def __init__(
        self,
        url: Urls | None = None,
        namespace: NamespaceName | str = "",
        subscription: str = "",
        token: Token | None = None,
        *,
        serializer: Serializer[ReceivedT] | None = None,
        properties: Mapping[str, str] | None = None,
        **options: Unpack[QueueOptions],
    ) -> None:
        token = mask(token)
        self._portal, self._consumer = start_consumer(
            self,
            lambda: AsyncMultiTopicQueueConsumer(
                url, namespace, subscription, token, serializer=serializer, properties=properties, **options
            ),
        )

    def acknowledge(
        self, message: MultiTopicQueueMessage, *, transaction: BaseTransaction | None = None
    ) -> bool:
        """Acknowledge a single message.

        See `StreamConsumer.acknowledge` for `transaction`.

        Returns:
            `False` if the consumer has since left the topic or did not receive this message. The message
                may then be redelivered.
        """
        return self._settle(self._consumer.acknowledge, message, transaction)

    def acknowledge_batch(
        self, messages: Iterable[MultiTopicQueueMessage], *, transaction: BaseTransaction | None = None
    ) -> bool:
        """Like `acknowledge`, for several messages in any order. No other message is acknowledged.

        Returns:
            `False` if `acknowledge` would return `False` for any of them. The others are still acknowledged.
        """
        return self._settle_batch(self._consumer.acknowledge_batch, messages, transaction)

    def negative_acknowledge(
        self,
        message: MultiTopicQueueMessage,
        *,
        delay_seconds: float | None = None,
        reason: str | None = None,
    ) -> bool:
        """Request redelivery of a message after a delay. See `QueueConsumer.negative_acknowledge`.

        Returns:
            `False` if the consumer has since left the topic or did not receive this message.
        """
        validate_rejection(delay_seconds, reason)
        reject = partial(self._consumer.negative_acknowledge, delay_seconds=delay_seconds, reason=reason)
        return self._settle(reject, message, None)

    def extend_deadline(self, message: MultiTopicQueueMessage, seconds: float) -> bool:
        """Ask for more time to process a message. See `QueueConsumer.extend_deadline`."""
        return self._portal.call(self._consumer.extend_deadline, message, seconds)
