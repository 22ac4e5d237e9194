"""Support for the `Idempotency-Key` header: a retry receives the stored response."""

import json
import logging
from typing import Any

from django.db import DatabaseError
from django.utils.crypto import salted_hmac
from rest_framework.request import Request
from rest_framework.response import Response
from rest_framework.utils.encoders import JSONEncoder

from scalable.api.core.authentication import get_subject
from scalable.domain.errors import (
    InvalidParameter,
    RedriveRunning,
    Throttled,
    TooManyRequests,
    TopicLeased,
    WritesPaused,
)
from scalable.metadata.idempotency import RequestRecord
from scalable.services import idempotency
from scalable.wire.preconditions import SNAPSHOT_HEADER

logger = logging.getLogger(__name__)

HEADER = "Idempotency-Key"
REPLAYED = "Idempotency-Replayed"
_STORED_HEADERS = ("Location", "Preference-Applied", "X-Scalable-Total", SNAPSHOT_HEADER)
_RETRIABLE_CODES = (
    TooManyRequests.code,
    Throttled.code,
    RedriveRunning.code,
    WritesPaused.code,
    TopicLeased.code,
)


class Replay(Exception):
    """Raised to skip the view and return a stored response."""

    def __init__(self, stored: RequestRecord) -> None:
        super().__init__("The request has a stored response.")
        body = json.loads(stored.body) if stored.body else None
        self.response = Response(body, status=stored.status, headers={**stored.headers, REPLAYED: "true"})


def begin(request: Request) -> int | None:
    """Reserve the request's idempotency key and return its row id, or None if there is no key.

    Raises Replay if the key has a stored response, or an idempotency error if it cannot be used.
    """
    key = _read_key(request)
    if key is None:
        return None

    reservation = idempotency.begin(
        role=get_subject(request).role, key=key, fingerprint=_fingerprint(request)
    )
    if isinstance(reservation, RequestRecord):
        raise Replay(reservation)

    idempotency.activate(reservation, key=key)
    return reservation


def _read_key(request: Request) -> str | None:
    """Return the key. Reject a repeated header, whose values Django would join into a different key."""
    key = request.headers.get(HEADER)

    # Only ASGI requests have a scope.
    scope = getattr(request._request, "scope", {"headers": ()})
    header_names = [name for name, _ in scope["headers"]]
    if header_names.count(HEADER.lower().encode()) > 1:
        raise InvalidParameter(parameter=HEADER, value=key, problem="it must not be repeated")
    return key


def finish(row_id: int, response: Any) -> None:
    """Store the response. Release the key instead if the request must only wait, so that a retry can run.

    If the database is down, the client still gets the response and the key stays reserved until it times
    out.
    """
    data = getattr(response, "data", None)
    is_retriable = isinstance(data, dict) and data.get("code") in _RETRIABLE_CODES

    try:
        idempotency.finish(
            row_id,
            status=idempotency.SERVER_ERROR if is_retriable else response.status_code,
            body="" if data is None else json.dumps(data, cls=JSONEncoder),
            headers={name: response[name] for name in _STORED_HEADERS if response.has_header(name)},
        )
    except DatabaseError:
        logger.warning("Could not store the response for an idempotency key", exc_info=True)


def _fingerprint(request: Request) -> str:
    http_request = request._request
    parts = (
        http_request.method or "",
        http_request.get_full_path_info(),
        http_request.headers.get("Prefer", ""),
    )

    # A body can contain a password. A keyed hash prevents guessing it from the stored fingerprint.
    digest = salted_hmac(HEADER, "\n".join(parts), algorithm="sha256")
    digest.update(b"\n" + http_request.body)
    return digest.hexdigest()
