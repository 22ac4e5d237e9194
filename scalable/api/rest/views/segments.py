"""Segment statistics, offsets and batches, and the system-only Segments API of PIP-468."""

import struct
from collections.abc import Iterable
from typing import Annotated, Any

from django.http import HttpResponse
from msgspec import Meta
from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.endpoint import Endpoint
from scalable.api.core.parsing import Query
from scalable.api.rest.openapi import BINARY_TYPE
from scalable.api.rest.schemas.segments import (
    BatchesQuery,
    DeleteSegmentQuery,
    PositionsBody,
    RoutedQuery,
    SeekSegmentQuery,
    VerifyCheckpointBody,
)
from scalable.api.rest.schemas.stats import SegmentStatsBody, serialize_segment_stats
from scalable.api.rest.views.base import EndpointView, parse_body, parse_segment_id, parse_topic
from scalable.domain.access import Permission
from scalable.domain.errors import (
    CursorInUse,
    DatabaseRolledBack,
    InvalidParameter,
    InvalidRange,
    PulsarUnavailable,
    ScalableError,
    SegmentClaimed,
    SegmentNotFound,
    SegmentNotLoaded,
    SegmentNotPrunable,
    SegmentsProtected,
    SegmentStoreMissing,
    StoredBatchLost,
    SubscriptionNotFound,
    SubscriptionTypeMismatch,
    TopicDeleted,
    TopicNotFound,
)
from scalable.domain.names import SegmentName, validate_part
from scalable.metadata.timelines import current_timeline
from scalable.services import segments as segment_service
from scalable.services import timelines
from scalable.services.messages import streams
from scalable.services.stats import segments as segment_stats
from scalable.storage.types import StoredBatch

MAX_SUBSCRIPTIONS = 10_000
SubscriptionNames = Annotated[list[str], Meta(max_length=MAX_SUBSCRIPTIONS)]
LOOKUP_ERRORS = (InvalidRange, TopicNotFound, SegmentNotFound)
MAX_BATCHES = 1_000
NEXT_OFFSET_HEADER = "X-Scalable-Next-Offset"
START_OFFSET_HEADER = "X-Scalable-Start-Offset"
STABLE_OFFSET_HEADER = "X-Scalable-Stable-Offset"
END_OFFSET_HEADER = "X-Scalable-End-Offset"
TERMINATED_HEADER = "X-Scalable-Terminated"
TIMELINE_HEADER = "X-Scalable-Timeline"
_BATCH_HEADER = struct.Struct(">QI")


class SystemView(EndpointView):
    """Base view of the Segments API."""

    tag = "Segments (system)"


def _system_endpoint(
    operation_id: str,
    summary: str,
    *errors: type[ScalableError],
    query: type[Query] = RoutedQuery,
    body: Any = None,
    responses: dict[int, Any] | None = None,
) -> Endpoint:
    return Endpoint(
        operation_id=operation_id,
        summary=summary,
        permission=Permission.SYSTEM,
        query=query,
        body=body,
        body_required=False,
        responses=responses or {204: None},
        errors=(*LOOKUP_ERRORS, *errors),
    )


class SegmentView(SystemView):
    endpoints = {
        "PUT": _system_endpoint(
            "ensureSegment",
            "Create an active segment's log and cursors if they are missing",
            SegmentStoreMissing,
            SubscriptionNotFound,
            body=SubscriptionNames,
        ),
        "DELETE": _system_endpoint(
            "deleteSegment",
            "Prune a sealed segment (idempotent)",
            SegmentNotPrunable,
            SegmentClaimed,
            query=DeleteSegmentQuery,
        ),
    }

    def put(self, request: Request, **path: str) -> Response:
        subscribed = parse_body(request, SubscriptionNames, default=[])
        segment_service.ensure_segment(name=_parse_segment(path), subscribed=subscribed)
        return Response(status=204)

    def delete(self, request: Request, **path: str) -> Response:
        force = self.query(DeleteSegmentQuery).force
        segment_service.delete_segment(name=_parse_segment(path), force=force)
        return Response(status=204)


class TerminateSegmentView(SystemView):
    endpoints = {
        "POST": _system_endpoint(
            "terminateSegment",
            "Stop a segment from accepting messages (idempotent)",
            SegmentsProtected,
            SegmentNotLoaded,
        )
    }

    def post(self, request: Request, **path: str) -> Response:
        segment_service.terminate_segment(name=_parse_segment(path))
        return Response(status=204)


class SegmentSubscriptionView(SystemView):
    endpoints = {
        "PUT": _system_endpoint(
            "ensureSegmentCursor",
            "Create a subscription's missing cursors at the start of a segment",
            SubscriptionNotFound,
            SegmentNotLoaded,
        ),
        "DELETE": _system_endpoint(
            "deleteSegmentCursor", "Delete the leftover cursors of a deleted subscription", CursorInUse
        ),
    }

    def put(self, request: Request, **path: str) -> Response:
        segment_service.ensure_cursor(name=_parse_segment(path), subscription=_parse_subscription(path))
        return Response(status=204)

    def delete(self, request: Request, **path: str) -> Response:
        segment_service.delete_cursor(name=_parse_segment(path), subscription=_parse_subscription(path))
        return Response(status=204)


class SegmentBacklogView(SystemView):
    endpoints = {
        "GET": _system_endpoint(
            "getSegmentBacklog",
            "Get a subscription's backlog in one segment",
            SubscriptionNotFound,
            SegmentStoreMissing,
            responses={200: int},
        )
    }

    def get(self, request: Request, **path: str) -> Response:
        return Response(
            segment_service.segment_backlog(name=_parse_segment(path), subscription=_parse_subscription(path))
        )


class SegmentSeekView(SystemView):
    endpoints = {
        "POST": _system_endpoint(
            "seekSegment",
            "Seek a subscription to a timestamp in one segment",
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
            raise InvalidParameter(parameter="timestamp", value=None, problem="it is required")
        segment_service.seek_segment(
            name=_parse_segment(path), subscription=_parse_subscription(path), time_ms=time_ms
        )
        return Response(status=204)


class SegmentSkipAllView(SystemView):
    endpoints = {
        "POST": _system_endpoint(
            "clearSegmentBacklog",
            "Clear a subscription's backlog in one segment",
            SubscriptionNotFound,
            SubscriptionTypeMismatch,
            SegmentNotLoaded,
        )
    }

    def post(self, request: Request, **path: str) -> Response:
        segment_service.skip_segment(name=_parse_segment(path), subscription=_parse_subscription(path))
        return Response(status=204)


def _parse_segment(path: dict[str, str]) -> SegmentName:
    """Parse a path with a descriptor such as `0000-7fff-1`. Raises InvalidName or InvalidRange."""
    return SegmentName.parse(f"segment://{parse_topic(path).path}/{path['descriptor']}")


def _parse_subscription(path: dict[str, str]) -> str:
    return validate_part(path["subscription"], "subscription")


class SegmentStatsView(EndpointView):
    tag = "Load"
    endpoints = {
        "GET": Endpoint(
            operation_id="getSegmentStats",
            summary="Get a segment's offsets, size, rates and subscriptions",
            permission=Permission.LOOKUP,
            responses={200: SegmentStatsBody},
            errors=(TopicNotFound, SegmentNotFound, SegmentStoreMissing),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        name, segment_id = parse_topic(path), parse_segment_id(path)
        return Response(
            serialize_segment_stats(segment_stats.get_segment_details(name=name, segment_id=segment_id))
        )


class PositionsView(EndpointView):
    tag = "Messages"
    endpoints = {
        "GET": Endpoint(
            operation_id="getPositions",
            summary="Get the offsets of all segments",
            permission=Permission.LOOKUP,
            responses={200: PositionsBody},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        return Response(streams.positions(name=parse_topic(path)).to_json())


class VerifyCheckpointView(EndpointView):
    tag = "Messages"
    endpoints = {
        "POST": Endpoint(
            operation_id="verifyCheckpoint",
            summary="Check that no database restore or failover has lost messages before a checkpoint",
            permission=Permission.LOOKUP,
            read_only=True,
            body=VerifyCheckpointBody,
            responses={204: None},
            errors=(TopicNotFound, TopicDeleted, DatabaseRolledBack),
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        name, body = parse_topic(path), parse_body(request, VerifyCheckpointBody)
        positions = {int(segment_id): offset for segment_id, offset in body.positions.items()}
        timelines.verify_positions(
            name=name, timeline=body.timeline, incarnation=body.incarnation, positions=positions
        )
        return Response(status=204)


class BatchesView(EndpointView):
    tag = "Messages"
    endpoints = {
        "GET": Endpoint(
            operation_id="readBatches",
            summary="Read batches, each framed as base offset (u64), length (u32) and payload, big-endian",
            permission=Permission.CONSUME,
            query=BatchesQuery,
            responses={200: bytes},
            errors=(
                PulsarUnavailable,
                StoredBatchLost,
                TopicNotFound,
                TopicDeleted,
                SegmentNotFound,
                SegmentStoreMissing,
            ),
            headers={
                NEXT_OFFSET_HEADER: "The offset for the next request.",
                START_OFFSET_HEADER: "The offset of the segment's first retained message.",
                STABLE_OFFSET_HEADER: "The offset at which reads stop while a transaction is open.",
                END_OFFSET_HEADER: "The offset after the segment's last message.",
                TERMINATED_HEADER: "`true` if the segment no longer accepts messages.",
                TIMELINE_HEADER: "The database timeline on which the batches were read.",
            },
        ),
    }

    def get(self, request: Request, **path: str) -> HttpResponse:
        query = self.query(BatchesQuery)
        timeline = current_timeline()  # A read from Pulsar releases the connection.
        page = streams.read_by_name(
            name=parse_topic(path),
            incarnation=query.incarnation,
            segment_id=parse_segment_id(path),
            offset=query.offset,
            max_bytes=query.max_bytes,
            max_batches=MAX_BATCHES,
        )
        headers = {
            NEXT_OFFSET_HEADER: str(page.next_offset),
            START_OFFSET_HEADER: str(page.start_offset),
            STABLE_OFFSET_HEADER: str(page.stable_offset),
            END_OFFSET_HEADER: str(page.end_offset),
            TERMINATED_HEADER: str(page.terminated).lower(),
            TIMELINE_HEADER: str(timeline),
        }
        return HttpResponse(pack_batches(page.batches), content_type=BINARY_TYPE, headers=headers)


def pack_batches(batches: Iterable[StoredBatch]) -> bytes:
    """Frame each batch as base offset (u64), length (u32) and payload, big-endian."""
    return b"".join(
        _BATCH_HEADER.pack(batch.base_offset, len(batch.payload)) + batch.payload for batch in batches
    )
