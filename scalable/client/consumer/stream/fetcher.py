"""The consume socket: attach a node's key ranges, grant permits and send acknowledgements.

A consumer has one `StreamFetcher` for each node that serves any of its key ranges. The topic's leader, which
runs the *controller*, chooses those nodes. The frames are in `scalable.wire.frames.consume`.

* A *key range* is the part of a segment's keys that one consumer reads. The `key` of an `OwnedRange`
  identifies the range. Its *generation* numbers one period of ownership.
* An *attachment* is a node's delivery of one range over this socket, from `attach` until `detached`.
* A range is *local* if it is assigned to this fetcher's node.
* Each *permit* lets the node send one more message of a range. The *window* limits the bytes of all ranges.

Example: a range is assigned. `wake` makes the send loop attach it with its first permits. As the application
takes messages, the range calls `send_now` for more permits, and `send_with_next_acks` for its progress.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from time import monotonic

from scalable.client.connection import (
    Backoff,
    Connection,
    SpareSocket,
    error_from_frame,
    logger,
    race,
    run_with_retries,
)
from scalable.client.consumer.base import Membership, Prefetch, ReceiveWindow
from scalable.client.consumer.stream.owned_range import OwnedRange, RangeState
from scalable.client.consumer.stream.receive_queue import StreamReceiveQueue
from scalable.client.nodes import ConnectionLost, ServiceAddress
from scalable.domain.errors import (
    GenerationSuperseded,
    SegmentNotOwned,
    SessionSuperseded,
    StoredBatchLost,
)
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.wire.frames import (
    Ack,
    Acked,
    Attach,
    Confirmations,
    Deliveries,
    Delivery,
    Detach,
    Detached,
    EndOfSegment,
    ErrorFrame,
    Flow,
    Requests,
    Skipped,
    Window,
)
from scalable.wire.frames.consume import MAX_GROUPED_FRAMES, Request

# Connect to the node that the controller chose for a segment, or to the controller's node instead

CONNECT_SECONDS = 2.0
"""The time allowed for the preferred node. A firewall may drop the attempt without a response."""
MAX_PROBE_INTERVAL_SECONDS = 30.0

Open = Callable[[ServiceAddress], Awaitable[Connection]]


class NodeRoute:
    """Prefers the node at `url`. Any node can serve any segment, so `fallback()` works in its place."""

    def __init__(self, url: str, fallback: Callable[[], ServiceAddress]) -> None:
        self.url = url
        self._fallback = fallback
        self._is_detour = False
        """Whether the socket is connected to the fallback instead of the preferred node."""
        self._probes = Backoff(first_seconds=1.0, limit_seconds=MAX_PROBE_INTERVAL_SECONDS)

    async def connect(self, open_at: Open) -> Connection:
        """Connect to the preferred node, or to the fallback if the preferred node cannot be reached."""
        if self._fallback().url != self.url:
            connection = await self._try_preferred(open_at)
            if connection is not None:
                self._is_detour = False
                self._probes.reset()
                return connection

        # Ask again, because the fallback follows the leader, and may have changed during the attempt.
        self._is_detour = self._fallback().url != self.url
        return await open_at(self._fallback())

    async def end_detour(self, open_at: Open) -> None:
        """While the fallback is in use, probe the preferred node. Raise ConnectionLost once it answers.

        The error makes the fetcher reconnect. This method never returns, because that would end the `race` in
        which it runs, and with it the connection.
        """
        while self._is_detour:
            await asyncio.sleep(self._probes.next_seconds())
            if probe := await self._try_preferred(open_at):
                await probe.close()
                raise ConnectionLost(1000, f"switching to {self.url}")
        await asyncio.Event().wait()

    async def _try_preferred(self, open_at: Open) -> Connection | None:
        fallback = self._fallback()
        try:
            async with asyncio.timeout(CONNECT_SECONDS):
                return await open_at(fallback.advertised(self.url))
        except SessionSuperseded:  # The fallback may not know, because the successor may have left by then.
            raise
        except Exception as error:  # If the error is not specific to this node, the fallback reports it too.
            logger.info("Cannot read from %s, using %s instead: %r", self.url, fallback.url, error)
        return None


# Fetcher

ACK_INTERVAL_SECONDS = 0.1
"""Acknowledgements are sent at most this often, unless something waits for them."""
MAX_REQUEST_BYTES = 256
"""An upper bound for the encoded size of a request without ranges."""
RETRY_SECONDS = 1.0


class StreamFetcher:
    """Maintains the consume socket to one node and calls `on_change` after each frame.

    `on_urgent` is called when the fetcher needs the event loop soon, for example to grant permits.
    `count_sockets` returns the number of fetchers that share the receive buffer.
    """

    def __init__(
        self,
        route: NodeRoute,
        membership: Membership,
        *,
        receive_queue: StreamReceiveQueue,
        prefetch: Prefetch,
        on_change: Callable[[], None],
        on_urgent: Callable[[], None] = lambda: None,
        count_sockets: Callable[[], int] = lambda: 1,
        spare: SpareSocket | None = None,
    ) -> None:
        self._route = route
        self._url = route.url
        self._spare = spare or SpareSocket()
        self._backoff = Backoff()

        self._membership = membership
        self._consumer = membership.consumer
        self._receive_queue = receive_queue
        self._on_change = on_change
        self._on_urgent = on_urgent

        self._prefetch = prefetch
        self._count_sockets = count_sockets
        self._window = ReceiveWindow(prefetch, 0)

        self._wake = asyncio.Event()
        self._due: dict[OwnedRange, None] = {}
        """The ranges whose requests the send loop takes when it next wakes."""
        self._all_due = False
        """Whether the send loop must look at all ranges, not only at those in `_due`."""
        self._window_due = False
        """Whether the node must be told a new limit for the window."""

        self._acks_due: dict[OwnedRange, None] = {}
        """The ranges whose acknowledgements wait until `_next_ack_at`."""
        self._next_ack_at = 0.0
        self._ack_timer: asyncio.TimerHandle | None = None

        self._attachments: dict[KeyRange, OwnedRange] = {}
        """Ranges for which `attach` was sent and `detached` has not arrived."""
        self._detaching: set[KeyRange] = set()
        """The attachments of ranges that are gone or have moved, for which `detach` was sent."""

    @property
    def url(self) -> str:
        """The node chosen by the controller. After a failover, the socket connects to a different one."""
        return self._url

    def wake(self) -> None:
        """Check all ranges and send everything that is due, including acknowledgements."""
        self._all_due = True
        self._wake.set()

    def send_now(self, owned: OwnedRange) -> None:
        """Send one range's due requests."""
        self._due[owned] = None
        self._wake.set()
        self._on_urgent()

    def send_with_next_acks(self, owned: OwnedRange) -> None:
        """Include a range in the next group of acknowledgements."""
        if not self._acks_due:
            self._wake.set()
        self._acks_due[owned] = None

    async def run(self) -> None:
        """Run until cancelled or until a non-retriable error occurs."""
        self._receive_queue.on_bytes_freed.append(self._check_window)
        try:
            await run_with_retries(self._session, backoff=self._backoff, label=f"consumer {self._consumer}")
        finally:
            self._receive_queue.on_bytes_freed.remove(self._check_window)

    def _check_window(self) -> None:
        """Let the node send more bytes if the application has freed enough of the receive buffer."""
        if self._window.update(self._receive_queue.buffered_bytes):
            self._window_due = True
            self._wake.set()

    def _local_ranges(self) -> list[OwnedRange]:
        return [owned for owned in self._receive_queue.owned.values() if self._is_local(owned)]

    def _is_local(self, owned: OwnedRange) -> bool:
        return owned.assigned.url.rstrip("/") == self._url

    def _accepts_deliveries(self, owned: OwnedRange) -> bool:
        """Return whether to accept this socket's deliveries for the range.

        When a segment moves to another node, the old attachment keeps delivering until it is detached.
        Accepting both streams could skip messages that were dropped from only one of them.
        """
        return self._is_attached_here(owned) and owned.is_attached and self._is_local(owned)

    async def _open(self, window_bytes: int, address: ServiceAddress) -> Connection:
        """Connect, if possible over the socket that was opened while the consumer registered."""
        member = self._membership
        hello = member.hello(window_bytes=window_bytes)
        return await self._spare.connect(
            address, "consume", member.topic, member.subscription, hello=hello, history=member.history
        )

    async def _session(self) -> None:
        """Serve one connection. When it ends, the local ranges are detached, and attach again on the next."""
        self._window = ReceiveWindow(
            self._prefetch, self._receive_queue.buffered_bytes, self._count_sockets, start_small=True
        )
        open_at = partial(self._open, self._window.limit_bytes)
        connection = await self._route.connect(open_at)
        self._backoff.reset()
        self.wake()

        try:
            await race(self._send(connection), self._receive(connection), self._route.end_detour(open_at))
        finally:
            self._attachments.clear()
            self._detaching.clear()
            for owned in self._local_ranges():
                owned.on_connection_lost()
                self._receive_queue.review(owned)
            self._on_change()
            await connection.close()

    async def _send(self, connection: Connection) -> None:
        welcome = connection.welcome
        group_size = min(MAX_GROUPED_FRAMES, welcome.max_frame_bytes // MAX_REQUEST_BYTES)

        while True:
            await self._wake.wait()
            self._wake.clear()

            # Decide on all requests before the first send, during which the assignment can change.
            requests = list(self._take_requests(self._prefetch.within(welcome.permits)))
            for group in _group(requests, group_size):
                # A single request needs no envelope.
                await connection.send(group[0] if len(group) == 1 else Requests(frames=group))

    def _take_requests(self, prefetch: int) -> Iterator[Request]:
        """Yield the requests of the ranges that have asked, or of all ranges after a `wake`.

        `prefetch` is the number of messages to buffer per segment. Yielding a request counts as sending it.
        """
        due_ranges = self._due | self._take_due_acks()
        self._due = {}

        if self._all_due:
            self._all_due = False
            self._check_window()
            due_ranges = dict.fromkeys(self._local_ranges())
            for owned in self._attachments.values():
                if self._is_stale_attachment(owned):
                    self._detaching.add(owned.key)
                    yield Detach(segment_id=owned.segment_id, hashes=owned.key.hashes)

        if self._window_due:
            self._window_due = False
            yield Window(limit_bytes=self._window.limit_bytes)

        for owned in filter(self._serves, due_ranges):
            range_prefetch = self._receive_queue.share_prefetch(owned, prefetch)
            yield from self._take_range_requests(owned, range_prefetch)

    def _take_due_acks(self) -> dict[OwnedRange, None]:
        """Return the ranges with acknowledgements if the interval has passed. Otherwise, set a timer."""
        if not self._acks_due:
            return {}

        # After a pause, send at once: a blocking handler would delay a timer by a whole message.
        wait_seconds = self._next_ack_at - monotonic()
        if wait_seconds > 0:
            if self._ack_timer is None:
                self._ack_timer = asyncio.get_running_loop().call_later(wait_seconds, self._on_ack_timer)
            return {}

        self._next_ack_at = monotonic() + ACK_INTERVAL_SECONDS
        due, self._acks_due = self._acks_due, {}
        return due

    def _on_ack_timer(self) -> None:
        self._ack_timer = None
        self._next_ack_at = 0.0
        self._wake.set()

    def _is_stale_attachment(self, owned: OwnedRange) -> bool:
        """Return whether this socket must detach a range that no longer reads from it.

        The range is gone, or it has moved to another node, even if it has moved back since. A node keeps its
        reader even for a finished range until it is detached, so a replay of many segments would otherwise
        collect thousands of readers.
        """
        if not self._is_attached_here(owned):
            return False
        return not (self._receive_queue.has(owned) and self._accepts_deliveries(owned))

    def _is_attached_here(self, owned: OwnedRange) -> bool:
        return self._attachments.get(owned.key) is owned and owned.key not in self._detaching

    def _serves(self, owned: OwnedRange) -> bool:
        return self._receive_queue.has(owned) and self._is_local(owned) and not owned.suspended

    def _take_range_requests(self, owned: OwnedRange, prefetch: int) -> Iterator[Request]:
        """Yield a range's acknowledgements, and then the request that its `RangeState` calls for.

        A range that has moved away and back is detached, but this socket may still have its old attachment.
        The range attaches again only after the node has ended the old attachment.
        """
        owned.sender = self
        yield from self._receive_queue.take_acks(owned)

        segment_id, hashes = owned.key
        if owned.state is RangeState.IGNORING:
            owned.begin_detachment()
            yield Detach(segment_id=segment_id, hashes=hashes)
            return
        if not owned.wants_messages:
            return

        has_attachment = owned.is_attached or self._attachments.get(owned.key) is owned
        if not has_attachment:
            yield from self._attach(owned, prefetch)
        elif owned.state is RangeState.READING:
            permits = owned.take_permits(prefetch)
            if permits:
                yield Flow(segment_id=segment_id, permits=permits, hashes=hashes)

    def _attach(self, owned: OwnedRange, prefetch: int) -> Iterator[Request]:
        """Yield the request that starts the delivery of a range where it last stopped."""
        owned.begin_attachment()
        self._attachments[owned.key] = owned
        self._detaching.discard(owned.key)  # An unanswered detach belongs to an earlier generation.

        permits = owned.initial_permits(prefetch)
        segment_id, hashes = owned.key

        # A new timeline means that the database was restarted, failed over or restored. That may have lost
        # acknowledgements that were already confirmed, although it kept their messages.
        if self._membership.history.timeline_changed and owned.acknowledges:
            owned.ledger.resend_all()
            yield from self._receive_queue.take_acks(owned)

        yield Attach(
            segment_id=segment_id,
            generation=owned.generation,
            permits=permits,
            hashes=hashes,
            position=owned.fetched,
        )

    async def _receive(self, connection: Connection) -> None:
        while True:
            match frame := await connection.receive():
                case Deliveries():
                    for delivery in frame.batches:
                        self._on_delivery(delivery)
                    self._check_window()
                case Confirmations():
                    for acked in frame.frames:
                        self._on_range_update(acked)
                case ErrorFrame():
                    self._on_error(frame)
                case Acked() | Detached() | Skipped() | EndOfSegment():
                    self._on_range_update(frame)
            self._on_change()

    def _on_delivery(self, delivery: Delivery) -> None:
        self._window.on_delivery(delivery.batch)
        owned = self._receive_queue.owned.get(KeyRange(delivery.segment_id, delivery.hashes))
        if owned is not None and self._accepts_deliveries(owned):
            self._receive_queue.deliver(delivery)

    def _on_range_update(self, frame: Acked | Detached | Skipped | EndOfSegment) -> None:
        """Apply a node's report about a range.

        A confirmation is true whichever node sends it. The other frames describe one attachment, and count
        only if the range still reads from it.
        """
        key_range = KeyRange(frame.segment_id, frame.hashes)
        owned = self._receive_queue.owned.get(key_range)
        # Ask this first, because a `detached` frame ends the attachment below.
        reads_from_here = owned is not None and self._accepts_deliveries(owned)

        if isinstance(frame, Detached):
            self._end_attachment(key_range, frame.generation)
            if owned is not None:
                # The range may have waited for this frame to attach again.
                self.send_now(owned)

        if owned is None or frame.generation != owned.generation:
            return  # A newer assignment overtook this frame.
        match frame:
            case Acked():
                owned.on_acked(frame)
            case Detached() if reads_from_here:
                owned.end_attachment()
            case Skipped() if reads_from_here:
                owned.skip_to(frame.position, aborted=frame.aborted)
            case EndOfSegment() if reads_from_here:
                owned.end_at(frame.end_offset)
        self._receive_queue.review(owned)

    def _end_attachment(self, key_range: KeyRange, generation: int) -> None:
        """Forget an attachment that the node has ended, unless it belongs to another generation."""
        attached = self._attachments.get(key_range)
        if attached is not None and attached.generation == generation:
            del self._attachments[key_range]
            self._detaching.discard(key_range)

    def _on_error(self, frame: ErrorFrame) -> None:
        """Handle an error from the node. An error about one range normally pauses that range for a second.

        Two errors concern the whole consumer, and are raised: a stored batch is lost, or another consumer has
        taken over this consumer's name.
        """
        error = error_from_frame(frame)
        if isinstance(error, StoredBatchLost):
            raise error
        if isinstance(error, SessionSuperseded):
            self._receive_queue.discard_all()
            raise error

        key_range = None if frame.segment_id is None else KeyRange(frame.segment_id, frame.hashes)
        owned = None if key_range is None else self._receive_queue.owned.get(key_range)

        if owned is None or frame.generation not in (None, owned.generation):
            # Errors about an earlier generation are normal during a handover.
            level = logging.INFO if key_range is None else logging.DEBUG
            logger.log(level, "consumer %s: %s", self._consumer, error)
        elif isinstance(error, GenerationSuperseded) and error.generation >= owned.generation:
            # The range has a new owner. Stop delivering now, before the assignment arrives.
            self._receive_queue.discard(owned)
        elif self._is_local(owned):  # Ignore errors from the segment's previous node.
            level = logging.INFO if isinstance(error, SegmentNotOwned) else logging.WARNING
            logger.log(level, "consumer %s, segment %s: %s", self._consumer, owned.segment_id, error)
            owned.suspend()
            asyncio.get_running_loop().call_later(RETRY_SECONDS, self._resume, owned)

    def _resume(self, owned: OwnedRange) -> None:
        owned.suspended = False
        self.wake()


def _group(requests: list[Request], size: int) -> Iterator[list[Request]]:
    """Divide requests into groups that each fit one frame.

    A group has at most `size` requests. Each run of offsets in an `Ack` counts as a further request.
    """
    group: list[Request] = []
    group_weight = 0

    for request in requests:
        weight = 1 + len(request.ranges) if isinstance(request, Ack) else 1
        if group and group_weight + weight > size:
            yield group
            group = []
            group_weight = 0
        group.append(request)
        group_weight += weight

    if group:
        yield group
