"""A queue consumer's messages, claims and unconfirmed acknowledgements in one segment.

* A *claim* is the consumer's exclusive right to a delivered message. It lasts one *lease*, unless a *renewal*
  starts the lease again. To *release* or *return* a message is to give its claim up.
* A *permit* lets the server deliver one more message. A segment is *attached* while the server delivers it.
* The *incarnation* is the version of the subscription's cursor. A seek starts a new one.
* A *suspect* is a message that may have crashed a consumer. Its attempt is *reported* to the server before
  the application gets the message, so that another crash counts. See isolation.py.
* After a move to another node, an *old socket* keeps the claims on the messages that it delivered (moves.py).

A message usually moves from `buffer` to `running`, `acknowledged` and `sent`. See docs/design/queues.md.
"""

from collections import OrderedDict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from scalable.client.consumer.base import group_ranges, permits_due
from scalable.client.consumer.message import BaseMessage
from scalable.client.consumer.queue.moves import OldSocket
from scalable.client.serializers import ValueT_co
from scalable.client.transactions.work import TransactionWork
from scalable.domain.subscriptions.pending import MAX_ERROR_LENGTH

Range = tuple[int, int]


class QueueMessage(BaseMessage[ValueT_co], frozen=True):
    """A message received from a QUEUE subscription.

    Attributes:
        topic: The topic that the message was read from.
        key: The routing key, or `None`.
        value: The payload as bytes, or as decoded by the consumer's serializer. `None` for a null value.
        message_id: The segment and offset of the message.
        published_at_ms: The publish time, as Unix time in milliseconds.
        event_time_ms: The event time set by the producer, as Unix time in milliseconds; 0 if unset.
        properties: The properties set by the producer.
        attributes: The source of `producer_name` and `schema_version`.
        deliveries: How many times the message has been delivered to any consumer, starting at 1. With
            `max_deliveries`, only deliveries that are known to have reached the application count.
        incarnation: The incarnation of the cursor that delivered it. A seek starts a new one.
        subscription_id: The id of the subscription. A recreated subscription has a new id.
    """

    deliveries: int
    incarnation: int
    subscription_id: int = 0


class Claimed(msgspec.Struct, eq=False, gc=False):
    """A message on which the consumer has a claim."""

    message: QueueMessage
    since: float
    """When the current lease began, at the earliest, in seconds on the local clock."""
    size_bytes: int
    suspect: bool = False
    """Whether an earlier delivery may have crashed a worker."""
    last: bool = False
    """Whether another failure makes the message a dead letter."""
    alone: bool = False
    """Whether an earlier delivery failed or is suspected to, so that the message needs its own batch."""
    batch: object = None
    """Identifies the batch in which the application received the message, if it had other messages."""
    recorded: bool = False
    """Whether the server has recorded this delivery as an attempt."""
    started_at: float = 0.0
    """When the application received the message."""
    extended_until: float = 0.0
    """The deadline that the application has asked for, if any."""
    reason: str | None = None
    """Why the application rejected the message, if it said so."""
    in_doubt: bool = False
    """Whether the dead letter waits for a renewal. An operator may have finished the job while it ran."""
    rejected: bool = False
    """Whether a negative acknowledgement waits for the outcome of the rest of the batch."""
    transaction: TransactionWork | None = None
    """The transaction in which the application has acknowledged the message."""

    @property
    def may_be_blamed(self) -> bool:
        """Whether the failure of another message could make this one a dead letter.

        That is so on a last attempt that shares its batch. A suspect is not excused a second time.
        """
        return self.last and not self.suspect and self.batch is not None

    @property
    def is_isolated(self) -> bool:
        """Whether this is the last attempt of a suspect, which must run alone."""
        return self.last and self.suspect

    @property
    def offset(self) -> int:
        return self.message.message_id.offset


class Release(NamedTuple):
    """The options of a negative acknowledgement. See `NegativeAck`."""

    delay_ms: int = 0
    count_delivery: bool = True
    suspect: bool = False
    error: str | msgspec.UnsetType = msgspec.UNSET
    may_run: bool | msgspec.UnsetType = msgspec.UNSET
    """It matters only with a delay."""


UNSEEN = Release(count_delivery=False)
"""Releases a message that the application never got: at once, and without counting the delivery."""


class MessageBuffer(OrderedDict[int, Claimed]):
    """Messages by offset, oldest first. `extend`, `remove` and `clear` keep `size_bytes` up to date."""

    size_bytes = 0

    def extend(self, claims: Sequence[Claimed]) -> None:
        for claimed in claims:
            self[claimed.message.message_id.offset] = claimed
        self.size_bytes += sum([claimed.size_bytes for claimed in claims])

    def remove(self, offset: int) -> Claimed | None:
        claimed = self.pop(offset, None)
        if claimed is not None:
            self.size_bytes -= claimed.size_bytes
        return claimed

    def clear(self) -> None:
        super().clear()
        self.size_bytes = 0


@dataclass(frozen=True, slots=True)
class Renewal:
    """An unanswered request to renew claims. `requested_at` is in seconds on the local clock."""

    requested_at: float
    ranges: list[Range]
    attempt: Claimed | None = None
    """The suspect whose attempt this request reports."""
    running: Claimed | None = None
    """The message whose claim this request keeps until its deadline."""
    in_doubt: Claimed | None = None
    """The message whose dead letter waits for the answer."""

    @property
    def is_of_buffer(self) -> bool:
        return self.attempt is None and self.running is None and self.in_doubt is None


@dataclass(eq=False)
class QueueSegment:
    """The consumer's state for one segment.

    Acknowledgements stay in `acknowledged` until they are sent, then in `sent` until the server confirms
    them.
    """

    segment_id: int
    socket: int = 0
    """The index of the socket that attaches this segment."""
    buffer: MessageBuffer = field(default_factory=MessageBuffer)
    """The prefetched messages that wait for the application."""
    dead: MessageBuffer = field(default_factory=MessageBuffer)
    """Messages that exceeded `max_deliveries`, and wait to be published as dead letters."""
    starting: Claimed | None = None
    """A suspect whose attempt the fetcher must report."""
    running: dict[int, Claimed] = field(default_factory=dict)
    """Messages that the application is processing.

    Without a worker or `max_deliveries`, only the extended ones.
    """
    received_at: dict[int, float] = field(default_factory=dict)
    """Without a worker or `max_deliveries`: when the application got each unfinished message, by offset."""
    old_claims: dict[int, OldSocket] = field(default_factory=dict)
    """The offsets that are claimed by an old socket, and not by the current one."""
    has_new_deadline: bool = False
    """Whether a running message may need its claim renewed at once."""
    acknowledged: set[tuple[int, int]] = field(default_factory=set)
    """Pairs of cursor incarnation and offset."""
    sent: set[tuple[int, int]] = field(default_factory=set)
    """Like `acknowledged`, for the acknowledgements that wait for the server's confirmation."""
    returned: dict[Release, set[int]] = field(default_factory=dict)
    """The offsets to release, by the options of their negative acknowledgement."""
    renewals: dict[int, Renewal] = field(default_factory=dict)
    """Unanswered renewals by request id."""
    incarnation: int = 0
    seen_end: int = 0
    """No message from this offset on has been delivered or acknowledged here."""
    owed_permits: int = 0
    """How many of the granted permits are free again, because their messages have left the buffers."""
    granted_permits: int = 0
    """The prefetch limit at the last grant of permits."""
    attached: bool = False
    paused: bool = False
    """Set for a moment after a server error. The fetcher does not attach the segment meanwhile."""

    @property
    def is_idle(self) -> bool:
        """Whether the segment only waits for deliveries."""
        has_messages = self.buffer or self.dead or self.running or self.starting or self.received_at
        has_requests = self.returned or self.renewals or self.has_unconfirmed_acks
        return self.attached and not (has_messages or has_requests or self.old_claims)

    @property
    def may_attach(self) -> bool:
        # The server could redeliver a message with an unconfirmed acknowledgement, unless it is claimed.
        return not self.paused and self._list_unconfirmed() <= self.old_claims.keys()

    def _list_unconfirmed(self) -> set[int]:
        return {offset for _, offset in self.acknowledged | self.sent}

    def drop_claims(self) -> None:
        """Forget all messages, and the requests about them, because the server has released their claims."""
        self.owed_permits += len(self.buffer) + len(self.dead)
        self.buffer.clear()
        self.dead.clear()
        self.running.clear()
        self.received_at.clear()
        self.old_claims.clear()
        self.returned.clear()
        self.renewals.clear()

    def on_connection_lost(self) -> None:
        """Reset the connection state. The server releases all claims of a lost connection."""
        self.drop_claims()
        self.attached = self.paused = False
        self.owed_permits = 0
        self.resend_acks()

    def leave_claims_with(self, old: OldSocket, *, reserving: set[int]) -> None:
        """Record that the current socket has become an old one."""
        if self.attached:
            self.old_claims = dict.fromkeys(self._list_unfinished() | reserving, old) | self.old_claims
        self.attached = False

    def record_claims(self, offsets: range, old: OldSocket | None) -> None:
        """Record which socket has delivered these messages. None stands for the current one."""
        if old is not None:
            self.old_claims.update(dict.fromkeys(offsets, old))
            self.owed_permits -= len(offsets)  # They have used none of the current socket's permits.
        elif self.old_claims:
            for offset in offsets:
                self.old_claims.pop(offset, None)

    def forget_finished_claims(self, *, reserving: set[int]) -> None:
        for offset in self.old_claims.keys() - self._list_unfinished() - reserving:
            del self.old_claims[offset]

    def _list_unfinished(self) -> set[int]:
        """Return the offsets whose claims are still needed, apart from those that are being reserved."""
        return self._list_unconfirmed().union(
            self.buffer, self.dead, self.running, self.received_at, *self.returned.values()
        )

    def drop_claims_of(self, old: OldSocket) -> None:
        """Forget the messages of an old socket that has ended."""
        lost_offsets = {offset for offset, socket in self.old_claims.items() if socket is old}
        for offset in lost_offsets:
            del self.old_claims[offset]
            self.stop_running(offset)
            self.discard(offset)

        for returned_offsets in self.returned.values():
            returned_offsets.difference_update(lost_offsets)

    def group_claims(self, offsets: Collection[int]) -> list[list[Range]]:
        """Divide offsets into pages of ranges. Each page fits one frame, and has the claims of one socket."""
        by_socket: dict[OldSocket | None, list[int]] = {}
        for offset in offsets:
            by_socket.setdefault(self.old_claims.get(offset), []).append(offset)
        return [page for socket_offsets in by_socket.values() for page in group_ranges(socket_offsets)]

    def resend_acks(self) -> None:
        """Queue unconfirmed acknowledgements to be sent again, after a disconnect or a server error."""
        self.acknowledged |= self.sent
        self.sent.clear()
        # The server has released the claims, so the answers to earlier renewals no longer matter.
        self.renewals.clear()

    def initial_permits(self, prefetch: int) -> int:
        """Reset flow control and return the permits for the `attach` frame."""
        buffered_count = len(self.buffer) + len(self.dead)  # A move keeps the buffers.
        self.granted_permits = max(prefetch, buffered_count)
        self.owed_permits = 0
        return self.granted_permits - buffered_count

    def take_permits(self, prefetch: int) -> int:
        """Return the permits to grant, or 0 until half of the prefetch limit has been consumed."""
        permits = permits_due(prefetch, self.granted_permits - self.owed_permits)
        if permits:
            self.granted_permits = prefetch
            self.owed_permits = 0
        return permits

    def discard(self, offset: int) -> None:
        """Drop a prefetched message, if there is one, and free its permit."""
        if self.buffer.remove(offset) or self.dead.remove(offset):
            self.owed_permits += 1

    def return_message(self, offset: int) -> None:
        """Release a prefetched message. The application never saw it, so the delivery does not count."""
        self.discard(offset)
        self.returned.setdefault(UNSEEN, set()).add(offset)

    def stop_running(self, offset: int) -> Claimed | None:
        """Record that the application no longer has a message. Return its entry in `running`, if any."""
        self.received_at.pop(offset, None)
        return self.running.pop(offset, None)

    def fail_attempt(
        self,
        offset: int,
        *,
        delay_ms: int = 0,
        suspect: bool = False,
        reason: str | None = None,
        may_run: bool = False,
    ) -> None:
        """Release a message that the application has failed to process, for redelivery after `delay_ms`.

        The attempt counts, unless `suspect` asks the server to make the message a suspect instead. A last
        attempt that was rejected with a reason is not released: only this consumer knows the reason, so it
        publishes the dead letter itself. `may_run` says that a handler may still have the message.
        """
        claimed = self.stop_running(offset)
        if claimed is not None and claimed.last and claimed.reason is not None and not suspect:
            self._keep_as_dead_letter(claimed)
        else:
            error = (reason or "")[:MAX_ERROR_LENGTH].replace("\0", " ")
            release = Release(delay_ms, suspect=suspect, error=error or msgspec.UNSET)
            if delay_ms:
                release = release._replace(may_run=may_run)
            self.returned.setdefault(release, set()).add(offset)

    def _keep_as_dead_letter(self, claimed: Claimed) -> None:
        """Move a message to `dead`, as if the server had delivered it once more than `max_deliveries`."""
        deliveries = claimed.message.deliveries + 1
        claimed.message = msgspec.structs.replace(claimed.message, deliveries=deliveries)
        claimed.in_doubt = True
        self.dead.extend([claimed])
        self.owed_permits -= 1  # Take back the permit that was freed when the application got the message.

    def is_running(self, message: QueueMessage) -> bool:
        """Return whether this very delivery is running, rather than another delivery of the same message."""
        claimed = self.running.get(message.message_id.offset)
        # The ids of two deliveries are equal, but each delivery has its own id object.
        return claimed is not None and claimed.message.message_id is message.message_id

    def is_reporting(self, claimed: Claimed) -> bool:
        """Return whether the report of a suspect's attempt waits for its confirmation."""
        return any(renewal.attempt is claimed for renewal in self.renewals.values())

    def is_acknowledged(self, message: QueueMessage) -> bool:
        """Return whether the message has an acknowledgement that the server has yet to confirm."""
        ack = message.incarnation, message.message_id.offset
        return ack in self.acknowledged or ack in self.sent

    @property
    def has_unconfirmed_acks(self) -> bool:
        """Whether any acknowledgement is not yet confirmed by the server."""
        return bool(self.acknowledged or self.sent)
