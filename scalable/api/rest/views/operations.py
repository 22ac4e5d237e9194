"""Request splits, merges and rebuckets, and manage the resulting operations."""

from functools import partial
from typing import Any

from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import get_actor, get_subject
from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.operations import (
    LayoutChangeQuery,
    ListOperationsQuery,
    MergeBody,
    OperationBody,
    OperationPage,
    RebucketQuery,
    SearchOperationsQuery,
    SplitBody,
)
from scalable.api.rest.schemas.topics import LayoutChangePreviewBody, serialize_preview
from scalable.api.rest.views.base import EndpointView, parse_body, parse_segment_id, parse_topic
from scalable.api.rest.views.waiting import run_operation
from scalable.domain.access import Permission
from scalable.domain.errors import (
    BucketCountUnchanged,
    ChangeUnsupported,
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
    TopicNotManaged,
)
from scalable.domain.names import TopicName
from scalable.services.autoscale import evaluate
from scalable.services.operations import preview
from scalable.services.operations import requests as operation_requests

CHANGE_RESPONSES: dict[int, Any] = {204: None, 202: OperationBody, 200: LayoutChangePreviewBody}
CHANGE_HEADERS = {"Location": "The URL of the operation (202 only)."}
RETRY_RESPONSES: dict[int, Any] = {204: None, 202: OperationBody}
CHANGE_ERRORS = (
    TopicNotManaged,
    ChangeUnsupported,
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


class SplitView(EndpointView):
    tag = "Split and merge"
    endpoints = {
        "POST": Endpoint(
            operation_id="split",
            summary="Split a segment in half or at specific boundaries",
            permission=Permission.ADMIN,
            query=LayoutChangeQuery,
            body=SplitBody,
            body_required=False,
            responses=CHANGE_RESPONSES,
            errors=(*CHANGE_ERRORS, SegmentTooNarrow, TooManyParts, InvalidBoundaries),
            headers=CHANGE_HEADERS,
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        name, segment_id, query = parse_topic(path), parse_segment_id(path), self.query(LayoutChangeQuery)
        boundaries = parse_body(request, SplitBody, default=SplitBody()).boundaries
        if query.preview:
            return Response(
                serialize_preview(
                    preview.preview_split(
                        name=name, segment_id=segment_id, boundaries=boundaries, expected_epoch=query.epoch
                    )
                )
            )
        start = partial(
            operation_requests.request_split,
            name=name,
            segment_id=segment_id,
            boundaries=boundaries,
            expected_epoch=query.epoch,
            actor=get_actor(request),
        )
        return run_operation(request, start)


class MergeView(EndpointView):
    tag = "Split and merge"
    endpoints = {
        "POST": Endpoint(
            operation_id="merge",
            summary="Merge two or more adjacent segments",
            permission=Permission.ADMIN,
            query=LayoutChangeQuery,
            body=MergeBody,
            responses=CHANGE_RESPONSES,
            errors=(*CHANGE_ERRORS, TooManyParts, SegmentsNotAdjacent),
            headers=CHANGE_HEADERS,
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        return _merge(
            request,
            parse_topic(path),
            parse_body(request, MergeBody).segment_ids,
            self.query(LayoutChangeQuery),
        )


class MergePairView(EndpointView):
    tag = "Split and merge"
    endpoints = {
        "POST": Endpoint(
            operation_id="mergePair",
            summary="Merge two adjacent segments",
            permission=Permission.ADMIN,
            query=LayoutChangeQuery,
            responses=CHANGE_RESPONSES,
            errors=(*CHANGE_ERRORS, SegmentsNotAdjacent),
            headers=CHANGE_HEADERS,
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        pair = [parse_segment_id(path), parse_segment_id(path, "other_segment_id")]
        return _merge(request, parse_topic(path), pair, self.query(LayoutChangeQuery))


def _merge(request: Request, name: TopicName, segment_ids: list[int], query: LayoutChangeQuery) -> Response:
    if query.preview:
        return Response(
            serialize_preview(
                preview.preview_merge(name=name, segment_ids=segment_ids, expected_epoch=query.epoch)
            )
        )
    start = partial(
        operation_requests.request_merge,
        name=name,
        segment_ids=segment_ids,
        expected_epoch=query.epoch,
        actor=get_actor(request),
    )
    return run_operation(request, start)


class RebucketView(EndpointView):
    tag = "Split and merge"
    endpoints = {
        "POST": Endpoint(
            operation_id="rebucket",
            summary="Replace a segment with one that has a different number of entry buckets",
            permission=Permission.ADMIN,
            query=RebucketQuery,
            responses=CHANGE_RESPONSES,
            errors=(*CHANGE_ERRORS, InvalidBucketCount, BucketCountUnchanged, TooManyBuckets),
            headers=CHANGE_HEADERS,
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        name, segment_id, query = parse_topic(path), parse_segment_id(path), self.query(RebucketQuery)
        if query.preview:
            return Response(
                serialize_preview(
                    preview.preview_rebucket(
                        name=name,
                        segment_id=segment_id,
                        bucket_count=query.bucket_count,
                        expected_epoch=query.epoch,
                    )
                )
            )
        start = partial(
            operation_requests.request_rebucket,
            name=name,
            segment_id=segment_id,
            bucket_count=query.bucket_count,
            expected_epoch=query.epoch,
            actor=get_actor(request),
        )
        return run_operation(request, start)


class OperationsView(EndpointView):
    tag = "Split and merge"
    endpoints = {
        "GET": Endpoint(
            operation_id="listOperations",
            summary="List operations, newest first",
            permission=Permission.LOOKUP,
            query=ListOperationsQuery,
            responses={200: OperationPage},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        query = self.query(ListOperationsQuery)
        operations = operation_requests.list_operations(
            name=parse_topic(path),
            limit=query.fetch_limit,
            offset=query.offset,
            unfinished_only=query.unfinished,
        )
        return Response(query.paginate("operations", [operation.to_json() for operation in operations]))


class OperationSearchView(EndpointView):
    tag = "Split and merge"
    endpoints = {
        "GET": Endpoint(
            operation_id="searchOperations",
            summary="Search the operations of the caller's topics, newest first",
            permission=Permission.AUTHENTICATED,
            query=SearchOperationsQuery,
            responses={200: OperationPage},
        ),
    }

    def get(self, request: Request) -> Response:
        query = self.query(SearchOperationsQuery)
        found = evaluate.search_operations(
            subject=get_subject(request),
            selector=query.to_selector(),
            status=query.status,
            limit=query.fetch_limit,
            offset=query.offset,
        )
        return Response(query.paginate("operations", [operation.to_json() for operation in found]))


class OperationView(EndpointView):
    tag = "Split and merge"
    endpoints = {
        "GET": Endpoint(
            operation_id="getOperation",
            summary="Get an operation's phase and timings",
            permission=Permission.LOOKUP,
            responses={200: OperationBody},
            errors=(TopicNotFound, OperationNotFound),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        operation = operation_requests.get_operation(
            name=parse_topic(path), operation_id=path["operation_id"]
        )
        return Response(operation.to_json())


class AbortView(EndpointView):
    tag = "Split and merge"
    endpoints = {
        "POST": Endpoint(
            operation_id="abortOperation",
            summary="Abort an operation that has not sealed its segments yet",
            permission=Permission.ADMIN,
            responses={200: OperationBody},
            errors=(TopicNotFound, OperationNotFound, OperationNotAbortable),
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        operation = operation_requests.abort_operation(
            name=parse_topic(path), operation_id=path["operation_id"], actor=get_actor(request)
        )
        return Response(operation.to_json())


class RetryView(EndpointView):
    tag = "Split and merge"
    endpoints = {
        "POST": Endpoint(
            operation_id="retryOperation",
            summary="Retry a failed or aborted operation, or enqueue an unfinished one again",
            permission=Permission.ADMIN,
            responses=RETRY_RESPONSES,
            errors=(
                *CHANGE_ERRORS,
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
            headers=CHANGE_HEADERS,
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        start = partial(
            operation_requests.retry_operation,
            name=parse_topic(path),
            operation_id=path["operation_id"],
            actor=get_actor(request),
        )
        return run_operation(request, start)
