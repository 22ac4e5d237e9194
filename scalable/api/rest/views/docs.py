"""The OpenAPI schema. The console presents it at /docs."""

from functools import cache
from typing import Any

from drf_spectacular.generators import SchemaGenerator
from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.views.base import EndpointView
from scalable.domain.access import Permission


@cache
def openapi_schema() -> dict[str, Any]:
    """Generate the OpenAPI schema once per process."""
    generator = SchemaGenerator()  # type: ignore[no-untyped-call]
    schema: dict[str, Any] = generator.get_schema(request=None, public=True)  # type: ignore[no-untyped-call]
    return schema


class SchemaView(EndpointView):
    schema = None  # type: ignore[assignment]
    endpoints = {
        "GET": Endpoint(
            operation_id="getSchema",
            summary="Get the OpenAPI schema",
            permission=Permission.AUTHENTICATED,
            responses={200: dict[str, Any]},
        )
    }

    def get(self, request: Request) -> Response:
        return Response(openapi_schema())
