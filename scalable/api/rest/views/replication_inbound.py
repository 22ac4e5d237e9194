"""The endpoints that a peer's replicator calls."""

from typing import Annotated

import msgspec
from asgiref.sync import async_to_sync
from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import get_subject
from scalable.api.core.endpoint import Endpoint
from scalable.api.core.parsing import Body
from scalable.api.rest.schemas.topics import Properties
from scalable.api.rest.views.base import EndpointView, parse_body, parse_topic
from scalable.api.rest.views.messages import count_load
from scalable.domain.access import Permission
from scalable.domain.errors import (
    BatchInvalid,
    DiskFull,
    MalformedBody,
    NamespaceDeleting,
    NamespaceNotFound,
    QuotaExceeded,
    ReplicationConflict,
    ReplicationRejected,
    ReplicationSourceTaken,
    SegmentStoreMissing,
    TopicDeleted,
    TopicNotFound,
)
from scalable.services.replication.inbound import open_replica, receive
from scalable.wire.replication import Identifier, ReplicaState, Shipment, ShipmentReceipt

TAG = "Between peers"


class OpenReplicaBody(Body):
    """The sender, the installation that it expects to reach, and how to create a missing topic.

    `recreate` also creates a deleted topic, unless it was deleted within the last `linkAgeSeconds`.
    """

    lineage_id: Identifier
    peer_lineage_id: Identifier
    segments: Annotated[int, msgspec.Meta(ge=1)] = 1
    properties: Properties = {}
    recreate: bool = False
    link_age_seconds: Annotated[float, msgspec.Meta(ge=0, le=1e10)] = 0


class OpenReplicaView(EndpointView):
    tag = TAG
    endpoints = {
        "POST": Endpoint(
            operation_id="openReplica",
            summary="Return what a topic has received from a peer, and create the topic if it is missing",
            permission=Permission.REPLICATE,
            body=OpenReplicaBody,
            responses={200: ReplicaState},
            errors=(
                TopicNotFound,
                TopicDeleted,
                NamespaceNotFound,
                NamespaceDeleting,
                ReplicationSourceTaken,
            ),
            replayable=False,
        )
    }

    def post(self, request: Request, **path: str) -> Response:
        name, body = parse_topic(path), parse_body(request, OpenReplicaBody)
        state = open_replica(name=name, role=get_subject(request).role, **msgspec.structs.asdict(body))
        return Response(msgspec.to_builtins(state, str_keys=True))


class ShipmentView(EndpointView):
    tag = TAG
    endpoints = {
        "POST": Endpoint(
            operation_id="receiveShipment",
            summary="Store replicated batches, which are sent as MessagePack",
            permission=Permission.REPLICATE,
            body=bytes,
            responses={200: ShipmentReceipt},
            errors=(
                TopicNotFound,
                ReplicationConflict,
                ReplicationRejected,
                ReplicationSourceTaken,
                BatchInvalid,
                SegmentStoreMissing,
                QuotaExceeded,
                DiskFull,
            ),
            replayable=False,
        )
    }

    def post(self, request: Request, **path: str) -> Response:
        name = parse_topic(path)
        try:
            shipment = msgspec.msgpack.decode(request._request.body, type=Shipment)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise MalformedBody(problem=str(error)) from error
        received = receive(name=name, shipment=shipment, role=get_subject(request).role)
        async_to_sync(count_load)(name, received.incarnation, received.batches)
        return Response({"version": received.version})
