"""Web nodes, the topics that they lead, and Prometheus metrics."""

from django.http import HttpResponse
from prometheus_client.exposition import CONTENT_TYPE_LATEST
from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.common import PageQuery
from scalable.api.rest.schemas.nodes import LedTopicPage, NodeListPage, serialize_led_topic, serialize_nodes
from scalable.api.rest.views.base import EndpointView
from scalable.domain.access import Permission
from scalable.domain.errors import NodeNotFound
from scalable.node import metrics
from scalable.services.controller import sessions


class NodesView(EndpointView):
    tag = "Nodes"
    endpoints = {
        "GET": Endpoint(
            operation_id="listNodes",
            summary="List web nodes",
            permission=Permission.SUPERUSER,
            query=PageQuery,
            responses={200: NodeListPage},
        ),
    }

    def get(self, request: Request) -> Response:
        query = self.query(PageQuery)
        page = sessions.list_nodes(limit=query.fetch_limit, offset=query.offset)
        return Response(serialize_nodes(page, query))


class LedTopicsView(EndpointView):
    tag = "Nodes"
    endpoints = {
        "GET": Endpoint(
            operation_id="listLedTopics",
            summary="List the topics that a node leads",
            permission=Permission.SUPERUSER,
            query=PageQuery,
            responses={200: LedTopicPage},
            errors=(NodeNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        query = self.query(PageQuery)
        led = sessions.list_led_topics(node_id=path["node_id"], limit=query.fetch_limit, offset=query.offset)
        return Response(query.paginate("topics", [serialize_led_topic(topic) for topic in led]))


class MetricsView(EndpointView):
    tag = "Nodes"
    endpoints = {
        "GET": Endpoint(
            operation_id="getMetrics",
            summary="Get this node's metrics in the Prometheus text format",
            permission=Permission.OBSERVE,
            responses={200: str},
        ),
    }

    def get(self, request: Request) -> HttpResponse:
        return HttpResponse(metrics.exposition(), content_type=CONTENT_TYPE_LATEST)
