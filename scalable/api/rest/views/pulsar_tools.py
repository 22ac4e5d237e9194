"""Endpoints that Apache Pulsar's admin client and CLI expect. Our own clients do not need them."""

from importlib.metadata import version

from django.http import HttpResponse
from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.access import CLUSTER
from scalable.api.rest.schemas.pulsar_tools import (
    BrokerHealthQuery,
    PulsarRetentionBody,
    parse_retention_seconds,
    serialize_retention,
)
from scalable.api.rest.views.base import EndpointView, parse_body, parse_namespace
from scalable.domain.access import Permission
from scalable.domain.errors import NamespaceNotFound
from scalable.domain.names import NamespaceName
from scalable.metadata.clock import database_now
from scalable.services import policies

TAG = "Pulsar tools"


class ClusterNamesView(EndpointView):
    tag = TAG
    endpoints = {
        "GET": Endpoint(
            operation_id="listClusterNames",
            summary="List the cluster names that a tenant may use",
            permission=Permission.AUTHENTICATED,
            responses={200: list[str]},
        ),
    }

    def get(self, request: Request) -> Response:
        return Response([CLUSTER])


class BrokerConfigurationView(EndpointView):
    tag = TAG
    endpoints = {
        "GET": Endpoint(
            operation_id="getBrokerConfiguration",
            summary="Get the local cluster's name, which `pulsar-admin clusters list` needs",
            permission=Permission.AUTHENTICATED,
            responses={200: dict[str, str]},
        ),
    }

    def get(self, request: Request) -> Response:
        return Response({"clusterName": CLUSTER})


class BrokerHealthView(EndpointView):
    tag = TAG
    endpoints = {
        "GET": Endpoint(
            operation_id="checkBrokerHealth",
            summary="Check that this node can reach the database",
            permission=Permission.AUTHENTICATED,
            query=BrokerHealthQuery,
            responses={200: str},
        ),
    }

    def get(self, request: Request) -> HttpResponse:
        database_now()  # An outage becomes a 503 response.
        return HttpResponse("ok", content_type="text/plain")


class BrokerVersionView(EndpointView):
    tag = TAG
    endpoints = {
        "GET": Endpoint(
            operation_id="getBrokerVersion",
            summary="Get this node's version of Scalable Topics",
            permission=Permission.AUTHENTICATED,
            responses={200: str},
        ),
    }

    def get(self, request: Request) -> HttpResponse:
        return HttpResponse(version("scalable-topics"), content_type="text/plain")


class PulsarRetentionView(EndpointView):
    tag = TAG
    endpoints = {
        "GET": Endpoint(
            operation_id="getPulsarRetention",
            summary="Get a namespace's retention override in minutes (204 if there is none)",
            permission=Permission.LOOKUP,
            responses={200: PulsarRetentionBody, 204: None},
            errors=(NamespaceNotFound,),
        ),
        "POST": Endpoint(
            operation_id="setPulsarRetention",
            summary="Set a namespace's retention in minutes",
            permission=Permission.ADMIN,
            body=PulsarRetentionBody,
            responses={204: None},
            errors=(NamespaceNotFound,),
        ),
        "DELETE": Endpoint(
            operation_id="removePulsarRetention",
            summary="Remove a namespace's retention override",
            permission=Permission.ADMIN,
            responses={204: None},
            errors=(NamespaceNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        seconds = policies.get_setting(
            scope=NamespaceName(**parse_namespace(path)), setting=policies.RETENTION
        ).override
        return Response(status=204) if seconds is None else Response(serialize_retention(seconds))

    def post(self, request: Request, **path: str) -> Response:
        return _set_retention(
            request, path, parse_retention_seconds(parse_body(request, PulsarRetentionBody))
        )

    def delete(self, request: Request, **path: str) -> Response:
        return _set_retention(request, path, None)


def _set_retention(request: Request, path: dict[str, str], seconds: int | None) -> Response:
    policies.set_setting(
        scope=NamespaceName(**parse_namespace(path)), setting=policies.RETENTION, seconds=seconds
    )
    return Response(status=204)
