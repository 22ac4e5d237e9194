"""Create, inspect, seek and delete subscriptions, and read topic statistics."""

from functools import partial

from msgspec import UNSET
from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.subscriptions import (
    AssignmentsBody,
    CreateSubscriptionQuery,
    DeleteSubscriptionQuery,
    PeekQuery,
    PeekResultBody,
    PreviewQuery,
    SeekPreviewBody,
    SeekQuery,
    SessionLookup,
    SkipQuery,
    StartPositionsBody,
    SubscriptionsBody,
    SubscriptionStatsBody,
    TopicStatsBody,
    serialize_assignments,
    serialize_peek_result,
    serialize_seek_preview,
    serialize_subscription,
    serialize_subscription_stats,
    serialize_topic_stats,
)
from scalable.api.rest.views.base import EndpointView, parse_body, parse_topic
from scalable.api.rest.views.waiting import retry_while_in_use
from scalable.domain.access import Permission
from scalable.domain.errors import (
    DatabaseRolledBack,
    InvalidParameter,
    PositionInvalid,
    PulsarUnavailable,
    ScalableError,
    SegmentNotFound,
    SegmentStoreMissing,
    StoredBatchLost,
    SubscriptionInUse,
    SubscriptionNotFound,
    SubscriptionTypeMismatch,
    TopicNotFound,
)
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.node.forwarding import forward_to_leader
from scalable.node.leader import SessionState
from scalable.node.runtime import node
from scalable.services.stats import subscriptions as subscription_stats
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.subscriptions import peek, seek
from scalable.services.subscriptions.cursors import AtPositions, AtTime, Start
from scalable.services.subscriptions.seek import SeekResult

POSITION_ERRORS: tuple[type[ScalableError], ...] = (
    SegmentNotFound,
    PositionInvalid,
    DatabaseRolledBack,
    SegmentStoreMissing,
)
SEEK_ERRORS = (TopicNotFound, SubscriptionNotFound, SubscriptionTypeMismatch)


class SubscriptionsView(EndpointView):
    tag = "Subscriptions"
    endpoints = {
        "GET": Endpoint(
            operation_id="listSubscriptions",
            summary="List subscriptions",
            permission=Permission.LOOKUP,
            responses={200: SubscriptionsBody},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        found = subscriptions.list_subscriptions(name=parse_topic(path))
        return Response({"subscriptions": [serialize_subscription(each) for each in found]})


class SubscriptionView(EndpointView):
    tag = "Subscriptions"
    endpoints = {
        "PUT": Endpoint(
            operation_id="createSubscription",
            summary="Create a subscription if it does not exist",
            permission=Permission.CONSUME,
            query=CreateSubscriptionQuery,
            body=StartPositionsBody,
            body_required=False,
            responses={204: None},
            errors=(TopicNotFound, SubscriptionTypeMismatch, *POSITION_ERRORS),
        ),
        "GET": Endpoint(
            operation_id="getSubscription",
            summary="Get a subscription's backlog and consumers",
            permission=Permission.LOOKUP,
            responses={200: SubscriptionStatsBody},
            errors=(TopicNotFound, SubscriptionNotFound),
        ),
        "DELETE": Endpoint(
            operation_id="deleteSubscription",
            summary="Delete a subscription",
            permission=Permission.CONSUME,
            query=DeleteSubscriptionQuery,
            responses={204: None},
            errors=(TopicNotFound, SubscriptionNotFound, SubscriptionInUse),
        ),
    }

    def put(self, request: Request, **path: str) -> Response:
        query = self.query(CreateSubscriptionQuery)
        subscriptions.create_subscription(
            name=parse_topic(path),
            subscription=path["subscription"],
            kind=SubscriptionType(query.type),
            start=_parse_start(request, query) or "earliest",
            key_shared=query.key_shared,
            holds_pruning=query.holds_pruning,
            replicated=query.replicated,
        )
        return Response(status=204)

    def get(self, request: Request, **path: str) -> Response:
        stats = subscription_stats.subscription_stats(
            name=parse_topic(path), subscription=path["subscription"]
        )
        forwarded = forward_to_leader(request, stats.leader_url)
        return forwarded or Response(serialize_subscription_stats(stats, _session_lookup(stats.subscription)))

    def delete(self, request: Request, **path: str) -> Response:
        delete = partial(
            subscriptions.delete_subscription,
            name=parse_topic(path),
            subscription=path["subscription"],
            force=self.query(DeleteSubscriptionQuery).force,
        )
        retry_while_in_use(delete)
        return Response(status=204)


class AssignmentsView(EndpointView):
    tag = "Subscriptions"
    endpoints = {
        "GET": Endpoint(
            operation_id="getAssignments",
            summary="Get the segments assigned to each consumer",
            permission=Permission.ADMIN,
            responses={200: AssignmentsBody},
            errors=(TopicNotFound, SubscriptionNotFound),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        assignments = subscription_stats.assignments(
            name=parse_topic(path), subscription=path["subscription"]
        )
        forwarded = forward_to_leader(request, assignments.membership.leader_url)
        return forwarded or Response(
            serialize_assignments(assignments, _session_lookup(assignments.subscription))
        )


class SeekView(EndpointView):
    tag = "Subscriptions"
    endpoints = {
        "POST": Endpoint(
            operation_id="seek",
            summary="Seek to a timestamp or to positions, atomically across all segments",
            permission=Permission.CONSUME,
            query=SeekQuery,
            body=StartPositionsBody,
            body_required=False,
            responses={200: SeekPreviewBody, 204: None},
            errors=(*SEEK_ERRORS, *POSITION_ERRORS),
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        query = self.query(SeekQuery)
        start = _parse_start(request, query)
        if start is None:
            raise InvalidParameter(
                parameter="timestamp", value=None, problem="it is required unless the body has positions"
            )
        return _seek_response(
            seek.seek(
                name=parse_topic(path), subscription=path["subscription"], start=start, preview=query.preview
            )
        )


class SkipAllView(EndpointView):
    tag = "Subscriptions"
    endpoints = {
        "POST": Endpoint(
            operation_id="clearBacklog",
            summary="Clear the backlog",
            permission=Permission.CONSUME,
            query=PreviewQuery,
            responses={200: SeekPreviewBody, 204: None},
            errors=SEEK_ERRORS,
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        preview = self.query(PreviewQuery).preview
        return _seek_response(
            seek.clear_backlog(name=parse_topic(path), subscription=path["subscription"], preview=preview)
        )


class SkipView(EndpointView):
    tag = "Subscriptions"
    endpoints = {
        "POST": Endpoint(
            operation_id="skip",
            summary="Skip the next messages, starting with ancestor segments",
            permission=Permission.CONSUME,
            query=SkipQuery,
            responses={200: SeekPreviewBody, 204: None},
            errors=(*SEEK_ERRORS, PulsarUnavailable, StoredBatchLost),
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        query = self.query(SkipQuery)
        return _seek_response(
            seek.skip(
                name=parse_topic(path),
                subscription=path["subscription"],
                count=query.count,
                preview=query.preview,
            )
        )


class PeekView(EndpointView):
    tag = "Subscriptions"
    endpoints = {
        "GET": Endpoint(
            operation_id="peek",
            summary="Read the next messages without moving the cursor",
            permission=Permission.CONSUME,
            query=PeekQuery,
            responses={200: PeekResultBody},
            errors=(TopicNotFound, SubscriptionNotFound, PulsarUnavailable, StoredBatchLost),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        count = self.query(PeekQuery).count
        peeked = peek.peek(name=parse_topic(path), subscription=path["subscription"], count=count)
        return Response(serialize_peek_result(peeked))


class TopicStatsView(EndpointView):
    tag = "Subscriptions"
    endpoints = {
        "GET": Endpoint(
            operation_id="getStats",
            summary="Get a topic's layout, rates and subscription statistics",
            permission=Permission.LOOKUP,
            responses={200: TopicStatsBody},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        name = parse_topic(path)
        stats = subscription_stats.topic_stats(name=name)
        forwarded = forward_to_leader(request, stats.leader_url)
        if forwarded is not None:
            return forwarded
        return Response(serialize_topic_stats(stats, _session_lookup))


def _session_lookup(subscription: SubscriptionRecord) -> SessionLookup:
    """Return a lookup of consumer session states. Only the topic's leader knows them."""

    def state(consumer: str) -> SessionState:
        return node.leader.state(subscription.incarnation, (subscription.subscription_id, consumer))

    return state


def _seek_response(result: SeekResult) -> Response:
    """Return 204 for an applied seek or skip, and the predicted effect for a preview."""
    return Response(status=204) if result.applied else Response(serialize_seek_preview(result))


def _parse_start(request: Request, query: CreateSubscriptionQuery | SeekQuery) -> Start | None:
    """Return the requested start position, if any. Raises InvalidParameter if there are several."""
    starts: list[Start] = []
    if query.timestamp is not UNSET:
        starts.append(AtTime(query.timestamp))
    if isinstance(query, CreateSubscriptionQuery) and query.initial_position is not UNSET:
        starts.append(query.initial_position)
    if request._request.body.strip():
        body = parse_body(request, StartPositionsBody)
        positions = {int(key): position for key, position in body.positions.items()}
        starts.append(
            AtPositions(positions, None if body.incarnation is UNSET else body.incarnation, body.timeline)
        )
    if len(starts) > 1:
        problem = "timestamp, initialPosition and positions are mutually exclusive"
        by_time = query.timestamp is not UNSET
        parameter, value = ("timestamp", query.timestamp) if by_time else ("initialPosition", starts[0])
        raise InvalidParameter(parameter=parameter, value=value, problem=problem)
    return starts[0] if starts else None
