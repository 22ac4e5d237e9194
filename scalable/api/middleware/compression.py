"""Compress static files and JSON responses."""

from django.http import HttpRequest, HttpResponse, HttpResponseBase
from django.middleware.gzip import GZipMiddleware

COMPRESSED_TYPES = ("application/json", "image/svg+xml", "text/css", "text/javascript")
MIN_BYTES = 8_192
"""A smaller response fits TCP's first window, so compressing it saves no round trip."""


class CompressionMiddleware(GZipMiddleware):
    """Compresses successful GET responses on the fly, so that installation needs no build step.

    HTML and responses to other methods can contain secrets, which compression would expose to BREACH.
    """

    def process_request(self, request: HttpRequest) -> None:
        # Compression makes an ETag weak, but WhiteNoise recognizes only its strong form.
        if etag := request.META.get("HTTP_IF_NONE_MATCH"):
            request.META["HTTP_IF_NONE_MATCH"] = etag.removeprefix("W/")

    def process_response(self, request: HttpRequest, response: HttpResponseBase) -> HttpResponseBase:
        is_compressible = response.get("Content-Type", "").startswith(COMPRESSED_TYPES)
        is_small = isinstance(response, HttpResponse) and len(response.content) < MIN_BYTES
        if request.method == "GET" and response.status_code == 200 and is_compressible and not is_small:
            return super().process_response(request, response)
        return response
