"""Uvicorn's WebSocket protocol (RFC 6455) with limits for misbehaving clients.

`BoundedHttp` uses it for every upgrade. Uvicorn alone parses frames before the handshake completes,
buffers pongs without limit, waits indefinitely for an incomplete message and logs a traceback for each
invalid frame.
"""

import asyncio
from collections.abc import Callable
from time import monotonic
from typing import Any, cast

from django.conf import settings
from uvicorn._types import ASGIReceiveEvent
from uvicorn.protocols.websockets.websockets_sansio_impl import WebSocketsSansIOProtocol
from websockets.exceptions import InvalidState
from websockets.frames import CloseCode, Frame
from websockets.protocol import State

from scalable.api.core.request import body_limit_seconds
from scalable.api.server.transport import FairTransport
from scalable.domain.errors import FrameTooLarge, ScalableError, TooManyRequests
from scalable.domain.limits import Meter
from scalable.node import fairness, memory
from scalable.node.fairness import Reservation
from scalable.wire.frames import ErrorFrame, encode

FRAGMENTS_MAX = 4_096
"""Per message. Even an empty fragment uses memory."""

CONTROLS_PER_SECOND_MAX = 256
"""The rate limit for pings and pongs together."""

HEARTBEAT_SECONDS = 2.0
"""How often a client gets an unsolicited pong while its pings may be waiting behind its other input."""

RECENT_PING_SECONDS = 5.0

PROMPT_PONG_SECONDS = 1.0
"""One idle ping in this time needs no time slice, because waiting for one costs more than the pong."""

EXTENDED_LENGTH_BYTES = {126: 2, 127: 8}
MASK_BYTES = 4
EMPTY_PING_HEADER = b"\x89\x80"
EMPTY_PONG = b"\x8a\x00"

RESET_EXTENSION = "scalable.reset"
"""The ASGI scope extension that lets a consumer reset its connection."""
WATCH_SENDING_EXTENSION = "scalable.watch_sending"
"""The ASGI scope extension for `FairTransport.watch_sending`."""


class BoundedSocket(WebSocketsSansIOProtocol):
    """Limits fragments, control frames, and the memory and time that a message takes."""

    _fair: FairTransport
    _controls: Meter
    """The rate of the client's pings and pongs."""

    _message_timer: asyncio.TimerHandle | None = None
    _stall_timer: asyncio.TimerHandle | None = None
    _heartbeat_timer: asyncio.TimerHandle | None = None

    _arriving: Reservation | None = None
    """The memory of the incomplete message."""
    _partial_header = b""
    """The start of a frame header whose length has yet to arrive."""
    _message_bytes = 0
    _message_since = 0.0
    _is_refused = False

    _pong = b""
    """The latest pong for a client that is not reading. It is sent when writing resumes."""
    _answered_at: float | None = None
    """When an idle ping was last answered, on the event loop's clock."""
    _has_received = False
    """Whether any data has arrived since the node's last ping."""
    _has_sent: Callable[[], bool]

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        raw = cast(asyncio.Transport, transport)
        limit_seconds = settings.SCALABLE_SOCKET_SEND_SECONDS
        self._controls = Meter(CONTROLS_PER_SECOND_MAX)
        self._fair = FairTransport(
            raw, self.loop, self._parse, close_timeout_seconds=limit_seconds, on_overflow=self._refuse
        )

        self._unsent = memory.outgoing.reservation()
        self._queued: list[Reservation] = []
        """The memory of the complete messages that the application has yet to receive."""
        self._handled: list[Reservation] = []
        """The memory of the messages that the application has received, and is still working on."""

        super().connection_made(cast(asyncio.Transport, self._fair))

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)

        self._cancel_message_timer()
        if self._heartbeat_timer is not None:
            self._heartbeat_timer.cancel()

        self._fair.release()
        self._end_stall()
        self._discard_message()
        self.conn.parser.close()

    async def run_asgi(self) -> None:
        try:
            await super().run_asgi()
        finally:
            _release_all(self._queued)
            _release_all(self._handled)

    def _discard_message(self) -> None:
        if self._arriving is not None:
            self._arriving.release()
            self._arriving = None
        # The parser has reference cycles. Free partial messages now instead of at the next full collection.
        self.frames.clear()
        self.conn.reader.buffer.clear()

    def data_received(self, data: bytes) -> None:
        self._has_received = True
        if self._is_idle_ping(data) and self._may_answer_promptly():
            started_at = monotonic()
            self._answer_idle_ping()
            self._fair.caller.allocation.charge_loop(started_at)
        elif self.handshake_initiated:
            self._fair.receive(data)
            # The client's pings may be waiting behind an incomplete message or unread input.
            if self._heartbeat_timer is None and (self._message_timer is not None or self._fair.has_unread):
                self._heartbeat_timer = self.loop.call_later(HEARTBEAT_SECONDS, self._send_heartbeat)
        else:
            self._parse_handshake(data)

    def _send_heartbeat(self) -> None:
        """Show that the node is alive (RFC 6455, section 5.5.3)."""
        self._heartbeat_timer = None
        if self.close_sent or self.transport.is_closing():
            return

        if self.conn.state is State.OPEN and self.writable.is_set():
            self.conn.send_pong(b"")
            self.transport.write(b"".join(self.conn.data_to_send()))

        if self._fair.has_unread:
            self._heartbeat_timer = self.loop.call_later(HEARTBEAT_SECONDS, self._send_heartbeat)

    def start_keepalive(self) -> None:
        """Start parsing frames. Uvicorn calls this in the task that has accepted the handshake."""
        super().start_keepalive()
        # Uvicorn keeps the handshake, which would be a tenth of an idle socket's memory.
        self.request.headers.clear()
        self.response.headers.clear()

        self._unsent = memory.outgoing.reservation()
        self._fair.attribute(fairness.current())
        self._fair.resume_reading()

    def send_keepalive_ping(self) -> None:
        """Ping, unless the client's own ping has just shown both ends that the connection is alive."""
        if self.pending_ping_payload is None and self._has_answered_within(RECENT_PING_SECONDS):
            self.last_ping_rtt = 0.0
            self.schedule_ping()
            return

        self._has_received = False
        self._has_sent = self._fair.watch_sending()
        super().send_keepalive_ping()

    def keepalive_timeout(self) -> None:
        """Ping again if data is moving, because the ping or its pong may be behind a large frame."""
        if self._has_received or self._has_sent() or self._fair.is_waiting:
            self.send_keepalive_ping()
        else:
            super().keepalive_timeout()

    async def receive(self) -> ASGIReceiveEvent:
        """Return the next message in a time slice. The application has finished with the last one."""
        _release_all(self._handled)

        message = await super().receive()
        if self.queue.empty():
            self._handled, self._queued = self._queued, self._handled

        if message["type"] == "websocket.receive":
            await self._fair.caller.wait_for_time_slice()
        return message

    def pause_writing(self) -> None:
        super().pause_writing()
        self._unsent.resize(self.transport.get_write_buffer_size())
        self._stall_timer = self.loop.call_later(
            memory.STALL_SECONDS, self._check_stall, self._fair.watch_sending()
        )

    def _check_stall(self, has_sent: Callable[[], bool]) -> None:
        """Reset the connection if the client reads nothing while its caller has no room for more output."""
        if has_sent() or memory.outgoing.has_room(self._unsent.caller):
            self._stall_timer = self.loop.call_later(memory.STALL_SECONDS, self._check_stall, has_sent)
        else:
            self._fair.reset()

    def _end_stall(self) -> None:
        self._unsent.release()
        if self._stall_timer is not None:
            self._stall_timer.cancel()

    def resume_writing(self) -> None:
        super().resume_writing()
        self._end_stall()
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
            # The close frame is last, unless the empty marker for the end of the stream follows it.
            self.transport.write(replies[-1] or replies[-2])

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
        if self._arriving is not None and not self.close_sent:
            self._queued.append(self._arriving)
            self._arriving = None

        if self.curr_msg_data_type == "text" and not self.close_sent and not _is_utf8(self.frames):
            self.frames.clear()
            self._fail(CloseCode.INVALID_DATA, "invalid UTF-8")
        else:
            super().send_receive_event_to_app()

    def _parse_handshake(self, head: bytes) -> None:
        super().data_received(head)
        if not self.close_sent:
            self._fair.pause_reading()
            extensions = cast("dict[str, Any]", self.scope["extensions"])
            extensions[RESET_EXTENSION] = self._fair.reset
            extensions[WATCH_SENDING_EXTENSION] = self._fair.watch_sending

    def _is_idle_ping(self, data: bytes) -> bool:
        """Return whether the data is one empty ping between two messages, which can be answered at once."""
        return (
            len(data) == len(EMPTY_PING_HEADER) + MASK_BYTES
            and data.startswith(EMPTY_PING_HEADER)
            and not (self._partial_header or self._fair.opaque_bytes or self.frames or self.close_sent)
            and self.conn.state is State.OPEN
            and self.writable.is_set()
        )

    def _may_answer_promptly(self) -> bool:
        is_next = not (self._fair.has_unread or self._fair.is_paused)
        return is_next and not self._has_answered_within(PROMPT_PONG_SECONDS)

    def _has_answered_within(self, seconds: float) -> bool:
        return self._answered_at is not None and self.loop.time() - self._answered_at < seconds

    def _answer_idle_ping(self) -> None:
        if not self._exceeds_control_rate():
            self._answered_at = self.loop.time()
            self.transport.write(EMPTY_PONG)

    def _parse(self, data: bytes) -> None:
        if self._is_idle_ping(data):  # The parser would be most of the cost of an idle client.
            self._answer_idle_ping()
            return

        self._partial_header, self._fair.opaque_bytes = skip_frames(
            self._partial_header + data, self._fair.opaque_bytes
        )
        if self._is_refused:
            self._hang_up_between_frames()
            return

        super().data_received(data)
        is_message_incomplete = self.frames or self.conn.reader.buffer or self._fair.opaque_bytes
        if not is_message_incomplete:
            if self._message_timer is not None:
                self._cancel_message_timer()
            return

        self._message_bytes += len(data)
        if self._message_timer is None:
            self._begin_message()
            self._check_message_timeout()

        try:
            self._reserve_message()
        except (FrameTooLarge, TooManyRequests) as error:
            self._refuse(error)

    def _reserve_message(self) -> None:
        """Read no more of a message until its announced size is reserved.

        A fragmented message cannot wait to grow, because two of them could wait for each other.
        """
        size_bytes = (self.conn.current_size or 0) + len(self.conn.reader.buffer) + self._fair.opaque_bytes
        if size_bytes > settings.SCALABLE_MAX_FRAME_BYTES + MASK_BYTES:  # The application checks exactly.
            raise FrameTooLarge(size_bytes=size_bytes, limit_bytes=settings.SCALABLE_MAX_FRAME_BYTES)

        if self._arriving is not None:
            self._arriving.resize_or_refuse(max(size_bytes, self._arriving.amount))
        elif size_bytes > memory.FREE_BYTES and not self.disconnected:
            self._arriving = memory.incoming.reservation(self._fair.caller)
            if not self._arriving.request(size_bytes, self._fair.proceed):
                self._fair.hold()

    def _refuse(self, error: ScalableError) -> None:
        """Send an error frame and close. Discard the input meanwhile, so that the client gets to read it."""
        self._is_refused = True
        self._cancel_message_timer()
        self._discard_message()

        if self.close_sent or self.transport.is_closing():
            self.transport.close()
            return

        self.conn.send_text(encode(ErrorFrame(**error.to_json())).encode())
        self.conn.send_close(error.close_code, error.code)
        self.transport.write(b"".join(self.conn.data_to_send()))

        self.queue.put_nowait(
            {"type": "websocket.disconnect", "code": error.close_code, "reason": error.code}
        )
        self.close_sent = True
        self.close_timer = self.loop.call_later(self.close_timeout, self.transport.close)

        self.read_paused = False
        self._fair.resume_reading()
        self._fair.proceed()

    def _hang_up_between_frames(self) -> None:
        if not self._fair.opaque_bytes and self.transport.can_write_eof():
            self.transport.write_eof()

    def _begin_message(self) -> None:
        self._message_bytes = 0
        self._message_since = self.loop.time()

    def _check_message_timeout(self) -> None:
        """Close the connection if a message arrives too slowly. Time spent paused does not count."""
        started_at = max(self._message_since, self._fair.resumed_at)
        limit_seconds = body_limit_seconds(self._message_bytes)
        if self._fair.is_paused or self._fair.is_waiting:
            remaining_seconds = limit_seconds
        else:
            remaining_seconds = started_at + limit_seconds - self.loop.time()

        if remaining_seconds > 0:
            self._message_timer = self.loop.call_later(remaining_seconds, self._check_message_timeout)
        else:
            self._fail(CloseCode.POLICY_VIOLATION, "message timeout")

    def _cancel_message_timer(self) -> None:
        if self._message_timer is not None:
            self._message_timer.cancel()
            self._message_timer = None

    def _exceeds_control_rate(self) -> bool:
        """Count a ping or pong. If there have been too many, close the connection and return True."""
        if not self.frames:
            self._begin_message()

        now = self.loop.time()
        self._controls.add(1, now)

        is_exceeded = self._controls.wait_seconds(now) > 0
        if is_exceeded:
            self._fail(CloseCode.POLICY_VIOLATION, "too many pings and pongs")
        return is_exceeded

    def _fail(self, code: CloseCode, reason: str) -> None:
        self.conn.fail(code, reason)
        self.handle_parser_exception()


def skip_frames(data: bytes, position: int) -> tuple[bytes, int]:
    """Follow the frame lengths from the header at `position` to the end of `data` (RFC 6455, section 5.2).

    Return the start of a header whose length has yet to arrive, and the missing bytes of the last frame.
    """
    while position + 2 <= len(data):
        # A header's second byte has the mask bit, and then the payload's size or a code for a longer size.
        is_masked, size_bytes = divmod(data[position + 1], 128)
        length_end = position + 2 + EXTENDED_LENGTH_BYTES.get(size_bytes, 0)
        if length_end > len(data):
            break

        if size_bytes in EXTENDED_LENGTH_BYTES:
            size_bytes = int.from_bytes(data[position + 2 : length_end], "big")
        mask_bytes = MASK_BYTES if is_masked else 0
        position = length_end + mask_bytes + size_bytes

    return data[position:], max(0, position - len(data))


def _release_all(reservations: list[Reservation]) -> None:
    while reservations:
        reservations.pop().release()


def _is_utf8(pieces: list[bytes]) -> bool:
    data = pieces[0] if len(pieces) == 1 else b"".join(pieces)
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True
