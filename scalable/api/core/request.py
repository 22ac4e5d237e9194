"""Decode requests: require UTF-8, keep encoded slashes within their names and restore the path prefix."""

import re
from collections.abc import Mapping
from typing import IO, Any
from urllib.parse import unquote, unquote_plus, unquote_to_bytes, urlsplit

from django.conf import settings
from django.core.exceptions import BadRequest
from django.core.handlers.asgi import ASGIRequest
from django.http import HttpRequest
from django.http.multipartparser import MultiPartParserError
from django.utils.http import parse_header_parameters

from scalable.domain.errors import InvalidName, InvalidParameter
from scalable.domain.names import FIELDS_WITH_SLASHES
from scalable.wire.transport import MIN_BYTES_PER_SECOND

CALLER_EXTENSION = "scalable.attribute"
"""The ASGI scope extension that tells the server whose request it is reading."""
PROBE_PATHS = frozenset({"/livez", "/readyz"})
MONITORING_PATHS = PROBE_PATHS | {"/metrics"}
_UPLOAD_PATH = re.compile("/admin/v2/scalable(/[^/]+){3}/uploads/[^/]+")
_QUOTED_SLASH = b"%2f"
MAX_EXCERPT_LENGTH = 255
UTF_8 = frozenset({"utf-8", "utf8"})
FORM_TYPES = frozenset({"multipart/form-data", "application/x-www-form-urlencoded"})
FALLBACK_CONTENT_TYPE = "application/octet-stream"
_HEADER_PARSE_ERRORS = (LookupError, TypeError, ValueError)
"""Django's header parser leaks these exceptions on invalid charsets and parameter numbers."""


def get_scope(request: HttpRequest) -> Mapping[str, Any]:
    """Return the ASGI scope. A request of Django's test client has none."""
    return getattr(request, "scope", {})


def _has_encoded_slash(scope: Mapping[str, Any]) -> bool:
    return _QUOTED_SLASH in (scope.get("raw_path") or b"").lower()


def find_routing_path(scope: Mapping[str, Any]) -> str:
    """Return the decoded path, except that a slash in a name stays encoded and so cannot change the route."""
    if not _has_encoded_slash(scope):
        return str(scope["path"])

    names = map(unquote, scope["raw_path"].split(b"/"))
    return "/".join(name.replace("%", "%25").replace("/", "%2F") for name in names)


def decode_parameters(scope: Mapping[str, Any], parameters: Mapping[str, str]) -> dict[str, str]:
    """Decode what `find_routing_path` has left encoded. Call this once, before the authorization."""
    is_encoded = _has_encoded_slash(scope)
    return {key: unquote(value) if is_encoded else value for key, value in parameters.items()}


def check_path(scope: Mapping[str, Any], parameters: Mapping[str, str]) -> None:
    """Raise InvalidName if the raw path is not UTF-8, or a decoded parameter has a forbidden slash."""
    for field, value in parameters.items():
        if "/" in value and field not in FIELDS_WITH_SLASHES:
            raise InvalidName(field=field, value=value[:MAX_EXCERPT_LENGTH], problem="it contains '/'")

    raw_path: bytes = scope.get("raw_path") or b""
    excerpt = raw_path.decode("latin-1")[:MAX_EXCERPT_LENGTH]
    try:
        unquote_to_bytes(raw_path).decode()
    except UnicodeDecodeError as error:
        raise InvalidName(field="path", value=excerpt, problem="it is not UTF-8") from error


def check_query(query: str) -> None:
    """Raise InvalidParameter for invalid UTF-8, which Django would silently replace."""
    for part in query.split("&"):
        try:
            unquote_to_bytes(part).decode()
        except UnicodeDecodeError as error:
            name, _, value = (unquote_plus(side)[:MAX_EXCERPT_LENGTH] for side in part.partition("="))
            raise InvalidParameter(parameter=name, value=value, problem="it is not UTF-8") from error


class Utf8Request(ASGIRequest):
    """Decodes queries and forms as UTF-8, whatever charset the Content-Type header declares.

    Some Python codecs produce characters that PostgreSQL rejects, and others cannot decode text at all.
    """

    def _set_content_type_params(self, meta: dict[str, str]) -> None:
        try:
            self.content_type, self.content_params = parse_header_parameters(meta.get("CONTENT_TYPE", ""))
        except _HEADER_PARSE_ERRORS:
            self.content_type = FALLBACK_CONTENT_TYPE
            self.content_params = {}

    def _load_post_and_files(self) -> None:
        """Parse the form. Raises BadRequest or MultiPartParserError."""
        if self.method == "POST" and self.content_type in FORM_TYPES and not is_utf8(self):
            raise BadRequest("Forms must be encoded as UTF-8.")

        try:
            super()._load_post_and_files()
        except _HEADER_PARSE_ERRORS as error:
            self._mark_post_parse_error()  # type: ignore[attr-defined]
            raise MultiPartParserError("A part has malformed header parameters.") from error


class NodeRequest(Utf8Request):
    """Restores the path prefix that the proxy removed. `path` has the prefix and `path_info` does not."""

    def __init__(self, scope: Mapping[str, Any], body_file: IO[bytes]) -> None:
        super().__init__(scope, body_file)
        if settings.FORCE_SCRIPT_NAME:
            # Django expects the prefix in the scope, and would remove `/topics` from `/topics/a/b/c`.
            self.path_info = self.META["PATH_INFO"] = scope["path"]
            self.path = settings.FORCE_SCRIPT_NAME + scope["path"]

    def get_host(self) -> str:
        """Ignore the Host header of probes and scrapers, which address a node by its IP address."""
        if self.method in {"GET", "HEAD"} and self.path_info in MONITORING_PATHS:
            return str(urlsplit(settings.SCALABLE_NODE_URL).netloc)
        return super().get_host()


def is_probe(scope: Mapping[str, Any]) -> bool:
    return scope["type"] == "http" and scope["path"] in PROBE_PATHS


def is_upload(scope: Mapping[str, Any]) -> bool:
    """Return whether the view reads the body itself, through a `Transfer`."""
    return scope["method"] == "PUT" and _UPLOAD_PATH.fullmatch(scope["path"]) is not None


def has_body(scope: Mapping[str, Any]) -> bool:
    return any(name in {b"content-length", b"transfer-encoding"} for name, _ in scope["headers"])


def body_limit_seconds(size_bytes: int) -> float:
    """Return the time allowed for a body or WebSocket message, after `size_bytes` have arrived."""
    return float(settings.SCALABLE_REQUEST_BODY_SECONDS) + size_bytes / MIN_BYTES_PER_SECOND


def is_utf8(request: HttpRequest) -> bool:
    """Return whether the declared charset is UTF-8, which is the default."""
    return (request.content_params or {}).get("charset", "utf-8").lower() in UTF_8
