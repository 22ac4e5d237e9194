"""Pulsar's stats of a single segment. Unlike a topic's stats, they say what each consumer is doing."""

from itertools import islice
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import force_setattr

from scalable.domain.attached.untrusted import Amount, Rate, clean_fields, clean_keys
from scalable.domain.names import strip_segment_suffix

MAX_BUSY_CONSUMERS = 50


class _Struct(Struct, frozen=True, rename="camel"):
    pass


class CursorConsumer(_Struct, frozen=True):
    consumer_name: str = ""
    available_permits: int = 0
    unacked_messages: int = 0
    blocked_consumer_on_unacked_msgs: bool = False
    last_acked_time: str | None = None

    def __post_init__(self) -> None:
        clean_fields(self, "consumer_name", "last_acked_time")


class RemoteCursor(_Struct, frozen=True):
    """A subscription in one segment. `backlog_size` has all bytes from its oldest unacknowledged entry on."""

    type: str | None = None
    msg_backlog: int = 0
    backlog_size: Amount = 0
    unacked_messages: int = 0
    oldest_backlog_message_age_seconds: Annotated[int, Meta(le=10**10)] = -1
    blocked_subscription_on_unacked_msgs: bool = False
    last_acked_time: str | None = None
    consumers: tuple[CursorConsumer, ...] = ()

    def __post_init__(self) -> None:
        clean_fields(self, "last_acked_time")

    @property
    def withholds_messages(self) -> bool:
        """Whether the broker keeps entries from a queue's consumers although all of them ask for more.

        Such entries are usually delayed. They count as backlog, but nobody is behind on them.
        """
        if self.type != "Shared" or self.blocked_subscription_on_unacked_msgs or not self.consumers:
            return False

        has_room = all(
            consumer.available_permits > 0 and not consumer.blocked_consumer_on_unacked_msgs
            for consumer in self.consumers
        )
        return has_room and self.msg_backlog > self.unacked_messages

    def list_busy_consumers(self) -> dict[str, str | None]:
        """Return when each consumer that has unacknowledged messages last acknowledged one."""
        # Pulsar does not count the unacknowledged messages of a segment's sole consumer.
        is_counted = self.type in {"Shared", "Key_Shared"}
        busy = (consumer for consumer in self.consumers if consumer.unacked_messages or not is_counted)
        return {
            strip_segment_suffix(consumer.consumer_name): consumer.last_acked_time
            for consumer in islice(busy, MAX_BUSY_CONSUMERS)
        }


class RemoteSegmentStats(_Struct, frozen=True):
    """The age is the one that Pulsar compares with a quota. By default, it is -1 within the open ledger."""

    byte_rate_in: Rate = 0
    subscriptions: dict[str, RemoteCursor] = {}
    oldest_backlog_message_age_seconds: Annotated[int, Meta(le=10**10)] = -1

    def __post_init__(self) -> None:
        force_setattr(self, "subscriptions", clean_keys(self.subscriptions))
