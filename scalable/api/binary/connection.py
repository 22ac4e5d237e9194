"""A client's TCP connection, which carries any number of its producers, consumers and watches."""

import asyncio
import time
from collections.abc import Coroutine, Sequence
from typing import Any, Protocol, TypeVar

from django.conf import settings

from scalable.api.binary.errors import ServerError, describe, error_reply, server_error
from scalable.api.binary.handlers import HANDLERS, handles
from scalable.api.binary.refusals import describe_request, refusal_log
from scalable.api.binary.writer import FrameWriter
from scalable.api.core.throttling import address_key
from scalable.api.sessions.lifetime import MAX_CONCURRENT_CALLS, Lifetime, known_error
from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.errors import (
    FrameInvalid,
    FrameTooLarge,
    FrameUnknownType,
    HelloMissing,
    ScalableError,
    Unauthenticated,
)
from scalable.node import callers, fairness, memory, metrics
from scalable.node.connections import Credentials, identify
from scalable.node.runtime import node
from scalable.node.watch.topics import require_settled_timeline
from scalable.pulsar.protocol import commands, frames
from scalable.pulsar.protocol.protobuf import Message
from scalable.services.access import authorization
from scalable.services.access.identity import Claims
from scalable.utils import log_context

SERVER_VERSION = "Scalable Topics"
PROTOCOL_VERSION = 21
MAX_ANONYMOUS_FRAME_BYTES = 64 * 1024
"""Has room for any token that fits into the headers of a REST request."""
READ_AHEAD_BYTES = 256 * 1024
"""How much of a frame the event loop may have read before the connection asks for it."""
MAX_CLIENT_VERSION_LENGTH = 100
MAX_REQUESTS = 64 * MAX_CONCURRENT_CALLS
"""A connection with this many unanswered requests is not read. Some requests wait for later commands."""
NEVER_REFUSED = (commands.Ack, commands.AuthResponse, commands.CloseConsumer, commands.CloseProducer)
"""The requests that wait even if the role's queue is full, because a refusal would undo finished work."""
PING_SECONDS = 15.0
SILENCE_SECONDS = 60.0
PROBE_SECONDS = 5.0
"""How long a client may stay silent after a ping, while another one wants its place. Pulsar has the same."""
MAX_PROBE_SECONDS = 15.0
PROBE_STEP_SECONDS = 0.05
REFRESH_SECONDS = 30.0
"""How long before a token expires the client is asked for a new one."""
FINISH_SECONDS = 10.0
"""How long the running requests get after a disconnect."""


class Resource(Protocol):
    """A producer, consumer or watch."""

    async def close(self) -> None:
        """Release everything. The client has disconnected."""


R = TypeVar("R", bound=Resource)


class Connection(Lifetime):
    """Authenticates a client, and passes its commands to their handlers."""

    def __init__(self, reader: asyncio.StreamReader, stream: asyncio.StreamWriter) -> None:
        super().__init__()
        host, port, *_ = stream.get_extra_info("peername") or ("", 0)
        self.host = host
        self.address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        self.client_version = ""

        self._tls = stream.get_extra_info("ssl_object")
        self._reader = reader
        self._writer = FrameWriter(stream, self.fail)
        self._frame_memory = memory.incoming.reservation()
        self._waiting_since: float | None = None
        """Since when the connection has been waiting for the client's next frame, if it is."""
        self._ended = asyncio.Event()
        self.pong_count = 0

        self._is_authenticated = False
        self._can_refresh = False

        self.paused_producer_ids: set[int] = set()
        """The producers that were closed because their writes are paused."""
        self._tables: dict[type, dict[int, Any]] = {}
        self._requests: set[asyncio.Task[None]] = set()
        self._request_ended = asyncio.Event()

    # For handlers

    @property
    def is_closed(self) -> bool:
        return self._ended.is_set()

    @property
    def is_java(self) -> bool:
        return self.client_version.startswith("Pulsar-Java")

    @property
    def is_cpp(self) -> bool:
        """Whether this is the C++ client, on which those for Python and Node.js are built."""
        return self.client_version.startswith("Pulsar-CPP")

    @property
    def is_go(self) -> bool:
        """Whether this is the Go client, which changed its name in 0.16."""
        return self.client_version.startswith(("Pulsar-Go", "Pulsar Go"))

    @property
    def is_encrypted(self) -> bool:
        return self._tls is not None

    @property
    def has_capacity(self) -> bool:
        return self._writer.has_capacity

    def send(self, command: Message) -> None:
        """Queue a frame without waiting. After a disconnect, do nothing."""
        self.send_encoded([frames.encode_head(command)])

    def send_encoded(self, parts: Sequence[bytes], *, is_delivery: bool = False) -> None:
        """Like `send`, for the heads and entries of any number of frames."""
        self._writer.write(parts, is_delivery=is_delivery)

    async def wait_until_ready(self) -> None:
        """Wait until the client has read enough. Call this before reading more messages for it."""
        await self._writer.wait_until_ready()

    def table(self, kind: type[R]) -> dict[int, R]:
        """Return the resources of one kind by the client's ids. Those in it are closed after a disconnect."""
        return self._tables.setdefault(kind, {})

    async def probe(self) -> bool:
        """Return whether the client is still there. If it stays silent after a ping, disconnect it.

        A client that has lost its connection behind a NAT gateway returns long before the node notices the
        loss. A connection that has no answer because the node is behind with its frames counts as alive.
        """
        pong_count = self.pong_count
        self.send(commands.Ping())

        # Count steps instead of reading the clock, so that a busy event loop does not look like silence.
        silent_steps = 0
        for _ in range(round(MAX_PROBE_SECONDS / PROBE_STEP_SECONDS)):
            waiting_since = self._waiting_since
            await asyncio.sleep(PROBE_STEP_SECONDS)
            if self.is_closed or self.pong_count > pong_count:
                break

            was_silent = waiting_since is not None and waiting_since == self._waiting_since
            silent_steps = silent_steps + 1 if was_silent else 0
            if silent_steps * PROBE_STEP_SECONDS >= PROBE_SECONDS:
                self.fail(FrameInvalid(problem=f"a ping had no answer within {PROBE_SECONDS:g} seconds"))
                break
        return not self.is_closed

    def detach_request(self) -> None:
        """Stop counting the calling request towards `MAX_REQUESTS`. Closing its resource must end it."""
        if task := asyncio.current_task():
            self._end_request(task)

    def log(self, event: str, error: ScalableError) -> None:
        """Log a refusal, or that the node closes something."""
        caller = self.subject.role if self._is_authenticated else address_key(self.host)
        refusal_log.add(event, error, caller=caller, address=self.address)

    def record_refusal(self, request: str, error: ScalableError) -> None:
        metrics.BINARY_REFUSALS.labels(error.code).inc()
        self.log(f"Refusing {request}", error)

    def refuse(self, command: Message, error: Exception) -> None:
        """Send a command's error reply, or disconnect if it has none."""
        client_error = known_error(error)
        if (reply := error_reply(command, client_error)) is None:
            self.fail(client_error)
        else:
            self.record_refusal(describe_request(command), client_error)
            self.send(reply)

    def report(self, error: ScalableError) -> None:
        """Put an error into the node's log and the client's. No command can make a `receive` call fail."""
        metrics.BINARY_REFUSALS.labels(error.code).inc()
        self.log("Reporting a stalled consumer", error)
        self.send(
            commands.Error(request_id=commands.NO_REQUEST, error=server_error(error), message=describe(error))
        )

    def fail(self, error: BaseException) -> None:
        """Disconnect. The client connects again, and opens its resources anew."""
        client_error = known_error(error)
        if self.is_closed:
            return

        self.log("Closing the connection", client_error)
        metrics.BINARY_DISCONNECTS.labels(client_error.code).inc()
        self._ended.set()

        # Clients retry after a plain disconnect, but give up after most errors.
        code = server_error(client_error)
        if not self._is_authenticated and code is not ServerError.SERVICE_NOT_READY:
            self.send(
                commands.Error(request_id=commands.NO_REQUEST, error=code, message=describe(client_error))
            )
        self._writer.close()

    # Lifecycle

    async def serve(self) -> None:
        """Serve the client until it disconnects, then release its resources."""
        seconds = settings.SCALABLE_SOCKET_HELLO_SECONDS
        self.call_later("alive", seconds, lambda: self.fail(HelloMissing(limit_seconds=seconds)))
        with log_context.bind(address=self.host):
            self.spawn(self._read_commands())

        try:
            await self._ended.wait()
        finally:
            self.disconnect()
            await self.release()

    def disconnect(self) -> None:
        if not self.is_closed:
            self._ended.set()
            self._writer.close()

    async def closed(self) -> None:
        # A cancelled request could leave a resource half open, or lose its last acknowledgements.
        if self._requests:
            _, late_tasks = await asyncio.wait(self._requests, timeout=FINISH_SECONDS)
            for task in late_tasks:
                task.cancel()
            await asyncio.gather(*late_tasks, return_exceptions=True)

        resources = [resource for table in self._tables.values() for resource in table.values()]
        outcomes = await asyncio.gather(*(resource.close() for resource in resources), return_exceptions=True)
        for outcome in outcomes:
            if isinstance(outcome, Exception):
                self.fail(outcome)
        self._tables.clear()

    # Commands

    async def _read_commands(self) -> None:
        fairness.bind(callers.anonymous(address_key(self.host)))
        try:
            if (frame := await self._read_frame(MAX_ANONYMOUS_FRAME_BYTES)) is None:
                return
            await self._connect(_decode_command(frame))

            limit_bytes = frames.MAX_ENTRY_BYTES + frames.PADDING_BYTES
            while (frame := await self._read_frame(limit_bytes)) is not None:
                await self._dispatch(*frames.decode_frame(frame))
                del frame  # An idle connection must not keep it in memory.
        finally:
            self._frame_memory.release()

    async def _read_frame(self, limit_bytes: int) -> bytes | None:
        """Return the next frame without its size, or None after a disconnect."""
        self._frame_memory.release()
        self._waiting_since = time.monotonic()

        try:
            size_bytes = int.from_bytes(await self._reader.readexactly(frames.SIZE.size))
            if size_bytes > limit_bytes:
                raise FrameTooLarge(size_bytes=size_bytes, limit_bytes=limit_bytes)
            if size_bytes > memory.FREE_BYTES:
                await self._reserve_frame(size_bytes)
            frame = await self._reader.readexactly(size_bytes)
        except asyncio.IncompleteReadError, OSError:
            self.disconnect()
            return None

        self._waiting_since = None
        await fairness.current().wait_for_time_slice()
        return None if self.is_closed else frame

    async def _reserve_frame(self, size_bytes: int) -> None:
        """Wait for the memory of a frame. Raises TooManyRequests if too many connections are waiting."""
        self._waiting_since = None  # The node is the one that waits now, so the client is not silent.
        self._frame_memory = memory.incoming.reservation()

        with memory.unread.reservation() as unread:
            unread.resize_or_refuse(min(size_bytes, READ_AHEAD_BYTES))
            await self._frame_memory.acquire(size_bytes)

        self._waiting_since = time.monotonic()

    async def _dispatch(self, command: Message, entry: bytes) -> None:
        kind = type(command)
        if kind not in HANDLERS:
            raise FrameUnknownType(problem=f"command {commands.COMMAND_NUMBERS[kind]}")

        if kind is commands.Send:
            if work := HANDLERS[kind](self, command, entry):
                await work
            return

        while len(self._requests) >= MAX_REQUESTS:
            self._request_ended.clear()
            await self._request_ended.wait()

        try:
            work = HANDLERS[kind](self, command)
        except Exception as error:
            self.refuse(command, error)
        else:
            if work is not None:
                self._start_request(command, work)

    def _start_request(self, command: Message, work: Coroutine[Any, Any, None]) -> None:
        task = self.spawn_detached(self._run_request(command, work))
        self._requests.add(task)
        task.add_done_callback(self._end_request)

        # The request keeps its command, so it takes over the reservation of the frame's memory.
        if self._frame_memory.amount:
            command_memory = self._frame_memory
            self._frame_memory = memory.incoming.reservation()
            task.add_done_callback(lambda _: command_memory.release())

    def _end_request(self, task: asyncio.Task[None]) -> None:
        self._requests.discard(task)
        self._request_ended.set()

    async def _run_request(self, command: Message, work: Coroutine[Any, Any, None]) -> None:
        fairness.set_refusable(not isinstance(command, NEVER_REFUSED))
        log_context.set_actor(self.subject.role, self.subject.token_id)  # The token may have been renewed.
        try:
            await work
        except Exception as error:
            self.refuse(command, error)

    def _keep_alive(self) -> None:
        waited_seconds = 0.0 if self._waiting_since is None else time.monotonic() - self._waiting_since
        if waited_seconds >= SILENCE_SECONDS:
            self.fail(FrameInvalid(problem=f"no complete frame arrived within {SILENCE_SECONDS:g} seconds"))
            return

        # Also ping a busy client. While its frames are not read, its own pings get no answer.
        self.send(commands.Ping())
        self.call_later("alive", PING_SECONDS, self._keep_alive)

    # Authentication

    async def _connect(self, command: Message) -> None:
        if not isinstance(command, commands.Connect):
            raise FrameInvalid(problem="the first command must be CONNECT")
        if command.proxy_to_broker_url or command.original_principal or command.original_auth_data:
            raise Unauthenticated(problem="Pulsar's proxy is not supported; connect to the nodes directly")

        require_settled_timeline()
        self._can_refresh = command.feature_flags.supports_auth_refresh
        self.client_version = "".join(
            filter(str.isprintable, command.client_version[:MAX_CLIENT_VERSION_LENGTH])
        )

        try:
            await self._admit(await self._identify(command.auth_method_name, command.auth_data))
        except Unauthenticated as error:
            if self.is_cpp:
                await self._refuse_first_request(error)
            raise

        log_context.set_actor(self.subject.role, self.subject.token_id)
        self._is_authenticated = True
        self._writer.reservation = memory.outgoing.reservation()
        self.call_later("alive", PING_SECONDS, self._keep_alive)

        self.send(
            commands.Connected(
                server_version=SERVER_VERSION,
                protocol_version=max(0, min(command.protocol_version, PROTOCOL_VERSION)),
                max_message_size=frames.MAX_ENTRY_BYTES,
                feature_flags=commands.FeatureFlags(
                    supports_topic_watchers=True,
                    supports_get_partitioned_metadata_without_auto_creation=True,
                    supports_scalable_topics=True,
                    supports_tc_metadata_discovery=True,
                ),
            )
        )

    async def _refuse_first_request(self, error: Unauthenticated) -> None:
        """The C++ client ignores an error in reply to CONNECT, and would retry until its timeout."""
        self.send(commands.Connected(server_version=SERVER_VERSION, protocol_version=PROTOCOL_VERSION))
        if (frame := await self._read_frame(MAX_ANONYMOUS_FRAME_BYTES)) is not None:
            self.refuse(_decode_command(frame), error)

    async def _identify(self, method: str, credential: bytes) -> Subject:
        if method == "token":
            return await identify(call=node.call, token=credential.decode(errors="replace").strip())
        if method not in {"", "none", "tls"}:
            raise Unauthenticated(problem=f"the method {method!r} is not supported; use a token or tls")

        if method != "tls" and settings.SCALABLE_BINARY_ANONYMOUS_ROLE:
            return authorization.build_subject(Claims(settings.SCALABLE_BINARY_ANONYMOUS_ROLE))
        certificate = self._tls.getpeercert(binary_form=True) if self._tls else None
        return await identify(call=node.call, certificate=certificate)

    async def _admit(self, subject: Subject) -> None:
        await self.load_and_admit(Credentials(subject, Permission.AUTHENTICATED, Scope()))
        if not self.is_released:
            self.watch_token()
            self._plan_challenge()

    def _plan_challenge(self) -> None:
        """Ask for a new token, more often as the old one expires. The client may not have a new one yet."""
        if self._can_refresh and self.subject.expires_at_seconds is not None:
            remaining_seconds = self.subject.expires_at_seconds - time.time()
            seconds = max(remaining_seconds - REFRESH_SECONDS, remaining_seconds / 2, 0.5)
            self.call_later("challenge", min(seconds, 86_400), self._challenge)

    def _challenge(self) -> None:
        challenge = commands.AuthData(auth_method_name="token", auth_data=b"PulsarAuthRefresh")
        self.send(commands.AuthChallenge(challenge=challenge, protocol_version=PROTOCOL_VERSION))

    async def refresh(self, response: commands.AuthData) -> None:
        """Replace the token. Refuse another identity, because resources keep theirs."""
        old_subject = self.subject
        new_subject = await self._identify(response.auth_method_name, response.auth_data)
        if new_subject.identity != old_subject.identity:
            raise Unauthenticated(problem="the new token has another identity")

        await self._admit(new_subject)


def _decode_command(frame: bytes) -> Message:
    command, _ = frames.decode_frame(frame)
    return command


@handles(commands.AuthResponse)
async def refresh_token(connection: Connection, command: commands.AuthResponse) -> None:
    await connection.refresh(command.response)


@handles(commands.Ping)
def ping(connection: Connection, command: commands.Ping) -> None:
    connection.send(commands.Pong())


@handles(commands.Pong)
def pong(connection: Connection, command: commands.Pong) -> None:
    connection.pong_count += 1
