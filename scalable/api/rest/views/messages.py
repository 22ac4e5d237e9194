"""Publish and browse messages as JSON."""

from dataclasses import asdict
from typing import Annotated

from asgiref.sync import async_to_sync
from msgspec import UNSET, Raw, to_builtins
from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import get_subject
from scalable.api.core.endpoint import Endpoint
from scalable.api.core.parsing import read_body
from scalable.api.rest.schemas.messages import (
    MESSAGES_PER_REQUEST,
    BrowseQuery,
    MessagePageBody,
    PublishBody,
    PublishedBody,
    PublishQuery,
    SkipCorruptBatchQuery,
    SkippedBatchBody,
    serialize_page,
)
from scalable.api.rest.views.base import EndpointView, parse_segment_id, parse_topic, require_json
from scalable.domain.access import Permission
from scalable.domain.errors import (
    BatchInvalid,
    DatabaseRolledBack,
    DiskFull,
    InvalidParameter,
    MalformedBody,
    PulsarUnavailable,
    QuotaExceeded,
    SegmentNotFound,
    SegmentStoreMissing,
    SegmentTerminated,
    StoredBatchLost,
    TopicDeleted,
    TopicNotFound,
    TransactionAborted,
    TransactionCommitted,
    TransactionConflict,
    TransactionExpired,
    TransactionTooLarge,
    TransactionUnknown,
)
from scalable.domain.names import TopicName
from scalable.domain.transactions import parse_transaction_id
from scalable.node.runtime import node
from scalable.node.sampling import sampler
from scalable.services import transactions
from scalable.services.messages.browse import Filters, browse
from scalable.services.messages.publish import NewMessage, append_in_transaction, publish
from scalable.services.segments import skip_corrupt_batch
from scalable.wire.frames import Publish
from scalable.wire.json_messages import JsonMessage
from scalable.wire.records.header import decode_header


class MessagesView(EndpointView):
    tag = "Messages"
    endpoints = {
        "GET": Endpoint(
            operation_id="browseMessages",
            summary="Read messages by segment, time or key, without a subscription",
            permission=Permission.CONSUME,
            query=BrowseQuery,
            responses={200: MessagePageBody},
            errors=(
                TopicNotFound,
                TopicDeleted,
                SegmentNotFound,
                DatabaseRolledBack,
                PulsarUnavailable,
                StoredBatchLost,
            ),
        ),
        "POST": Endpoint(
            operation_id="publishMessages",
            summary="Publish one message, or an array of messages atomically",
            permission=Permission.PRODUCE,
            query=PublishQuery,
            body=PublishBody,
            responses={200: PublishedBody},
            errors=(
                TopicNotFound,
                TopicDeleted,
                BatchInvalid,
                SegmentTerminated,
                SegmentStoreMissing,
                QuotaExceeded,
                DiskFull,
                PulsarUnavailable,
                TransactionAborted,
                TransactionCommitted,
                TransactionConflict,
                TransactionExpired,
                TransactionTooLarge,
                TransactionUnknown,
            ),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        query = self.query(BrowseQuery)
        if query.offset and query.segment_id is None:
            raise InvalidParameter(parameter="offset", value=query.offset, problem="it requires segmentId")
        key = None if query.key is UNSET else query.key
        page = browse(
            name=parse_topic(path),
            filters=Filters(query.segment_id, query.offset, key, query.since_ms, query.until_ms),
            count=query.count,
            backward=query.order == "newest",
            cursor=query.cursor,
        )
        return Response(serialize_page(page, max_value_bytes=query.max_value_bytes))

    def post(self, request: Request, **path: str) -> Response:
        name = parse_topic(path)
        require_json(request)
        transaction = None
        if (transaction_id := self.query(PublishQuery).transaction_id) is not UNSET:
            transaction = transactions.reference(get_subject(request), parse_transaction_id(transaction_id))
        # An idempotency key must commit with its messages, so such a request cannot join a group.
        can_join = node.appender.is_started and "Idempotency-Key" not in request.headers
        append = node.appender.append_from_thread if can_join else append_in_transaction
        messages = _parse_messages(request._request.body)
        published = publish(name=name, messages=messages, append=append, transaction=transaction)
        async_to_sync(count_load)(name, published.incarnation, published.batches)
        ids = [{"segmentId": segment_id, "offset": offset} for segment_id, offset in published.message_ids]
        return Response({"messageIds": ids})


def _parse_messages(body: bytes) -> list[NewMessage]:
    is_array = body.lstrip().startswith(b"[")
    items = read_body(body, Annotated[list[Raw], MESSAGES_PER_REQUEST]) if is_array else [body]
    messages = []
    for index, item in enumerate(items):
        location = f" (array index {index})" if is_array else ""
        try:
            message = read_body(bytes(item), JsonMessage)
            messages.append(NewMessage(message.to_record(), message.deliver_at_ms))
        except MalformedBody as error:
            raise MalformedBody(problem=error.problem + location) from error
        except ValueError as error:
            raise MalformedBody(problem=f"{error}{location}") from error
    return messages


async def count_load(name: TopicName, incarnation: int, batches: list[Publish]) -> None:
    """Runs on the event loop, because the sampler is not thread-safe."""
    for batch in batches:
        sampler.count_in(name, incarnation, batch, decode_header(batch.batch))


class SkipCorruptBatchView(EndpointView):
    tag = "Messages"
    endpoints = {
        "POST": Endpoint(
            operation_id="skipCorruptBatch",
            summary="Drop a corrupt or lost batch for all readers (idempotent)",
            permission=Permission.ADMIN,
            query=SkipCorruptBatchQuery,
            responses={200: SkippedBatchBody},
            errors=(TopicNotFound, SegmentNotFound, InvalidParameter, PulsarUnavailable),
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        offset = self.query(SkipCorruptBatchQuery).offset
        skipped = skip_corrupt_batch(name=parse_topic(path), segment_id=parse_segment_id(path), offset=offset)
        return Response(to_builtins(SkippedBatchBody(**asdict(skipped))))
