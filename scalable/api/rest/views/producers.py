"""The deduplication state of a topic's producers."""

from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.common import PageQuery
from scalable.api.rest.schemas.producers import ProducerQuery, ProducerStatePage, serialize_producer
from scalable.api.rest.views.base import EndpointView, parse_topic
from scalable.domain.access import Permission
from scalable.domain.errors import TopicNotFound
from scalable.domain.names import validate_part
from scalable.services.messages import appends


class ProducersView(EndpointView):
    tag = "Messages"
    endpoints = {
        "GET": Endpoint(
            operation_id="listProducers",
            summary="List the producers that have deduplication state",
            permission=Permission.LOOKUP,
            query=PageQuery,
            responses={200: ProducerStatePage},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        query = self.query(PageQuery)
        found = appends.list_producers(name=parse_topic(path), limit=query.fetch_limit, offset=query.offset)
        return Response(query.paginate("producers", [serialize_producer(producer) for producer in found]))


class ProducerView(EndpointView):
    tag = "Messages"
    endpoints = {
        "DELETE": Endpoint(
            operation_id="deleteProducer",
            summary="Delete a producer's deduplication state (idempotent)",
            permission=Permission.ADMIN,
            query=ProducerQuery,
            responses={204: None},
            errors=(TopicNotFound,),
        ),
    }

    def delete(self, request: Request, **path: str) -> Response:
        role = self.query(ProducerQuery).role
        appends.delete_producer(
            name=parse_topic(path),
            producer=validate_part(path["producer"], "producer"),
            role=None if role is None else validate_part(role, "role"),
        )
        return Response(status=204)
