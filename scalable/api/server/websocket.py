"""Uvicorn's WebSocket protocol (RFC 6455) with limits for misbehaving clients.

`BoundedHttp` uses it for every upgrade. Uvicorn alone parses frames before the handshake completes,
buffers pongs without limit, waits indefinitely for an incomplete message and logs a traceback for each
invalid frame.
"""

import asyncio
from collections.abc import Callable
from typing import Any, cast

from django.conf import settings
from uvicorn._types import ASGISendEvent
from uvicorn.protocols.websockets.websockets_sansio_impl import WebSocketsSansIOProtocol
from websockets.exceptions import InvalidState
from websockets.frames import CloseCode, Frame

from scalable.api.middleware.body_limits import body_limit_seconds
from scalable.api.server.transport import PacedTransport

FRAGMENTS_MAX = 4_096
"""Per message. Even an empty fragment uses memory."""

CONTROLS_PER_SECOND_MAX = 256
"""The rate limit for pings and pongs together."""

EXTENDED_LENGTH_BYTES = {126: 2, 127: 8}
MASK_BYTES = 4

RESET_EXTENSION = "scalable.reset"
"""The ASGI scope extension that lets a consumer reset its connection."""
WATCH_SENDING_EXTENSION = "scalable.watch_sending"
"""The ASGI scope extension for `PacedTransport.watch_sending`."""


class BoundedSocket(WebSocketsSansIOProtocol):
    """Limits fragments, control frames and the time to receive a message."""

    _paced: PacedTransport
    _message_timer: asyncio.TimerHandle | None = None
    _pong = b""
    _partial_header = b""
    _message_bytes = 0
    _message_since = 0.0
    _controls = 0
    _controls_since = 0.0
    _has_received = False
    _has_sent: Callable[[], bool]

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        raw, limit_seconds = cast(asyncio.Transport, transport), settings.SCALABLE_SOCKET_SEND_SECONDS
        self._paced = PacedTransport(raw, self.loop, self._parse, close_timeout_seconds=limit_seconds)
        super().connection_made(cast(asyncio.Transport, self._paced))

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._cancel_message_timer()
        self._paced.release()
        # The parser has reference cycles. Free partial messages now instead of at the next full collection.
        self.frames.clear()
        self.conn.parser.close()
        self.conn.reader.buffer.clear()

    def data_received(self, data: bytes) -> None:
        self._has_received = True
        if self.handshake_initiated:
            self._paced.receive(data)
        else:
            self._parse_handshake(data)

    def start_keepalive(self) -> None:
        """Start parsing frames. Uvicorn calls this once the handshake is accepted."""
        super().start_keepalive()
        self._paced.resume_reading()

    def send_keepalive_ping(self) -> None:
        self._has_received, self._has_sent = False, self._paced.watch_sending()
        super().send_keepalive_ping()

    def keepalive_timeout(self) -> None:
        """Ping again if data is moving, because the ping or its pong may be behind a large frame."""
        if self._has_received or self._has_sent():
            self.send_keepalive_ping()
        else:
            super().keepalive_timeout()

    async def send(self, message: ASGISendEvent) -> None:
        """Mark a rejected handshake as complete, which uvicorn does not do for a custom response."""
        await super().send(message)
        if message["type"] == "websocket.http.response.body" and not message.get("more_body"):
            self.handshake_complete = True

    def resume_writing(self) -> None:
        super().resume_writing()
        if self._pong and not self.close_sent and not self.transport.is_closing():
            self.transport.write(self._pong)
        self._pong = b""

    def shutdown(self) -> None:
        try:
            super().shutdown()
        except InvalidState:  # The client is already closing. This must not fail the node's shutdown.
            self.transport.close()

    def handle_cont(self, event: Frame) -> None:
        if len(self.frames) >= FRAGMENTS_MAX:
            self._fail(CloseCode.POLICY_VIOLATION, "too many fragments")
        elif not self.close_sent:
            super().handle_cont(event)

    def handle_ping(self) -> None:
        """Send a pong. If the client is not reading, keep only the latest (RFC 6455, section 5.5.3)."""
        if self._exceeds_control_rate():
            return
        replies = self.conn.data_to_send()  # May hold several pongs, followed by a close frame.
        if self.writable.is_set():
            self.transport.write(b"".join(replies))
        elif self.conn.close_sent is None and replies:
            self._pong = replies[-1]
        elif replies:
            self.transport.write(replies[-1] or replies[-2])  # The close frame.

    def handle_pong(self, event: Frame) -> None:
        if not self._exceeds_control_rate():
            super().handle_pong(event)

    def handle_parser_exception(self) -> None:
        if self.conn.close_sent is None:  # The client closed before it sent the invalid data.
            self.transport.close()
        else:
            super().handle_parser_exception()

    def send_receive_event_to_app(self) -> None:
        self._begin_message()
        if self.curr_msg_data_type == "text" and not self.close_sent and not _is_utf8(self.frames):
            self.frames.clear()
            self._fail(CloseCode.INVALID_DATA, "invalid UTF-8")
        else:
            super().send_receive_event_to_app()

    def _parse_handshake(self, head: bytes) -> None:
        super().data_received(head)
        if self.conn.handshake_exc is not None:  # Uvicorn builds the error response but never sends it.
            self.transport.write(b"".join(self.conn.data_to_send()))
            self.transport.close()
        elif not self.close_sent:
            self._paced.pause_reading()
            extensions = cast("dict[str, Any]", self.scope["extensions"])
            extensions[RESET_EXTENSION] = self._paced.reset
            extensions[WATCH_SENDING_EXTENSION] = self._paced.watch_sending

    def _parse(self, data: bytes) -> None:
        self._partial_header, self._paced.opaque_bytes = skip_frames(
            self._partial_header + data, self._paced.opaque_bytes
        )
        super().data_received(data)
        if self.frames or self.conn.reader.buffer:
            self._message_bytes += len(data)
            if self._message_timer is None:
                self._begin_message()
                self._check_message_timeout()
        elif self._message_timer is not None:
            self._cancel_message_timer()

    def _begin_message(self) -> None:
        self._message_bytes, self._message_since = 0, self.loop.time()

    def _check_message_timeout(self) -> None:
        """Close the connection if a message arrives too slowly. Time spent paused does not count."""
        started_at = max(self._message_since, self._paced.resumed_at)
        limit_seconds = body_limit_seconds(self._message_bytes)
        remaining_seconds = (
            limit_seconds if self._paced.is_paused else started_at + limit_seconds - self.loop.time()
        )
        if remaining_seconds > 0:
            self._message_timer = self.loop.call_later(remaining_seconds, self._check_message_timeout)
        else:
            self._fail(CloseCode.POLICY_VIOLATION, "message timeout")

    def _cancel_message_timer(self) -> None:
        if self._message_timer is not None:
            self._message_timer.cancel()
            self._message_timer = None

    def _exceeds_control_rate(self) -> bool:
        if not self.frames:
            self._begin_message()
        now = self.loop.time()
        if now - self._controls_since >= 1:
            self._controls, self._controls_since = 0, now
        self._controls += 1
        if self._controls > CONTROLS_PER_SECOND_MAX:
            self._fail(CloseCode.POLICY_VIOLATION, "too many pings and pongs")
        return self._controls > CONTROLS_PER_SECOND_MAX

    def _fail(self, code: CloseCode, reason: str) -> None:
        self.conn.fail(code, reason)
        self.handle_parser_exception()


def skip_frames(data: bytes, position: int) -> tuple[bytes, int]:
    """Follow the frame lengths from the header at `position` to the end of `data` (RFC 6455, section 5.2).

    Return the start of a header whose length has yet to arrive, and the missing bytes of the last frame.
    """
    while position + 2 <= len(data):
        is_masked, size_bytes = divmod(data[position + 1], 128)
        end = position + 2 + EXTENDED_LENGTH_BYTES.get(size_bytes, 0)
        if end > len(data):
            break
        if size_bytes in EXTENDED_LENGTH_BYTES:
            size_bytes = int.from_bytes(data[position + 2 : end], "big")
        position = end + MASK_BYTES * is_masked + size_bytes
    return data[position:], max(0, position - len(data))


def _is_utf8(pieces: list[bytes]) -> bool:
    data = pieces[0] if len(pieces) == 1 else b"".join(pieces)
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True
