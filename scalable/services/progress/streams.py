"""Read a topic's batches as parts of origin streams."""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from operator import attrgetter

from scalable.domain.errors import BatchInvalid
from scalable.domain.keyspace import FULL_RANGE, key_hash, segment_hash
from scalable.domain.origins import Origin, keyless_hash
from scalable.domain.subscriptions.progress import (
    NOTHING,
    Coverage,
    Identify,
    Progress,
    Ranges,
    SourceBatch,
    clip,
    find_sources,
    find_uncovered,
    pass_covered,
    subtract,
    unite,
)
from scalable.domain.topics.layout import Layout
from scalable.metadata.peers.installation import InstallationRecord, get_installation
from scalable.metadata.subscriptions import subscriptions
from scalable.storage.base import SegmentKey
from scalable.storage.progress import BatchOrigin, Span
from scalable.storage.registry import get_storage
from scalable.wire.records.batch import decode_columns
from scalable.wire.records.header import decode_header

SCAN_MESSAGES = 500_000
"""The most messages that one statement summarizes."""
PASS_BATCHES = 20_000
PASS_PAYLOADS = 1_000
PASS_PAYLOAD_BYTES = 32 * 1024 * 1024
"""`pass_covered` and `find_covered` return early once they have listed or decoded this much."""
LOOKAHEAD_BATCHES = 256
"""`find_covered` gives up after about this many batches in a row that are newer than all progress."""


class TopicStreams:
    """A short-lived view of one topic. Its methods raise TopicNotFound."""

    def __init__(self, incarnation: int) -> None:
        self.incarnation = incarnation
        self._payloads = self._payload_bytes = 0

    @cached_property
    def installation(self) -> InstallationRecord:
        return get_installation()

    @property
    def installation_id(self) -> str:
        return self.installation.installation_id

    @cached_property
    def layout(self) -> Layout:
        return subscriptions.read_layout(self.incarnation)

    def local_stream(self, segment_id: int) -> str:
        return str(Origin(self.installation_id, self.incarnation, segment_id))

    def cover_local(self, offsets: Mapping[int, Ranges]) -> dict[str, Coverage]:
        """Cover the local messages at some offsets of each segment, whether or not they are still stored."""
        return {self.local_stream(key): Coverage.within(FULL_RANGE, each) for key, each in offsets.items()}

    def list_batches(self, spans: Sequence[Span], *, limit: int) -> dict[int, list[SourceBatch]]:
        """Return up to `limit` batches per span, by segment id."""
        return self._group(get_storage().list_origins(incarnation=self.incarnation, spans=spans, limit=limit))

    def identify(self, batch: SourceBatch, payload: bytes) -> list[tuple[int, int]]:
        """Return the (hash, source offset) of each message, or nothing if the batch is corrupt."""
        try:
            header = decode_header(payload)
            columns = decode_columns(header, payload)
        except BatchInvalid:
            return []
        routing_hash = header.hash_min
        if header.unrouted:
            if batch.segment_id not in self.layout.segments:
                return []
            routing_hash = keyless_hash(self.layout.get(batch.segment_id).hash_range, batch.base_offset)
        is_local = batch.stream == self.local_stream(batch.segment_id)
        deltas = range(header.count) if is_local else columns.sequence_deltas
        return [
            (routing_hash if key is None else segment_hash(key_hash(key)), batch.first_source + delta)
            for key, delta in zip(columns.keys, deltas, strict=True)
        ]

    def read_and_identify(self, batch: SourceBatch) -> list[tuple[int, int]]:
        """Like `identify`, but read the payload. That can wait for Pulsar, so hold no lock."""
        key = SegmentKey(self.incarnation, batch.segment_id)
        page = get_storage().read(key, offset=batch.base_offset, max_bytes=1, max_batches=1, kept=True)
        if not page.batches or page.batches[0].base_offset != batch.base_offset:  # It has just been trimmed.
            return []
        self._payloads += 1
        self._payload_bytes += len(page.batches[0].payload)
        return self.identify(batch, page.batches[0].payload)

    def scan(
        self, acknowledged: Mapping[int, Ranges], done: Mapping[int, Ranges], identify: Identify
    ) -> tuple[dict[str, Coverage], dict[int, Ranges]]:
        """Return the progress that the retained batches prove, and the offsets that need no further scan.

        Both arguments have offsets by segment id. Those in `done` are left out.
        """
        found: dict[tuple[int, str], list[tuple[int, int]]] = defaultdict(list)
        scanned = dict(acknowledged)
        todo = [
            (key, range(*each))
            for key, ranges in acknowledged.items()
            for each in subtract(ranges, done.get(key, ()))
        ]
        while todo:
            size = max(1, SCAN_MESSAGES // len(todo))
            spans = [(key, span[:size]) for key, span in todo]
            todo = [(key, span[size:]) for key, span in todo if span[size:]]
            for run in get_storage().summarize_origins(incarnation=self.incarnation, spans=spans):
                stream = run.origin or self.local_stream(run.segment_id)
                found[run.segment_id, stream].append((run.first, run.end))
            for batch in self._list_edges(spans):
                key, offsets = batch.segment_id, (batch.base_offset, batch.end_offset)
                # The local stream also takes the offsets of other batches, so that its ranges join.
                found[key, self.local_stream(key)] += clip(acknowledged[key], *offsets)
                sources = () if batch.aborted else find_sources(batch, acknowledged[key], identify)
                if sources is None:
                    scanned[key] = subtract(scanned[key], (offsets,))
                else:
                    found[key, batch.stream] += sources
        progress: dict[str, Coverage] = {}
        for (key, stream), ranges in found.items():
            hashes = FULL_RANGE if stream == self.local_stream(key) else self.layout.get(key).hash_range
            progress[stream] = progress.get(stream, NOTHING).merge(Coverage.within(hashes, ranges))
        return progress, scanned

    def _list_edges(self, spans: Sequence[Span]) -> set[SourceBatch]:
        """Return the first and last batch of each span, which may reach beyond it."""
        edges = [(key, edge) for key, span in spans for edge in {span[:1], span[-1:]}]
        rows = get_storage().list_origins(incarnation=self.incarnation, spans=edges, limit=1)
        return {
            batch for page in self._group(row for row in rows if not row.hidden).values() for batch in page
        }

    def pass_covered(
        self, unread: Mapping[int, range], load: Callable[[Collection[str]], Progress]
    ) -> tuple[dict[int, int], bool]:
        """Find the first uncovered offset in each segment's range. `load` returns the progress of streams.

        Return the offsets, and whether they are final. If not, another call continues from them.
        """
        positions = {key: span.start for key, span in unread.items()}
        todo, limit, listed = [key for key in unread if unread[key]], 4, 0
        self._payloads = self._payload_bytes = 0
        while todo and listed < PASS_BATCHES and not self._has_decoded_enough:
            pages = self.list_batches(
                [(key, range(positions[key], unread[key].stop)) for key in todo], limit=limit
            )
            progress, todo = load({batch.stream for page in pages.values() for batch in page}), []
            for key, page in pages.items():
                listed += len(page)
                for batch in page:
                    positions[key] = pass_covered(progress, positions[key], [batch], self.read_and_identify)
                    if positions[key] < batch.end_offset or self._has_decoded_enough:
                        break
                if batch.end_offset <= positions[key] < unread[key].stop:
                    todo.append(key)
            limit = min(8 * limit, PASS_BATCHES // max(1, len(todo)) + 1)
        return positions, not todo

    def find_covered(
        self, unread: Mapping[int, Ranges], load: Callable[[Collection[str]], Progress]
    ) -> dict[int, Ranges]:
        """Like `pass_covered`, but look beyond uncovered messages. Return the covered offsets it finds."""
        covered: dict[int, list[tuple[int, int]]] = defaultdict(list)
        todo = [(key, range(*each)) for key, ranges in unread.items() for each in ranges]
        self._payloads = self._payload_bytes = listed = 0
        while todo and listed < PASS_BATCHES and not self._has_decoded_enough:
            spans, todo = todo, []
            pages = self.list_batches(spans, limit=min(LOOKAHEAD_BATCHES, PASS_BATCHES // len(spans) + 1))
            progress = load({batch.stream for page in pages.values() for batch in page})
            ends = {stream: coverage.end for stream, coverage in progress.items()}
            for key, span in reversed(spans):  # Newest first, because the old ones rarely change.
                page = list(_overlapping(pages.get(key, []), span))
                listed += len(page)
                for batch in page:
                    runs = find_uncovered(progress, batch, self._identify_within_limit)
                    offsets = max(batch.base_offset, span.start), min(batch.end_offset, span.stop)
                    covered[key] += subtract([offsets], tuple((run.start, run.stop) for run in runs))
                if any(batch.first_source < ends.get(batch.stream, 0) for batch in page):
                    todo += [(key, rest)] if (rest := range(page[-1].end_offset, span.stop)) else []
        return {key: unite(ranges) for key, ranges in covered.items() if ranges}

    def _identify_within_limit(self, batch: SourceBatch) -> list[tuple[int, int]]:
        return [] if self._has_decoded_enough else self.read_and_identify(batch)

    @property
    def _has_decoded_enough(self) -> bool:
        return self._payloads >= PASS_PAYLOADS or self._payload_bytes >= PASS_PAYLOAD_BYTES

    def _group(self, rows: Iterable[BatchOrigin]) -> dict[int, list[SourceBatch]]:
        batches: dict[int, list[SourceBatch]] = {}
        for row in rows:
            if row.origin is None:
                source = (
                    self.local_stream(row.segment_id),
                    row.base_offset,
                    row.base_offset,
                    row.end_offset - 1,
                )
            else:
                source = row.origin, row.origin_start, row.first_sequence, row.last_sequence
            batches.setdefault(row.segment_id, []).append(
                SourceBatch(
                    row.segment_id,
                    row.base_offset,
                    row.end_offset,
                    *source,
                    row.hash_min,
                    row.hash_max,
                    row.aborted,
                )
            )
        return batches


def _overlapping(batches: Sequence[SourceBatch], span: range) -> Iterator[SourceBatch]:
    """Yield the sorted batches that overlap a span without an interruption, each of them once."""
    end = None
    for index in range(bisect_right(batches, span.start, key=attrgetter("end_offset")), len(batches)):
        batch = batches[index]
        if batch.base_offset >= span.stop or (end is not None and batch.base_offset > end):
            return
        if batch.end_offset != end:
            yield batch
        end = batch.end_offset
