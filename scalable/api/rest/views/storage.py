"""The storage policies of topics and namespaces."""

from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.storage import StorageBackendBody, StoragePolicyBody, serialize_report
from scalable.api.rest.views.base import EndpointView, parse_body, parse_namespace, parse_topic
from scalable.domain.access import Permission
from scalable.domain.errors import NamespaceNotFound, PulsarNotConfigured, TopicNotFound
from scalable.domain.names import NamespaceName
from scalable.services import storage as storage_service


class TopicStorageView(EndpointView):
    tag = "Topics"
    endpoints = {
        "GET": Endpoint(
            operation_id="getStoragePolicy",
            summary="Get the storage backend of a topic and its size in each backend",
            permission=Permission.LOOKUP,
            responses={200: StoragePolicyBody},
            errors=(TopicNotFound,),
        ),
        "POST": Endpoint(
            operation_id="setStoragePolicy",
            summary="Store the new messages of a topic in PostgreSQL or Pulsar",
            permission=Permission.ADMIN,
            body=StorageBackendBody,
            responses={204: None},
            errors=(TopicNotFound, PulsarNotConfigured),
        ),
        "DELETE": Endpoint(
            operation_id="removeStoragePolicy",
            summary="Make a topic inherit its namespace's storage backend",
            permission=Permission.ADMIN,
            responses={204: None},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        return Response(serialize_report(storage_service.get_policy(scope=parse_topic(path))))

    def post(self, request: Request, **path: str) -> Response:
        backend = parse_body(request, StorageBackendBody).backend
        storage_service.set_policy(scope=parse_topic(path), backend=backend)
        return Response(status=204)

    def delete(self, request: Request, **path: str) -> Response:
        storage_service.set_policy(scope=parse_topic(path), backend=None)
        return Response(status=204)


class NamespaceStorageView(EndpointView):
    tag = "Tenants and namespaces"
    endpoints = {
        "GET": Endpoint(
            operation_id="getNamespaceStoragePolicy",
            summary="Get the storage backend of a namespace and its size in each backend",
            permission=Permission.LOOKUP,
            responses={200: StoragePolicyBody},
            errors=(NamespaceNotFound,),
        ),
        "POST": Endpoint(
            operation_id="setNamespaceStoragePolicy",
            summary="Store the new messages of a namespace in PostgreSQL or Pulsar",
            permission=Permission.ADMIN,
            body=StorageBackendBody,
            responses={204: None},
            errors=(NamespaceNotFound, PulsarNotConfigured),
        ),
        "DELETE": Endpoint(
            operation_id="removeNamespaceStoragePolicy",
            summary="Make a namespace inherit the server's storage backend",
            permission=Permission.ADMIN,
            responses={204: None},
            errors=(NamespaceNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        return Response(
            serialize_report(storage_service.get_policy(scope=NamespaceName(**parse_namespace(path))))
        )

    def post(self, request: Request, **path: str) -> Response:
        backend = parse_body(request, StorageBackendBody).backend
        storage_service.set_policy(scope=NamespaceName(**parse_namespace(path)), backend=backend)
        return Response(status=204)

    def delete(self, request: Request, **path: str) -> Response:
        storage_service.set_policy(scope=NamespaceName(**parse_namespace(path)), backend=None)
        return Response(status=204)
