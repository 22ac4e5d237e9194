"""Read a topic's messages without a subscription.

A page's cursor has an offset for each unfinished segment. A single timestamp would be smaller, but could skip
messages: a batch may commit only after the client has read a newer batch of another segment.
"""

import base64
import heapq
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from graphlib import TopologicalSorter
from typing import Annotated, NamedTuple, Self
from uuid import UUID

import msgspec

from scalable.domain.access import Subject
from scalable.domain.attached.topics import PulsarId
from scalable.domain.errors import BatchInvalid, InvalidParameter, TopicDeleted
from scalable.domain.keyspace import bucket_hash, key_hash, segment_hash
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.dead_letters import Handling
from scalable.domain.timelines import offset_counters
from scalable.metadata import topics
from scalable.metadata.timelines import current_timeline
from scalable.metadata.topics import TopicRecord
from scalable.services.decoding import Scan
from scalable.services.messages.decoder import NOT_ENCODED, DecodedValue
from scalable.services.messages.search import Matcher, Matches, Search
from scalable.services.messages.values import PageDecoder, WriterSchemas
from scalable.services.timelines import verify_counters
from scalable.storage.pulsar.catalog import release_connection
from scalable.storage.registry import get_storage
from scalable.storage.types import BatchOutcome, BatchSummary, ListedBatch, SegmentKey, SegmentStats
from scalable.utils.limited_process import LimitedProcess, LimitExceeded
from scalable.wire.json_messages import MAX_PAGE_BYTES, page_bytes
from scalable.wire.records.batch import (
    BatchHeader,
    Mode,
    Record,
    check_batch,
    decode_batch,
    decode_header,
    decode_keys,
)

# Cursors
#
# The client holds the cursor, so the server keeps no state.

MAX_DECODED_BYTES = 1024 * 1024


class Cursor(msgspec.Struct, frozen=True, array_like=True):
    """The text form of a cursor."""

    def encode(self) -> str:
        return base64.urlsafe_b64encode(zlib.compress(msgspec.msgpack.encode(self))).decode().rstrip("=")

    @classmethod
    def decode(cls, text: str) -> Self:
        """Raises InvalidParameter."""
        try:
            packed = zlib.decompressobj().decompress(base64.urlsafe_b64decode(f"{text}=="), MAX_DECODED_BYTES)
            return msgspec.msgpack.decode(packed, type=cls)
        except (ValueError, RecursionError, zlib.error, msgspec.DecodeError) as error:
            raise invalid_cursor(text, "it is not a cursor from an earlier response") from error


class BrowseCursor(Cursor, frozen=True, array_like=True):
    """A position in every segment that may have more messages.

    A segment without a position is finished if it existed at `epoch`, and unread otherwise. `filters` is a
    checksum of the filters, because the positions are meaningless with different ones.
    """

    timeline: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
    incarnation: int
    epoch: int
    filters: int
    backward: bool
    positions: dict[int, Annotated[int, msgspec.Meta(ge=0)]]


def invalid_cursor(text: str, problem: str) -> InvalidParameter:
    return InvalidParameter(parameter="cursor", value=text[:100], problem=problem)


# Pages

MAX_SCAN_BATCHES = 2_000
"""A page ends after this many batches, even if it decoded none of them."""
SUMMARIES_PER_QUERY = 100
READ_AHEAD_BYTES = 4 * 1024 * 1024
"""What all segments together may read ahead, if a filter is likely to reject most messages."""
BATCH_SECONDS = 0.5
"""A search can end within a batch after this time, because each of its values may be costly to decode."""
NO_SEARCH = Search()

MatchBatch = Callable[[bytes, int, int, range, int, float], Matches | None]


@dataclass(frozen=True, slots=True)
class Filters:
    """Selects messages. The times bound the storage time [since, until). `offset` is a lower bound."""

    segment_id: int | None = None
    offset: int = 0
    key: str | None = None
    since_ms: int | None = None
    until_ms: int | None = None

    def may_match(self, hash_start: int, hash_end: int) -> bool:
        return self.key is None or hash_start <= segment_hash(key_hash(self.key)) <= hash_end


def checksum_filters(filters: Filters, search: Search) -> int:
    return zlib.crc32(msgspec.json.encode([filters, search.to_json()] if search else filters))


class BrowsedMessage(NamedTuple):
    segment_id: int
    offset: int
    record: Record
    header: BatchHeader
    stored_at_ms: int
    outcome: BatchOutcome = "committed"
    transaction_id: UUID | None = None
    decoded: DecodedValue = NOT_ENCODED
    pulsar_id: PulsarId | None = None
    redriven_for: str | None = None


Visit = Callable[[BrowsedMessage], bool]
"""Receives each message that a page adds, and returns whether the page may continue."""


@dataclass(frozen=True, slots=True)
class MessagePage:
    """`cursor` continues after this page, and `tail_cursor` after the topic's newest message.

    `skipped` is true if the scan passed over corrupt messages, or over messages that were deleted first.
    `scanned` counts the offsets that this page has passed, and `remaining` those after it. `undecoded` counts
    the values that a search could not read completely. Unless `remaining_exact`, `remaining` is just 0 or 1.
    `held_back` counts the offsets that an open transaction hides, in the segments that the filters select.
    `handled` has the state of the dead letters that are done, by segment id and offset.
    """

    messages: list[BrowsedMessage]
    cursor: str
    tail_cursor: str
    skipped: bool
    scanned: int
    remaining: int
    undecoded: int
    remaining_exact: bool = True
    held_back: int = 0
    handled: Mapping[tuple[int, int], Handling] = field(default_factory=dict)

    @property
    def has_more(self) -> bool:
        return self.remaining > 0


def browse(
    *,
    name: TopicName,
    filters: Filters,
    count: int,
    search: Search = NO_SEARCH,
    subject: Subject | None = None,
    backward: bool = False,
    cursor: str | None = None,
    uncommitted: bool = False,
    budget: Scan | None = None,
    decode: bool = False,
    read_ahead: bool = False,
    visit: Visit | None = None,
) -> MessagePage:
    """Return up to `count` messages in storage order. A cursor overrides `backward`.

    `uncommitted` adds the messages of open and aborted transactions, and those that wait behind an open one.
    Pass a `budget` to share it between several calls. A search and `decode` apply the schemas that `subject`
    may see. Set `read_ahead` if the page is likely to take many batches. A key or a search implies it.
    Do costly work on each message in `visit`, where it counts towards the budget.

    Raises TopicNotFound, TopicDeleted, SegmentNotFound, DatabaseRolledBack or InvalidParameter.
    """
    # Read the layout first, so that the end offset of every sealed segment is final.
    topic = topics.read(name)
    stores = get_storage().segment_stats(incarnation=topic.incarnation)
    retained, growing = _read_stored(topic, stores) if uncommitted else read_visible(topic, stores, filters)
    selected = select_offsets(topic, filters, retained)

    page = PageScan(topic, filters, search, growing, selected, backward, uncommitted, visit)
    page.reads_ahead = read_ahead or filters.key is not None or bool(search)
    tail_offsets = {segment_id: range(span.stop, span.stop) for segment_id, span in selected.items()}
    if cursor is not None:
        page.resume_at(BrowseCursor.decode(cursor), cursor, retained)
    remaining_before = page.remaining

    writers = WriterSchemas(name, subject)
    with (
        LimitedProcess(partial(Matcher, search, filters.key), writers.read) as matcher,
        PageDecoder(writers.read) as decoder,
    ):
        page.decoder = decoder if decode else None
        page.run(count, matcher.call, budget or Scan())

    return MessagePage(
        messages=page.messages,
        cursor=page.position().encode(),
        tail_cursor=PageScan(topic, filters, search, growing, tail_offsets, backward=False)
        .position()
        .encode(),
        skipped=page.skipped,
        scanned=remaining_before - page.remaining,
        remaining=page.remaining,
        undecoded=page.undecoded,
        held_back=sum(stores[segment_id].end_offset - retained[segment_id].stop for segment_id in selected),
    )


def read_visible(
    topic: TopicRecord, stores: Mapping[int, SegmentStats], filters: Filters
) -> tuple[dict[int, range], set[int]]:
    """Return the readable offsets by segment id, and the segments in which more can become readable.

    To keep each key in order, an open transaction in a sealed segment holds back its descendants.
    """
    layout = topic.layout
    pinned_ids = {
        segment_id
        for segment_id, stats in stores.items()
        if stats.is_pinned and segment_id in layout.segments
    }
    held_back_ids: set[int] = set()
    if filters.segment_id is None:
        for segment_id in pinned_ids:
            held_back_ids.update(layout.descendants(segment_id))

    readable = {}
    for segment_id, stats in stores.items():
        end_offset = stats.first_offset if segment_id in held_back_ids else stats.stable_offset
        readable[segment_id] = range(stats.first_offset, end_offset)

    active_ids = {segment.segment_id for segment in layout.active}
    return readable, pinned_ids | held_back_ids | active_ids


def _read_stored(topic: TopicRecord, stores: Mapping[int, SegmentStats]) -> tuple[dict[int, range], set[int]]:
    """Like `read_visible`, as if all transactions had committed."""
    stored = {segment_id: range(stats.first_offset, stats.end_offset) for segment_id, stats in stores.items()}
    return stored, {segment.segment_id for segment in topic.layout.active}


def select_offsets(topic: TopicRecord, filters: Filters, retained: Mapping[int, range]) -> dict[int, range]:
    """Return the offsets that can match the filters, by segment id."""
    since_offsets = _find_offsets_at(topic, filters.since_ms)
    until_offsets = _find_offsets_at(topic, filters.until_ms)
    segment_ids = list(topic.layout.segments) if filters.segment_id is None else [filters.segment_id]

    selected = {}
    for segment_id in segment_ids:
        hash_range = topic.layout.get(segment_id).hash_range
        span = retained.get(segment_id)
        if span is not None and filters.may_match(hash_range.start, hash_range.end):
            stop = min(span.stop, until_offsets.get(segment_id, span.stop))
            start = max(span.start, filters.offset, since_offsets.get(segment_id, 0))
            selected[segment_id] = range(min(start, stop), stop)
    return selected


def _find_offsets_at(topic: TopicRecord, time_ms: int | None) -> Mapping[int, int]:
    if time_ms is None:
        return {}
    return get_storage().offsets_at(incarnation=topic.incarnation, time_ms=time_ms, kept=True)


@dataclass(slots=True)
class PageScan:
    """The state of one request. Each range in `unread` shrinks from the side that is being read.

    `growing` has the ids of the segments in which more messages can become readable.
    """

    topic: TopicRecord
    filters: Filters
    search: Search
    growing: set[int]
    unread: dict[int, range]
    backward: bool
    uncommitted: bool = False
    visit: Visit | None = None
    messages: list[BrowsedMessage] = field(default_factory=list)
    skipped: bool = False
    undecoded: int = 0
    decoder: PageDecoder | None = None
    reads_ahead: bool = False
    _size_bytes: int = 0
    _queues: dict[int, deque[BatchSummary]] = field(default_factory=dict)
    _read_ahead: dict[int, dict[int, ListedBatch]] = field(default_factory=dict)

    @property
    def remaining(self) -> int:
        return sum(map(len, self.unread.values()))

    @property
    def checksum(self) -> int:
        return checksum_filters(self.filters, self.search)

    def position(self) -> BrowseCursor:
        topic = self.topic
        positions = {
            segment_id: self._position(segment_id)
            for segment_id, span in self.unread.items()
            if span or (not self.backward and segment_id in self.growing)
        }
        return BrowseCursor(
            current_timeline(), topic.incarnation, topic.epoch, self.checksum, self.backward, positions
        )

    def resume_at(self, cursor: BrowseCursor, text: str, retained: Mapping[int, range]) -> None:
        """Continue at a cursor from an earlier response."""
        self._check_cursor(cursor, text, retained)

        self.backward = cursor.backward
        self.skipped = any(segment_id not in retained for segment_id in cursor.positions)
        for segment_id in list(self.unread):
            is_new = self.topic.layout.get(segment_id).created_epoch > cursor.epoch
            if segment_id not in cursor.positions and not is_new:
                del self.unread[segment_id]  # An earlier page has finished it.
                continue

            position = cursor.positions.get(segment_id, 0)
            if not self.backward and position < retained[segment_id].start:
                self.skipped = True
            self._advance(segment_id, position)

    def _check_cursor(self, cursor: BrowseCursor, text: str, retained: Mapping[int, range]) -> None:
        if cursor.incarnation != self.topic.incarnation:
            raise TopicDeleted(topic=str(self.topic.name))
        if cursor.filters != self.checksum:
            raise invalid_cursor(text, "repeat the filters of the request that returned it")

        verify_counters(
            name=self.topic.name,
            timeline=cursor.timeline,
            incarnation=cursor.incarnation,
            counters={**offset_counters(cursor.positions), "epoch": cursor.epoch},
        )

        is_past_end = any(
            cursor.positions.get(segment_id, 0) > span.stop for segment_id, span in retained.items()
        )
        if cursor.epoch > self.topic.epoch or is_past_end:
            raise invalid_cursor(text, "it is ahead of the topic, so start again without it")

    def run(self, count: int, match: MatchBatch, budget: Scan) -> None:
        """Add matching messages until the page is full, the budget is spent or nothing is left."""
        for batch_count, batch in enumerate(self._merge(), start=1):
            offsets = self._enter(batch)
            if stored := self._read(batch, budget):
                ordered_offsets = offsets[::-1] if self.backward else offsets
                matches = self._find(stored.payload, batch, ordered_offsets, count, match)
                if matches is None:
                    self.skipped = True
                elif (last_offset := self._add(batch, stored, matches, count)) is not None:
                    self._advance(batch.segment_id, last_offset if self.backward else last_offset + 1)
                    return

            self._advance(batch.segment_id, offsets.start if self.backward else offsets.stop)
            if batch_count >= MAX_SCAN_BATCHES or budget.is_spent:
                return

    def _enter(self, batch: BatchSummary) -> range:
        """Return the unread offsets of the next batch."""
        span = self.unread[batch.segment_id]
        offsets = range(max(span.start, batch.base_offset), min(span.stop, batch.end_offset))
        if not self.backward and offsets.start > span.start:  # The offsets before it were deleted.
            self.skipped = True
        return offsets

    def _rank(self, batch: BatchSummary) -> int:
        return batch.stored_at_us

    def _position(self, segment_id: int) -> int:
        span = self.unread[segment_id]
        return span.stop if self.backward else span.start

    def _advance(self, segment_id: int, position: int) -> None:
        span = self.unread[segment_id]
        position = min(max(position, span.start), span.stop)
        self.unread[segment_id] = range(span.start, position) if self.backward else range(position, span.stop)

    def _merge(self) -> Iterator[BatchSummary]:
        """Yield the batches of all segments in order of storage time.

        A parent's batches always count as older than its children's, even if the clock went back.
        """
        lineage = TopologicalSorter(
            {
                segment_id: segment.child_ids if self.backward else segment.parent_ids
                for segment_id, segment in self.topic.layout.segments.items()
            }
        )
        lineage.prepare()

        unlisted_ids = {segment_id for segment_id, span in self.unread.items() if span}
        self._queues = {segment_id: deque() for segment_id in unlisted_ids}

        # A heap with the next batch of each segment that waits for no other.
        heads: list[tuple[int, BatchSummary]] = []

        def push_next(segment_id: int) -> None:
            batch = self._pop_next_batch(segment_id)
            if batch is None:
                lineage.done(segment_id)
            else:
                rank = self._rank(batch)
                heapq.heappush(heads, (-rank if self.backward else rank, batch))

        while lineage.is_active():
            ready_ids = lineage.get_ready()
            self._list_heads(ready_ids, unlisted_ids)
            for segment_id in ready_ids:
                push_next(segment_id)
            if not ready_ids:
                _, batch = heapq.heappop(heads)
                yield batch
                push_next(batch.segment_id)

    def _list_heads(self, ready_ids: tuple[int, ...], unlisted_ids: set[int]) -> None:
        """Queue the first batch of the ready segments, and remove the listed segments from `unlisted_ids`.

        A page of an old topic often ends within the nearest segments. The others follow in a second query.
        """
        needed_ids = unlisted_ids.intersection(ready_ids)
        if not needed_ids:
            return

        listed_ids = sorted(unlisted_ids, reverse=self.backward)
        if len(unlisted_ids) == len(self._queues):
            listed_ids = list(needed_ids.union(listed_ids[:SUMMARIES_PER_QUERY]))
        self._queues.update(self._list_batches(listed_ids, limit=1))
        unlisted_ids.difference_update(listed_ids)

    def _pop_next_batch(self, segment_id: int) -> BatchSummary | None:
        """Return a segment's next batch, or None if the segment is finished."""
        span = self.unread.get(segment_id)
        if not span:
            return None

        if not self._queues[segment_id]:
            self._queues.update(self._list_batches([segment_id], limit=SUMMARIES_PER_QUERY))
        if self._queues[segment_id]:
            return self._queues[segment_id].popleft()

        # The remaining messages were deleted.
        if not self.backward:
            self.skipped = True
        self._advance(segment_id, span.start if self.backward else span.stop)
        return None

    def _list_batches(self, segment_ids: list[int], *, limit: int) -> dict[int, deque[BatchSummary]]:
        batches = get_storage().list_batches(
            incarnation=self.topic.incarnation,
            positions={segment_id: self._position(segment_id) for segment_id in segment_ids},
            backward=self.backward,
            limit=limit,
        )

        queues: dict[int, deque[BatchSummary]] = {segment_id: deque() for segment_id in segment_ids}
        for batch in batches:
            queues[batch.segment_id].append(batch)
        return queues

    def _is_wanted(self, batch: BatchSummary) -> bool:
        span = self.unread[batch.segment_id]
        return (
            (self.uncommitted or not batch.aborted)
            and batch.base_offset < span.stop
            and batch.end_offset > span.start
            and self.filters.may_match(batch.hash_min, batch.hash_max)
        )

    def _read(self, batch: BatchSummary, budget: Scan) -> ListedBatch | None:
        if not self._is_wanted(batch):
            return None
        if (stored := self._fetch(batch)) is None:
            self.skipped = True
        else:
            budget.charge(stored.payload)
        return stored

    def _find(
        self, payload: bytes, batch: BatchSummary, offsets: range, count: int, match: MatchBatch
    ) -> Matches | None:
        """Return the wanted records at these offsets, or None if the batch is corrupt."""
        key = self.filters.key
        base_offset = batch.base_offset
        try:
            if key is not None and not _has_key(payload, key):
                return Matches({})
            if self.search:
                release_connection()  # A small batch can also take long to match.
                return match(payload, base_offset, batch.stored_at_us // 1_000, offsets, count, BATCH_SECONDS)
            records = decode_batch(payload)
        except BatchInvalid:
            return None
        except LimitExceeded:
            return Matches(dict.fromkeys(offsets))

        records_by_offset: dict[int, Record | None] = {}
        for offset in offsets:
            record = records[offset - base_offset]
            if key is None or record.key == key:
                records_by_offset[offset] = record
        return Matches(records_by_offset)

    def _add(self, batch: BatchSummary, stored: ListedBatch, matches: Matches, count: int) -> int | None:
        """Add records until the page is full. If it ends in this batch, return its last offset."""
        header = None
        stored_at_ms = batch.stored_at_us // 1_000
        for offset, record in matches.records.items():
            if record is None:
                self.undecoded += 1
                continue

            header = header or decode_header(stored.payload)
            decoded = NOT_ENCODED
            if self.decoder and stored.outcome == "committed":
                decoded = self.decoder.decode(record, header.attributes, stored_at_ms)
            self.messages.append(
                BrowsedMessage(
                    batch.segment_id,
                    offset,
                    record,
                    header,
                    stored_at_ms,
                    stored.outcome,
                    stored.transaction_id,
                    decoded,
                    redriven_for=stored.target,
                )
            )

            if self.visit and not self.visit(self.messages[-1]):
                return offset

            self._size_bytes += page_bytes(record)
            is_spent = self.decoder and self.decoder.is_spent
            if len(self.messages) == count or is_spent or self._size_bytes >= MAX_PAGE_BYTES:
                return offset
        return matches.stopped_at

    def _fetch(self, batch: BatchSummary) -> ListedBatch | None:
        """Return None if the batch was deleted or skipped after it was listed."""
        segment_id = batch.segment_id
        if batch.base_offset not in self._read_ahead.get(segment_id, ()):
            following = filter(self._is_wanted, self._queues[segment_id]) if self.reads_ahead else ()
            self._read_ahead[segment_id] = get_storage().read_listed(
                SegmentKey(self.topic.incarnation, segment_id),
                base_offsets=[summary.base_offset for summary in (batch, *following)],
                max_bytes=READ_AHEAD_BYTES // len(self._queues),
            )
        return self._read_ahead[segment_id].pop(batch.base_offset, None)


def _has_key(payload: bytes, key: str) -> bool:
    """Decode only the keys of the key's entry bucket, which is much faster than decoding the records."""
    header = check_batch(payload)
    if header.mode is not Mode.KEYED:
        return False

    hash16 = bucket_hash(key_hash(key))
    return any(
        key in decode_keys(header, index, payload)
        for index, entry in enumerate(header.buckets)
        if entry.start <= hash16 <= entry.end
    )
