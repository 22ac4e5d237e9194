"""Batch a producer's pending messages and decide which batch to send next. Performs no I/O.

Terms:

* An *entry* is one unconfirmed message. A *run* is many keyed messages of one call. See `batches.py`.
* A *stream* is what the producer has queued or in flight for one segment.
* A batch is *in flight* from its sending to its response, and uses one of the node's *permits* meanwhile.
* A split or merge *seals* segments, which then take no messages. Their *successors* take over their hashes.
* The server recognizes a retry by its *sequence id*. An *explicit* id is one that the application has set.
* The *home* node is the node at the producer's own URL. See `sender.py`.

Five rules preserve the order of each key:

1. A sequence id is assigned when a message is first batched and never changes.
2. A segment's batches are sent in sequence order. An error pauses it until nothing is in flight.
3. A sealed segment's messages are rerouted only when none of its batches is in flight.
4. Its successors send nothing until then.
5. A segment moves to another node only when none of its batches is in flight.

See docs/design/storage.md#producers.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from heapq import heapreplace
from itertools import accumulate, count
from math import inf
from typing import Any

import msgspec

from scalable.client.nodes import ConnectionLost
from scalable.client.producer.batches import (
    MIN_RUN_MESSAGES,
    TRANSIENT_ERROR_CODES,
    Batch,
    BatchLimits,
    Entry,
    MessageId,
    Run,
    batch_length,
    fills_batch,
    is_duplicate,
    make_batches,
    runs_fill_batch,
    take_runs,
)
from scalable.client.producer.name_guard import NameGuard
from scalable.client.watch import Topology
from scalable.domain.errors import (
    DiskFull,
    QuotaExceeded,
    StreamBroken,
    TopicLeased,
    WritesPaused,
    error_from_json,
)
from scalable.wire.records.batch import group_positions, pick
from scalable.wire.records.deduplication import SequenceRange

# Spread messages without a key over the active segments


class KeylessRouter:
    """Gives each run of keyless messages to the segment that has received the fewest keyless bytes.

    A run is at most one batch long. The segments therefore differ by at most one batch, whatever the timing.
    Here, a run is only a series of consecutive messages, and is unrelated to the class `Run`.
    """

    def __init__(self, segment_starts: Sequence[int]) -> None:
        self._heap = [(0, start) for start in sorted(segment_starts)]
        """The keyless bytes and the first hash of each segment. The top segment receives the current run."""
        self._run_messages = self._run_bytes = 0

    def choose_hash(self, size_bytes: int, limits: BatchLimits) -> int:
        """Count a message and return its routing hash."""
        if self._run_messages >= limits.max_records or self._run_bytes + size_bytes > limits.max_bytes:
            self.end_run()

        self._run_messages += 1
        self._run_bytes += size_bytes
        _, start = self._heap[0]
        return start

    def end_run(self) -> None:
        """Add the run's bytes to its segment. The segment with the fewest bytes gets the next run."""
        total_bytes, start = self._heap[0]
        heapreplace(self._heap, (total_bytes + self._run_bytes, start))
        self._run_messages = self._run_bytes = 0


# Decide when a producer sends its next frame. An idle producer sends at once.

RESPONSE_WAIT_SECONDS = 0.02
"""How long a frame waits for a response to the previous one, whose segments may all be locked."""
BURST_MESSAGES = 64
BURST_CHECK_SECONDS = 0.001
"""A burst lasts while the application submits BURST_MESSAGES between two checks."""
BURST_WAIT_PER_SEGMENT_SECONDS = 0.002
MAX_BURST_WAIT_SECONDS = 0.125
EFFICIENT_BATCH_MESSAGES = 256


class Pacer:
    """Holds back messages while waiting makes their batches larger. Times are monotonic seconds.

    Each batch has a fixed cost, and a frame has a batch for each segment. During a burst, the interval
    between frames therefore grows with the number of segments.
    """

    def __init__(self) -> None:
        self._sent_at: float | None = None
        self._response_due_at: float | None = None
        """When the wait for a response to the last frame ends, or None if no frame is unanswered."""
        self._is_flushing = False

        self._is_holding_burst = False
        self._next_check_at = 0.0
        """When to check whether the burst that is being held still lasts."""
        self._messages_at_check = 0
        """The total of submitted messages at the last check. `_messages_at_send` is that at the last send."""
        self._messages_at_send = 0

    def hold_until(self, now: float, *, submitted_messages: int, segments: int) -> float | None:
        """Return when to ask again, or None to send now. `submitted_messages` is a running total."""
        if self._response_due_at is not None and now < self._response_due_at:
            return self._response_due_at
        if self._is_holding_burst and not self._is_flushing and now < self._next_check_at:
            return self._next_check_at

        is_burst = submitted_messages - self._messages_at_check >= BURST_MESSAGES
        are_batches_small = submitted_messages - self._messages_at_send < segments * EFFICIENT_BATCH_MESSAGES
        max_wait_seconds = min(segments * BURST_WAIT_PER_SEGMENT_SECONDS, MAX_BURST_WAIT_SECONDS)
        has_time = self._sent_at is not None and now - self._sent_at < max_wait_seconds
        self._is_holding_burst = is_burst and are_batches_small and has_time and not self._is_flushing

        self._is_flushing = False
        self._messages_at_check = submitted_messages
        self._next_check_at = now + BURST_CHECK_SECONDS
        return self._next_check_at if self._is_holding_burst else None

    def on_sent(self, now: float) -> None:
        self._sent_at = now
        self._response_due_at = now + RESPONSE_WAIT_SECONDS
        self._messages_at_send = self._messages_at_check

    def on_response(self, now: float) -> None:
        self._response_due_at = None
        # The application could not run while the response was handled, so that time is not a pause.
        self._next_check_at = now + BURST_CHECK_SECONDS

    def on_flush(self) -> None:
        self._is_flushing = True


# Accumulator

HOME = ""
"""The node of the segments that have no entry in `MessageAccumulator.nodes`."""
MIN_RETRY_SECONDS = 0.05
MAX_RETRY_SECONDS = 2.0
RESUME_GAP = 1 << 24
"""Sequence ids skipped when a producer name is reused. Exceeds what its last user can have in flight."""

BLOCKED_ERRORS = (QuotaExceeded, DiskFull, TopicLeased, WritesPaused)
"""The topic takes no messages for now."""
BLOCKED_CODES = frozenset(error.code for error in BLOCKED_ERRORS)
_STALE_LAYOUT_CODES = frozenset({"segment_terminated", "segment_not_active", "segment_not_found"})
"""The segment takes no messages, so the batch waits for a newer layout."""
_RESEND_CODES = frozenset({"stream_broken", "batch_partly_duplicate"})
"""The batch itself is not at fault, so it is sent again without a backoff."""


class SendResult(msgspec.Struct, frozen=True, gc=False):
    """The final result of sending an entry or a run: the id of its first message, or an error."""

    entry: Entry | Run
    result: MessageId | Exception


class SegmentStream:
    """The unsent messages, in-flight batches and pending retries of one segment.

    Each queue has the oldest message first. `retries` has the batches to send again, which go first. `keyed`,
    `runs` and `keyless` have the messages that were never sent. Those in `runs` are newer than `keyed`.
    """

    def __init__(self, segment_id: int, start: int, end: int) -> None:
        self.segment_id = segment_id
        self.start = start
        self.end = end

        self.keyed: list[Entry] = []
        self.runs: deque[Run] = deque()
        self.keyless: list[Entry] = []
        self.retries: list[Batch] = []

        self.in_flight: dict[int, Batch] = {}
        """The batches without a response, by request id."""
        self.node = HOME
        """The node that has the in-flight batches."""

        self.broken = False
        """Whether a batch was rejected. The node then also rejects the later batches that are in flight."""
        self.restart = False
        """Whether the next batch must ask the node to accept batches again."""
        self.terminated = False
        """Whether the node has said that the segment takes no messages. The stream waits for a new layout."""

        self.paused_until = 0.0
        self._failures = 0
        self._idle_at: float | None = None
        """When `ready_queue` last found nothing in flight."""

    @property
    def has_unsent(self) -> bool:
        return bool(self.keyed or self.runs or self.keyless or self.retries)

    @property
    def retry_entries(self) -> Iterator[Entry]:
        return (entry for batch in self.retries for entry in batch.entries)

    def overlaps(self, other: SegmentStream) -> bool:
        """Return whether the two segments' hash ranges overlap."""
        return self.start <= other.end and other.start <= self.end

    def queue(self, *, keyless: bool) -> list[Entry]:
        return self.keyless if keyless else self.keyed

    def expand_runs(self) -> None:
        """Turn the queued runs into entries at the end of `keyed`."""
        while self.runs:
            self.keyed += self.runs.popleft().expand()

    def requeue(self, batches: list[Batch]) -> None:
        """Queue batches for retry, in sequence order."""
        pending = [batch for batch in (*self.retries, *batches) if batch.entries]
        self.retries = sorted(pending, key=lambda batch: batch.first_sequence)

    def abandon(self) -> list[Entry]:
        """Remove and return all entries. In-flight batches stay, empty, until their permits return."""
        self.expand_runs()
        entries = _all_entries(self)
        self.retries = []
        self.keyed = []
        self.keyless = []

        for batch in self.in_flight.values():
            batch.clear()
        return entries

    def back_off(self, now: float) -> None:
        """Pause sending for an interval that doubles with each failure."""
        delay_seconds = MIN_RETRY_SECONDS * 2 ** min(self._failures, 16)
        self.paused_until = now + min(MAX_RETRY_SECONDS, delay_seconds)
        self._failures += 1

    def reset_backoff(self) -> None:
        self._failures = 0

    def ready_queue(
        self, now: float, flushed_at: float | None, limits: BatchLimits
    ) -> list[Entry] | deque[Run] | None:
        """Return the queue from which to take the next batch, or None to wait for more messages.

        A queue is ready if it fills a batch, or if its first message is due. A message is due if it was added
        before the last flush, or if it had waited `linger_seconds` at a moment when nothing was in flight.
        A partial batch thus keeps growing while an earlier batch awaits its response.
        """
        if not self.in_flight:
            self._idle_at = now
        due_before = -inf if self._idle_at is None else self._idle_at - limits.linger_seconds
        if flushed_at is not None:
            due_before = max(due_before, flushed_at)

        keyed = self.keyed or self.runs
        is_keyed_ready = keyed and (
            keyed[0].added_at <= due_before
            or fills_batch(self.keyed, limits)
            or runs_fill_batch(self.runs, limits)
        )
        keyless = self.keyless
        is_keyless_ready = keyless and (keyless[0].added_at <= due_before or fills_batch(keyless, limits))
        if not (is_keyed_ready or is_keyless_ready):
            return None

        # The queue with the oldest message goes first, even if only the other queue is ready. Otherwise a
        # rare keyless message would wait for as long as keyed messages fill batches.
        if keyed and keyless:
            is_keyless_older = _submission_order(keyless[0]) < _submission_order(keyed[0])
            return keyless if is_keyless_older else keyed
        return keyed or keyless

    def due_at(self, limits: BatchLimits) -> float | None:
        """Return when a batch becomes ready, or None if that takes a further message or a response."""
        if self.retries:
            return self.paused_until
        if self.in_flight or not self.has_unsent:
            return None

        oldest_added_at = min(queue[0].added_at for queue in (self.keyed, self.runs, self.keyless) if queue)
        return max(self.paused_until, oldest_added_at + limits.linger_seconds)


class MessageAccumulator:
    """Holds a producer's pending entries, grouped by destination segment.

    All `now` arguments are in seconds on a monotonic clock.
    """

    def __init__(self, limits: BatchLimits, *, producer: str = "", guards_name: bool = True) -> None:
        self._limits = limits
        self._producer = producer
        self.name_guard = NameGuard(producer, is_enabled=guards_name)

        self._streams: dict[int, SegmentStream] = {}
        self._sealed: list[SegmentStream] = []
        """The streams of sealed segments that still have batches in flight. Their successors wait."""
        self._flushed_at: float | None = None

        self._next_sequence = 0
        self._request_ids = count(1)

        self._topology: Topology | None = None
        self._starts: list[int] = []
        """The first hash of each active segment, ascending. `_active_ids` has the same order."""
        self._active_ids: list[int] = []
        self._keyless = KeylessRouter([])

        self.nodes: Mapping[int, str] = {}
        """The URL of the node to send to, by segment id. The other segments use `HOME`."""
        self.in_flight_count = 0

        self._refused_streams: dict[SegmentStream, Exception] = {}
        """The streams that have failed explicit ids since the last `add`, each with its error."""
        self.on_refused: Callable[[Exception, list[SendResult]], None] = lambda *_: None
        """Gets the results of the entries that a change of the layout has put behind a refused id."""

    def limit_batch_size(self, max_bytes: int) -> None:
        """Cap the configured batch size at the server's limit."""
        self._limits = replace(self._limits, max_bytes=min(self._limits.max_bytes, max_bytes))

    def resume_after(self, last_sequence: int) -> None:
        """Start above any sequence id that a previous producer with this name can have sent."""
        if last_sequence >= 0:
            self._next_sequence = last_sequence + RESUME_GAP

    def check_name_conflict(self, last_sequence: int) -> None:
        """Raise StreamBroken if another producer's sequence ids make a retry unsafe.

        `last_sequence` is the highest id that the server has stored under this name. If this producer never
        assigned that id, the server would discard retried messages as duplicates, stored or not.
        """
        for stream in self._streams.values():
            self.name_guard.check_retries(stream.retry_entries, stream.segment_id, last_sequence)

        if last_sequence < self._next_sequence:
            return

        for stream in self._streams.values():
            if any(entry.maybe_stored and not entry.explicit_sequence for entry in stream.retry_entries):
                problem = f"another producer with this name sent sequence {last_sequence}"
                raise StreamBroken(producer=self._producer, segment_id=stream.segment_id, problem=problem)

    def set_topology(self, topology: Topology) -> None:
        """Switch to a newer layout and reroute the entries of sealed segments."""
        self._topology = topology
        self._active_ids = [segment.segmentId for segment in topology.active]

        starts = [segment.start for segment in topology.active]
        if starts != self._starts:
            self._starts = starts
            self._keyless = KeylessRouter(starts)

        self._reroute_sealed()

    # Sending

    def add(self, entries: Iterable[Entry | Run]) -> None:
        """Queue entries and runs for their segments.

        Entries with explicit sequence ids all use the keyed queue, because a segment requires increasing
        ids. So do all entries of a topic with one segment, which keeps them in one order.
        """
        # After a refusal, the buffer accepts explicit ids only once all earlier ones have their results.
        if self._refused_streams:
            self._refused_streams.clear()
            self.name_guard.on_rejected()

        starts = self._starts
        # A cache that saves routing every entry. Its key is the position of the entry's hash in `starts`.
        keyed_queues: dict[int, list[Entry]] = {}

        for entry in entries:
            if isinstance(entry, Run):
                self._add_run(entry)
                # Make the next entry expand this run first, or the entry would overtake the run's messages.
                keyed_queues.clear()
            elif entry.key is None and not entry.explicit_sequence and len(starts) > 1:
                entry.hash16 = self._keyless.choose_hash(entry.size, self._limits)
                self._route(entry.hash16).keyless.append(entry)
            else:
                index = bisect_right(starts, entry.hash16)
                if index not in keyed_queues:
                    stream = self._route(entry.hash16)
                    stream.expand_runs()
                    keyed_queues[index] = stream.keyed
                keyed_queues[index].append(entry)

    def _add_run(self, run: Run) -> None:
        """Divide a run among the active segments."""
        if len(self._starts) == 1:
            # Below this size, each segment's share would on average be too short to be worth a run.
            self._route(0).runs += run.pieces()
            return
        if len(run.keys) < MIN_RUN_MESSAGES * len(self._starts):
            self.add(run.expand())
            return

        # A run has the keys' full hashes, whose upper 16 bits select the segment.
        full_hash_starts = [start << 16 for start in self._starts]
        positions_by_segment = group_positions(run.hashes, full_hash_starts)
        for start, positions in zip(self._starts, positions_by_segment, strict=True):
            if positions:
                segment_run = run.select(partial(pick, positions=positions))
                self._route(start).runs += segment_run.pieces()

    def flush(self, now: float) -> None:
        """Make all entries added up to `now` ready to send."""
        self._flushed_at = now

    def take(self, now: float, node: str = HOME) -> Iterator[Batch]:
        """Yield the ready batches for a node, and mark each as in flight.

        The segments take turns. Any other call invalidates the iterator.
        """
        next_round = list(self._streams.values())
        while next_round:
            streams = next_round
            next_round = []
            for stream in streams:
                if not stream.has_unsent or now < stream.paused_until or not self._may_send(stream, node):
                    continue
                batch = self._next_batch(stream, now)
                if batch is None:
                    continue

                self._mark_in_flight(stream, batch, node)
                next_round.append(stream)
                yield batch

    @property
    def has_unsent(self) -> bool:
        return any(stream.has_unsent for stream in self._streams.values())

    def has_in_flight(self, node: str) -> bool:
        return any(stream.in_flight and stream.node == node for stream in self._streams.values())

    def next_due(self, node: str) -> float | None:
        """Return when the next linger time or backoff of a node's segments ends, or None if none runs."""
        due_times = []
        for stream in self._streams.values():
            if stream.has_unsent and self._may_send(stream, node):
                due_at = stream.due_at(self._limits)
                if due_at is not None:
                    due_times.append(due_at)
        return min(due_times, default=None)

    def _may_send(self, stream: SegmentStream, node: str) -> bool:
        """Return whether the stream belongs to the node, and can send without overtaking another batch."""
        if self.nodes.get(stream.segment_id, HOME) != node:
            return False
        if stream.in_flight and stream.node != node:  # The segment is moving here from another node.
            return False
        if stream.broken or stream.terminated:
            return False

        waits_for_ancestor = self._sealed and any(map(stream.overlaps, self._sealed))
        return not waits_for_ancestor

    def _next_batch(self, stream: SegmentStream, now: float) -> Batch | None:
        """Remove the stream's next ready batch. New messages get their sequence ids here."""
        if stream.retries:
            return stream.retries.pop(0)

        queue = stream.ready_queue(now, self._flushed_at, self._limits)
        if queue is None:
            return None
        if isinstance(queue, deque):
            return self._batch_runs(stream, queue)
        return self._batch_entries(stream, queue)

    def _batch_runs(self, stream: SegmentStream, queue: deque[Run]) -> Batch:
        runs = take_runs(queue, self._limits)
        for run in runs:
            run.sequence = self._next_sequence
            self._next_sequence += len(run.keys)
        return Batch(stream.segment_id, [], runs)

    def _batch_entries(self, stream: SegmentStream, queue: list[Entry]) -> Batch:
        length = batch_length(queue, self._limits)
        entries = queue[:length]
        del queue[:length]

        if not entries[0].explicit_sequence:
            for sequence, entry in enumerate(entries, start=self._next_sequence):
                entry.sequence = sequence
            self._next_sequence += len(entries)

        if queue is stream.keyless:
            self._keyless.end_run()
        # A keyless batch has one routing hash. A retry then reaches a single descendant of this segment.
        if entries[0].keyless and not entries[0].explicit_sequence:
            for entry in entries:
                entry.hash16 = stream.start
        return Batch(stream.segment_id, entries)

    def _mark_in_flight(self, stream: SegmentStream, batch: Batch, node: str) -> None:
        batch.request_id = next(self._request_ids) & 0xFFFFFFFF  # The id has 32 bits on the wire.
        batch.restart = stream.restart
        stream.restart = False

        stream.node = node
        stream.in_flight[batch.request_id] = batch
        self.in_flight_count += 1
        if not batch.runs:
            self.name_guard.on_sent(batch.entries[-1])

        # Move the segment to the back so that a busy one cannot take all the permits.
        self._streams[stream.segment_id] = self._streams.pop(stream.segment_id)

    # Responses

    def on_receipt(
        self, segment_id: int, request_id: int, base_offset: int, *, duplicate: bool = False
    ) -> list[SendResult]:
        """Return a result for each entry or run of a stored batch, or none if the request is unknown.

        Raises StreamBroken if another producer is using the same name.
        """
        stream, batch = self._pop_in_flight(segment_id, request_id)
        if stream is None or batch is None:
            return []

        if duplicate:
            self._check_duplicates(stream, batch, batch.entries)

        stream.reset_backoff()
        self._after_response(stream)

        if batch.runs:
            # The index in the batch of each run's first message. The last item is the total, and is not used.
            first_indexes = accumulate([len(run.keys) for run in batch.runs], initial=0)
            return [
                SendResult(run, MessageId(segment_id, base_offset + index, index))
                for run, index in zip(batch.runs, first_indexes, strict=False)
            ]

        has_offset = base_offset >= 0  # The server may no longer know where it stored a duplicate.
        results = []
        for index, entry in enumerate(batch.entries):
            offset = base_offset + index if has_offset else -1
            results.append(SendResult(entry, MessageId(segment_id, offset, index, duplicate)))
        return results

    def on_send_error(
        self, segment_id: int, request_id: int, code: str, body: Mapping[str, Any], now: float
    ) -> list[SendResult]:
        """Retry, split, reroute or fail a rejected batch, and return the results that are now final.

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
        """Requeue the messages that can be retried, and return the results of the others."""
        if code == "batch_partly_duplicate":
            return self._drop_duplicates(stream, batch, body)
        if code == "batch_too_large" and len(batch.entries) > 1:
            stream.requeue(batch.halves())
            return []

        if code in BLOCKED_CODES:
            # The block can end at any time, so later messages must fail too or they would overtake the batch.
            overlapping = [other for other in self._streams.values() if other.overlaps(stream)]
            return self._refuse(batch.entries, overlapping, error_from_json(body))

        # The first two kinds of error and `_RESEND_CODES` lead to a retry. Any other error is final.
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

    def _refuse(
        self, answered: list[Entry], streams: list[SegmentStream], error: Exception
    ) -> list[SendResult]:
        """Fail the `answered` entries, and all those that the streams have."""
        entries = list(answered)
        for stream in streams:
            entries += stream.abandon()

        if entries and entries[0].explicit_sequence:
            self._refused_streams |= dict.fromkeys(streams, error)
        return [SendResult(entry, error) for entry in entries]

    def _drop_duplicates(
        self, stream: SegmentStream, batch: Batch, body: Mapping[str, Any]
    ) -> list[SendResult]:
        """Confirm the entries that the server already has, and requeue the rest of the batch."""
        # The error lists the last stored sequence id of each of the segment's hash ranges.
        last_sequences = [SequenceRange(*fields) for fields in body["fields"]["sequence_ranges"]]
        stored = [entry for entry in batch.entries if is_duplicate(entry, last_sequences)]
        self._check_duplicates(stream, batch, stored)

        remaining = [entry for entry in batch.entries if not is_duplicate(entry, last_sequences)]
        stream.requeue(list(make_batches(remaining, stream.segment_id, self._limits, last_sequences)))

        duplicate_id = MessageId(stream.segment_id, offset=-1, index=0, duplicate=True)
        return [SendResult(entry, duplicate_id) for entry in stored]

    def _check_duplicates(self, stream: SegmentStream, batch: Batch, duplicates: Sequence[Entry]) -> None:
        """Raise if the server may have another producer's messages instead. The batch stays in flight."""
        try:
            if any(entry.is_new for entry in duplicates):
                problem = f"another producer with this name sent sequence {batch.first_sequence}"
                raise StreamBroken(producer=self._producer, segment_id=stream.segment_id, problem=problem)
            self.name_guard.check_duplicates(duplicates, stream.segment_id)
        except StreamBroken, ConnectionLost:
            stream.in_flight[batch.request_id] = batch
            self.in_flight_count += 1
            raise

    def on_connection_lost(self) -> None:
        """Retry in-flight batches with their original sequence ids, since they may have been stored."""
        for stream in list(self._streams.values()):
            for batch in stream.in_flight.values():
                batch.mark_maybe_stored()
            stream.requeue(list(stream.in_flight.values()))
            stream.in_flight.clear()
            stream.broken = stream.restart = False

        self.in_flight_count = 0
        self.nodes = {}
        self._reroute_sealed()

    def _pop_in_flight(self, segment_id: int, request_id: int) -> tuple[SegmentStream | None, Batch | None]:
        """Remove an answered batch, and return its stream and the batch. Either is None if unknown."""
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
            stream.broken = False
            stream.restart = True

        if self._is_sealed(stream):
            self._reroute_sealed()
        elif not stream.has_unsent:
            self._discard_if_idle(stream)

    # Layout

    def _is_sealed(self, stream: SegmentStream) -> bool:
        return self._topology is not None and not self._topology.is_active(stream.segment_id)

    def _route(self, hash16: int) -> SegmentStream:
        """Return the stream of the active segment that covers a hash, creating the stream if necessary."""
        if self._topology is None:
            raise RuntimeError("The topic layout has not been received yet.")

        position = bisect_right(self._starts, hash16) - 1
        stream = self._streams.get(self._active_ids[position])
        if stream is None:
            segment = self._topology.find_active(hash16)
            stream = SegmentStream(segment.segmentId, segment.start, segment.end)
            self._streams[segment.segmentId] = stream
        return stream

    def _reroute_sealed(self) -> None:
        """Move the entries of sealed segments to the active segments that cover their hashes.

        A sealed segment with batches in flight waits in `_sealed`, because those may still be rejected.
        """
        sealed = [stream for stream in self._streams.values() if self._is_sealed(stream)]

        answered_streams = [stream for stream in sealed if not stream.in_flight]
        for stream in answered_streams:
            del self._streams[stream.segment_id]
            stream.expand_runs()
            self._requeue_explicit(stream)
            self._move_sent(stream)
            for keyless in (False, True):
                self._move_unsent(stream.queue(keyless=keyless), keyless=keyless)

        self._sealed = [stream for stream in sealed if stream.in_flight]
        if answered_streams and self._refused_streams:
            self._refuse_rerouted()

    def _refuse_rerouted(self) -> None:
        """Fail the entries that a merge has moved to a segment which covers a refused id.

        Once that segment had stored a higher id, it would confirm the refused message as a duplicate.
        """
        for refused, error in list(self._refused_streams.items()):
            successors = [
                stream
                for stream in self._streams.values()
                if stream.overlaps(refused) and not stream.in_flight
            ]
            if results := self._refuse([], successors, error):
                self.on_refused(error, results)

    def _requeue_explicit(self, stream: SegmentStream) -> None:
        """Treat entries with explicit sequence ids as retries, so that they are sorted after a merge."""
        if stream.keyed and stream.keyed[0].explicit_sequence:
            stream.requeue(list(make_batches(stream.keyed, stream.segment_id, self._limits)))
            stream.keyed = []

    def _move_sent(self, stream: SegmentStream) -> None:
        """Rebatch retries by their new segments, in sequence order."""
        for segment_id, entries in self._group_by_segment(stream.retry_entries).items():
            successor = self._streams[segment_id]
            ordered = sorted([*successor.retry_entries, *entries], key=lambda entry: entry.sequence)
            successor.retries = list(make_batches(ordered, segment_id, self._limits))

    def _move_unsent(self, entries: list[Entry], *, keyless: bool) -> None:
        """Insert unsent entries ahead of the newer ones that were routed directly to the successors."""
        for segment_id, moved_entries in self._group_by_segment(entries).items():
            successor_queue = self._streams[segment_id].queue(keyless=keyless)
            successor_queue[:0] = moved_entries

    def _group_by_segment(self, entries: Iterable[Entry]) -> dict[int, list[Entry]]:
        """Group entries by the id of the active segment that covers their hash."""
        groups: dict[int, list[Entry]] = {}
        for entry in entries:
            segment_id = self._route(entry.hash16).segment_id
            groups.setdefault(segment_id, []).append(entry)
        return groups

    def _discard_if_idle(self, stream: SegmentStream) -> None:
        # Keep a terminated stream until the new layout arrives, or the next entry would be rejected too.
        if not stream.terminated and not stream.restart:
            del self._streams[stream.segment_id]

    def clear(self) -> None:
        """Drop all pending entries."""
        self._streams.clear()
        self._sealed.clear()
        self.in_flight_count = 0


def _submission_order(entry: Entry | Run) -> tuple[float, int]:
    """Return a sort key. The messages of one call have the same time, so their position decides."""
    position = entry.result_indexes[0] if isinstance(entry, Run) else entry.result_index
    return entry.added_at, position


def _all_entries(stream: SegmentStream) -> list[Entry]:
    """Return a stream's sent entries, then its unsent ones. The caller has expanded the queued runs."""
    sent_entries: list[Entry] = []
    for batch in (*stream.in_flight.values(), *stream.retries):
        sent_entries += batch.entries
    return [*sent_entries, *stream.keyed, *stream.keyless]
