"""Splits, merges and rebuckets, and their operations."""

from collections.abc import Callable
from functools import partial
from typing import Any

from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import actor_of
from scalable.api.core.endpoint import Endpoint
from scalable.api.core.parsing import (
    LayoutChangeQuery,
    ListOperationsQuery,
    MergeBody,
    OperationBody,
    OperationsBody,
    RebucketQuery,
    SplitBody,
)
from scalable.api.rest.schemas.topics import PreviewBody, preview_body
from scalable.api.rest.views.base import EndpointView, body_of, segment_id_of, topic_of
from scalable.api.rest.views.waiting import answer_operation
from scalable.domain.access import Permission
from scalable.domain.errors import (
    BucketCountUnchanged,
    EpochMismatch,
    InvalidBoundaries,
    InvalidBucketCount,
    LayoutCorrupt,
    OperationAborted,
    OperationNotAbortable,
    OperationNotFound,
    OperationNotRetriable,
    SegmentClaimed,
    SegmentNotActive,
    SegmentNotFound,
    SegmentsNotAdjacent,
    SegmentsProtected,
    SegmentTooNarrow,
    TooManyBuckets,
    TooManyParts,
    TopicDeleted,
    TopicNotFound,
)
from scalable.services.operations import preview
from scalable.services.operations import requests as operation_requests
from scalable.services.operations.preview import Preview
from scalable.services.operations.requests import OperationRecord as StoredOperation

RESHAPE_ANSWERS: dict[int, Any] = {204: None, 202: OperationBody, 200: PreviewBody}
RESHAPE_HEADERS = {"Location": "with 202, the address of the operation"}
RETRY_ANSWERS: dict[int, Any] = {204: None, 202: OperationBody}
RESHAPE_ERRORS = (
    TopicNotFound,
    TopicDeleted,
    SegmentNotFound,
    SegmentNotActive,
    SegmentsProtected,
    SegmentClaimed,
    EpochMismatch,
    OperationAborted,
    LayoutCorrupt,
)


class ReshapeView(EndpointView):
    """What the changes of a layout share."""

    tag = "Split and merge"

    def reshape(
        self, request: Request, ask: Callable[..., StoredOperation], tell: Callable[..., Preview], **what: Any
    ) -> Response:
        """Do it and answer, or tell what it would do."""
        query = self.query(LayoutChangeQuery)
        if query.preview:
            return Response(preview_body(tell(**what, expected_epoch=query.epoch)))
        start = partial(ask, **what, expected_epoch=query.epoch, actor=actor_of(request))
        return answer_operation(request, start)

    def merge(self, request: Request, path: dict[str, str], segment_ids: list[int]) -> Response:
        """Merge and answer."""
        what = {"name": topic_of(path), "segment_ids": segment_ids}
        return self.reshape(request, operation_requests.request_merge, preview.preview_merge, **what)


class SplitView(ReshapeView):
    """A segment's split."""

    doors = {
        "POST": Endpoint(
            summary="Split a segment in two, or at the given boundaries",
            right=Permission.ADMIN,
            query=LayoutChangeQuery,
            body=SplitBody,
            body_required=False,
            answers=RESHAPE_ANSWERS,
            errors=(*RESHAPE_ERRORS, SegmentTooNarrow, TooManyParts, InvalidBoundaries),
            headers=RESHAPE_HEADERS,
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        return self.reshape(
            request,
            operation_requests.request_split,
            preview.preview_split,
            name=topic_of(path),
            segment_id=segment_id_of(path),
            boundaries=body_of(request, SplitBody, default=SplitBody()).boundaries,
        )


class MergeView(ReshapeView):
    """A merge of two or more neighbours."""

    doors = {
        "POST": Endpoint(
            summary="Merge two or more neighbours",
            right=Permission.ADMIN,
            query=LayoutChangeQuery,
            body=MergeBody,
            answers=RESHAPE_ANSWERS,
            errors=(*RESHAPE_ERRORS, TooManyParts, SegmentsNotAdjacent),
            headers=RESHAPE_HEADERS,
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        return self.merge(request, path, body_of(request, MergeBody).segment_ids)


class MergePairView(ReshapeView):
    """A merge of two neighbours named in the path."""

    doors = {
        "POST": Endpoint(
            summary="Merge two neighbours",
            right=Permission.ADMIN,
            query=LayoutChangeQuery,
            answers=RESHAPE_ANSWERS,
            errors=(*RESHAPE_ERRORS, SegmentsNotAdjacent),
            headers=RESHAPE_HEADERS,
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        pair = [segment_id_of(path), segment_id_of(path, "other_segment_id")]
        return self.merge(request, path, pair)


class RebucketView(ReshapeView):
    """Another number of entry buckets for a segment."""

    doors = {
        "POST": Endpoint(
            summary="Replace a segment by one of the same range with another number of entry buckets",
            right=Permission.ADMIN,
            query=RebucketQuery,
            answers=RESHAPE_ANSWERS,
            errors=(*RESHAPE_ERRORS, InvalidBucketCount, BucketCountUnchanged, TooManyBuckets),
            headers=RESHAPE_HEADERS,
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        return self.reshape(
            request,
            operation_requests.request_rebucket,
            preview.preview_rebucket,
            name=topic_of(path),
            segment_id=segment_id_of(path),
            bucket_count=self.query(RebucketQuery).bucket_count,
        )


class OperationsView(EndpointView):
    """The splits, merges and rebuckets of a topic."""

    tag = "Split and merge"
    doors = {
        "GET": Endpoint(
            summary="List operations, the newest first",
            right=Permission.LOOKUP,
            query=ListOperationsQuery,
            answers={200: OperationsBody},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        query = self.query(ListOperationsQuery)
        operations = operation_requests.list_operations(
            name=topic_of(path), limit=query.limit, unfinished_only=query.unfinished
        )
        return Response({"operations": [operation.to_json() for operation in operations]})


class OperationView(EndpointView):
    """One split, merge or rebucket."""

    tag = "Split and merge"
    doors = {
        "GET": Endpoint(
            summary="Get an operation with its step and timings",
            right=Permission.LOOKUP,
            answers={200: OperationBody},
            errors=(TopicNotFound, OperationNotFound),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        operation = operation_requests.get_operation(name=topic_of(path), operation_id=path["operation_id"])
        return Response(operation.to_json())


class AbortView(EndpointView):
    """The end of an operation before its point of no return."""

    tag = "Split and merge"
    doors = {
        "POST": Endpoint(
            summary="Abort an operation that has not begun to terminate segments",
            right=Permission.ADMIN,
            answers={200: OperationBody},
            errors=(TopicNotFound, OperationNotFound, OperationNotAbortable),
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        operation = operation_requests.abort_operation(
            name=topic_of(path), operation_id=path["operation_id"], actor=actor_of(request)
        )
        return Response(operation.to_json())


class RetryView(EndpointView):
    """An operation that failed or was aborted, asked for anew."""

    tag = "Split and merge"
    doors = {
        "POST": Endpoint(
            summary="Ask anew for what failed or was aborted; hurry on what is under way",
            right=Permission.ADMIN,
            answers=RETRY_ANSWERS,
            errors=(
                *RESHAPE_ERRORS,
                OperationNotFound,
                OperationNotRetriable,
                SegmentTooNarrow,
                TooManyBuckets,
                TooManyParts,
                InvalidBoundaries,
                SegmentsNotAdjacent,
                InvalidBucketCount,
                BucketCountUnchanged,
            ),
            headers=RESHAPE_HEADERS,
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        start = partial(
            operation_requests.retry_operation,
            name=topic_of(path),
            operation_id=path["operation_id"],
            actor=actor_of(request),
        )
        return answer_operation(request, start)
