"""Create, read and delete namespaces."""

from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import get_actor
from scalable.api.core.endpoint import Endpoint
from scalable.api.core.parsing import Query
from scalable.api.rest.schemas.access import NamespaceBody
from scalable.api.rest.schemas.pulsar_tools import NamespacePolicies, check_namespace_policies
from scalable.api.rest.views.base import EndpointView, parse_body, parse_namespace
from scalable.domain.access import Level, Permission
from scalable.domain.errors import (
    ClusterNotFound,
    NamespaceDeleting,
    NamespaceNotEmpty,
    NamespaceNotFound,
    NamespaceProtected,
    TenantNotFound,
    TopicMigrating,
    TopicsDisabled,
)
from scalable.services import policies
from scalable.services.topics import namespaces


class DeleteNamespaceQuery(Query):
    """`force` deletes the topics too."""

    force: bool = False


class NamespaceView(EndpointView):
    tag = "Tenants and namespaces"
    endpoints = {
        "GET": Endpoint(
            operation_id="getNamespace",
            summary="Get a namespace's policies",
            permission=Permission.LOOKUP,
            responses={200: NamespaceBody},
            errors=(NamespaceNotFound,),
        ),
        "PUT": Endpoint(
            operation_id="createNamespace",
            summary="Create a namespace if it does not exist",
            permission=Permission.ADMIN,
            level=Level.TENANT,
            body=NamespacePolicies,
            body_required=False,
            responses={204: None},
            errors=(TenantNotFound, NamespaceProtected, NamespaceDeleting, ClusterNotFound),
        ),
        "DELETE": Endpoint(
            operation_id="deleteNamespace",
            summary="Delete a namespace (202 if the deletion continues in the background)",
            permission=Permission.ADMIN,
            level=Level.TENANT,
            query=DeleteNamespaceQuery,
            responses={204: None, 202: None},
            errors=(NamespaceNotFound, NamespaceNotEmpty, TopicMigrating, NamespaceProtected, TopicsDisabled),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        found = policies.get_settings(**parse_namespace(path))
        body = {
            "scalableTopicAutoScalePolicy": found.auto_scale_policy,
            "retentionSeconds": found.retention_seconds,
            "sessionGraceSeconds": found.session_grace_seconds,
            "deleted": found.deleting,
            "createdAtMs": found.created_at_ms,
        }
        return Response(body)

    def put(self, request: Request, **path: str) -> Response:
        check_namespace_policies(parse_body(request, NamespacePolicies, default={}))
        namespaces.create_namespace(**parse_namespace(path), actor=get_actor(request))
        return Response(status=204)

    def delete(self, request: Request, **path: str) -> Response:
        force = self.query(DeleteNamespaceQuery).force
        finished = namespaces.delete_namespace(**parse_namespace(path), force=force, actor=get_actor(request))
        return Response(status=204 if finished else 202)
