"""Requests and responses for publishing and browsing messages."""

from typing import Annotated, Any, Literal

from msgspec import UNSET, Meta, UnsetType

from scalable.api.core.parsing import Body, Query
from scalable.api.rest.schemas.common import Identifier, PageSize, TimeMs
from scalable.services.messages.browse import BrowsedMessage, MessagePage
from scalable.wire.json_messages import JsonMessage, value_to_json
from scalable.wire.records.header import MAX_UNCOMPRESSED_BYTES

MESSAGES_PER_REQUEST = Meta(min_length=1, max_length=1_000)
PublishBody = JsonMessage | Annotated[list[JsonMessage], MESSAGES_PER_REQUEST]


class PublishQuery(Query):
    """With `transactionId`, readers see the messages only after that transaction commits."""

    transaction_id: str | UnsetType = UNSET


class BrowseQuery(Query):
    """To continue, repeat the filters and add `cursor`."""

    segment_id: Identifier | None = None
    offset: Identifier = 0
    key: str | UnsetType = UNSET
    since_ms: TimeMs | None = None
    until_ms: TimeMs | None = None
    order: Literal["oldest", "newest"] = "oldest"
    cursor: str | None = None
    count: PageSize = 100
    max_value_bytes: Annotated[int, Meta(ge=0, le=MAX_UNCOMPRESSED_BYTES)] = 4_096


class MessageIdBody(Body):
    """The location of a stored message."""

    segment_id: Identifier
    offset: int


class PublishedBody(Body):
    """The locations of the stored messages, in request order."""

    message_ids: list[MessageIdBody]


class BrowsedMessageBody(MessageIdBody, kw_only=True):
    """A message. It has `value` if it is UTF-8 text or null, and `valueBase64` otherwise.

    `sizeBytes` is the length of the value before truncation.
    """

    key: str | None
    value: str | UnsetType | None = UNSET
    value_base64: str | UnsetType = UNSET
    size_bytes: int
    truncated: bool
    properties: dict[str, str]
    event_time_ms: int
    published_at_ms: int
    stored_at_ms: int
    deliver_at_ms: int


class MessagePageBody(Body):
    """A page of messages, which can be short or empty even if `hasMore` is true.

    `cursor` continues after this page. `tailCursor` reads the messages stored after this request. `skipped`
    is true if messages may be missing because they are corrupt or were deleted during the scan.
    """

    messages: list[BrowsedMessageBody]
    cursor: str
    tail_cursor: str
    has_more: bool
    skipped: bool


def serialize_page(page: MessagePage, *, max_value_bytes: int) -> dict[str, Any]:
    return {
        "messages": [_serialize_message(message, max_value_bytes) for message in page.messages],
        "cursor": page.cursor,
        "tailCursor": page.tail_cursor,
        "hasMore": page.has_more,
        "skipped": page.skipped,
    }


def _serialize_message(message: BrowsedMessage, max_value_bytes: int) -> dict[str, Any]:
    record = message.record
    size_bytes = len(record.value or b"")
    return {
        "segmentId": message.segment_id,
        "offset": message.offset,
        "key": record.key,
        **value_to_json(record.value, max_bytes=max_value_bytes),
        "sizeBytes": size_bytes,
        "truncated": size_bytes > max_value_bytes,
        "properties": dict(record.properties),
        "eventTimeMs": record.event_time_ms,
        "publishedAtMs": message.header.published_at_ms,
        "storedAtMs": message.stored_at_ms,
        "deliverAtMs": message.header.deliver_at_ms,
    }


class SkipCorruptBatchQuery(Query):
    """`offset` is that of any message in the batch."""

    offset: Identifier


class SkippedBatchBody(Body):
    """A batch that readers now pass. It has `count` messages from `offset` onward."""

    segment_id: int
    offset: int
    count: int
    problem: str
