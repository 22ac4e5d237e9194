"""The server's responses to published batches."""

import msgspec

from scalable.wire.frames.base import ServerSent


class Receipt(msgspec.Struct, frozen=True):
    """Confirmation that a batch is stored durably. It returns one permit to the producer.

    `duplicate` is true if an earlier attempt had already stored the batch.
    """

    request_id: int
    segment_id: int
    base_offset: int
    duplicate: bool = False


class Receipts(ServerSent, frozen=True, tag="receipts"):
    """The receipts of one commit, for any of the topic's segments."""

    receipts: list[Receipt]


class SendError(ServerSent, frozen=True, tag="send_error"):
    """Notification that a batch was not stored. It returns one permit to the producer.

    To preserve order, the server rejects later batches for the segment with `stream_broken` until a
    batch has the `restart` flag.
    """

    request_id: int
    segment_id: int
    code: str
    reason: str
    fields: dict[str, object] = {}
    hint: str = ""
