"""The caller's identity, and searches whose results are filtered by the caller's permissions."""

from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import get_subject
from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.discovery import (
    IdentityBody,
    NamespacePage,
    SearchNamespacesQuery,
    SearchTopicsQuery,
    serialize_identity,
)
from scalable.api.rest.schemas.topics import TopicSummaryPage
from scalable.api.rest.views.base import EndpointView
from scalable.api.rest.views.topics import parse_criteria, serialize_summaries
from scalable.domain.access import Permission
from scalable.domain.errors import InvalidFilter
from scalable.domain.names import NamespaceName
from scalable.services.access import grants


class IdentityView(EndpointView):
    tag = "Access"
    endpoints = {
        "GET": Endpoint(
            operation_id="getIdentity",
            summary="Get the caller's role and permissions",
            permission=Permission.AUTHENTICATED,
            responses={200: IdentityBody},
        ),
    }

    def get(self, request: Request) -> Response:
        subject = get_subject(request)
        return Response(serialize_identity(subject, grants.own_grants(subject=subject)))


class NamespaceSearchView(EndpointView):
    tag = "Tenants and namespaces"
    endpoints = {
        "GET": Endpoint(
            operation_id="searchNamespaces",
            summary="Search the caller's namespaces in all tenants",
            permission=Permission.AUTHENTICATED,
            query=SearchNamespacesQuery,
            responses={200: NamespacePage},
        ),
    }

    def get(self, request: Request) -> Response:
        query = self.query(SearchNamespacesQuery)
        names = grants.search_namespaces(
            subject=get_subject(request), search=query.search, limit=query.fetch_limit, offset=query.offset
        )
        return Response(query.paginate("namespaces", names))


class TopicSearchView(EndpointView):
    tag = "Topics"
    endpoints = {
        "GET": Endpoint(
            operation_id="searchTopics",
            summary="Search the caller's topics in all namespaces",
            permission=Permission.AUTHENTICATED,
            query=SearchTopicsQuery,
            responses={200: TopicSummaryPage},
            errors=(InvalidFilter,),
        ),
    }

    def get(self, request: Request) -> Response:
        query = self.query(SearchTopicsQuery)
        found = grants.search_topics(
            subject=get_subject(request),
            namespace=NamespaceName.parse(query.namespace) if query.namespace else None,
            criteria=parse_criteria(query),
            limit=query.fetch_limit,
            offset=query.offset,
        )
        return Response(serialize_summaries(query, found))
