"""Uvicorn's HTTP/1.1 protocol with protection against slow clients. Select it with `--http`.

Uvicorn alone waits indefinitely for an incomplete request and buffers all of it.
"""

import asyncio
from typing import cast

from django.conf import settings
from uvicorn._types import ASGI3Application
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle

from scalable.api.core.authentication import CERTIFICATE_KEY
from scalable.api.server.transport import PacedTransport
from scalable.api.server.websocket import BoundedSocket

MAX_HEADER_BYTES = 65_536
"""The size limit for request headers and trailers."""

MAX_LATE_CHUNKS = 4_096
"""Body chunks tolerated after the response. A rejected client may already have sent them."""


class BoundedHttp(HttpToolsProtocol):
    """Closes connections that send headers too slowly, send oversized headers or stop reading.

    Between requests, the keep-alive timeout is added to the header timeout.
    """

    _header_timer: asyncio.TimerHandle | None = None
    _response_timer: asyncio.TimerHandle | None = None
    _active_cycle: RequestResponseCycle | None = None
    _header_bytes = 0
    _late_chunks = 0
    _paced: PacedTransport

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        if (tls := transport.get_extra_info("ssl_object")) is not None:
            # Uvicorn copies this into the scope of each request and WebSocket on the connection.
            self.app_state = {**self.app_state, CERTIFICATE_KEY: tls.getpeercert(binary_form=True)}
        self._paced = PacedTransport(transport, self.loop, self._parse)
        super().connection_made(cast(asyncio.Transport, self._paced))
        self._start_header_timer()

    def connection_lost(self, exc: Exception | None) -> None:
        self._paced.release()
        self._cancel_header_timer()
        self._cancel_response_timer()
        self.pipeline.clear()
        if self._active_cycle is not None:  # Uvicorn only notifies the last pipelined request.
            self._active_cycle.disconnected = True
            self._active_cycle.message_event.set()
        super().connection_lost(exc)

    def pause_writing(self) -> None:
        super().pause_writing()
        self._cancel_response_timer()
        self._start_response_timer()

    def resume_writing(self) -> None:
        self._cancel_response_timer()
        super().resume_writing()

    def data_received(self, data: bytes) -> None:
        self._paced.receive(data)

    def _parse(self, data: bytes) -> None:
        self._header_bytes += len(data)
        super().data_received(data)
        if self._header_bytes > MAX_HEADER_BYTES and not self.transport.is_closing():
            self.send_400_response("The request headers are too large.")

    def on_headers_complete(self) -> None:
        self._header_bytes = self._late_chunks = 0
        self._cancel_header_timer()
        super().on_headers_complete()

    def on_body(self, body: bytes) -> None:
        self._header_bytes = 0
        super().on_body(body)
        if self.cycle.response_complete:
            self._late_chunks += 1
            if self._late_chunks > MAX_LATE_CHUNKS:
                self.transport.abort()

    def on_message_complete(self) -> None:
        self._header_bytes = 0
        super().on_message_complete()

    def on_response_complete(self) -> None:
        super().on_response_complete()
        if self.cycle.response_complete:  # No pipelined request is pending.
            self._start_header_timer(idle_seconds=self.timeout_keep_alive)

    def _should_upgrade(self) -> bool:
        """Ignore an upgrade unless the connection is idle and the request has no body.

        A pending response or a body would be mixed with WebSocket frames (RFC 9110, section 7.8). The
        event loop reports a full write buffer only once, so the new protocol would not learn of it.
        """
        is_responding = self._active_cycle is not None and not self._active_cycle.response_complete
        is_idle = not is_responding and not self.flow.write_paused
        return super()._should_upgrade() and is_idle and not self._has_body()

    def _has_body(self) -> bool:
        return any(
            name == b"transfer-encoding" or (name == b"content-length" and value.strip() != b"0")
            for name, value in self.headers
        )

    def handle_websocket_upgrade(self) -> None:
        self._cancel_response_timer()
        self._paced.release()  # Frames are only valid after the handshake response.
        self.transport = self._paced.raw
        self.ws_protocol_class = BoundedSocket
        super().handle_websocket_upgrade()

    def _start_asgi_task(self, cycle: RequestResponseCycle, app: ASGI3Application) -> None:
        self._active_cycle = cycle
        super()._start_asgi_task(cycle, app)

    def _start_header_timer(self, *, idle_seconds: float = 0) -> None:
        self._cancel_header_timer()
        limit_seconds = idle_seconds + settings.SCALABLE_HEADER_TIMEOUT_SECONDS
        self._header_timer = self.loop.call_later(limit_seconds, self._on_header_timeout)

    def _on_header_timeout(self) -> None:
        """Close the connection. Abort it if data is unsent, because `close` would wait for the client."""
        if self.transport.get_write_buffer_size():
            self.transport.abort()
        else:
            self.transport.close()

    def _start_response_timer(self) -> None:
        has_sent = self._paced.watch_sending()
        self._response_timer = self.loop.call_later(
            settings.SCALABLE_RESPONSE_TIMEOUT_SECONDS,
            lambda: self._start_response_timer() if has_sent() else self.transport.abort(),
        )

    def _cancel_response_timer(self) -> None:
        if self._response_timer is not None:
            self._response_timer.cancel()
            self._response_timer = None

    def _cancel_header_timer(self) -> None:
        if self._header_timer is not None:
            self._header_timer.cancel()
            self._header_timer = None
