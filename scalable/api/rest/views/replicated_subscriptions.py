"""Replicate subscriptions, and move checkpoints between installations."""

import msgspec
from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import get_subject
from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.readers import ReaderCheckpointBody
from scalable.api.rest.schemas.replicated_subscriptions import (
    ImportCheckpointBody,
    ImportedCheckpointBody,
    SubscriptionReplicationBody,
)
from scalable.api.rest.views import replication_inbound
from scalable.api.rest.views.base import EndpointView, parse_body, parse_topic
from scalable.domain.access import Permission
from scalable.domain.errors import (
    DatabaseRolledBack,
    ReplicationConflict,
    ReplicationSourceTaken,
    SegmentStoreMissing,
    SubscriptionNotFound,
    SubscriptionReserved,
    SubscriptionTypeMismatch,
    TopicDeleted,
    TopicNotFound,
)
from scalable.services.replication import progress, subscriptions
from scalable.services.subscriptions import lifecycle
from scalable.wire.replication import PortableCheckpoint, ProgressReport, ProgressRequest

CHECKPOINT_ERRORS = (TopicNotFound, TopicDeleted, DatabaseRolledBack, SegmentStoreMissing)


class SubscriptionReplicationView(EndpointView):
    tag = "Subscriptions"
    endpoints = {
        "GET": Endpoint(
            operation_id="getSubscriptionReplication",
            summary="Get the replication status of a subscription",
            permission=Permission.LOOKUP,
            responses={200: SubscriptionReplicationBody},
            errors=(TopicNotFound, SubscriptionNotFound),
        ),
        "PUT": Endpoint(
            operation_id="enableSubscriptionReplication",
            summary="Share a subscription's acknowledgements with the topic's peers",
            permission=Permission.CONSUME,
            responses={204: None},
            errors=(TopicNotFound, SubscriptionNotFound, SubscriptionTypeMismatch, SubscriptionReserved),
        ),
        "DELETE": Endpoint(
            operation_id="disableSubscriptionReplication",
            summary="Stop sending and applying a subscription's acknowledgements",
            permission=Permission.CONSUME,
            responses={204: None},
            errors=(TopicNotFound, SubscriptionNotFound, SubscriptionReserved),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        status = subscriptions.read_status(name=parse_topic(path), subscription=path["subscription"])
        return Response(msgspec.to_builtins(SubscriptionReplicationBody(**status._asdict())))

    def put(self, request: Request, **path: str) -> Response:
        lifecycle.set_replicated(name=parse_topic(path), subscription=path["subscription"], replicated=True)
        return Response(status=204)

    def delete(self, request: Request, **path: str) -> Response:
        lifecycle.set_replicated(name=parse_topic(path), subscription=path["subscription"], replicated=False)
        return Response(status=204)


class ExchangeProgressView(EndpointView):
    tag = replication_inbound.TAG
    endpoints = {
        "POST": Endpoint(
            operation_id="exchangeProgress",
            summary="Exchange the progress of replicated subscriptions with a peer's replicator",
            permission=Permission.REPLICATE,
            body=ProgressRequest,
            responses={200: ProgressReport},
            errors=(
                TopicNotFound,
                TopicDeleted,
                SubscriptionReserved,
                ReplicationConflict,
                ReplicationSourceTaken,
            ),
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        name, body = parse_topic(path), parse_body(request, ProgressRequest)
        report = subscriptions.respond(name=name, request=body, role=get_subject(request).role)
        return Response(msgspec.to_builtins(report))


class ExportCheckpointView(EndpointView):
    tag = "Subscriptions"
    endpoints = {
        "POST": Endpoint(
            operation_id="exportCheckpoint",
            summary="Convert a checkpoint to a form that the topic's peers can import",
            permission=Permission.CONSUME,
            read_only=True,
            body=ReaderCheckpointBody,
            responses={200: PortableCheckpoint},
            errors=CHECKPOINT_ERRORS,
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        name, checkpoint = parse_topic(path), parse_body(request, ReaderCheckpointBody).to_checkpoint()
        return Response(msgspec.to_builtins(progress.export_checkpoint(name=name, checkpoint=checkpoint)))


class ImportCheckpointView(EndpointView):
    tag = "Subscriptions"
    endpoints = {
        "POST": Endpoint(
            operation_id="importCheckpoint",
            summary="Convert an exported checkpoint to a checkpoint of this installation",
            permission=Permission.CONSUME,
            read_only=True,
            body=ImportCheckpointBody,
            responses={200: ImportedCheckpointBody},
            errors=CHECKPOINT_ERRORS,
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        name, body = parse_topic(path), parse_body(request, ImportCheckpointBody)
        start = None if body.start is None else body.start.to_checkpoint()
        checkpoint, complete = progress.import_checkpoint(name=name, portable=body.portable, start=start)
        return Response({"checkpoint": checkpoint.to_json(), "complete": complete})
