"""Web nodes, and which topics they lead.

What Prometheus asks a node for.
"""

from django.http import HttpResponse
from prometheus_client.exposition import CONTENT_TYPE_LATEST
from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.nodes import LedTopicsBody, NodesBody, PageQuery, led_topic_body, nodes_body
from scalable.api.rest.views.base import EndpointView
from scalable.domain.access import Permission
from scalable.domain.errors import NodeNotFound
from scalable.node import metrics
from scalable.services.controller import nodes


class NodesView(EndpointView):
    """The web nodes of this instance."""

    tag = "Nodes"
    doors = {
        "GET": Endpoint(
            summary="List web nodes: who is alive, and how many topics each leads",
            right=Permission.SUPERUSER,
            query=PageQuery,
            answers={200: NodesBody},
        ),
    }

    def get(self, request: Request) -> Response:
        query = self.query(PageQuery)
        return Response(nodes_body(nodes.list_nodes(limit=query.limit, offset=query.offset)))


class LedTopicsView(EndpointView):
    """The topics that a node leads."""

    tag = "Nodes"
    doors = {
        "GET": Endpoint(
            summary="List the topics that a node leads, with term and since when",
            right=Permission.SUPERUSER,
            query=PageQuery,
            answers={200: LedTopicsBody},
            errors=(NodeNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        query = self.query(PageQuery)
        led = nodes.list_led_topics(node_id=path["node_id"], limit=query.limit, offset=query.offset)
        return Response({"topics": [led_topic_body(one) for one in led]})


class MetricsView(EndpointView):
    """The figures of this node."""

    tag = "Nodes"
    doors = {
        "GET": Endpoint(
            summary="Get the figures of this node in Prometheus' text format",
            right=Permission.OBSERVE,
            answers={200: str},
        ),
    }

    def get(self, request: Request) -> HttpResponse:
        return HttpResponse(metrics.exposition(), content_type=CONTENT_TYPE_LATEST)
