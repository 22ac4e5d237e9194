"""Deliver the key ranges of one stream session, subject to flow control.

A consumer attaches each range that it reads from this node, and gets a `SegmentReader` for it. There can be
many, most of them idle, so one task serves all readers in rounds. A round visits only the readers that are
ready. It reads the batches that the tail cache lacks in one database statement, and sends one delivery frame.
The statement returns a *page* of batches for each offset at which readers stand. The readers of a divided
segment share their queries and hashes across sessions.

Terms (see also `reader.py` and docs/reference/glossary.md):

* A *key range* is the part of a segment's keys that one consumer reads. `reader.key` is that range. It is
  *whole* if it has all keys of the segment, and otherwise the segment is *divided*.
* A range's *generation* rises when its owner changes. Its *cursor* is its stored position.
* A *permit* lets a reader deliver one more message. A reader is *ready* if it has permits and may have
  something to read. Its *place* is its segment id and its next offset.
* The *tail cache* is this node's memory of recent batches. A reader is *stale* if its log may have changed in
  a way that the cache has not seen, such as a seal. It must then ask the database before it delivers.
* To *select* is to decode a batch and keep only the records that a reader must deliver.
* A *pending* message is an unacknowledged message that its range has passed. No reader delivers it: consumers
  ask the leader for it (see `sessions/pending.py`).

The dispatcher knows nothing of blocked keys: the consumer applies the rule of ordered delivery. A reader just
leaves out what was acknowledged or pending when it started, and treats both as acknowledged.

Invariants:

* A reader delivers nothing until the database has confirmed its owner and generation, and no transaction of
  an earlier owner can still move its cursor.
* It delivers in the order of the offsets, and stops before the messages of an open transaction.
* It reports the offsets of other ranges that it passes, or the consumer could not move its cursor past them.
* It can be detached during any `await`, so `active` is checked again before a frame is sent.

Example: a batch has offsets 0 to 5, of which 0, 2, 3 and 5 are in a range. The previous owner still holds 0.

1. `attach` creates the reader. `start_readers` verifies it, and learns from the cursor that 0 is passed.
2. The consumer's permits make it ready. A round sends a new batch with 2, 3 and 5, which costs three permits.
3. Offset 6 is appended for another range. The reader passes it, and `report_skipped` sends position 7.
4. The segment is sealed. `_finish_round` sends `EndOfSegment`.

See docs/design/ordered-delivery.md#reading.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from sys import maxsize
from typing import NamedTuple

from scalable.api.sessions.base import StreamSink
from scalable.api.sessions.stream.acks import OwnershipVerifier
from scalable.api.sessions.stream.reader import SHARED_OFFSETS, SegmentReader
from scalable.api.sessions.window import SendWindow
from scalable.domain.access import Subject
from scalable.domain.errors import ScalableError
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.usage import LoadSource
from scalable.node import decoding, memory, shared_reads
from scalable.node.delivery import DeliveryStages, PageRead, Pages, Sent
from scalable.node.runtime import node
from scalable.node.selection import KeysHidden, Selection, estimate_decoded_bytes, is_oversized
from scalable.node.shared_reads import Place, SharedRead
from scalable.node.tail_cache import tail_cache
from scalable.services.subscriptions.key_ranges import write_exclusive
from scalable.services.subscriptions.lifecycle import OwnershipClaim
from scalable.storage.types import ReadRequest, ReadResult, StoredBatch
from scalable.utils.budget import Budget
from scalable.wire.frames import (
    Attach,
    Delivery,
    EndOfSegment,
    Frame,
    Skipped,
)

logger = logging.getLogger(__name__)

ROUND_BYTES = 1024 * 1024
ROUND_BATCHES = 1_024
ROUND_READERS = 256
ROUND_CPU_SECONDS = 0.02
"""For selecting the records of key ranges."""
SHARE_PAUSES = 8
"""How often the hashing of a round's pages may use up ROUND_CPU_SECONDS, pause and continue."""
SKIPPED_SECONDS = 1.0
"""How often readers report the offsets that they have skipped."""


class _Jump(NamedTuple):
    """Passes the batches of other key ranges. With `has_found`, the batch at `offset` is for the range."""

    offset: int
    has_found: bool


Step = StoredBatch | _Jump
Sources = dict[SegmentReader, Iterable[Step]]
"""The steps that each reader of a round may take."""


class _Round:
    """Collects the deliveries of one frame, until it reaches one of the limits in `is_full`."""

    def __init__(self, window: SendWindow, stages: DeliveryStages) -> None:
        self.deliveries: list[Delivery] = []
        self.sent: list[Sent] = []
        self.messages = self.size_bytes = self.scanned_batches = 0
        self.oversized: tuple[SegmentReader, StoredBatch] | None = None
        """A batch that is too large to decode on the event loop. It ends the round."""

        # Do not limit the bytes and records that are decoded, but the time that it takes.
        self.budget = Budget(size_bytes=maxsize, records=maxsize, cpu_seconds=ROUND_CPU_SECONDS)
        self._window = window
        self._is_paused = stages.is_paused
        self._max_messages, room_bytes = stages.measure_room()
        self._max_bytes = min(room_bytes, ROUND_BYTES)

    @property
    def is_full(self) -> bool:
        return (
            self.size_bytes >= self._max_bytes
            or self.messages >= self._max_messages
            or self.scanned_batches >= ROUND_BATCHES
            or not self._window.is_open
            or self._is_paused
            or self.oversized is not None
            or self.budget.is_spent
        )

    @property
    def room_messages(self) -> int:
        return max(1, self._max_messages - self.messages)

    def add(self, delivery: Delivery, messages: int) -> None:
        """Add a delivery, and count it towards the limits of the round and the consumer's window."""
        self.deliveries.append(delivery)
        self.sent.append((delivery.segment_id, messages, len(delivery.batch)))
        self.messages += messages
        self.size_bytes += len(delivery.batch)
        self._window.on_delivery(delivery.batch)


class Dispatcher:
    """The readers of one session. `on_error` must detach the reader that has failed."""

    def __init__(
        self,
        topic: TopicName,
        ownership: OwnershipVerifier,
        *,
        sink: StreamSink,
        on_error: Callable[[SegmentReader, ScalableError], None],
        source: LoadSource = "segments",
        subject: Subject | None = None,
        needs_whole_entries: bool = False,
    ) -> None:
        self._needs_whole_entries = needs_whole_entries
        self._topic = topic
        self._incarnation = ownership.subscription.incarnation
        self._ownership = ownership
        self._sink = sink
        self._on_error = on_error

        self.window = SendWindow()
        self.stages = DeliveryStages(
            topic, self._incarnation, ownership.subscription, source, subject=subject
        )
        self._round_memory = memory.outgoing.reservation()

        self.readers: dict[KeyRange, SegmentReader] = {}
        self._starting: OrderedDict[SegmentReader, None] = OrderedDict()
        """The readers that wait for the check of their ownership, by `start_readers`."""
        self._ready: OrderedDict[SegmentReader, None] = OrderedDict()
        """The readers that wait for a round of `deliver`, longest waiting first."""
        self._skipping: set[SegmentReader] = set()
        """The readers that have passed offsets, of which `report_skipped` must tell the consumer."""
        self._waiting: set[SegmentReader] = set()
        """The readers that wait for another session to read their page. They get no round meanwhile."""
        self._postponed: set[SegmentReader] = set()
        """The readers that wait for the transaction of an earlier owner, or for a whole segment."""

        self._has_starting = asyncio.Event()
        self._has_ready = asyncio.Event()
        self._has_skipping = asyncio.Event()
        self._needs_whole_segments = False
        """Whether a reader has met encrypted keys, so that `deliver` must call `_make_exclusive`."""
        self._retry_count = 0
        """Counts the calls of `retry_postponed`, so that `_start` notices one during its query."""

    def attach(self, frame: Attach) -> SegmentReader:
        """Create a reader without permits. It replaces any reader of the same key range."""
        reader = SegmentReader(frame, self._on_ready, self._on_passed)
        self.detach(reader.key)

        self.readers[reader.key] = reader
        # The cache tells the reader about appends and other changes, which can make the reader ready.
        tail_cache.follow(self._incarnation, frame.segment_id, reader)

        self._starting[reader] = None
        self._has_starting.set()
        return reader

    def detach(self, key: KeyRange) -> SegmentReader | None:
        """Stop a reader and return it. The dispatcher queues no further frames for it."""
        reader = self.readers.pop(key, None)
        if reader is not None:
            reader.active = False
            self._starting.pop(reader, None)
            self._ready.pop(reader, None)
            self._skipping.discard(reader)
            self._postponed.discard(reader)
            tail_cache.unfollow(self._incarnation, key.segment_id, reader)
        return reader

    def retry_postponed(self) -> None:
        """Try again to start the readers that wait for a transaction or a whole segment."""
        self._retry_count += 1
        self._starting.update(dict.fromkeys(self._postponed))
        self._postponed.clear()
        self._has_starting.set()

    def close(self) -> None:
        for key_range in list(self.readers):
            self.detach(key_range)

    async def start_readers(self) -> None:
        """Verify the ownership of new readers and start them, until cancelled."""
        while True:
            await self._has_starting.wait()
            while self._starting:
                await self._sink.wait_until_ready()
                await self._start(list(islice(self._starting, ROUND_READERS)))
            self._has_starting.clear()

    async def deliver(self) -> None:
        """Run rounds whenever readers are ready and the consumer has room, until cancelled."""
        while True:
            await self._has_ready.wait()
            while self._ready and not self._sink.is_ended:
                await self.stages.wait_for_room()
                await self._sink.wait_until_ready()
                await self.window.wait_until_open()

                await self._run_round()
                if self._needs_whole_segments:
                    await self._make_exclusive()

                if self._ready:
                    # A round from the cache never suspends, so give other tasks a turn.
                    await asyncio.sleep(0)
            self._has_ready.clear()

    async def _run_round(self) -> None:
        """Choose ready readers, find their next batches, and send those in one frame.

        This is a method of its own, so that the batches are freed before `deliver` waits again.
        """
        # The round reserves memory only until it has sent. The sink then accounts for the deliveries.
        with self._round_memory:
            await self._round_memory.acquire(ROUND_BYTES)
            readers, cache_misses = self._choose_readers()
            if not readers:
                return

            pages = await self._read(cache_misses) if cache_misses else {}
            if self.stages.is_filtered:
                # The subscription is replicated, so other installations acknowledge messages too.
                sources = await self._filter(readers, pages)
            else:
                sources = {reader: self._find_steps(reader, pages.get(reader)) for reader in readers}

            this_round = self._deliver_round(sources, pages)
            if this_round.oversized:
                await self._deliver_oversized(*this_round.oversized)

    async def report_skipped(self) -> None:
        """Tell the consumer how far its readers have moved without a delivery, until cancelled.

        The consumer acknowledges those offsets, so that the cursor of a range without messages advances too.
        """
        while True:
            await self._has_skipping.wait()
            self._has_skipping.clear()

            readers, self._skipping = self._skipping, set()
            for reader in readers:
                await self._sink.wait_until_ready()
                if reader.active and reader.offset > reader.reported_offset:
                    self._send_skipped(reader)

            await asyncio.sleep(SKIPPED_SECONDS)

    def _on_ready(self, reader: SegmentReader) -> None:
        if reader not in self._waiting:
            self._ready[reader] = None
            self._has_ready.set()

    def _on_passed(self, reader: SegmentReader) -> None:
        if reader not in self._skipping:
            self._skipping.add(reader)
            self._has_skipping.set()

    async def _start(self, readers: Sequence[SegmentReader]) -> None:
        """Check in the database that the consumer owns the readers' ranges, and start them at their cursors.

        A reader that fails the check goes to `on_error`. A reader is postponed if an earlier owner has
        acknowledged messages in a transaction that is still open, because its commit would move the cursor.
        """
        claims = [
            OwnershipClaim(reader.key, reader.generation, reader.requested_offset) for reader in readers
        ]
        retry_count_before = self._retry_count
        outcomes = await self._ownership.verify(claims)

        for reader, outcome in zip(readers, outcomes, strict=True):
            if reader not in self._starting:  # It was detached during the query.
                continue
            del self._starting[reader]

            if isinstance(outcome, ScalableError):
                self._on_error(reader, outcome)
            elif outcome.is_reserved:
                # An earlier owner's transaction is still open.
                self._postponed.add(reader)
            else:
                reader.start(outcome)

        if self._retry_count != retry_count_before:  # A transaction may have ended during the query.
            self.retry_postponed()

    def _get_cached(self, reader: SegmentReader) -> StoredBatch | None:
        return tail_cache.get(self._incarnation, reader.key.segment_id, reader.offset)

    def _choose_readers(self) -> tuple[list[SegmentReader], list[SegmentReader]]:
        """Return the readers of the next round, and those among them that need a page from the database.

        A reader needs a page if it is stale, or if the tail cache lacks its next batch.
        """
        readers, cache_misses = [], []
        for reader in list(islice(self._ready, ROUND_READERS)):
            if not reader.stale and self._get_cached(reader):
                readers.append(reader)
                continue

            # Only the readers of a divided segment share their reads.
            running_read = None if reader.is_whole else shared_reads.find(self._incarnation, reader.place)
            if running_read:
                # Another session is reading this page already, so the reader leaves the round and waits.
                del self._ready[reader]
                self._waiting.add(reader)
                running_read.waiters.append(partial(self._resume, reader))
            else:
                readers.append(reader)
                cache_misses.append(reader)
        return readers, cache_misses

    def _resume(self, reader: SegmentReader, read: SharedRead) -> None:
        """Let a reader continue after the read of another session, which has put its page in the cache.

        If that read has no page, the reader becomes ready again and can run a query of its own.
        """
        self._waiting.discard(reader)

        if reader.active and read.page is not None:
            reader.on_shared_page(read.page, read.started_at)
            # If the page has no batch for the reader, the reader needs no round.
            self._jump_to_first_batch(reader, page=None)

        self._finish_round(reader)

    async def _read(self, readers: Sequence[SegmentReader]) -> dict[SegmentReader, ReadResult]:
        """Query the database for the readers' next batches, and return the page of each reader that got one.

        Readers at the same place share a page. A reader gets no page if its read fails, which goes to
        `on_error`, or if the round has no room left, which leaves the reader to a later round.
        """
        readers_by_place: dict[Place, list[SegmentReader]] = {}
        for reader in readers:
            # This query will show the reader all changes so far. Clear the flag before the query, so that a
            # change during the query can set it again.
            reader.stale = False
            readers_by_place.setdefault(reader.place, []).append(reader)

        requests = [
            ReadRequest(segment_id, offset, max_messages=max(map(self._count_wanted, group)))
            for (segment_id, offset), group in readers_by_place.items()
        ]

        # The other ranges of a divided segment need the same pages, so their sessions may wait for this read.
        # They wake when the `with` block ends, after `_share_pages` has put the pages in the cache.
        shared_places = [reader.place for reader in readers if not reader.is_whole]
        with shared_reads.announce(self._incarnation, shared_places) as announced_reads:
            outcomes_in_order = await self._read_pages(requests, [reader.key for reader in readers])
            # Not strict: the query omits the last places once it reaches its limit of bytes or batches.
            outcomes_by_place = dict(zip(readers_by_place, outcomes_in_order, strict=False))

            for place, shared_read in announced_reads.items():
                outcome = outcomes_by_place.get(place)
                if isinstance(outcome, ReadResult):
                    shared_read.page = outcome
            await self._share_pages(announced_reads)

        return self._hand_out_pages(readers_by_place, outcomes_by_place)

    def _hand_out_pages(
        self,
        readers_by_place: Mapping[Place, Sequence[SegmentReader]],
        outcomes_by_place: Mapping[Place, ReadResult | ScalableError],
    ) -> dict[SegmentReader, ReadResult]:
        """Tell each reader the outcome of the read at its place. Return the page of each that got one."""
        pages = {}
        for place, readers in readers_by_place.items():
            outcome = outcomes_by_place.get(place)
            for reader in readers:
                if outcome is None:  # Its page did not fit, so a later round must read it.
                    reader.mark_stale()
                elif isinstance(outcome, ReadResult):
                    reader.on_page(outcome)
                    pages[reader] = outcome
                elif reader.active:
                    self._on_error(reader, outcome)
        return pages

    def _count_wanted(self, reader: SegmentReader) -> int:
        """Return how many offsets to read from the database for a reader."""
        if not reader.is_whole and self._get_cached(reader):
            # A reader of a divided segment whose next batch is cached is only stale. The smallest page tells
            # it the log's bounds, and it then continues in the cache.
            return 1
        return reader.wanted_offsets

    async def _share_pages(self, reads: Mapping[Place, SharedRead]) -> None:
        """Put the start of each page in the tail cache and hash its keys, for the readers of all sessions.

        That covers about SHARED_OFFSETS offsets, however few of them this consumer takes. Hashing blocks the
        event loop, so other tasks get a turn whenever it has used up a budget. After SHARE_PAUSES such
        pauses, the remaining batches are not shared.
        """
        budget = None
        pause_count = 0
        for (segment_id, page_offset), read in reads.items():
            if read.page is None:
                continue

            shared_until = page_offset
            for batch in read.page.batches:
                if shared_until >= page_offset + SHARED_OFFSETS or is_oversized(batch):
                    break

                # A budget's clock starts at its creation, so each pause needs a new budget.
                if budget is None:
                    budget = Budget(cpu_seconds=ROUND_CPU_SECONDS)
                budget.charge(batch.payload)
                # `after` tells the cache that nothing is left to deliver between that offset and the batch.
                tail_cache.share(self._incarnation, segment_id, batch, after=shared_until)
                shared_until = batch.base_offset + batch.count

                if budget.is_spent:
                    if pause_count == SHARE_PAUSES:
                        return
                    budget = None
                    pause_count += 1
                    await asyncio.sleep(0)

    async def _read_pages(self, requests: Sequence[ReadRequest], key_ranges: Sequence[KeyRange]) -> Pages:
        """Return a page or an error for each request, in order. Omit the last ones if they do not fit."""
        max_bytes, max_batches = self._measure_room(key_ranges)
        read = PageRead(self._topic, self._incarnation, requests, max_bytes, max_batches)
        try:
            # `shared` leaves the pages unfiltered, because other subscriptions get them through the cache.
            return await self.stages.read(read, self._round_memory, shared=True)
        except ScalableError as error:
            return [error] * len(requests)

    def _measure_room(self, key_ranges: Sequence[KeyRange]) -> tuple[int, int]:
        """Return how many bytes and batches to read for these key ranges."""
        if all(key_range.is_whole for key_range in key_ranges):
            return min(ROUND_BYTES, self.window.room_bytes), ROUND_BATCHES

        # A range of a divided segment delivers only some of what it reads, so the consumer's window is no
        # limit. SHARED_OFFSETS batches are enough to fill what `_share_pages` shares, even with one message
        # each.
        return ROUND_BYTES, SHARED_OFFSETS

    async def _filter(
        self, readers: Sequence[SegmentReader], pages: Mapping[SegmentReader, ReadResult]
    ) -> Sources:
        """Return the readers' next batches, without the messages that another installation has acknowledged.

        Only a replicated subscription needs this. The cache and the pages also serve other subscriptions, so
        they are unfiltered. Filtering needs a query, which covers only what this round can deliver. Readers
        that do not fit are left out, and stay ready for the next round.
        """
        key_ranges = [reader.key for reader in readers]
        room_bytes, _ = self._measure_room(key_ranges)
        room_batches = ROUND_BATCHES

        sources: Sources = {}
        unfiltered_pages: dict[SegmentReader, ReadResult] = {}
        for reader in readers:
            if not reader.active or (reader.stale and reader not in pages):
                # A stale reader without a page must not use the cache. It waits for a later round.
                continue

            batches = self._peek(reader, pages.get(reader), room_bytes, room_batches)
            if not batches:
                # The reader still takes part in the round, which may find that it has ended.
                sources[reader] = ()
                continue

            unfiltered_pages[reader] = _as_page(batches)
            room_bytes -= sum(len(batch.payload) for batch in batches)
            room_batches -= len(batches)
            if room_bytes <= 0 or room_batches <= 0:
                break

        outcomes = await self._filter_pages(unfiltered_pages, key_ranges) if unfiltered_pages else []
        # Not strict: the filter omits the last pages once it has used up its budget.
        for reader, outcome in zip(unfiltered_pages, outcomes, strict=False):
            if isinstance(outcome, ReadResult):
                reader.pass_invisible(outcome)
                sources[reader] = outcome.batches
            elif reader.active:
                self._on_error(reader, outcome)
        return sources

    async def _filter_pages(
        self, pages: Mapping[SegmentReader, ReadResult], key_ranges: Sequence[KeyRange]
    ) -> Pages:
        """Return each page without the messages that were acknowledged elsewhere, or an error, in order."""
        requests = [ReadRequest(*reader.place) for reader in pages]
        read = PageRead(
            self._topic, self._incarnation, requests, ROUND_BYTES, ROUND_BATCHES, pages=list(pages.values())
        )
        try:
            return await self.stages.filter_pages(read, key_ranges)
        except ScalableError as error:
            return [error] * len(pages)

    def _peek(
        self, reader: SegmentReader, page: ReadResult | None, room_bytes: int, room_batches: int
    ) -> tuple[StoredBatch, ...]:
        """Return the batches that a reader would take next, within the room and the reader's permits.

        The reader stays before the first of those batches, but does move past the batches of other key ranges
        that precede it.
        """
        self._jump_to_first_batch(reader, page)

        next_batches = (step for step in self._find_steps(reader, page) if not isinstance(step, _Jump))
        max_batches = max(1, min(reader.permits, room_batches))
        batches = []
        for batch in islice(next_batches, max_batches):
            batches.append(batch)
            room_bytes -= len(batch.payload)
            if room_bytes <= 0 or batch.base_offset + batch.count - reader.offset >= reader.wanted_offsets:
                break
        return tuple(batches)

    def _deliver_round(self, sources: Sources, pages: Mapping[SegmentReader, ReadResult]) -> _Round:
        """Take batches from each reader in turn until the round is full, send them, and return the round.

        The readers that were not served stay at the front of `_ready`, so they go first in the next round.
        """
        this_round = _Round(self.window, self.stages)
        served_readers = []
        for reader, steps in sources.items():
            if this_round.is_full:
                break

            page = pages.get(reader)
            needs_database = page is None and reader.stale
            if not reader.active or needs_database:
                continue

            batch_count = self._take_batches(reader, steps, this_round)
            # These counters are only for the metrics.
            if page is None:
                tail_cache.hits += batch_count
            else:
                tail_cache.misses += batch_count
            served_readers.append(reader)

        self._send_round(this_round, served_readers)
        return this_round

    async def _deliver_oversized(self, reader: SegmentReader, batch: StoredBatch) -> None:
        """Select a large batch's records outside the event loop, and send them as a round of their own."""
        if reader.offset >= batch.base_offset + batch.count:
            # The round that found the batch has since moved the reader past it, because it is acknowledged.
            return

        rate_limit = self.stages.rate_limit
        max_records = self._limit_records(batch, _Round(self.window, self.stages))
        try:
            selection = await decoding.run(
                partial(reader.select, batch, max_records), size_bytes=estimate_decoded_bytes(batch)
            )
        except KeysHidden:
            # The batch is encrypted, so its records cannot be divided among key ranges.
            self._postpone_until_whole(reader)
            return

        # After a change of the rate limit, the next round selects as many records as the new one allows.
        if reader.active and not self.stages.is_paused and self.stages.rate_limit == rate_limit:
            this_round = _Round(self.window, self.stages)
            self._add_batch(reader, batch, selection, this_round)
            self._send_round(this_round, [reader])

    def _send_round(self, this_round: _Round, served_readers: Sequence[SegmentReader]) -> None:
        if this_round.deliveries:
            self.stages.record(this_round.sent)
            self._sink.deliver(this_round.deliveries)

        for reader in served_readers:
            self._finish_round(reader)

    def _find_steps(self, reader: SegmentReader, page: ReadResult | None) -> Iterator[Step]:
        """Yield a reader's next steps, from the tail cache and then from its page. This moves no reader.

        The reader of a whole segment needs only the page. Any other reader starts with the cache even if it
        has a page, because the cache's stretches let it pass the batches of other key ranges unexamined.
        """
        offset = reader.offset
        if page is None or not reader.is_whole:
            offset = yield from self._find_cached_steps(reader)

        if page is not None:
            for batch in page.batches:
                if batch.base_offset + batch.count > offset:
                    yield batch

    def _find_cached_steps(self, reader: SegmentReader) -> Generator[Step, None, int]:
        """Yield a reader's next steps from the tail cache, and return the offset at which they end.

        A *stretch* is the cache's index of consecutive batches by the hashes of their keys. With a stretch,
        the reader jumps from each batch that has its keys to the next.
        """
        segment_id, hashes = reader.key
        offset = reader.offset
        while batch := tail_cache.get(self._incarnation, segment_id, offset):
            stretch = (
                None if reader.is_whole else tail_cache.get_stretch(self._incarnation, segment_id, offset)
            )
            if stretch is None:
                yield batch
                offset += batch.count
                continue

            # The stretch can grow while the caller has a batch. `find` does not see the new batches, so the
            # reader may jump only to the end that the stretch has now.
            stretch_end = stretch.end_offset
            for base_offset in stretch.find(hashes, offset):
                yield _Jump(base_offset, has_found=True)
                batch = tail_cache.get(self._incarnation, segment_id, base_offset)
                if batch is None:  # It was evicted.
                    return base_offset
                yield batch

            yield _Jump(stretch_end, has_found=False)
            offset = stretch_end
        return offset

    def _jump_to_first_batch(self, reader: SegmentReader, page: ReadResult | None) -> None:
        for step in self._find_steps(reader, page):
            if not isinstance(step, _Jump):
                return
            reader.jump_to(step.offset, has_found=step.has_found)

    def _take_batches(self, reader: SegmentReader, steps: Iterable[Step], this_round: _Round) -> int:
        """Move a reader along its steps while the round has room and the reader has permits.

        Return how many batches were examined, including those with nothing to deliver.
        """
        if reader.offset < reader.skipped_end:
            # An operator has skipped these batches. The next round reads from the new offset.
            reader.move_to(reader.skipped_end)
            reader.mark_stale()
            return 0

        scanned_before = this_round.scanned_batches
        for step in steps:
            if isinstance(step, _Jump):
                reader.jump_to(step.offset, has_found=step.has_found)
                continue

            may_continue = self._take_batch(reader, step, this_round)
            if not may_continue or this_round.is_full:
                break
        return this_round.scanned_batches - scanned_before

    def _take_batch(self, reader: SegmentReader, batch: StoredBatch, this_round: _Round) -> bool:
        """Add a reader's part of a batch to the round. Return whether the reader can take the next batch."""
        batch_end = batch.base_offset + batch.count
        if batch_end > reader.known_until:
            # The reader has loaded the acknowledged offsets only up to `known_until`.
            self._restart(reader)
            return False
        this_round.scanned_batches += 1

        # A dead letter that is published again has a `target`: the only subscription that may get it.
        is_for_another_subscription = batch.target is not None and self.stages.excludes(batch)
        if is_for_another_subscription:
            reader.pass_as_aborted(batch_end)
            return True

        selection = None
        max_records = self._limit_records(batch, this_round)
        if max_records or reader.must_select(batch):
            if is_oversized(batch):
                this_round.oversized = reader, batch
                return False

            this_round.budget.charge(batch.payload)
            try:
                selection = reader.select(batch, max_records)
            except KeysHidden:
                # The batch is encrypted, so its records cannot be divided among key ranges.
                self._postpone_until_whole(reader)
                return False

        self._add_batch(reader, batch, selection, this_round)
        has_rest_of_batch = reader.offset < batch_end  # The selection did not fit in one delivery.
        return reader.permits > 0 and not has_rest_of_batch

    def _limit_records(self, batch: StoredBatch, this_round: _Round) -> int | None:
        """Return how many records of a batch the subscription's rate limit allows, or None for all."""
        if batch.count <= this_round.room_messages or not self.stages.is_limited or self._needs_whole_entries:
            return None
        return this_round.room_messages

    def _add_batch(
        self, reader: SegmentReader, batch: StoredBatch, selection: Selection | None, this_round: _Round
    ) -> None:
        """Move a reader past a batch, and add the records that the reader must deliver to the round."""
        # Selecting has hashed the batch's keys, so let other readers use that work. A batch that the filter
        # has cut differs from the stored batch, and must stay out of the cache.
        if selection is not None and not batch.is_cut:
            tail_cache.share(self._incarnation, reader.key.segment_id, batch, after=batch.base_offset)

        if taken := reader.take(batch, selection):
            delivery, record_count = taken
            this_round.add(delivery, record_count)

    def _restart(self, reader: SegmentReader) -> None:
        """Start a reader again at its offset, to load the acknowledged offsets beyond `known_until`."""
        reader.active = False
        reader.requested_offset = reader.offset
        self._starting[reader] = None
        self._has_starting.set()

    def _postpone_until_whole(self, reader: SegmentReader) -> None:
        """Stop a reader before an encrypted batch, whose keys may belong to several ranges.

        `deliver` then calls `_make_exclusive`, so that one consumer gets the whole segment.
        """
        if reader.active:
            reader.active = False
            reader.requested_offset = reader.offset
            self._ready.pop(reader, None)
            self._postponed.add(reader)
            self._needs_whole_segments = True

    async def _make_exclusive(self) -> None:
        """Make the subscription give each segment to one consumer, which keeps encrypted keys in order."""
        self._needs_whole_segments = False

        subscription = self._ownership.subscription
        logger.warning(
            "Subscription %s of %s becomes exclusive, because consumers cannot share encrypted batches",
            subscription.name,
            self._topic,
        )
        await node.call(
            write_exclusive, name=self._topic, subscription_id=subscription.subscription_id, exclusive=True
        )

    def _finish_round(self, reader: SegmentReader) -> None:
        """End a reader's part in a round, and queue the reader again if it is still ready.

        The consumer learns at once of aborted offsets and of the end of a sealed segment. The offsets of
        other key ranges are left to `report_skipped`, which reports them less often.
        """
        self._ready.pop(reader, None)
        reader.is_idle = True
        if not reader.active:
            return

        if reader.aborted_count:
            self._send_skipped(reader)
        reader.pass_acknowledged()

        if reader.at_end:
            reader.active = False
            self._send(reader, EndOfSegment, end_offset=reader.end_offset)
        elif reader.reported_offset < reader.offset and not reader.is_whole:
            self._on_passed(reader)

        reader.check_ready()

    def _send_skipped(self, reader: SegmentReader) -> None:
        self._send(reader, Skipped, position=reader.offset, aborted=reader.aborted_count)
        reader.reported_offset = reader.offset
        reader.aborted_count = 0

    def _send(self, reader: SegmentReader, frame_type: Callable[..., Frame], **fields: object) -> None:
        segment_id, hashes = reader.key
        frame = frame_type(segment_id=segment_id, hashes=hashes, generation=reader.generation, **fields)
        self._sink.push(frame)


def _as_page(batches: tuple[StoredBatch, ...]) -> ReadResult:
    """Wrap batches for the filter, which takes pages. The bounds are not those of the log."""
    end_offset = batches[-1].base_offset + batches[-1].count
    return ReadResult(
        batches=batches,
        start_offset=0,
        next_offset=end_offset,
        end_offset=end_offset,
        stable_offset=end_offset,
        terminated=False,
    )
