"""Support readers that store their own checkpoints, such as the Spark source."""

from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.readers import ReaderCheckpointBody, RetentionHoldBody
from scalable.api.rest.views.base import EndpointView, parse_body, parse_topic
from scalable.domain.access import Permission
from scalable.domain.errors import (
    DatabaseRolledBack,
    SubscriptionTypeMismatch,
    TopicDeleted,
    TopicNotFound,
)
from scalable.services.controller import checkpoints
from scalable.services.subscriptions.cursors import align_checkpoint


class HoldCheckpointView(EndpointView):
    tag = "Subscriptions"
    endpoints = {
        "PUT": Endpoint(
            operation_id="holdCheckpoint",
            summary="Retain the messages after a checkpoint, in a CHECKPOINT subscription without consumers",
            permission=Permission.CONSUME,
            body=ReaderCheckpointBody,
            responses={200: RetentionHoldBody},
            errors=(TopicNotFound, TopicDeleted, SubscriptionTypeMismatch, DatabaseRolledBack),
        ),
    }

    def put(self, request: Request, **path: str) -> Response:
        name, checkpoint = parse_topic(path), parse_body(request, ReaderCheckpointBody).to_checkpoint()
        skipped = checkpoints.hold(name=name, subscription=path["subscription"], checkpoint=checkpoint)
        return Response({"skippedSegmentIds": skipped})


class AlignCheckpointView(EndpointView):
    tag = "Messages"
    endpoints = {
        "POST": Endpoint(
            operation_id="alignCheckpoint",
            summary="Move a checkpoint back until it includes no message newer than one that it excludes",
            permission=Permission.LOOKUP,
            read_only=True,
            body=ReaderCheckpointBody,
            responses={200: ReaderCheckpointBody},
            errors=(TopicNotFound, TopicDeleted),
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        name, checkpoint = parse_topic(path), parse_body(request, ReaderCheckpointBody).to_checkpoint()
        return Response(align_checkpoint(name=name, checkpoint=checkpoint).to_json())
