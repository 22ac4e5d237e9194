"""A rejected handshake gets the same response as a rejected REST request."""

from typing import Any

import pytest

from scalable.api.core.errors import AUTHENTICATE_HEADER
from scalable.api.ws.core.handshake import deny
from scalable.domain.errors import Forbidden, ScalableError, TooManyRequests, Unauthenticated, Unavailable

pytestmark = pytest.mark.core

REJECTIONS = [
    (TooManyRequests(limit=5, retry_after_seconds=7.2), 429, {b"retry-after": b"7"}),
    (Unauthenticated(problem="no token"), 401, {b"www-authenticate": AUTHENTICATE_HEADER.encode()}),
    (Unavailable(reference="r"), 503, {b"retry-after": b"1"}),
    (Forbidden(role="r", permission="produce"), 403, {}),
]


@pytest.mark.parametrize(
    ("error", "status", "headers"), REJECTIONS, ids=lambda each: getattr(each, "code", "")
)
async def test_rejection_has_status_headers_and_code(
    error: ScalableError, status: int, headers: dict[bytes, bytes]
) -> None:
    sent: list[Any] = []

    async def send(message: Any) -> None:
        sent.append(message)

    await deny({"extensions": {"websocket.http.response": {}}}, send, error)
    start, body = sent
    assert (start["status"], dict(start["headers"])) == (
        status,
        {b"content-type": b"application/json", **headers},
    )
    assert error.code.encode() in body["body"]
