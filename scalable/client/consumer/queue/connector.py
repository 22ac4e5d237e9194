"""Open a queue consumer's sockets and send on them. The first socket creates the subscription."""

import asyncio
from contextlib import AbstractAsyncContextManager
from datetime import datetime

from msgspec import UNSET
from msgspec.structs import replace

from scalable.client.admin.client import Admin
from scalable.client.connection import Connection, SpareSocket, open_connection
from scalable.client.consumer.base import FRAME_RANGES, Membership, registration, to_unix_ms
from scalable.client.consumer.options import InitialPosition
from scalable.client.nodes import ServiceAddress
from scalable.domain.errors import FrameInvalid
from scalable.domain.versions import is_older
from scalable.wire.frames import Hello, NegativeAck, QueueAck, QueueBatch, QueueRequest, Renew, Subscribe
from scalable.wire.frames.queue import group_by_ranges


class QueueConnector:
    """Opens the sockets of one queue consumer.

    Only a consumer that has never joined creates the subscription, so a deleted one stays deleted.
    """

    def __init__(
        self,
        address: ServiceAddress,
        membership: Membership,
        *,
        initial_position: InitialPosition = "earliest",
        replicated: bool = False,
    ) -> None:
        self._address = address
        self._membership = membership
        self._initial_position = initial_position
        self._replicated = replicated
        self._spare = SpareSocket()

    def socket_ready(self) -> AbstractAsyncContextManager[None]:
        """Open a socket in the background, for the first `connect` within the block."""
        member = self._membership
        return self._spare.kept_ready(self._address, "queue", member.topic, member.subscription)

    async def connect(self, *, window_bytes: int) -> Connection:
        """Open a socket on which the server may deliver `window_bytes` at first.

        Until the consumer has joined and learnt the subscription's id, this also creates a missing
        subscription.
        """
        hello = self._membership.hello(window_bytes=window_bytes)
        if hello.subscription_id is not None:
            return await self._open(hello)

        try:
            return await self._open(replace(hello, subscribe=self._describe_subscription()))
        except FrameInvalid:
            # A very large checkpoint does not fit in a `hello`.
            await asyncio.to_thread(self._create_by_rest)
            return await self._open(hello)

    async def connect_to(self, url: str) -> Connection:
        """Open a socket with a closed window at an advertised node. The consumer must have joined."""
        member = self._membership
        address = self._address.advertised(url)
        hello = member.hello(window_bytes=0)
        return await open_connection(
            address, "queue", member.topic, member.subscription, hello=hello, history=member.history
        )

    async def _open(self, hello: Hello) -> Connection:
        member = self._membership
        return await self._spare.connect(
            self._address, "queue", member.topic, member.subscription, hello=hello, history=member.history
        )

    def _describe_subscription(self) -> Subscribe:
        # A stream's `register` frame describes the initial position with the same fields.
        start = registration(self._initial_position)
        return Subscribe(
            initial_position=start.initial_position,
            start_time_ms=start.start_time_ms,
            checkpoint=start.checkpoint,
            replicated=self._replicated,
        )

    def _create_by_rest(self) -> None:
        position = self._initial_position
        with Admin(self._address.urls, self._address.token) as admin:
            admin.create_subscription(
                self._membership.topic,
                self._membership.subscription,
                kind="QUEUE",
                initial_position=to_unix_ms(position) if isinstance(position, datetime) else position,
                replicated=self._replicated,
            )


async def send_together(connection: Connection, frames: list[QueueRequest]) -> None:
    """Send the frames in order, combined into as few as their size allows."""
    if any(isinstance(frame, NegativeAck) for frame in frames) and is_older(
        connection.welcome.version, "0.10.0"
    ):
        # During a rolling upgrade, a node that does not know these fields would refuse the frame.
        frames = [
            replace(frame, error=UNSET, may_run=UNSET) if isinstance(frame, NegativeAck) else frame
            for frame in frames
        ]

    for group in group_by_ranges(frames, _size_in_ranges):
        await connection.send(QueueBatch(frames=group) if len(group) > 1 else group[0])


def _size_in_ranges(frame: QueueRequest) -> int:
    """Estimate a frame's size in offset ranges, the unit in which `group_by_ranges` limits a group."""
    if isinstance(frame, NegativeAck):
        return FRAME_RANGES + frame.size_in_ranges
    return FRAME_RANGES + (len(frame.ranges) if isinstance(frame, QueueAck | Renew) else 0)
