"""The keyword arguments of the consumers."""

from datetime import datetime
from typing import Literal, TypedDict

from scalable.client.consumer.key_callbacks import KeyCallback
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.checkpoint import Checkpoint

InitialPosition = Literal["earliest", "latest"] | datetime | int | Checkpoint


class ConsumerOptions(TypedDict, total=False):
    """The keyword arguments of every consumer.

    Attributes:
        name: The consumer name; random by default. Except on a queue, a consumer that reconnects under the
            same name within the session grace period keeps its assignment.
        initial_position: Where a new subscription or group starts: `"earliest"` (the default), `"latest"`, an
            aware `datetime`, Unix time in milliseconds or a `Checkpoint`.
        prefetch_messages: How many messages to buffer per segment. Defaults to 10,000, and to 200 on a queue.
        receive_buffer_bytes: How many bytes to buffer in total; 64 MiB by default. One batch per topic can
            exceed the limit.
        max_poll_interval_seconds: If the application neither receives nor acknowledges for this long, its
            work goes to other consumers. The next `receive` rejoins. At most 7 days. Defaults to 5 minutes,
            and to three acknowledgement timeouts on a queue.
    """

    name: str | None
    initial_position: InitialPosition
    prefetch_messages: int
    receive_buffer_bytes: int
    max_poll_interval_seconds: float | None


class SubscriptionOptions(ConsumerOptions, total=False):
    """The keyword arguments of stream and queue consumers, in addition to `ConsumerOptions`.

    Attributes:
        replicated: Mark the subscription as replicated, so that consumers can move to a peer installation.
            Off by default.
    """

    replicated: bool


class StreamOptions(SubscriptionOptions, total=False):
    """The keyword arguments of stream consumers, in addition to `ConsumerOptions` and `SubscriptionOptions`.

    Attributes:
        exclusive: Require a subscription that assigns each segment to one consumer and keeps further
            consumers on standby (PIP-468). By default, a new subscription lets consumers share a segment by
            key, and an existing one is joined as it is.
        on_assigned: Called with a `KeySet` before the first message of those keys. Their previous owner may
            still be finishing messages, so load a key's state when its message arrives.
        on_revoked: Called with a `KeySet` after the last message of those keys. Unless it `is_lost`, store
            your results and acknowledge; a handover waits for the call. Both callbacks run inside `receive`
            and `close`, which raise their exceptions, or in a `Worker`. An asyncio consumer's can be `async`.
    """

    exclusive: bool
    on_assigned: KeyCallback | None
    on_revoked: KeyCallback | None


class QueueOptions(SubscriptionOptions, total=False):
    """The keyword arguments of queue consumers, in addition to `ConsumerOptions` and `SubscriptionOptions`.

    Attributes:
        ack_timeout_seconds: The minimum time to process a message before it is redelivered, from 0.1
            seconds to 12 hours. Defaults to the server's setting.
        max_deliveries: Move a message to the dead-letter topic after this many failed attempts. Unlimited
            by default. Prefetching does not count, nor does the first crash that a message causes, nor a
            last attempt that fails together with other messages.
        dead_letter_topic: Defaults to `<topic>-<subscription>-DLQ`. It is created on first use, which needs
            the `admin` permission only for another name.
        negative_ack_backoff: The redelivery delay after a negative acknowledgement. Defaults to
            `NegativeAckBackoff()`.
    """

    ack_timeout_seconds: float | None
    max_deliveries: int | None
    dead_letter_topic: TopicName | str | None
    negative_ack_backoff: tuple[float, float, float]


def reject_unknown(options: ConsumerOptions, declared: type) -> None:
    """Check the names of the options, which `Unpack` leaves to the type checker."""
    known_names = declared.__annotations__
    if unknown_names := options.keys() - known_names:
        raise TypeError(
            f"This consumer has no option {min(unknown_names)!r}. Use one of: {', '.join(known_names)}."
        )
