"""Send a producer's batches, each to the node that serves its segment, and handle the responses.

A producer always has a session on its *home* node, which is at one of the URLs that it was given. That
session supplies the layout, and takes every segment whose own node is not connected.

* A *connector* is a task that keeps a session open on one of the other nodes.
* *Permits* limit the number and the bytes of a session's batches *in flight*, which await a response.
* A *timeline* is one uninterrupted run of the database. The *history* has the highest offsets and other
  counters that the producer has seen, from which the server can tell that the database was rolled back.
* `ConnectionLost` carries a WebSocket close code: 1000 is a normal closure, and 1006 an abnormal one.

See docs/design/storage.md#producers.
"""

import asyncio
import os
import time
from collections.abc import Callable, Iterable
from time import monotonic

import msgspec

from scalable.client.cancellation import spawn
from scalable.client.connection import Backoff, logger, race
from scalable.client.history import ObservedHistory
from scalable.client.logs import get_refusal_filter
from scalable.client.nodes import ConnectionLost, ServiceAddress
from scalable.client.producer.accumulator import BLOCKED_CODES, HOME, MessageAccumulator, Pacer, SendResult
from scalable.client.producer.batches import TRANSIENT_ERROR_CODES, make_publish
from scalable.client.producer.buffer import SendBuffer
from scalable.client.producer.connections import TARGET_FRAME_BYTES, Channel
from scalable.client.producer.validation import MessageLimits
from scalable.client.watch import RevisionGap, Topology, apply_delta, from_snapshot, with_successors
from scalable.domain.errors import StreamBroken, TooManyRequests, error_from_json
from scalable.wire.frames import (
    Delta,
    OpenProducer,
    ProducerOpened,
    Publish,
    Receipt,
    SegmentFrame,
    SendError,
    Snapshot,
    Welcome,
)
from scalable.wire.records.batch import NO_SEQUENCE, Codec
from scalable.wire.transport import TLS_SETTINGS

DRAIN_SECONDS = 5.0
"""How long a node that no longer serves any segment has to answer its batches. It may have died."""
MAX_PROBE_INTERVAL_SECONDS = 30.0
RESPONSE_CHECK_SECONDS = 1.0
UNANSWERED_CHECKS = 8
"""Another node is given up after this many checks without a response. Its lock timeout is shorter."""


class Sender:
    """Moves batches from the accumulator to the nodes, and results from the nodes to the buffer."""

    _home: Welcome

    def __init__(
        self,
        address: ServiceAddress,
        request: OpenProducer,
        accumulator: MessageAccumulator,
        buffer: SendBuffer,
        *,
        codec: Codec,
        history: ObservedHistory,
        on_ready: Callable[[], None],
    ) -> None:
        self._address = address
        self._request = request
        self._on_ready = on_ready
        self._tls_files = tuple(map(os.environ.get, TLS_SETTINGS.values()))
        self.accumulator = accumulator
        self.buffer = buffer
        self.codec = codec
        self.history = history
        self.label = f"Producer {request.producer} on {request.topic}"
        self.refusal_filter = get_refusal_filter(request.topic)
        accumulator.on_refused = self._on_refused

        self.routes: Topology | None = None
        """The layout by which messages are routed. A send error can put it ahead of `_watched`."""
        self._watched: Topology | None = None
        """The layout that the home session has sent, to which its next delta applies."""
        self.last_sequence = NO_SEQUENCE

        self._sessions: dict[str, NodeSession] = {}
        self._remote_urls: set[str] = set()
        """The nodes that serve an active segment, other than the home node."""
        self._connectors: dict[str, asyncio.Task[None]] = {}
        """The `_stay_connected` task of each such node."""
        self._tasks: set[asyncio.Task[None]] = set()
        """All unfinished connectors, including those that were cancelled."""
        self._backoffs: dict[str, Backoff] = {}
        """The delay before the next attempt to connect, by node URL."""
        self._left_batches_in_flight = False
        """Whether a connection has ever ended with unanswered batches, which a node may still store."""

    async def run(self, is_closing: Callable[[], bool]) -> None:
        """Send until the home session fails, and raise its error. Call it again to reconnect."""
        home = self._sessions[HOME] = NodeSession(self, HOME, self._address)
        try:
            request = msgspec.structs.replace(self._request, observed=self.history.snapshot())
            await home.open(request, self._tls_files)
            await home.wait()
        except Exception:
            for session in self._sessions.values():
                if isinstance(session.error, StreamBroken):  # A retry would hide the name conflict.
                    raise session.error from None
            raise
        finally:
            self._end_sessions()

            # A final close lets the server delete this producer's deduplication state.
            is_final = is_closing() and not self.buffer.used_messages and not self._left_batches_in_flight
            await home.close(final=is_final)
            if self._tasks:
                await asyncio.wait(self._tasks)

    def _end_sessions(self) -> None:
        """Stop sending on all nodes, and queue the batches that were in flight for a retry."""
        for session in self._sessions.values():
            session.fail(ConnectionLost(1000, "the producer is reconnecting"))
        for task in self._connectors.values():
            task.cancel()
        self._sessions = {}
        self._connectors = {}
        self._watched = None

        # A stalled node may still store such a batch. The server must then recognize it as a duplicate.
        if self.accumulator.in_flight_count > 0:
            self._left_batches_in_flight = True
        self.accumulator.on_connection_lost()

    def wake(self) -> None:
        for session in self._sessions.values():
            session.wake()

    def flush(self) -> None:
        """Send everything that the accumulator has without waiting for larger batches."""
        self.accumulator.flush(monotonic())
        for session in self._sessions.values():
            session.pacer.on_flush()
        self.wake()

    # Frames

    def on_opened(self, node: str, welcome: Welcome, opened: ProducerOpened) -> None:
        if node == HOME:
            self._on_home_opened(welcome, opened)
        else:
            self._require_same_as_home(welcome)

    def _require_same_as_home(self, welcome: Welcome) -> None:
        """Raise ConnectionLost unless another node can take the batches that the home node takes."""
        if welcome.timeline != self.history.timeline:
            raise ConnectionLost(1006, "the database was restarted")
        if (
            welcome.max_frame_bytes < self._home.max_frame_bytes
            or welcome.max_message_bytes < self._home.max_message_bytes
        ):
            raise ConnectionLost(1000, "the node has lower size limits")

    def _on_home_opened(self, welcome: Welcome, opened: ProducerOpened) -> None:
        """Take over the home node's limits, and check the sequence ids stored under the producer's name."""
        self._home = welcome
        # The node has checked the history before it opened the session, so the history counts as verified.
        self.history.adopt(welcome.timeline, self.history.snapshot())
        self.history.record(opened)
        self.buffer.limits = MessageLimits(welcome.max_message_bytes, welcome.max_frame_bytes)
        self.accumulator.limit_batch_size(welcome.max_message_bytes)

        is_first_session = self._request.incarnation is None
        if is_first_session:
            # Later sessions name the topic's incarnation, so that they cannot open a recreated topic.
            self._request = msgspec.structs.replace(self._request, incarnation=opened.incarnation)
            self.last_sequence = opened.last_sequence
            self.accumulator.resume_after(opened.last_sequence)

        self.accumulator.name_guard.on_opened(opened.last_sequence, has_namesake=opened.has_namesake)
        self.accumulator.check_name_conflict(opened.last_sequence)

    def on_layout(self, frame: Snapshot | Delta) -> None:
        """Route by a complete layout, or by a change to the last one. A missed change forces a reconnect."""
        self.history.record(frame)
        if isinstance(frame, Snapshot):
            self._watched = from_snapshot(frame)
            self._reroute(self._watched)
            self._on_ready()
        elif self._watched is not None:
            try:
                self._watched = apply_delta(self._watched, frame)
            except RevisionGap as gap:
                raise ConnectionLost(1000, str(gap)) from gap
            self._reroute(self._watched)

    def on_send_error(self, frame: SendError) -> None:
        """Have a rejected batch retried or failed, and report the final results to the application."""
        self.history.record(frame)

        body = {"code": frame.code, "reason": frame.reason, "fields": frame.fields, "hint": frame.hint}
        # Collect first, so that the accumulator has every message that must fail with the rejected batch.
        self.buffer.collect()
        outcomes = self.accumulator.on_send_error(
            frame.segment_id, frame.request_id, frame.code, body, monotonic()
        )

        failures = [outcome for outcome in outcomes if isinstance(outcome.result, Exception)]
        if failures and self.refusal_filter.admit(frame.code):
            logger.warning("%s could not store %d messages: %s", self.label, len(failures), frame.reason)
        if outcomes and frame.code in BLOCKED_CODES:
            self.buffer.reject(error_from_json(body), outcomes)

        # Route to the successors that the error names, without waiting for the watch.
        if frame.fields.get("successors") and self.routes and self.routes.is_active(frame.segment_id):
            successors = msgspec.convert(frame.fields["successors"], list[SegmentFrame])
            epoch = msgspec.convert(frame.fields["epoch"], int)
            if newer_layout := with_successors(self.routes, epoch, successors):
                self._reroute(newer_layout)

        self.buffer.complete(outcomes)

    def _on_refused(self, error: Exception, outcomes: list[SendResult]) -> None:
        self.buffer.reject(error, outcomes)
        self.buffer.complete(outcomes)

    # Routing

    def _reroute(self, topology: Topology) -> None:
        """Route by a layout, unless a send error has supplied a newer one, and connect to its nodes."""
        if self.routes is None or topology.epoch >= self.routes.epoch:
            self.routes = topology
            self.accumulator.set_topology(topology)

        home_urls = {self._home.node, self._address.url}
        node_urls = {segment.nodeUrl for segment in self.routes.active if segment.nodeUrl}
        self._remote_urls = node_urls - home_urls
        self._backoffs = {url: backoff for url, backoff in self._backoffs.items() if url in self._remote_urls}

        for url in self._remote_urls - self._connectors.keys():
            task = spawn(self._stay_connected(url, self._sessions[HOME].token))
            self._connectors[url] = task
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        # A node that has lost its segments gets time to answer the batches that it still has.
        for url in self._connectors.keys() - self._remote_urls:
            asyncio.get_running_loop().call_later(DRAIN_SECONDS, self._disconnect_if_unused, url)

        self._assign_segments()

    def _disconnect_if_unused(self, url: str) -> None:
        if url not in self._remote_urls and url in self._connectors:
            self._connectors.pop(url).cancel()

    def _assign_segments(self) -> None:
        """Tell the accumulator which segments have a session on their own node."""
        active_segments = self.routes.active if self.routes else ()
        self.accumulator.nodes = {
            segment.segmentId: segment.nodeUrl
            for segment in active_segments
            if segment.nodeUrl and segment.nodeUrl in self._sessions
        }
        self.wake()

    async def _stay_connected(self, url: str, token: str) -> None:
        """Keep a session on another node. The home node takes its segments whenever there is none.

        It uses the home session's token, because the server deduplicates within a role.
        """
        try:
            address = ServiceAddress([url], token, tls=self._address.advertised(url).tls)
        except (ValueError, OSError) as error:
            logger.info("%s does not use the node at %s: %s", self.label, url, error)
            return

        backoff = self._backoffs.setdefault(
            url, Backoff(first_seconds=1.0, limit_seconds=MAX_PROBE_INTERVAL_SECONDS)
        )

        while True:
            if backoff.last_error is not None:
                await asyncio.sleep(backoff.next_seconds())

            session = NodeSession(self, url, address)
            try:
                # Only the primary session, which is the home session, receives the layout.
                await session.open(msgspec.structs.replace(self._request, primary=False), self._tls_files)
                self._sessions[url] = session
                backoff.last_error = None
                self._assign_segments()
                await race(session.wait(), session.require_responses())
            except Exception as error:  # If the error is not specific to this node, the home node reports it.
                logger.info("%s cannot use %s and sends to %s: %r", self.label, url, self._address.url, error)
                if session.has_stored:
                    backoff.reset()
                backoff.last_error = error
            finally:
                self._drop(session)
                await session.close()

    def _drop(self, session: NodeSession) -> None:
        """Return the segments of an ended session to the home node."""
        if self._sessions.get(session.node) is not session:
            return

        if self.accumulator.has_in_flight(session.node):
            # These batches may be stored. Only a new session shows whether it is still safe to retry them.
            self._sessions[HOME].fail(ConnectionLost(1006, f"no response from {session.node}"))
        else:
            del self._sessions[session.node]
            self._assign_segments()


class NodeSession(Channel):
    """A producer's session on one node, with its own permits and pace."""

    def __init__(self, sender: Sender, node: str, address: ServiceAddress) -> None:
        super().__init__(address)
        self._sender = sender
        self.node = node
        self.pacer = Pacer()
        self.has_stored = False
        """Whether the node has confirmed a batch in this session."""
        self._unanswered_checks = 0

        self._permits = self._free_bytes = 0
        """The most batches that may be in flight, and how many more bytes may be."""
        self._in_flight_bytes: dict[int, int] = {}
        """The size of each batch without a response, by request id."""
        self._has_more = False
        """Whether `take_batches` stopped at a full frame. The next call then continues without pacing."""
        self._timer: asyncio.TimerHandle | None = None

    def on_opened(self, welcome: Welcome, opened: ProducerOpened) -> None:
        self._permits = opened.permits
        self._free_bytes = opened.permit_bytes
        self._sender.on_opened(self.node, welcome, opened)

    async def require_responses(self) -> None:
        """Raise ConnectionLost once the node leaves batches unanswered, even if it still answers pings.

        Counting checks instead of seconds does not blame the node for a blocked event loop.
        """
        while self._unanswered_checks < UNANSWERED_CHECKS:
            if self._in_flight_bytes:
                is_uploading = self._send_monitor.has_advanced()
                self._unanswered_checks = 0 if is_uploading else self._unanswered_checks + 1
            await asyncio.sleep(RESPONSE_CHECK_SECONDS)
        raise ConnectionLost(1006, "the node does not respond")

    def take_batches(self) -> list[Publish]:
        """Encode and return this node's ready batches, as far as the permits and the frame size allow.

        Return none while the pacer waits for larger batches. A timer, a response or a new message wakes the
        session for the next call.
        """
        sender = self._sender
        accumulator = sender.accumulator
        is_continued = self._has_more
        self._has_more = False
        if sender.routes is None or not self._has_permit() or not accumulator.has_unsent:
            return []

        now = monotonic()
        if not is_continued:
            wait_until = self.pacer.hold_until(
                now, submitted_messages=sender.buffer.added_messages, segments=len(sender.routes.active)
            )
            if wait_until is not None:
                self._wake_at(wait_until)
                return []

        batches = []
        size_bytes = 0
        now_ms = time.time_ns() // 1_000_000
        for batch in accumulator.take(now, self.node):
            segment = sender.routes.segments[batch.segment_id]
            publish = make_publish(batch, segment, sender.codec, now_ms, self.producer_id)
            batches.append(publish)
            self._in_flight_bytes[batch.request_id] = len(publish.batch)
            self._free_bytes -= len(publish.batch)
            size_bytes += len(publish.batch)

            if not self._has_permit():
                break
            if size_bytes >= TARGET_FRAME_BYTES:  # Continue after the other producers.
                self._has_more = True
                self.wake()
                break
        else:  # Every ready batch was taken.
            self._wake_at(accumulator.next_due(self.node))

        if batches:
            self.pacer.on_sent(monotonic())
        return batches

    def _has_permit(self) -> bool:
        return len(self._in_flight_bytes) < self._permits and self._free_bytes > 0

    def _wake_at(self, due_at: float | None) -> None:
        """Replace the timer that wakes this session. None only cancels the timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

        if due_at is not None:
            self._timer = asyncio.get_running_loop().call_later(due_at - monotonic(), self.wake)

    def on_receipts(self, receipts: Iterable[Receipt]) -> None:
        """Take back the permits of stored batches, and give the application their message ids."""
        sender = self._sender
        self.has_stored = True
        sender.refusal_filter.successes += 1

        for receipt in receipts:
            self._free_bytes += self._in_flight_bytes.pop(receipt.request_id, 0)
            sender.history.record_receipt(receipt)
            outcomes = sender.accumulator.on_receipt(
                receipt.segment_id, receipt.request_id, receipt.base_offset, duplicate=receipt.duplicate
            )
            sender.buffer.complete(outcomes)

        self._after_response()

    def on_send_error(self, frame: SendError) -> None:
        self._free_bytes += self._in_flight_bytes.pop(frame.request_id, 0)
        self._sender.on_send_error(frame)
        self._after_response()
        if self.node != HOME and frame.code in TRANSIENT_ERROR_CODES - {TooManyRequests.code}:
            raise ConnectionLost(1006, frame.reason)  # The fault may be this node's alone.

    def on_layout(self, frame: Snapshot | Delta) -> None:
        self._sender.on_layout(frame)

    def _after_response(self) -> None:
        self._unanswered_checks = 0
        self.pacer.on_response(monotonic())
        if self._sender.accumulator.has_unsent:
            self._sender.wake()  # The response may have freed a segment that moves to another node.

    def fail(self, error: Exception) -> None:
        super().fail(error)
        self._wake_at(None)
