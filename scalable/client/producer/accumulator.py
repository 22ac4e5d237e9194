"""Batch a producer's pending messages and decide which batch to send next. Performs no I/O.

Four rules preserve the order of each key:

1. A sequence id is assigned when a message is first batched and never changes.
2. A segment's batches are sent in sequence order. An error pauses it until nothing is in flight.
3. A sealed segment's messages are rerouted only when none of its batches is in flight.
4. Its successors send nothing until then.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import count
from typing import Any

from scalable.client.producer.batches import (
    TRANSIENT_ERROR_CODES,
    Batch,
    BatchLimits,
    Entry,
    EntryQueue,
    MessageId,
    is_duplicate,
    make_batches,
)
from scalable.client.watch.topology import Topology
from scalable.domain.errors import StreamBroken, error_from_json
from scalable.wire.frames import SegmentFrame
from scalable.wire.records.deduplication import SequenceRange

MIN_RETRY_SECONDS = 0.05
MAX_RETRY_SECONDS = 2.0
RESUME_GAP = 1 << 24
"""Sequence ids skipped when a producer name is reused. Exceeds what its last user can have in flight."""

NO_SPACE_CODES = frozenset({"quota_exceeded", "disk_full"})
_STALE_LAYOUT_CODES = frozenset({"segment_terminated", "segment_not_active", "segment_not_found"})
_RESEND_CODES = frozenset({"stream_broken", "batch_partly_duplicate"})


@dataclass(frozen=True, slots=True)
class SendResult:
    """The final result of sending an entry: its message id or an error."""

    entry: Entry
    result: MessageId | Exception


class SegmentStream:
    """The unsent entries, in-flight batches and pending retries of one segment."""

    def __init__(self, segment_id: int, start: int, end: int) -> None:
        self.segment_id, self.start, self.end = segment_id, start, end
        self.keyed, self.keyless = EntryQueue(), EntryQueue()
        self.retries: list[Batch] = []
        self.in_flight: dict[int, Batch] = {}
        self.broken = False
        self.restart = False
        self.terminated = False
        self.paused_until = 0.0
        self._failures = 0

    @property
    def empty(self) -> bool:
        return not (self.retries or self.in_flight or self.keyed or self.keyless)

    @property
    def retry_entries(self) -> Iterator[Entry]:
        return (entry for batch in self.retries for entry in batch.entries)

    def overlaps(self, other: SegmentStream) -> bool:
        """Return whether the two segments' hash ranges overlap."""
        return self.start <= other.end and other.start <= self.end

    def queue(self, *, keyless: bool) -> EntryQueue:
        return self.keyless if keyless else self.keyed

    def requeue(self, batches: list[Batch]) -> None:
        """Queue batches for retry, in sequence order."""
        pending = [batch for batch in (*self.retries, *batches) if batch.entries]
        self.retries = sorted(pending, key=lambda batch: batch.first_sequence)

    def abandon(self) -> list[Entry]:
        """Remove and return all entries. In-flight batches stay, empty, until their permits return."""
        entries = _all_entries(self)
        self.retries = []
        for batch in self.in_flight.values():
            batch.entries = []
        return entries

    def back_off(self, now: float) -> None:
        """Pause sending for an interval that doubles with each failure."""
        self.paused_until = now + min(MAX_RETRY_SECONDS, MIN_RETRY_SECONDS * 2 ** min(self._failures, 16))
        self._failures += 1

    def reset_backoff(self) -> None:
        self._failures = 0

    def ready_queue(self, now: float, flush_before: float, limits: BatchLimits) -> EntryQueue | None:
        """Return the oldest queue that is full, being flushed or past its linger time."""
        queues = [queue for queue in (self.keyed, self.keyless) if queue]
        due = [
            queue
            for queue in queues
            if queue.is_full(limits)
            or queue.oldest_at <= flush_before
            or now >= queue.oldest_at + limits.linger_seconds
        ]
        return min(due, key=lambda queue: queue.oldest_at, default=None)


class MessageAccumulator:
    """Holds a producer's pending entries, grouped by destination segment.

    All `now` arguments are in seconds on a monotonic clock.
    """

    def __init__(self, limits: BatchLimits, *, producer: str = "") -> None:
        self._limits = limits
        self._producer = producer
        self._streams: dict[int, SegmentStream] = {}
        self._sealed: list[SegmentStream] = []
        self._topology: Topology | None = None
        self._next_sequence = 0
        self._request_ids = count(1)
        self._keyless_turn = 0
        self._flush_before = float("-inf")
        self.in_flight_count = 0

    def limit_batch_size(self, max_bytes: int) -> None:
        """Cap the configured batch size at the server's limit."""
        self._limits = replace(self._limits, max_bytes=min(self._limits.max_bytes, max_bytes))

    def resume_after(self, last_sequence: int) -> None:
        """Start above any sequence id that a previous producer with this name can have sent."""
        if last_sequence >= 0:
            self._next_sequence = last_sequence + RESUME_GAP

    def check_name_conflict(self, last_sequence: int) -> None:
        """Raise StreamBroken if another producer's sequence ids make a retry unsafe.

        If the server has stored a higher id than this producer assigned, it would discard retried messages
        as duplicates whether or not they were stored.
        """
        if last_sequence < self._next_sequence:
            return
        for stream in self._streams.values():
            if any(entry.maybe_stored and not entry.explicit_sequence for entry in stream.retry_entries):
                problem = f"another producer with this name sent sequence {last_sequence}"
                raise StreamBroken(producer=self._producer, segment_id=stream.segment_id, problem=problem)

    def set_topology(self, topology: Topology) -> None:
        """Switch to a newer layout and reroute the entries of sealed segments."""
        self._topology = topology
        self._reroute_sealed()

    # Sending

    def add(self, entry: Entry) -> None:
        """Queue an entry. Keyless entries rotate through the active segments.

        Entries with explicit sequence ids all use the keyed queue, because a segment requires increasing
        ids.
        """
        if entry.keyless and not entry.explicit_sequence:
            entry.hash16 = self._keyless_hash()
        self._route(entry.hash16).queue(keyless=entry.keyless and not entry.explicit_sequence).push(entry)

    def _keyless_hash(self) -> int:
        """Pick a segment for a keyless entry, staying with it for one batch so that batches fill up."""
        active = self._active
        segment = active[self._keyless_turn % len(active)]
        stream = self._streams.get(segment.segmentId)
        if stream is not None and stream.keyless.is_full(self._limits):
            self._keyless_turn += 1
            segment = active[self._keyless_turn % len(active)]
        return segment.start

    def flush(self, now: float) -> None:
        """Make all entries added up to `now` ready to send."""
        self._flush_before = now

    def take(self, now: float, permits: int) -> Batch | None:
        """Return the next batch and mark it in flight, or None if none is ready or no permit is free."""
        if self.in_flight_count >= permits:
            return None
        for segment_id in list(self._streams):
            stream = self._streams[segment_id]
            batch = self._next_batch(stream, now) if self._may_send(stream, now) else None
            if batch is not None:
                self._send(stream, batch)
                return batch
        return None

    def next_due(self, now: float) -> float | None:
        """Return the time at which the next batch becomes ready, if any is waiting."""
        times = [
            max(stream.paused_until, now if stream.retries else self._lingers_until(stream))
            for stream in self._streams.values()
            if not stream.empty and self._may_send(stream, max(now, stream.paused_until))
        ]
        return min(times, default=None)

    def _lingers_until(self, stream: SegmentStream) -> float:
        oldest = [queue.oldest_at for queue in (stream.keyed, stream.keyless) if queue]
        return min(oldest, default=float("inf")) + self._limits.linger_seconds

    def _may_send(self, stream: SegmentStream, now: float) -> bool:
        if stream.broken or stream.terminated or now < stream.paused_until:
            return False
        return not any(sealed.overlaps(stream) for sealed in self._sealed)

    def _next_batch(self, stream: SegmentStream, now: float) -> Batch | None:
        if stream.retries:
            return stream.retries.pop(0)
        queue = stream.ready_queue(now, self._flush_before, self._limits)
        if queue is None:
            return None
        entries = queue.take(self._limits)
        for entry in [entry for entry in entries if not entry.explicit_sequence]:
            entry.sequence = self._next_sequence
            self._next_sequence += 1
            if entry.keyless:
                entry.hash16 = stream.start
        if queue is stream.keyless:
            self._keyless_turn += 1
        return Batch(stream.segment_id, entries)

    def _send(self, stream: SegmentStream, batch: Batch) -> None:
        batch.request_id = next(self._request_ids) & 0xFFFFFFFF
        batch.restart, stream.restart = stream.restart, False
        stream.in_flight[batch.request_id] = batch
        self.in_flight_count += 1
        # Move the segment to the back so that a busy one cannot take all the permits.
        self._streams[stream.segment_id] = self._streams.pop(stream.segment_id)

    # Responses

    def on_receipt(
        self, segment_id: int, request_id: int, base_offset: int, *, duplicate: bool = False
    ) -> list[SendResult]:
        """Complete a stored batch. Receipts for unknown requests are ignored.

        Raises StreamBroken if another producer is using the same name.
        """
        stream, batch = self._pop_in_flight(segment_id, request_id)
        if stream is None or batch is None:
            return []
        if duplicate and any(entry.is_new for entry in batch.entries):
            raise self._name_conflict(stream, batch)
        stream.reset_backoff()
        self._after_response(stream)
        known = base_offset >= 0
        return [
            SendResult(entry, MessageId(segment_id, base_offset + index if known else -1, index, duplicate))
            for index, entry in enumerate(batch.entries)
        ]

    def on_send_error(
        self, segment_id: int, request_id: int, code: str, body: Mapping[str, Any], now: float
    ) -> list[SendResult]:
        """Retry, split, reroute or fail a rejected batch, depending on the error code.

        Raises StreamBroken if another producer is using the same name.
        """
        stream, batch = self._pop_in_flight(segment_id, request_id)
        if stream is None or batch is None:
            return []
        stream.broken = True
        results = self._handle_rejection(stream, batch, code, body, now)
        self._after_response(stream)
        return results

    def _handle_rejection(
        self, stream: SegmentStream, batch: Batch, code: str, body: Mapping[str, Any], now: float
    ) -> list[SendResult]:
        if code == "batch_partly_duplicate":
            return self._drop_duplicates(stream, batch, body)
        if code == "batch_too_large" and len(batch.entries) > 1:
            stream.requeue(batch.halves())
            return []
        if code in NO_SPACE_CODES:
            # Space can return at any time, so later messages must fail too or they would overtake these.
            affected = [other for other in self._streams.values() if other.overlaps(stream)]
            later = [entry for other in affected for entry in other.abandon()]
            error = error_from_json(body)
            return [SendResult(entry, error) for entry in (*batch.entries, *later)]
        batch.record_error(code, body)
        if code in _STALE_LAYOUT_CODES:
            stream.terminated = True
        elif code in TRANSIENT_ERROR_CODES:
            stream.back_off(now)
        elif code not in _RESEND_CODES:
            error = error_from_json(body)
            return [SendResult(entry, error) for entry in batch.entries]
        stream.requeue([batch])
        return []

    def _drop_duplicates(
        self, stream: SegmentStream, batch: Batch, body: Mapping[str, Any]
    ) -> list[SendResult]:
        last_sequences = [SequenceRange(*fields) for fields in body["fields"]["sequence_ranges"]]
        stored = [entry for entry in batch.entries if is_duplicate(entry, last_sequences)]
        if any(entry.is_new for entry in stored):
            raise self._name_conflict(stream, batch)
        remaining = [entry for entry in batch.entries if not is_duplicate(entry, last_sequences)]
        stream.requeue(list(make_batches(remaining, stream.segment_id, self._limits, last_sequences)))
        return [SendResult(entry, MessageId(stream.segment_id, -1, 0, True)) for entry in stored]

    def _name_conflict(self, stream: SegmentStream, batch: Batch) -> StreamBroken:
        """Build the error for a first send reported as a duplicate. Continuing would lose messages."""
        stream.in_flight[batch.request_id] = batch
        problem = f"another producer with this name sent sequence {batch.first_sequence}"
        return StreamBroken(producer=self._producer, segment_id=stream.segment_id, problem=problem)

    def on_connection_lost(self) -> None:
        """Retry in-flight batches with their original sequence ids, since they may have been stored."""
        for stream in list(self._streams.values()):
            for batch in stream.in_flight.values():
                batch.mark_maybe_stored()
            stream.requeue(list(stream.in_flight.values()))
            stream.in_flight.clear()
            stream.broken = stream.restart = False
        self.in_flight_count = 0
        self._reroute_sealed()

    def _pop_in_flight(self, segment_id: int, request_id: int) -> tuple[SegmentStream | None, Batch | None]:
        stream = self._streams.get(segment_id)
        batch = stream.in_flight.pop(request_id, None) if stream is not None else None
        if batch is not None:
            self.in_flight_count -= 1
        return stream, batch

    def _after_response(self, stream: SegmentStream) -> None:
        """Once nothing is in flight, restart a broken stream or reroute a sealed one."""
        if stream.in_flight:
            return
        if stream.broken:
            stream.broken, stream.restart = False, True
        if self._is_sealed(stream):
            self._reroute_sealed()
        elif stream.empty:
            self._discard_if_idle(stream)

    # Layout

    @property
    def _active(self) -> tuple[SegmentFrame, ...]:
        if self._topology is None:
            raise RuntimeError("The topic layout has not been received yet.")
        return self._topology.active

    def _is_sealed(self, stream: SegmentStream) -> bool:
        return self._topology is not None and not self._topology.is_active(stream.segment_id)

    def _route(self, hash16: int) -> SegmentStream:
        if self._topology is None:
            raise RuntimeError("The topic layout has not been received yet.")
        segment = self._topology.find_active(hash16)
        stream = self._streams.get(segment.segmentId)
        if stream is None:
            stream = SegmentStream(segment.segmentId, segment.start, segment.end)
            self._streams[segment.segmentId] = stream
        return stream

    def _reroute_sealed(self) -> None:
        """Move the entries of sealed segments to the active segments that cover their hashes."""
        sealed = [stream for stream in self._streams.values() if self._is_sealed(stream)]
        for stream in [stream for stream in sealed if not stream.in_flight]:
            del self._streams[stream.segment_id]
            self._requeue_explicit(stream)
            self._move_sent(stream)
            for keyless in (False, True):
                self._move_unsent(stream.queue(keyless=keyless).take_all(), keyless=keyless)
        self._sealed = [stream for stream in sealed if stream.in_flight]

    def _requeue_explicit(self, stream: SegmentStream) -> None:
        """Treat entries with explicit sequence ids as retries, so that they are sorted after a merge."""
        if stream.keyed and stream.keyed.has_explicit_sequences:
            stream.requeue(list(make_batches(stream.keyed.take_all(), stream.segment_id, self._limits)))

    def _move_sent(self, stream: SegmentStream) -> None:
        """Rebatch retries by their new segments, in sequence order."""
        parts = _group_by(
            stream.retry_entries,
            lambda entry: self._route(entry.hash16).segment_id,
        )
        for segment_id, entries in parts.items():
            successor = self._streams[segment_id]
            ordered = sorted([*successor.retry_entries, *entries], key=lambda entry: entry.sequence)
            successor.retries = list(make_batches(ordered, segment_id, self._limits))

    def _move_unsent(self, entries: list[Entry], *, keyless: bool) -> None:
        """Insert unsent entries ahead of the newer ones that were routed directly to the successors."""
        parts = _group_by(entries, lambda entry: self._route(entry.hash16).segment_id)
        for segment_id, part in parts.items():
            self._streams[segment_id].queue(keyless=keyless).push_before(part)

    def _discard_if_idle(self, stream: SegmentStream) -> None:
        # Keep a terminated stream until the new layout arrives, or the next entry would be rejected too.
        if not stream.terminated and not stream.restart:
            del self._streams[stream.segment_id]

    def drain(self) -> list[Entry]:
        """Remove and return all pending entries."""
        entries = [entry for stream in self._streams.values() for entry in _all_entries(stream)]
        self._streams.clear()
        self._sealed.clear()
        self.in_flight_count = 0
        return entries


def _all_entries(stream: SegmentStream) -> list[Entry]:
    batches = [*stream.in_flight.values(), *stream.retries]
    sent = [entry for batch in batches for entry in batch.entries]
    return [*sent, *stream.keyed.take_all(), *stream.keyless.take_all()]


def _group_by(entries: Any, key: Callable[[Entry], int]) -> dict[int, list[Entry]]:
    parts: dict[int, list[Entry]] = {}
    for entry in entries:
        parts.setdefault(key(entry), []).append(entry)
    return parts
