"""Relay a consumer's controller connection to the topic's leader, if the consumer cannot reach that node.

The consumer asks for this with `?relay=true`. This node admits the consumer like any other, opens one socket
to the leader, and copies the frames without decoding them. The leader admits the consumer too, so either node
ends the connection when the consumer loses its access. See docs/design/controller.md#relays.
"""

import asyncio
import time
import uuid
from contextlib import suppress
from urllib.parse import parse_qs, quote

from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import ConnectionClosed, InvalidStatus, WebSocketException
from websockets.uri import parse_uri

from scalable.api.core.authentication import get_certificate, get_forwarded_identity
from scalable.api.ws.core.consumer import NORMAL
from scalable.api.ws.core.handshake import authenticate, get_token
from scalable.api.ws.core.send_queue import CloseRequest
from scalable.api.ws.sessions import ControllerSocket
from scalable.client.connection import (
    CLOSE_TIMEOUT_SECONDS,
    MAX_RECEIVED_BYTES,
    WatchedSocket,
    handshake_error,
)
from scalable.client.nodes import CLOSE_TOO_BIG, SOCKET_ROOT, describe_failure
from scalable.domain.errors import LeaderUnreachable, ScalableError, TooManyRequests
from scalable.node import memory
from scalable.node.certificates import forwarding_files
from scalable.node.connections import Credentials
from scalable.node.forwarding import FORWARDED_HEADER
from scalable.node.metrics import RELAYED_SOCKETS
from scalable.node.runtime import node
from scalable.services.access import relays
from scalable.services.access.relays import ForwardedIdentity
from scalable.services.controller.sessions import find_leader
from scalable.wire.transport import shared_context

OPEN_TIMEOUT_SECONDS = 3.0
"""This is short, because a leader that does not answer is about to be replaced."""
FIRST_ERROR_CLOSE_CODE = 4000


class RelayingControllerSocket(ControllerSocket):
    """A controller socket that can also be either end of a relay."""

    _forwarded: ForwardedIdentity | None = None
    """Set on the leader, if another node relays this connection."""
    _leader: ClientConnection | None = None
    """Set on the node that relays this connection."""
    _has_received = False

    @property
    def _path(self) -> str:
        names = self.scope["url_route"]["kwargs"]
        parts = ("tenant", "namespace", "topic", "subscription")
        return "/".join(quote(names[part], safe="") for part in parts)

    # The leader's end

    async def identify(self) -> Credentials:
        signed = get_forwarded_identity(self.scope)
        if signed is None:
            return await super().identify()

        self._forwarded = relays.verifier.use(signed, node_id=node.id, path=self._path)
        certificate = self._forwarded.certificate
        return await authenticate(self.scope, permission=self.permission, forwarded_certificate=certificate)

    @property
    def client_address(self) -> str:
        return self._forwarded.address if self._forwarded else super().client_address

    # The relaying node's end

    async def handle_frame(self, text: str | None, data: bytes | None) -> None:
        is_first = not self._has_received
        self._has_received = True
        if is_first and self._may_relay():
            # The first frame is here. Whichever node decodes it refuses anything but a hello.
            self._timers["hello"].cancel()
            try:
                await self._start_relay()
            except ScalableError as error:
                self.fail(error)
            if self.is_ended:  # The consumer may also have lost its access meanwhile.
                return

        if self._leader is None:
            await super().handle_frame(text, data)
            return

        with suppress(ConnectionClosed):  # `_copy_from_leader` tells the consumer why.
            await self._leader.send(text if text is not None else data or b"")

    def _may_relay(self) -> bool:
        """A connection is relayed only on request, and only once. A console login is not forwarded."""
        query = parse_qs(self.scope.get("query_string", b"").decode("latin-1"))
        if query.get("relay") != ["true"] or self._forwarded is not None:
            return False
        return get_token(self.scope) is not None or get_certificate(self.scope) is not None

    async def _start_relay(self) -> None:
        """Connect to the leader, if another node leads. Raises LeaderUnreachable or TooManyRequests."""
        leader = await node.call(find_leader, name=self.topic)
        if leader is None or leader.node_id == node.id:
            return

        try:
            self._leader = await self._open_socket(leader.url, self._make_headers(leader.node_id))
        except InvalidStatus as rejection:
            refusal = handshake_error(rejection)
            if isinstance(refusal, TooManyRequests):
                raise refusal from rejection
            # This node has accepted the consumer, so a refusal of its credentials is no reason to give up.
            raise self._make_error(leader.url, refusal) from rejection
        except (OSError, ValueError, WebSocketException) as error:
            raise self._make_error(leader.url, error) from error

        # Leave a slow consumer's backlog with the leader, which waits for memory before it reads messages.
        self.send_queue.max_bytes = memory.FREE_BYTES
        RELAYED_SOCKETS.inc()
        self.spawn(self._copy_from_leader(self._leader, leader.url))

    def _make_headers(self, leader_id: uuid.UUID) -> dict[str, str]:
        token = get_token(self.scope)
        identity = ForwardedIdentity(
            leader_id=leader_id,
            path=self._path,
            address=self.client_address,
            certificate=get_certificate(self.scope) if token is None else None,
            issued_at_seconds=time.time(),
        )

        # This header also makes the leader ignore this node's own certificate.
        headers = {FORWARDED_HEADER: relays.sign(identity)}
        if token is not None:
            headers["Authorization"] = f"Bearer {token}"
        return headers

    async def _open_socket(self, leader_url: str, headers: dict[str, str]) -> ClientConnection:
        url = f"{leader_url.replace('http', 'ws', 1)}{SOCKET_ROOT}/controller/{self._path}"
        target = parse_uri(url)
        return await connect(
            url,
            host=target.host,  # With an explicit host, a redirect to another one raises ValueError.
            port=target.port,
            proxy=None,
            ssl=shared_context(forwarding_files()) if target.secure else None,
            additional_headers=headers,
            compression=None,
            max_size=MAX_RECEIVED_BYTES,
            max_queue=0,  # Read at most one frame ahead.
            open_timeout=OPEN_TIMEOUT_SECONDS,
            ping_interval=None,
            create_connection=WatchedSocket,
        )

    async def _copy_from_leader(self, leader: ClientConnection, leader_url: str) -> None:
        """Pass on the leader's frames as fast as the consumer reads them, and then its close code."""
        try:
            while not self.is_ended:
                self.send_queue.put(await leader.recv(), force=True)
                await self.wait_until_ready()
        except ConnectionClosed as closed:
            # Other codes, such as that of a restart, would make the consumer avoid this node.
            close = closed.rcvd
            if close and (close.code in {NORMAL, CLOSE_TOO_BIG} or close.code >= FIRST_ERROR_CLOSE_CODE):
                self.send_queue.end(CloseRequest(close.code, close.reason))
            else:
                self.fail(self._make_error(leader_url, closed))

    def _make_error(self, leader_url: str, cause: Exception) -> LeaderUnreachable:
        problem = describe_failure(cause).rstrip(".")
        return LeaderUnreachable(topic=str(self.topic), node=node.url, url=leader_url, problem=problem)

    async def closed(self) -> None:
        await super().closed()
        if self._leader is None:
            return

        RELAYED_SOCKETS.dec()
        try:
            # A reset could discard the consumer's last frames, such as its `leave`.
            with suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_TIMEOUT_SECONDS):
                    await self._leader.close()
        finally:
            self._leader.transport.abort()
