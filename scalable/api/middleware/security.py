"""Security headers and Host header validation."""

from collections.abc import Callable

from django.core.exceptions import DisallowedHost
from django.http import HttpRequest, HttpResponseBase

DEFAULT_HEADERS = {
    "Permissions-Policy": "camera=(), geolocation=(), microphone=(), payment=(), usb=()",
    "Cache-Control": "no-store",
}
GetResponse = Callable[[HttpRequest], HttpResponseBase]


class SecurityHeadersMiddleware:
    """Adds the default security headers that a view has not set."""

    def __init__(self, get_response: GetResponse) -> None:
        self._get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        response = self._get_response(request)
        for name, value in DEFAULT_HEADERS.items():
            response.headers.setdefault(name, value)
        return response


class RequireHostMiddleware:
    """Rejects HTTP/1.1 requests without a Host header (RFC 9112, section 3.2).

    Django would fall back to the server's listening address.
    """

    def __init__(self, get_response: GetResponse) -> None:
        self._get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        version = getattr(request, "scope", {}).get("http_version")
        if version == "1.1" and "HTTP_HOST" not in request.META:
            raise DisallowedHost("The Host header is missing.")
        return self._get_response(request)
