"""Quotas and usage of topics and namespaces."""

from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import get_subject
from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.quotas import (
    NamespaceQuotaBody,
    NamespaceQuotaStatusBody,
    QuotaBody,
    QuotaStatusBody,
    serialize_namespace_report,
    serialize_topic_report,
)
from scalable.api.rest.views.base import EndpointView, parse_body, parse_namespace, parse_topic
from scalable.domain.access import Permission
from scalable.domain.errors import NamespaceNotFound, TopicNotFound
from scalable.domain.names import NamespaceName
from scalable.services import quotas as quota_service


class TopicQuotaView(EndpointView):
    tag = "Topics"
    endpoints = {
        "GET": Endpoint(
            operation_id="getQuota",
            summary="Get the quota and usage of a topic",
            permission=Permission.LOOKUP,
            responses={200: QuotaStatusBody},
            errors=(TopicNotFound,),
        ),
        "POST": Endpoint(
            operation_id="setQuota",
            summary="Set size limits, message TTL or subscription expiry for a topic",
            permission=Permission.ADMIN,
            body=QuotaBody,
            responses={204: None},
            errors=(TopicNotFound,),
        ),
        "DELETE": Endpoint(
            operation_id="removeQuota",
            summary="Remove all quota settings of a topic",
            permission=Permission.ADMIN,
            responses={204: None},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        return Response(serialize_topic_report(quota_service.get_quota(name=parse_topic(path))))

    def post(self, request: Request, **path: str) -> Response:
        changes = parse_body(request, QuotaBody).changes
        quota_service.set_quota(scope=parse_topic(path), changes=changes, subject=get_subject(request))
        return Response(status=204)

    def delete(self, request: Request, **path: str) -> Response:
        quota_service.set_quota(scope=parse_topic(path), changes=None, subject=get_subject(request))
        return Response(status=204)


class NamespaceQuotaView(EndpointView):
    tag = "Tenants and namespaces"
    endpoints = {
        "GET": Endpoint(
            operation_id="getNamespaceQuota",
            summary="Get the quota and usage of a namespace",
            permission=Permission.LOOKUP,
            responses={200: NamespaceQuotaStatusBody},
            errors=(NamespaceNotFound,),
        ),
        "POST": Endpoint(
            operation_id="setNamespaceQuota",
            summary="Set size limits, message TTL or subscription expiry for a namespace",
            permission=Permission.ADMIN,
            body=NamespaceQuotaBody,
            responses={204: None},
            errors=(NamespaceNotFound,),
        ),
        "DELETE": Endpoint(
            operation_id="removeNamespaceQuota",
            summary="Remove all quota settings of a namespace",
            permission=Permission.ADMIN,
            responses={204: None},
            errors=(NamespaceNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        return Response(
            serialize_namespace_report(quota_service.get_namespace_quota(**parse_namespace(path)))
        )

    def post(self, request: Request, **path: str) -> Response:
        changes = parse_body(request, NamespaceQuotaBody).changes
        quota_service.set_quota(
            scope=NamespaceName(**parse_namespace(path)), changes=changes, subject=get_subject(request)
        )
        return Response(status=204)

    def delete(self, request: Request, **path: str) -> Response:
        quota_service.set_quota(
            scope=NamespaceName(**parse_namespace(path)), changes=None, subject=get_subject(request)
        )
        return Response(status=204)
