"""Frames for transactions and their acknowledgements."""

from typing import Annotated

import msgspec

from scalable.domain.subscriptions.key_ranges import ALL_HASHES
from scalable.domain.transactions import TransactionState
from scalable.wire.frames.base import Frame, HashBounds, Number, ServerSent
from scalable.wire.frames.queue import MAX_RANGES, Ranges

# The transactions socket
#
# Each response or error repeats the `request_id` of its request.


class BeginTransaction(Frame, frozen=True, tag="begin_transaction", omit_defaults=True):
    """Client request to begin a transaction. An `epoch` fences the label's earlier attempt."""

    request_id: Number
    timeout_seconds: float | None = None
    label: str | None = None
    epoch: Number | None = None
    attempt_key: str | None = None


class EndTransaction(Frame, frozen=True, tag="end_transaction"):
    """Client request to commit or abort a transaction. It can be repeated on any node."""

    request_id: Number
    transaction_id: str
    commit: bool


class TransactionStatus(ServerSent, frozen=True, tag="transaction_status"):
    """The response to a successful request. `attempt` is set if the transaction has an epoch."""

    request_id: int
    transaction_id: str
    state: TransactionState
    timeout_seconds: float
    attempt: int | None = None


# The holds socket, on which a consumer acknowledges in transactions
#
# The server responds to each request in order, with `accepted` or an error.
# The protocol calls a reservation a "hold", and the frame keeps that name. It makes no message pending.


class ReservedMessages(
    msgspec.Struct, forbid_unknown_fields=True, frozen=True, kw_only=True, omit_defaults=True
):
    """Delivered messages of one key range, as ascending [first, end) offset ranges."""

    segment_id: Number
    fence: Number
    """The generation of a stream delivery, or the cursor incarnation of a queue delivery."""
    ranges: Ranges
    hashes: HashBounds = ALL_HASHES
    position: Number = 0
    """For a cumulative acknowledgement, the commit also acknowledges everything below this offset."""
    acknowledged: Number = 0
    """The position of a stream consumer's ordinary acknowledgements, which an abort must not undo."""
    is_pending: bool = False
    """Set for pending messages that the consumer holds. The `fence` is then its member epoch."""

    def __post_init__(self) -> None:
        previous_end = self.acknowledged
        for first, end in self.ranges:
            if not previous_end <= first < end:
                raise ValueError("ranges must be non-empty, ascending and not below acknowledged")
            previous_end = end
        if self.position > previous_end:
            raise ValueError("position must not be beyond the last range")


class Hold(Frame, frozen=True, tag="hold", omit_defaults=True):
    """Client request to acknowledge messages when a transaction commits. It can be repeated on any node.

    Without `cursors`, it only checks that the transaction is open. A queue consumer sets `max_deliveries`
    to exclude messages that have since become dead letters.
    """

    transaction_id: str
    cursors: Annotated[list[ReservedMessages], msgspec.Meta(max_length=MAX_RANGES)] = []
    max_deliveries: Number | None = None
    shared: bool = False
    """True if another message can cause the abort. A last attempt then counts as unreported."""


class Redeliver(Frame, frozen=True, tag="redeliver"):
    """A stream consumer's request to receive its unacknowledged messages again, under a new generation."""

    cursors: Annotated[list[tuple[Number, HashBounds, Number]], msgspec.Meta(max_length=MAX_RANGES)]
    """Each entry is a segment id, its hashes and a generation. The server ignores outdated entries."""


class Accepted(ServerSent, frozen=True, tag="accepted"):
    """Confirmation that a request has taken effect durably."""
