"""The OpenAPI schema and Swagger UI."""

from functools import cache
from typing import Any

from csp.constants import UNSAFE_INLINE
from csp.decorators import csp_update
from django.contrib.auth.views import redirect_to_login
from django.http import HttpResponse
from django.templatetags.static import static
from django.urls import reverse
from django.utils.decorators import method_decorator
from drf_spectacular.generators import SchemaGenerator
from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.views.base import EndpointView
from scalable.domain.access import Permission
from scalable.domain.errors import Unauthenticated

ASSETS = "drf_spectacular_sidecar/swagger-ui-dist"
PAGE = """<!doctype html>
<html lang="en" data-theme="auto">
<head><meta charset="utf-8"><meta name="viewport" content="width=device-width, initial-scale=1">
<title>Scalable Topics: REST</title>
<link rel="stylesheet" href="{css}"><link rel="stylesheet" href="{bar}"><link rel="icon" href="{icon}">
<script src="{theme}"></script><script src="{dark}"></script></head>
<body><header class="bar">
<a href="{home}"><img src="{icon}" alt="" width="22" height="22"> Scalable Topics</a>
<span class="grow"></span>
<button id="theme" type="button" title="Colour theme">Theme: <span id="theme-name">auto</span></button>
</header>
<div id="swagger-ui" data-description="{description}"></div>
<script src="{script}"></script><script type="module" src="{start}"></script></body>
</html>
"""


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


class SwaggerView(EndpointView):
    schema = None  # type: ignore[assignment]
    endpoints = {
        "GET": Endpoint(
            operation_id="getSwaggerUi",
            summary="Browse the API",
            permission=Permission.AUTHENTICATED,
            responses={200: bytes},
        )
    }

    # DRF accepts any HttpResponse here, but its type stubs allow only Response.
    def handle_exception(self, exc: Exception) -> HttpResponse:  # type: ignore[override]
        """Redirect unauthenticated browsers to the login page."""
        if isinstance(exc, Unauthenticated) and "text/html" in self.request.headers.get("Accept", ""):
            return redirect_to_login(self.request.get_full_path())
        return super().handle_exception(exc)

    @method_decorator(csp_update({"style-src": [UNSAFE_INLINE]}))  # Swagger UI uses inline styles.
    def get(self, request: Request) -> HttpResponse:
        return HttpResponse(
            PAGE.format(
                css=static(f"{ASSETS}/swagger-ui.css"),
                bar=static("webui/docs.css"),
                icon=static("webui/icon.svg"),
                home=reverse("webui:topics"),
                script=static(f"{ASSETS}/swagger-ui-bundle.js"),
                theme=static("webui/js/shell/theme.js"),
                dark=static("webui/js/docs_theme.js"),
                start=static("webui/js/docs.js"),
                description=reverse("openapi"),
            )
        )
