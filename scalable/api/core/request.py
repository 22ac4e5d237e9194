"""What of a path or query is lost once its percent escapes are resolved, and must not be.

Requests as Django reads them, but for what their `Content-Type` says.
"""

from collections.abc import Mapping
from typing import Any
from urllib.parse import unquote_plus, unquote_to_bytes

from django.core.exceptions import BadRequest
from django.core.handlers.asgi import ASGIRequest
from django.http import HttpRequest
from django.http.multipartparser import MultiPartParserError
from django.utils.http import parse_header_parameters

from scalable.domain.errors import InvalidName, InvalidParameter

_QUOTED_SLASH = b"%2f"
SHOWN_CHARACTERS = 255


def check_path(request: HttpRequest) -> None:
    """Refuse a path with a quoted slash, which would be taken for two parts, or with what is no UTF-8.

    Raises InvalidName. A server that does not tell the path as it was sent has nothing to check.
    """
    check_scope(getattr(request, "scope", {}))


def check_scope(scope: Mapping[str, Any]) -> None:
    """Refuse such a path of a request or handshake that is not Django's; raises InvalidName."""
    raw: bytes = scope.get("raw_path") or b""
    shown = raw.decode("latin-1")[:SHOWN_CHARACTERS]
    if _QUOTED_SLASH in raw.lower():
        raise InvalidName(field="path", value=shown, problem="a name in it contains '/'")
    try:
        unquote_to_bytes(raw).decode()
    except UnicodeDecodeError as error:
        raise InvalidName(field="path", value=shown, problem="it is not UTF-8") from error


def check_query(query: str) -> None:
    """Refuse a query with what is no UTF-8, which would be taken for other text; raises InvalidParameter."""
    for part in query.split("&"):
        try:
            unquote_to_bytes(part).decode()
        except UnicodeDecodeError as error:
            name, _, value = (unquote_plus(side)[:SHOWN_CHARACTERS] for side in part.partition("="))
            raise InvalidParameter(parameter=name, value=value, problem="it is not UTF-8") from error


UTF_8 = frozenset({"utf-8", "utf8"})
FORMS = frozenset({"multipart/form-data", "application/x-www-form-urlencoded"})
UNREADABLE = "application/octet-stream"
_UNFORESEEN = (LookupError, TypeError, ValueError)
"""What reading of parameters raises, beside its own errors, where their charsets or numbers are nonsense."""


class Utf8Request(ASGIRequest):
    """A request whose query and forms are UTF-8; Django would decode both as the header says.

    Some of Python's encodings make characters that no database takes, others cannot decode at all.
    """

    def _set_content_type_params(self, meta: dict[str, str]) -> None:
        try:
            self.content_type, self.content_params = parse_header_parameters(meta.get("CONTENT_TYPE", ""))
        except _UNFORESEEN:
            self.content_type, self.content_params = UNREADABLE, {}

    def _load_post_and_files(self) -> None:
        """Read a form; raises BadRequest, MultiPartParserError."""
        if self.method == "POST" and self.content_type in FORMS and not is_utf8(self):
            raise BadRequest("A form is UTF-8.")
        try:
            super()._load_post_and_files()
        except _UNFORESEEN as error:
            self._mark_post_parse_error()  # type: ignore[attr-defined]
            raise MultiPartParserError("The parameters of a part cannot be read.") from error


def is_utf8(request: HttpRequest) -> bool:
    """Tell whether the body of a request is said to be UTF-8, as it is when nothing is said."""
    return (request.content_params or {}).get("charset", "utf-8").lower() in UTF_8
