"""Attach Pulsar clusters, and choose how their scalable topics are scaled."""

from msgspec.structs import asdict
from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import get_actor, get_subject
from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas import attached as schemas
from scalable.api.rest.views.base import EndpointView, parse_body, parse_topic
from scalable.domain.access import Permission
from scalable.domain.errors import (
    AttachedClusterNotFound,
    AttachmentConflict,
    CredentialUnreadable,
    PulsarRefused,
    SecretKeyRequired,
    TopicNotAttached,
    TopicNotFound,
)
from scalable.services.attached import clusters

TAG = "Attached Pulsar clusters"
CONNECTION_ERRORS = (AttachmentConflict, PulsarRefused, SecretKeyRequired)


class AttachedClustersView(EndpointView):
    tag = TAG
    endpoints = {
        "GET": Endpoint(
            operation_id="listAttachedClusters",
            summary="List the attached Pulsar clusters",
            permission=Permission.SUPERUSER,
            responses={200: schemas.AttachedClustersBody},
        ),
    }

    def get(self, request: Request) -> Response:
        return Response({"clusters": [schemas.serialize_cluster(each) for each in clusters.list_clusters()]})


class AttachedClusterView(EndpointView):
    tag = TAG
    endpoints = {
        "GET": Endpoint(
            operation_id="getAttachedCluster",
            summary="Get an attached cluster's settings and state",
            permission=Permission.SUPERUSER,
            responses={200: schemas.AttachedClusterBody},
            errors=(AttachedClusterNotFound,),
        ),
        "PUT": Endpoint(
            operation_id="attachCluster",
            summary="Attach a Pulsar 5 cluster by its admin URL",
            permission=Permission.SUPERUSER,
            body=schemas.AttachClusterBody,
            responses={204: None},
            errors=CONNECTION_ERRORS,
        ),
        "POST": Endpoint(
            operation_id="updateAttachedCluster",
            summary="Change an attached cluster's mode, namespaces or credentials",
            permission=Permission.SUPERUSER,
            body=schemas.UpdateAttachedClusterBody,
            responses={204: None},
            errors=(AttachedClusterNotFound, CredentialUnreadable, *CONNECTION_ERRORS),
        ),
        "DELETE": Endpoint(
            operation_id="detachCluster",
            summary="Start detaching a cluster, which restores Pulsar's autoscaler",
            permission=Permission.SUPERUSER,
            query=schemas.DetachClusterQuery,
            responses={202: None},
            errors=(AttachedClusterNotFound,),
        ),
    }

    def get(self, request: Request, cluster: str) -> Response:
        return Response(schemas.serialize_cluster(clusters.get_cluster(name=cluster)))

    def put(self, request: Request, cluster: str) -> Response:
        body = parse_body(request, schemas.AttachClusterBody)
        clusters.attach_cluster(name=cluster, actor=get_actor(request), **asdict(body))
        return Response(status=204)

    def post(self, request: Request, cluster: str) -> Response:
        body = parse_body(request, schemas.UpdateAttachedClusterBody)
        clusters.update_cluster(name=cluster, actor=get_actor(request), **asdict(body))
        return Response(status=204)

    def delete(self, request: Request, cluster: str) -> Response:
        force = self.query(schemas.DetachClusterQuery).force
        clusters.detach_cluster(name=cluster, force=force, actor=get_actor(request))
        return Response(status=202)


class AttachmentView(EndpointView):
    tag = TAG
    endpoints = {
        "GET": Endpoint(
            operation_id="getAttachment",
            summary="Get an attached topic's mode and freshness",
            permission=Permission.LOOKUP,
            responses={200: schemas.AttachmentBody},
            errors=(TopicNotFound, TopicNotAttached),
        ),
        "PUT": Endpoint(
            operation_id="setAttachmentMode",
            summary="Set an attached topic's own mode",
            permission=Permission.SUPERUSER,
            body=schemas.AttachmentModeBody,
            responses={204: None},
            errors=(TopicNotFound, TopicNotAttached),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        attachment = clusters.get_attachment(name=parse_topic(path))
        return Response(schemas.serialize_attachment(attachment, with_error=get_subject(request).superuser))

    def put(self, request: Request, **path: str) -> Response:
        mode = parse_body(request, schemas.AttachmentModeBody).mode
        clusters.set_topic_mode(name=parse_topic(path), mode=mode, actor=get_actor(request))
        return Response(status=204)
