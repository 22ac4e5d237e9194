"""The only endpoint that the `inspect` permission opens."""

from dataclasses import astuple
from typing import Annotated, Literal

from msgspec import Meta

from scalable.api.core.parsing import Query
from scalable.api.rest.common import TOPIC, TimeMs
from scalable.api.rest.messages import parse_conditions
from scalable.api.rest.router import Router
from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.capabilities import Capability
from scalable.domain.configuration.settings import VISIBLE_FIELDS
from scalable.domain.errors import (
    InvalidParameter,
    MaskedReadFailed,
    PulsarUnavailable,
    TopicDeleted,
    TopicNotFound,
)
from scalable.domain.names import TopicName
from scalable.node.limits import Throttle
from scalable.services.access import authorization
from scalable.services.masking import pages
from scalable.services.masking.runs import MaskedRequest
from scalable.services.messages.search import Search
from scalable.wire import rest
from scalable.wire.json_messages import MAX_BROWSED_MESSAGES

api = Router("Messages")


class InspectQuery(Query):
    """The filters are those of `messages`, and see only the visible fields. `id` selects one message.

    With `preview`, which needs admin, `visibleFields` replaces the topic's own setting. It lists the entries
    with commas. Without it, a preview shows what the topic would inherit.
    """

    id: Annotated[str, Meta(max_length=100)] | None = None
    key: str | None = None
    since_ms: TimeMs | None = None
    until_ms: TimeMs | None = None
    text: Annotated[str, Meta(max_length=1_024)] = ""
    field: list[str] = []
    property: list[str] = []
    order: Literal["oldest", "newest"] = "oldest"
    cursor: str | None = None
    count: Annotated[int, Meta(ge=1, le=MAX_BROWSED_MESSAGES)] = 100
    preview: bool = False
    visible_fields: str | None = None


@api.get(
    f"{TOPIC}/maskedMessages",
    Permission.INSPECT,
    errors=[TopicNotFound, TopicDeleted, PulsarUnavailable, MaskedReadFailed],
    needs=Capability.MASK_MESSAGES,
)
def inspect_messages(topic: TopicName, query: InspectQuery, subject: Subject) -> rest.MaskedPage:
    """Read or search messages with only their visible fields."""
    scope = Scope(*astuple(topic))
    proposed = None
    if query.preview:
        authorization.require(subject=subject, permission=Permission.ADMIN, scope=scope)
        proposed = VISIBLE_FIELDS.validate(query.visible_fields) or []
    elif query.visible_fields is not None:
        problem = "it requires preview"
        raise InvalidParameter(parameter="visibleFields", value=query.visible_fields[:100], problem=problem)

    fields = parse_conditions("field", query.field)
    request = MaskedRequest(
        subject=subject,
        search=Search(query.text, fields, parse_conditions("property", query.property)),
        count=query.count,
        key=query.key,
        message_id=query.id,
        since_ms=query.since_ms,
        until_ms=query.until_ms,
        backward=query.order == "newest",
        cursor=query.cursor,
        proposed=proposed,
    )

    throttle = Throttle.for_delivery(topic)
    throttle.admit()
    page = pages.read_page(name=topic, request=request)
    # The wait for a rate limit would show the size of anything else that was counted.
    throttle.spend(len(page.messages), sum(message.parts.size for message in page.messages))

    body = _serialize_page(page)
    if query.id and authorization.has_permission(subject=subject, permission=Permission.READ, scope=scope):
        segment_id, offset = pages.locate(name=topic, message_id=query.id)
        body["position"] = {"segmentId": segment_id, "offset": offset}
    return body


def _serialize_page(page: pages.MaskedPage) -> rest.MaskedPage:
    return {
        "messages": [_serialize_message(message) for message in page.messages],
        "visibleFields": page.fields.entries,
        "cursor": page.cursor,
        "tailCursor": page.tail_cursor,
        "hasMore": page.remaining > 0,
        "skipped": page.skipped,
        "scanned": page.scanned,
        "remaining": page.remaining,
        "undecoded": page.undecoded,
        "heldBack": page.held_back,
    }


def _serialize_message(message: pages.MaskedMessage) -> rest.MaskedMessage:
    parts = message.parts
    serialized: rest.MaskedMessage = {
        "id": message.message_id,
        "storedAtMs": message.stored_at_ms,
        "value": parts.value,
        "properties": parts.properties,
    }
    if parts.has_key:
        serialized["key"] = parts.key
    return serialized
