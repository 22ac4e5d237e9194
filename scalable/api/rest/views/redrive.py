"""Create a queue subscription's dead-letter topic, and redrive its dead letters."""

from msgspec import UNSET, to_builtins
from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import get_subject
from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.redrive import RedriveBody, RedriveQuery
from scalable.api.rest.views.base import EndpointView, parse_topic
from scalable.domain.access import Permission, Scope
from scalable.domain.attached import require_local
from scalable.domain.errors import (
    AccessQuotaExceeded,
    BatchInvalid,
    DeadLetterFailed,
    DiskFull,
    MessageTooLarge,
    NamespaceDeleting,
    PulsarUnavailable,
    QuotaExceeded,
    SegmentStoreMissing,
    SegmentTerminated,
    StoredBatchLost,
    SubscriptionNotFound,
    SubscriptionTypeMismatch,
    TopicDeleted,
    TopicMigrating,
    TopicNameReserved,
    TopicNotFound,
)
from scalable.domain.names import TopicName, validate_part
from scalable.domain.subscriptions.dead_letters import default_topic
from scalable.node import metrics
from scalable.services.access import authorization
from scalable.services.messages.redrive import redrive
from scalable.services.topics.dead_letters import create_default_topic


class DeadLetterTopicView(EndpointView):
    tag = "Subscriptions"
    endpoints = {
        "PUT": Endpoint(
            operation_id="createDeadLetterTopic",
            summary="Create the default dead-letter topic unless it exists (also needs consume)",
            permission=Permission.PRODUCE,
            responses={204: None},
            errors=(
                TopicNotFound,
                TopicDeleted,
                TopicMigrating,
                TopicNameReserved,
                NamespaceDeleting,
                SubscriptionNotFound,
                SubscriptionTypeMismatch,
                AccessQuotaExceeded,
                DeadLetterFailed,
            ),
        ),
    }

    def put(self, request: Request, **path: str) -> Response:
        subject = authorization.require(
            subject=get_subject(request), permission=Permission.CONSUME, scope=Scope.from_path(path)
        )
        subscription = validate_part(path["subscription"], "subscription")
        create_default_topic(name=parse_topic(path), subscription=subscription, subject=subject)
        return Response(status=204)


class RedriveView(EndpointView):
    tag = "Subscriptions"
    endpoints = {
        "POST": Endpoint(
            operation_id="redrive",
            summary="Publish dead letters to the topic again (also needs consume on the dead-letter topic)",
            permission=Permission.PRODUCE,
            query=RedriveQuery,
            responses={200: RedriveBody},
            errors=(
                TopicNotFound,
                TopicDeleted,
                SubscriptionNotFound,
                SubscriptionTypeMismatch,
                BatchInvalid,
                MessageTooLarge,
                SegmentTerminated,
                SegmentStoreMissing,
                QuotaExceeded,
                DiskFull,
                PulsarUnavailable,
                StoredBatchLost,
            ),
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        query, name = self.query(RedriveQuery), parse_topic(path)
        subscription = validate_part(path["subscription"], "subscription")
        if query.dead_letter_topic is UNSET:
            source = default_topic(name, subscription)
        else:
            source = TopicName.resolve(query.dead_letter_topic)
        authorization.require(
            subject=get_subject(request),
            permission=Permission.CONSUME,
            scope=Scope(source.tenant, source.namespace, source.name),
        )
        require_local(source.tenant)
        result = redrive(
            name=name,
            subscription=subscription,
            dead_letter_topic=source,
            max_messages=query.max_messages,
            before_ms=None if query.before_ms is UNSET else query.before_ms,
        )
        metrics.REDRIVEN.inc(result.redriven)
        return Response(to_builtins(RedriveBody(**result._asdict())))
