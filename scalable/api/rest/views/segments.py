"""Single segments, as brokers ask one another for them: for the system role alone (PIP-468, Segments API).

One segment in numbers.

Positions and stored batches of segments, for readers by REST.
"""

import struct
from collections.abc import Iterable
from typing import Annotated, Any

from django.http import HttpResponse
from msgspec import Meta
from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.endpoint import Endpoint
from scalable.api.core.parsing import (
    BatchesQuery,
    PositionsBody,
    Query,
    TimeMs,
)
from scalable.api.rest.openapi import OCTETS_TYPE
from scalable.api.rest.schemas.stats import SegmentStatsBody, segment_stats_body
from scalable.api.rest.views.base import EndpointView, body_of, segment_id_of, topic_of
from scalable.domain.access import Permission
from scalable.domain.errors import (
    CursorInUse,
    InvalidParameter,
    InvalidRange,
    SegmentClaimed,
    SegmentNotFound,
    SegmentNotLoaded,
    SegmentNotPrunable,
    SegmentsProtected,
    SegmentStoreMissing,
    SubscriptionNotFound,
    SubscriptionTypeMismatch,
    TopicDeleted,
    TopicNotFound,
)
from scalable.domain.names import SegmentName, validate_part
from scalable.services import segment_admin as segments
from scalable.services.messaging import streams
from scalable.services.stats import segments as segment_stats
from scalable.storage.base import StoredBatch

MAX_SUBSCRIPTIONS = 10_000
SubscriptionNames = Annotated[list[str], Meta(max_length=MAX_SUBSCRIPTIONS)]
FOUND = (InvalidRange, TopicNotFound, SegmentNotFound)


class RoutedQuery(Query):
    """`authoritative` is taken and means nothing: every node answers."""

    authoritative: bool = False


class DeleteSegmentQuery(RoutedQuery):
    """`force` prunes what subscriptions have not drained."""

    force: bool = False


class SeekSegmentQuery(RoutedQuery):
    """A time in milliseconds since the epoch."""

    timestamp: TimeMs | None = None


class SystemView(EndpointView):
    """What the views of segments share."""

    tag = "Segments (system)"


def _door(summary: str, *errors: Any, query: type[Query] = RoutedQuery, **more: Any) -> Endpoint:
    answers = more.pop("answers", {204: None})
    return Endpoint(
        summary=summary,
        right=Permission.SYSTEM,
        query=query,
        answers=answers,
        errors=(*FOUND, *errors),
        **more,
    )


class SegmentView(SystemView):
    """One segment's store."""

    doors = {
        "PUT": _door(
            "Make an active segment's store and cursors, as far as they are missing",
            SegmentStoreMissing,
            SubscriptionNotFound,
            body=SubscriptionNames,
            body_required=False,
        ),
        "DELETE": _door(
            "Prune a sealed segment; one that is gone is fine",
            SegmentNotPrunable,
            SegmentClaimed,
            query=DeleteSegmentQuery,
        ),
    }

    def put(self, request: Request, **path: str) -> Response:
        subscribed = body_of(request, SubscriptionNames, default=[])
        segments.ensure_segment(name=segment_of(path), subscribed=subscribed)
        return Response(status=204)

    def delete(self, request: Request, **path: str) -> Response:
        force = self.query(DeleteSegmentQuery).force
        segments.delete_segment(name=segment_of(path), force=force)
        return Response(status=204)


class TerminateSegmentView(SystemView):
    """The end of a segment's writes."""

    doors = {
        "POST": _door(
            "Let a segment take no more messages; again is fine", SegmentsProtected, SegmentNotLoaded
        )
    }

    def post(self, request: Request, **path: str) -> Response:
        segments.terminate_segment(name=segment_of(path))
        return Response(status=204)


class SegmentSubscriptionView(SystemView):
    """A subscription's cursors in one segment."""

    doors = {
        "PUT": _door(
            "Make the cursors that a subscription lacks in a segment, at earliest",
            SubscriptionNotFound,
            SegmentNotLoaded,
        ),
        "DELETE": _door("Remove what a deleted subscription left in a segment", CursorInUse),
    }

    def put(self, request: Request, **path: str) -> Response:
        segments.ensure_cursor(name=segment_of(path), subscription=_subscription(path))
        return Response(status=204)

    def delete(self, request: Request, **path: str) -> Response:
        segments.delete_cursor(name=segment_of(path), subscription=_subscription(path))
        return Response(status=204)


class SegmentBacklogView(SystemView):
    """What a subscription has still to receive of a segment."""

    doors = {
        "GET": _door(
            "Count the messages of a segment that a subscription has not acknowledged",
            SubscriptionNotFound,
            SegmentStoreMissing,
            answers={200: int},
        )
    }

    def get(self, request: Request, **path: str) -> Response:
        return Response(segments.segment_backlog(name=segment_of(path), subscription=_subscription(path)))


class SegmentSeekView(SystemView):
    """Where a subscription goes on in one segment."""

    doors = {
        "POST": _door(
            "Go on from a time, in one segment",
            SubscriptionNotFound,
            SubscriptionTypeMismatch,
            SegmentNotLoaded,
            InvalidParameter,
            query=SeekSegmentQuery,
        )
    }

    def post(self, request: Request, **path: str) -> Response:
        time_ms = self.query(SeekSegmentQuery).timestamp
        if time_ms is None:
            raise InvalidParameter(parameter="timestamp", value=None, problem="it is missing")
        segments.seek_segment(name=segment_of(path), subscription=_subscription(path), time_ms=time_ms)
        return Response(status=204)


class SegmentSkipAllView(SystemView):
    """The whole backlog of a subscription in one segment."""

    doors = {
        "POST": _door(
            "Skip all messages of one segment",
            SubscriptionNotFound,
            SubscriptionTypeMismatch,
            SegmentNotLoaded,
        )
    }

    def post(self, request: Request, **path: str) -> Response:
        segments.skip_segment(name=segment_of(path), subscription=_subscription(path))
        return Response(status=204)


def segment_of(path: dict[str, str]) -> SegmentName:
    """The segment that a path names, its descriptor as in `0000-7fff-1`; raises InvalidName, InvalidRange."""
    return SegmentName.parse(f"segment://{topic_of(path).path}/{path['descriptor']}")


def _subscription(path: dict[str, str]) -> str:
    return validate_part(path["subscription"], "subscription")


class SegmentStatsView(EndpointView):
    """A segment's offsets, size, load and subscriptions."""

    tag = "Load"
    doors = {
        "GET": Endpoint(
            summary="Get a segment's offsets, size, rates and subscriptions",
            right=Permission.LOOKUP,
            answers={200: SegmentStatsBody},
            errors=(TopicNotFound, SegmentNotFound, SegmentStoreMissing),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        name, segment_id = topic_of(path), segment_id_of(path)
        return Response(segment_stats_body(segment_stats.segment_figures(name=name, segment_id=segment_id)))


MAX_BATCHES = 1_000
NEXT_OFFSET_HEADER = "X-Scalable-Next-Offset"
END_OFFSET_HEADER = "X-Scalable-End-Offset"
TERMINATED_HEADER = "X-Scalable-Terminated"
_BATCH_HEAD = struct.Struct(">QI")


class PositionsView(EndpointView):
    """Where the segments of a topic begin and end."""

    tag = "Messages"
    doors = {
        "GET": Endpoint(
            summary="Get the offsets of all segments",
            right=Permission.LOOKUP,
            answers={200: PositionsBody},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        return Response(streams.positions(name=topic_of(path)).to_json())


class BatchesView(EndpointView):
    """The stored batches of a segment."""

    tag = "Messages"
    doors = {
        "GET": Endpoint(
            summary="Read batches: base offset (u64), length (u32) and octets of each, big-endian",
            right=Permission.CONSUME,
            query=BatchesQuery,
            answers={200: bytes},
            errors=(TopicNotFound, TopicDeleted, SegmentNotFound, SegmentStoreMissing),
            headers={
                NEXT_OFFSET_HEADER: "the offset to read on from",
                END_OFFSET_HEADER: "the offset behind the last message",
                TERMINATED_HEADER: "`true` when the segment takes no more messages",
            },
        ),
    }

    def get(self, request: Request, **path: str) -> HttpResponse:
        query = self.query(BatchesQuery)
        page = streams.read_by_name(
            name=topic_of(path),
            incarnation=query.incarnation,
            segment_id=segment_id_of(path),
            offset=query.offset,
            max_bytes=query.max_bytes,
            max_batches=MAX_BATCHES,
        )
        headers = {
            NEXT_OFFSET_HEADER: str(page.next_offset),
            END_OFFSET_HEADER: str(page.end_offset),
            TERMINATED_HEADER: str(page.terminated).lower(),
        }
        return HttpResponse(pack_batches(page.batches), content_type=OCTETS_TYPE, headers=headers)


def pack_batches(batches: Iterable[StoredBatch]) -> bytes:
    """The octets of a page: base offset (u64), length (u32) and payload of each batch, big-endian."""
    return b"".join(
        _BATCH_HEAD.pack(batch.base_offset, len(batch.payload)) + batch.payload for batch in batches
    )
