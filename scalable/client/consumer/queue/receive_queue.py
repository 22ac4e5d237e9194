"""A queue consumer's prefetched messages, claims and unconfirmed acknowledgements. Performs no I/O.

* A *claim* is the consumer's exclusive right to a delivered message. It lasts one *lease*, unless a *renewal*
  starts the lease again. To *release* or *return* a message is to give its claim up.
* A message is *buffered* until the application receives it, and then *running* until its outcome. A *dead*
  message has exceeded `max_deliveries`, and waits to be published as a dead letter.
* A *permit* lets the server deliver one more message of a segment. It is *owed* once that message has left
  the buffer.
* A cursor's *incarnation* changes with each seek, which invalidates all earlier deliveries.
* A *suspect* is a message that may have crashed a consumer (isolation.py).
* A segment is *retained* until it is *pruned* from the topic. It is *drained* if it is sealed and fully
  acknowledged. A *fetcher* runs one socket, and *attaches* the other segments to get their messages.

Example: an acknowledgement timeout of 30 seconds gives a lease of 40. Buffered messages are renewed every 10
seconds, and discarded after 20 without a renewal. See docs/design/queues.md.
"""

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, count, starmap

from scalable.client.consumer.base import (
    Membership,
    group_ranges,
    locate_batch_errors,
    message_bytes,
)
from scalable.client.consumer.demand import Demand
from scalable.client.consumer.queue.isolation import SuspectIsolation
from scalable.client.consumer.queue.moves import OldSocket
from scalable.client.consumer.queue.segment import (
    UNSEEN,
    Claimed,
    QueueMessage,
    QueueSegment,
    Range,
    Release,
    Renewal,
)
from scalable.client.producer.batches import MessageId
from scalable.wire.frames import (
    MAX_ATTACHED,
    NegativeAck,
    QueueAck,
    QueueDelivery,
    QueueRequest,
    Renew,
)
from scalable.wire.frames.queue import DeliveredRange
from scalable.wire.records.batch import BatchHeader, decode_columns, decode_header

SEGMENTS_PER_SOCKET = MAX_ATTACHED // 2
"""Half the server's limit, because the server may still count segments that the client has dropped."""
MAX_AGE_FRACTION = 1 / 2
"""A prefetched message is discarded once this fraction of its lease has passed without renewal."""
PROCESSING_FRACTION = 3 / 4
"""The acknowledgement timeout as a fraction of the lease. The rest is the interval between renewals."""
REPORT_FRACTION = 7 / 8
"""An unfinished attempt is reported after this fraction of its lease, while the claim is still valid."""
FRESH_FRACTION = 1 / 8
"""The claim of a running message needs no renewal in this first fraction of its lease."""

_Record = tuple[str | None, bytes | None, int, Mapping[str, str]]
"""A decoded message's key, value, event time and properties."""


class QueueReceiveQueue:
    """Buffers messages from all segments until the application receives them.

    A claim lasts `lease_seconds`. A message is discarded if half of that passes without a confirmed
    renewal, because another consumer may soon claim it. Messages that exceed `max_deliveries` go to
    `dead_messages` instead of the application.
    """

    def __init__(
        self,
        membership: Membership,
        *,
        max_deliveries: int | None = None,
        on_buffer_change: Callable[[QueueSegment], None] = lambda _: None,
    ) -> None:
        self._on_buffer_change = on_buffer_change
        self._membership = membership
        self._max_deliveries = max_deliveries

        self._rotation: OrderedDict[QueueSegment, None] = OrderedDict()
        """The segments that may have prefetched messages, next first."""
        self._request_ids = count(1)
        self.lease_seconds = 0.0
        """How long a claim lasts. The fetcher sets this when it connects."""

        self.isolation = SuspectIsolation()
        self.demand: Demand | None = None
        """Set by a worker. It has its own time limit, so its messages stay claimed until it reports them."""

        self._retained: set[int] = set()
        """The ids of the topic's segments that are not pruned."""
        self._drained: set[int] | None = None
        """The drained segments. A socket reports it if one reopens. None until the first welcome."""
        self.segments: dict[int, QueueSegment] = {}
        """The retained segments that are not drained."""
        self._busy: dict[QueueSegment, None] = {}
        """The segments that the fetchers visit. Thousands of others can be idle, and only await messages."""
        self._segments_by_socket: list[dict[int, QueueSegment]] = [{}]
        self._capacities: dict[int, int] = {}
        """How many segments each socket may attach, by the socket's index."""

    @property
    def ack_timeout_seconds(self) -> float:
        return self.lease_seconds * PROCESSING_FRACTION

    def set_segments(self, segment_ids: Collection[int]) -> None:
        """Add new segments and drop pruned ones."""
        previously_retained = self._retained
        self._retained = set(segment_ids)

        for segment_id in previously_retained - self._retained:
            self.discard(segment_id)
            if self._drained:
                self._drained.discard(segment_id)

        self._add(self._retained - previously_retained)

    def on_welcome(self, socket: int, drained: set[int], *, max_attached: int = 0) -> None:
        """Redistribute the segments when a socket has connected and learnt the `drained` ones.

        The list replaces the earlier one, because a seek may have reopened segments meanwhile. `max_attached`
        is the node's limit on the segments of one socket, or 0 if the node does not say.
        """
        segments = self._segments_by_socket[socket]
        for segment_id in drained & segments.keys():
            self.discard(segment_id)

        # On a large topic, the node allows more than MAX_ATTACHED. The socket may use all of that extra.
        capacity = SEGMENTS_PER_SOCKET + max(0, max_attached - MAX_ATTACHED)
        self._capacities[socket] = capacity
        # The previous node may have allowed more segments. The excess moves to other sockets. Segments with
        # unconfirmed acknowledgements stay if possible, because moving a segment discards its state.
        by_priority = sorted(segments.values(), key=lambda segment: not segment.has_unconfirmed_acks)
        for segment in by_priority[capacity:]:
            self.discard(segment.segment_id)

        # A segment that another socket serves stays until that socket reports it as drained.
        self._drained = drained - self.segments.keys()
        self._add(self._retained)

    def on_drained(self, segment_id: int) -> None:
        if self._drained is not None and segment_id in self.segments:
            self._drained.add(segment_id)
            self.discard(segment_id)

    def on_reopened(self, segment_id: int) -> None:
        """Serve a drained segment again, because a seek has given it unacknowledged messages."""
        if self._drained:
            self._drained.discard(segment_id)
        self._add({segment_id} & self._retained)

    def _add(self, segment_ids: set[int]) -> None:
        """Assign a socket to each of these segments, unless it is drained or already has one."""
        if self._drained is None:
            # It is not yet known which segments are drained. `on_welcome` adds all the others.
            return

        for segment_id in sorted(segment_ids - self._drained):
            if segment_id not in self.segments:
                socket = self._choose_socket()
                segment = QueueSegment(segment_id, socket)
                self.segments[segment_id] = segment
                self._segments_by_socket[socket][segment_id] = segment
                self.use_segment(segment_id)

    def use_segment(self, segment_id: int) -> QueueSegment | None:
        """Return a segment, unless it is drained or pruned. Mark it busy, so its fetcher sees any change."""
        segment = self.segments.get(segment_id)
        if segment is not None and segment not in self._busy:
            self._busy[segment] = None
            self.isolation.segments.add(segment)
        return segment

    def use_segments(self, socket: int) -> list[QueueSegment]:
        """Return all segments of a socket, and mark them busy."""
        for segment_id in self._segments_by_socket[socket]:
            self.use_segment(segment_id)
        return self.busy_segments(socket)

    def busy_segments(self, socket: int) -> list[QueueSegment]:
        return [segment for segment in self._busy if segment.socket == socket]

    def mark_idle(self, segment: QueueSegment) -> None:
        self._busy.pop(segment, None)
        self.isolation.segments.discard(segment)

    def _choose_socket(self) -> int:
        """Return the index of the first socket with room for a segment. Add a socket if all are full."""
        for socket, segments in enumerate(self._segments_by_socket):
            if len(segments) < self._capacities.get(socket, SEGMENTS_PER_SOCKET):
                return socket

        self._segments_by_socket.append({})
        return len(self._segments_by_socket) - 1

    @property
    def sockets(self) -> int:
        """The number of sockets needed to attach every segment."""
        return len(self._segments_by_socket)

    def discard(self, segment_id: int) -> None:
        """Forget a segment, with its messages and its unconfirmed acknowledgements."""
        segment = self.segments.pop(segment_id, None)
        if segment is not None:
            segment.on_connection_lost()
            del self._segments_by_socket[segment.socket][segment_id]
            self._rotation.pop(segment, None)
            self.mark_idle(segment)

    def on_connection_lost(self, socket: int) -> None:
        """Drop the claims of a socket's segments, and have its fetcher attach the segments again."""
        for segment in self.use_segments(socket):
            segment.on_connection_lost()

    # Messages

    def deliver(self, delivery: QueueDelivery, since: float, old: OldSocket | None = None) -> None:
        """Buffer claimed messages, without duplicating those already buffered or acknowledged.

        `since` is the earliest time that the frame can have arrived. The lease is measured from it.
        `old` is the frame's socket, if the consumer has moved away from it (moves.py).
        """
        segment = self.use_segment(delivery.segment_id)
        if segment is None:
            return

        if delivery.incarnation > segment.incarnation:
            self._begin_incarnation(segment, delivery.incarnation)
        elif delivery.incarnation < segment.incarnation and old is not None:
            return  # The current socket has already reported a later seek.

        for delivered in delivery.ranges:
            segment.record_claims(range(delivered.first, delivered.end), old)

        for claims in self._decode(delivery, since):
            # The messages of one range have the same delivery count, so the first one stands for all.
            buffer = segment.dead if self.is_dead(claims[0].message) else segment.buffer
            buffer.extend(self._replace_copies(segment, claims))
        self._rotation[segment] = None

    def _replace_copies(self, segment: QueueSegment, claims: list[Claimed]) -> list[Claimed]:
        """Return those of a range's newly delivered messages that belong in the buffer.

        That is normally all of them. In a redelivery, the new claims replace any earlier ones, and the
        messages that the application has already acknowledged are left out.
        """
        is_new = claims[0].offset >= segment.seen_end
        segment.seen_end = max(segment.seen_end, claims[-1].offset + 1)
        if is_new:
            return claims

        for claimed in claims:
            segment.stop_running(claimed.offset)
            segment.discard(claimed.offset)

        unacknowledged = [claimed for claimed in claims if not segment.is_acknowledged(claimed.message)]
        # Discarded messages must free their permits too, or delivery would stall.
        segment.owed_permits += len(claims) - len(unacknowledged)
        return unacknowledged

    def _begin_incarnation(self, segment: QueueSegment, incarnation: int) -> None:
        """Drop all claims after a seek. The server redelivers from the new position."""
        segment.incarnation = incarnation
        segment.drop_claims()

    def _decode(self, delivery: QueueDelivery, since: float) -> Iterator[list[Claimed]]:
        """Yield the messages of each claimed range."""
        with locate_batch_errors(delivery.segment_id, delivery.base_offset):
            header = decode_header(delivery.batch)
            columns = decode_columns(header, delivery.batch)
        records = list(
            zip(columns.keys, columns.values, columns.event_times_ms, columns.properties, strict=True)
        )

        # The node usually cuts the batch down to the claimed messages. If it cannot, it sends them all.
        is_cut = len(records) == sum(delivered.end - delivered.first for delivered in delivery.ranges)
        # For the offsets 12, 13 and 17 of a batch at 10, a cut batch has the records at the indexes 0, 1 and
        # 2. An uncut batch has them at 2, 3 and 7.
        end_index = 0
        for delivered in delivery.ranges:
            start_index = end_index if is_cut else delivered.first - delivery.base_offset
            end_index = start_index + delivered.end - delivered.first
            yield self._build_claims(delivery, header, delivered, records[start_index:end_index], since)

    def _build_claims(
        self,
        delivery: QueueDelivery,
        header: BatchHeader,
        delivered: DeliveredRange,
        records: Sequence[_Record],
        since: float,
    ) -> list[Claimed]:
        """Build the messages of one claimed range, which all have the same history of deliveries."""
        # An earlier delivery is unreported if its claim ended without an outcome, as in a crash. It may never
        # have reached the application, so it does not count towards `max_deliveries`. But the message may
        # have caused the crash, so it is a suspect.
        reported_deliveries = delivered.deliveries - delivered.unreported
        is_suspect = delivered.unreported > 0 and self._max_deliveries is not None
        deliveries = reported_deliveries if is_suspect else delivered.deliveries
        is_last = deliveries == self._max_deliveries
        # The count includes this delivery, so more than one means that an earlier attempt has failed.
        runs_alone = is_suspect or reported_deliveries > 1

        topic = self._membership.topic
        subscription_id = self._membership.subscription_id or 0
        claims = []
        for offset, (key, value, event_time_ms, properties) in enumerate(records, delivered.first):
            message = QueueMessage(
                topic,
                key,
                value,
                MessageId(delivery.segment_id, offset, offset - delivery.base_offset),
                header.published_at_ms,
                event_time_ms,
                properties,
                header.attributes,
                deliveries,
                delivery.incarnation,
                subscription_id,
            )
            size_bytes = message_bytes(key, value, properties)
            claims.append(Claimed(message, since, size_bytes, is_suspect, is_last, runs_alone))
        return claims

    def peek(self, now: float, limit: int) -> list[QueueMessage]:
        """Return up to `limit` buffered messages for the application's next batch, without removing them.

        Each segment in turn gives all that it has. `take` moves a segment to the back, so none is starved.
        """
        messages: list[QueueMessage] = []
        empty_segments = []
        for segment in self._rotation:
            messages += self._peek_segment(segment, now, limit - len(messages))
            if not segment.buffer:
                empty_segments.append(segment)
            if len(messages) == limit:
                break

        for segment in empty_segments:
            del self._rotation[segment]
        return messages

    def _peek_segment(self, segment: QueueSegment, now: float, limit: int) -> list[QueueMessage]:
        """Return the segment's next messages that may join the batch, and discard the expired ones."""
        oldest_usable = now - self.lease_seconds * MAX_AGE_FRACTION
        timeout_seconds = self.ack_timeout_seconds
        previously_starting = segment.starting

        messages: list[QueueMessage] = []
        expired_offsets = []
        for offset, claimed in segment.buffer.items():
            if claimed.since < oldest_usable:
                expired_offsets.append(offset)
            elif len(messages) < limit and self.isolation.admit(segment, claimed, now, timeout_seconds):
                messages.append(claimed.message)
            else:
                break

        for offset in expired_offsets:
            segment.discard(offset)
        # The fetcher must grant the freed permits, or report the attempt of a suspect that `admit` has found.
        if expired_offsets or segment.starting is not previously_starting:
            self._on_buffer_change(segment)
        return messages

    def take_ordinary(self, now: float) -> QueueMessage | None:
        """Take the next message, as a shortcut for `peek` and `take`.

        Return None unless this is the usual case: the first segment has a message that has not expired or
        failed before, and no suspect is being isolated.
        """
        segment = next(iter(self._rotation), None)
        if segment is None or not segment.buffer or self.isolation.is_active:
            return None

        claimed = next(iter(segment.buffer.values()))
        if claimed.alone or now - claimed.since > self.lease_seconds * MAX_AGE_FRACTION:
            return None

        self.take((claimed.message,), now)
        return claimed.message

    def take(self, messages: Sequence[QueueMessage], now: float) -> list[Claimed]:
        """Remove peeked messages from the buffer, and return the claims that are now `running`.

        Running messages are tracked only to count their attempts or to renew them for a worker. Without
        `max_deliveries` or a worker, the result is therefore empty.
        """
        tracks_running = self._max_deliveries is not None or self.demand is not None
        started: list[Claimed] = []
        segments = {}

        for message in messages:
            message_id = message.message_id
            segment = self.segments[message_id.segment_id]
            segments[message_id.segment_id] = segment

            claimed = segment.buffer.remove(message_id.offset)
            segment.owed_permits += 1
            if claimed is not None and tracks_running:
                claimed.started_at = now
                segment.running[message_id.offset] = claimed
                started.append(claimed)
            elif claimed is not None:
                segment.received_at[message_id.offset] = now

        for segment in segments.values():
            self._rotation.move_to_end(segment)
            self._on_buffer_change(segment)
        return started

    def dead_messages(self) -> list[Claimed]:
        """Return the messages to publish as dead letters. They remain until acknowledged."""
        dead = (claimed for segment in self._busy for claimed in segment.dead.values())
        return [claimed for claimed in dead if not claimed.in_doubt]

    @property
    def has_dead_in_doubt(self) -> bool:
        return any(claimed.in_doubt for segment in self._busy for claimed in segment.dead.values())

    def is_dead(self, message: QueueMessage) -> bool:
        return self._max_deliveries is not None and message.deliveries > self._max_deliveries

    # Acknowledgements

    def find_segment(self, message: QueueMessage) -> QueueSegment | None:
        """Return the message's segment, or None if it is drained, pruned or of another subscription.

        Message ids repeat across topics, so accepting a foreign message would acknowledge an unread one.
        """
        membership = self._membership
        same_topic = membership.topic is message.topic or membership.topic == message.topic
        if not same_topic or membership.subscription_id != message.subscription_id:
            return None
        return self.use_segment(message.message_id.segment_id)

    def acknowledge(self, message: QueueMessage) -> None:
        """Queue an acknowledgement, unless the segment is gone or its cursor was reset."""
        segment = self.find_segment(message)
        if segment is None or message.incarnation < segment.incarnation:
            return

        offset = message.message_id.offset
        segment.stop_running(offset)
        segment.acknowledged.add((message.incarnation, offset))
        if offset >= segment.seen_end:
            segment.seen_end = offset + 1

        # If the acknowledgement is late, a redelivered copy may already be buffered.
        if offset in segment.buffer or offset in segment.dead:
            segment.discard(offset)

    def return_message(self, message: QueueMessage, *, delay_ms: int, reason: str | None = None) -> None:
        """Queue a negative acknowledgement that requests redelivery after `delay_ms`.

        Nothing is sent if a seek or a later delivery has overtaken this one, or if the message is already
        dead.
        """
        segment = self.find_segment(message)
        offset = message.message_id.offset
        if segment is None or message.incarnation != segment.incarnation or offset in segment.dead:
            return
        # Under a worker, a received message is in `running` for as long as its claim lasts. After that,
        # send nothing: the frame names only the offset, and could end a newer claim on the message.
        if self.demand is not None and not segment.is_running(message):
            return

        claimed = segment.running.get(offset)
        latest_delivery = claimed or segment.buffer.get(offset)
        if latest_delivery and latest_delivery.message.deliveries > message.deliveries:
            return  # This attempt has timed out and was counted. Its failure must not end the next one.

        if claimed is not None:
            claimed.reason = reason
        # If the claim had expired, a redelivered copy may be buffered. The frame releases that copy too.
        if segment.buffer.remove(offset) is not None:
            segment.owed_permits += 1

        # A last attempt that shared its batch waits for the rest of the batch. If other messages fail too,
        # this one may be innocent, and must not become a dead letter.
        if claimed is not None and claimed.may_be_blamed:
            self.isolation.reject(claimed)
        else:
            # A worker sets that delay if a handler outlives it.
            may_run = self.demand is not None and self.demand.unfinished_delay_ms > 0
            segment.fail_attempt(offset, delay_ms=delay_ms, reason=reason, may_run=may_run)

    def return_unhandled(self, message: QueueMessage, *, delay_ms: int) -> None:
        """Release a delivery that a worker has received but not handled, without counting it."""
        segment = self.find_segment(message)
        offset = message.message_id.offset
        if segment is not None and segment.is_running(message):
            del segment.running[offset]
            release = Release(delay_ms, count_delivery=False, may_run=False)
            segment.returned.setdefault(release, set()).add(offset)

    # Deadlines

    def extend_deadline(self, message: QueueMessage, now: float, seconds: float) -> bool:
        """Keep a running message for at least `seconds`. Return False if its claim is known to be lost."""
        segment = self.find_segment(message)
        offset = message.message_id.offset
        if segment is None or message.incarnation != segment.incarnation:
            return False

        if offset not in segment.running:
            # With `max_deliveries`, every running message is tracked, so this attempt has ended.
            if self._max_deliveries is not None:
                return False
            # The message has been delivered again, or is already finished.
            if offset in segment.buffer or segment.is_acknowledged(message):
                return False
            # Start to track the message. The age of its claim is unknown, so make it old enough for
            # `take_extensions` to renew it at once. It has left the buffer, and so has no size.
            since = now - 2 * self.lease_seconds * FRESH_FRACTION
            segment.running[offset] = Claimed(message, since, size_bytes=0, started_at=now)

        claimed = segment.running[offset]
        claimed.extended_until = max(claimed.extended_until, now + seconds)
        segment.has_new_deadline = True
        return True

    def is_extended(self, now: float) -> bool:
        """Return whether the application is using time that it has asked for."""
        return any(
            claimed.extended_until > now for segment in self._busy for claimed in segment.running.values()
        )

    def _deadline(self, claimed: Claimed) -> float:
        """Return when an attempt times out. Under a worker, the worker's time limit applies instead."""
        return max(claimed.started_at + self.ack_timeout_seconds, claimed.extended_until)

    def take_extensions(self, segment: QueueSegment, now: float) -> list[Renew]:
        """Return frames that renew the claims of running messages that need more time.

        A message needs more time if its deadline is later than its claim allows. A worker's messages have no
        deadline here, and are renewed until their outcome. Each message has its own frame, so that the loss
        of one claim does not affect the others.
        """
        segment.has_new_deadline = False
        renewing = {renewal.running for renewal in segment.renewals.values()}

        frames = []
        for offset, claimed in segment.running.items():
            is_fresh = now - claimed.since < self.lease_seconds * FRESH_FRACTION
            # `expire_attempts` gives the message up at this time, unless its claim has been renewed.
            report_at = claimed.since + self.lease_seconds * REPORT_FRACTION
            lasts_until_deadline = self.demand is None and self._deadline(claimed) <= report_at
            if is_fresh or lasts_until_deadline or claimed in renewing:
                continue

            request_id = next(self._request_ids)
            ranges = [(offset, offset + 1)]
            segment.renewals[request_id] = Renewal(now, ranges, running=claimed)
            frames.append(Renew(segment_id=segment.segment_id, ranges=ranges, request_id=request_id))
        return frames

    def expire_attempts(self, now: float) -> bool:
        """Fail the running messages whose deadline has passed, or whose claim is about to expire.

        Each gets a negative acknowledgement, the *report*. Return whether the fetchers have any to send.

        A claim that merely expires is not counted as a failed attempt, because the server cannot know whether
        the application saw the message. The report delays the redelivery until the deadline, so the
        handler can still finish in time.
        """
        if self.demand is not None:
            # A worker enforces its own time limit instead.
            return False

        expired = []
        for segment in self._busy:
            # These messages need no report. Their claims just expire.
            for offset, received_at in list(segment.received_at.items()):
                if now - received_at >= self.lease_seconds:
                    del segment.received_at[offset]

            for claimed in list(segment.running.values()):
                age_seconds = now - claimed.since
                left_seconds = max(0.0, self._deadline(claimed) - now)
                if age_seconds >= self.lease_seconds:  # A report could now apply to a newer claim.
                    del segment.running[claimed.offset]
                elif not left_seconds or age_seconds >= self.lease_seconds * REPORT_FRACTION:
                    expired.append((segment, claimed, round(left_seconds * 1_000)))

        # One slow handler may have delayed the others. If several messages are running, a last attempt that
        # times out therefore makes its message a suspect, and not a dead letter.
        if expired:
            self.isolation.mark_concurrent()
        for segment, claimed, delay_ms in expired:
            segment.fail_attempt(
                claimed.offset, delay_ms=delay_ms, suspect=claimed.may_be_blamed, may_run=True
            )
        return any(segment.returned for segment in self._busy)

    def fail_attempts(self, socket: int) -> None:
        """Release the socket's running messages, because the consumer is closing or has stalled.

        Each counts as a failed attempt. Under a worker it does not, because the worker has already rejected
        the messages that were at fault.
        """
        self.isolation.release_rejected()
        self.isolation.mark_concurrent()

        for segment in self.busy_segments(socket):
            for claimed in list(segment.running.values()):
                if self.demand is None:
                    segment.fail_attempt(claimed.offset, suspect=claimed.may_be_blamed)
                else:
                    release = Release(self.demand.unfinished_delay_ms, count_delivery=False, may_run=True)
                    segment.returned.setdefault(release, set()).add(claimed.offset)

    def return_buffered(self, socket: int) -> None:
        """Release the socket's prefetched messages without counting their delivery."""
        for segment in self.busy_segments(socket):
            returned = segment.returned.setdefault(UNSEEN, set())
            returned |= segment.buffer.keys() | segment.dead.keys()
            segment.buffer.clear()
            segment.dead.clear()

    # Frames

    def take_outcomes(self, segment: QueueSegment) -> list[QueueRequest]:
        """Return frames for the queued acknowledgements and then the negative ones, and mark them as sent."""
        frames: list[QueueRequest] = []
        # A frame names one incarnation, but acknowledgements from before a seek may still be queued.
        for incarnation in sorted({ack_incarnation for ack_incarnation, _ in segment.acknowledged}):
            offsets = [
                offset for ack_incarnation, offset in segment.acknowledged if ack_incarnation == incarnation
            ]
            frames += [
                QueueAck(segment_id=segment.segment_id, incarnation=incarnation, ranges=page)
                for page in group_ranges(offsets)
            ]

        segment.sent |= segment.acknowledged
        segment.acknowledged.clear()

        for release, returned_offsets in segment.returned.items():
            frames += [
                NegativeAck(segment_id=segment.segment_id, ranges=page, **release._asdict())
                for page in segment.group_claims(returned_offsets)
            ]
        segment.returned.clear()
        return frames

    def take_renewals(self, segment: QueueSegment, now: float) -> list[QueueRequest]:
        """Return frames that renew the claims on buffered messages, unless a renewal is in flight."""
        if any(renewal.is_of_buffer for renewal in segment.renewals.values()):
            return []

        pages = segment.group_claims(segment.buffer.keys() | segment.dead.keys())
        renewals = {next(self._request_ids): Renewal(now, page) for page in pages}
        segment.renewals |= renewals

        return [
            Renew(segment_id=segment.segment_id, ranges=renewal.ranges, request_id=request_id)
            for request_id, renewal in renewals.items()
        ]

    def take_attempt(self, segment: QueueSegment, now: float) -> Renew | None:
        """Return the frame that tells the server that the suspect in `segment.starting` is about to run.

        Return None if there is no such suspect, if it has left the buffer, or if it was reported already.
        """
        claimed, segment.starting = segment.starting, None
        if claimed is None or segment.buffer.get(claimed.offset) is not claimed:
            return None
        if claimed.recorded or segment.is_reporting(claimed):
            return None

        request_id = next(self._request_ids)
        ranges = [(claimed.offset, claimed.offset + 1)]
        segment.renewals[request_id] = Renewal(now, ranges, attempt=claimed)
        return Renew(segment_id=segment.segment_id, ranges=ranges, request_id=request_id, attempt=True)

    def take_doubts(self, segment: QueueSegment, now: float) -> list[Renew]:
        """Return frames that ask whether the rejected last attempts still have their claims."""
        asked = {renewal.in_doubt for renewal in segment.renewals.values()}

        frames = []
        for offset, claimed in segment.dead.items():
            if claimed.in_doubt and claimed not in asked:
                request_id = next(self._request_ids)
                ranges = [(offset, offset + 1)]
                segment.renewals[request_id] = Renewal(now, ranges, in_doubt=claimed)
                frames.append(Renew(segment_id=segment.segment_id, ranges=ranges, request_id=request_id))
        return frames

    def on_renewed(self, segment_id: int, request_id: int, *, complete: bool) -> None:
        """Apply the server's answer to a renewal. `complete` says whether all its claims were still valid.

        If so, their leases start again from the time of the request, the earliest at which the server can
        have renewed them. If not, the answer does not say which claim was lost, so all the renewal's buffered
        messages are released.
        """
        segment = self.segments.get(segment_id)
        if segment is None:
            return
        renewal = segment.renewals.pop(request_id, None)
        if renewal is None:
            return

        # A running message cannot be taken from the application, so a lost claim just keeps its old lease.
        if renewal.running is not None:
            if complete:
                renewal.running.since = max(renewal.running.since, renewal.requested_at)
            return

        for offset in chain.from_iterable(starmap(range, renewal.ranges)):
            claimed = segment.buffer.get(offset) or segment.dead.get(offset)
            if claimed is None:
                continue

            if complete:
                claimed.since = max(claimed.since, renewal.requested_at)
                if renewal.attempt is claimed:
                    claimed.recorded = True
                if renewal.in_doubt is claimed:
                    claimed.in_doubt = False
            else:
                segment.return_message(offset)

    def on_acked(self, segment_id: int, incarnation: int, ranges: Iterable[Range]) -> None:
        """Drop the acknowledgements that the server has confirmed."""
        segment = self.segments.get(segment_id)
        if segment is not None:
            segment.sent -= {(incarnation, offset) for first, end in ranges for offset in range(first, end)}

    def on_cursor_reset(self, segment_id: int, rejected: int, current: int) -> None:
        """Drop the acknowledgements that a cursor reset has invalidated.

        The server has `rejected` an acknowledgement of that incarnation, because the cursor now has the
        `current` one.
        """
        segment = self.segments.get(segment_id)
        if segment is None:
            return

        if current > segment.incarnation:
            self._begin_incarnation(segment, current)

        segment.sent -= {
            (ack_incarnation, offset)
            for ack_incarnation, offset in segment.sent
            if ack_incarnation < current or ack_incarnation == rejected
        }

    @property
    def has_unconfirmed_acks(self) -> bool:
        """Whether any acknowledgement is not yet confirmed by the server."""
        return any(segment.has_unconfirmed_acks for segment in self._busy)

    @property
    def buffered_bytes(self) -> int:
        return sum(segment.buffer.size_bytes + segment.dead.size_bytes for segment in self._busy)

    def prefetched(self) -> Iterator[Claimed]:
        """Iterate over the messages that wait for the application."""
        return (claimed for segment in self._busy for claimed in segment.buffer.values())
