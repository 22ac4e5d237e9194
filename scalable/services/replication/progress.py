"""Track progress: what a replicated subscription has acknowledged, in terms that all replicas share.

The messages that were produced into one segment form an origin stream. A message has the same stream and
source offset on every installation, so progress lists source offsets, and is said to cover those messages.
See docs/design/replication.md#replicated-subscriptions.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, cached_property, partial, reduce
from itertools import chain
from operator import attrgetter
from sys import maxsize
from typing import NamedTuple

from scalable.domain.errors import (
    BatchInvalid,
    SegmentStoreMissing,
    TopicDeleted,
)
from scalable.domain.keyspace import FULL_RANGE, HashRange, key_hash, segment_hash
from scalable.domain.names import TopicName
from scalable.domain.ranges import (
    Range,
    Ranges,
    clip_ranges,
    count_offsets,
    intersect_ranges,
    merge_ranges,
    subtract_ranges,
)
from scalable.domain.replication import (
    MAX_BLOCKED_HASHES,
    MAX_RANGES,
    NOTHING,
    Coverage,
    Identify,
    Origin,
    Progress,
    SegmentScan,
    SourceBatch,
    SourceMessage,
    cover_local_ranges,
    cover_replicated_ranges,
    divide_at_blocked,
    find_selectors,
    find_sources,
    find_uncovered,
    keyless_hash,
    list_selectors,
    pass_covered,
)
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.checkpoint import Checkpoint, SegmentExtent
from scalable.domain.subscriptions.key_ranges import Hashes, KeyRange, by_segment
from scalable.domain.subscriptions.resumption import Resumption, resume
from scalable.domain.timelines import counter_offsets
from scalable.domain.topics import Layout
from scalable.metadata import quotas, subscriptions, topics
from scalable.metadata.replication import progress as progress_metadata
from scalable.metadata.replication import sources
from scalable.metadata.replication.peers import InstallationRecord, get_installation
from scalable.metadata.replication.progress import ReplicationState
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.metadata.timelines import current_timeline, read_end
from scalable.services import timelines
from scalable.services.decoding import Scan
from scalable.storage.registry import get_storage
from scalable.storage.types import (
    MAX_ACKNOWLEDGED_RANGES,
    BatchOrigin,
    ClaimedBatch,
    CursorBacklog,
    SegmentKey,
    Span,
    StoredBatch,
)
from scalable.utils.budget import Budget
from scalable.wire.records.batch import decode_batch, decode_blocks, encode_batch, in_publish_order
from scalable.wire.records.header import decode_header
from scalable.wire.replication import PortableCheckpoint, SourceState, decode_progress, encode_progress

# Origin streams

SCAN_MESSAGES = 500_000
"""The most messages that one statement summarizes."""
ALL_SEGMENTS: Ranges = ((0, maxsize),)
PASS_BATCHES = 20_000
PASS_PAYLOADS = 1_000
PASS_PAYLOAD_BYTES = 32 * 1024 * 1024
PASS_CPU_SECONDS = 2.0
"""`pass_covered` and `find_covered` return early once they have listed or decoded this much."""
LOOKAHEAD_BATCHES = 256
"""`find_covered` gives up after about this many batches in a row that are newer than all progress."""


def _pass_budget() -> Scan:
    return Scan(
        size_bytes=PASS_PAYLOAD_BYTES,
        records=SCAN_MESSAGES,
        batches=PASS_PAYLOADS,
        cpu_seconds=PASS_CPU_SECONDS,
    )


class TopicStreams:
    """Converts between a topic's local offsets and the source offsets of its origin streams.

    An instance caches what it reads, so use it only briefly. Its methods raise TopicNotFound.
    """

    def __init__(self, incarnation: int) -> None:
        self.incarnation = incarnation
        self._hash_ranges: dict[int, HashRange] = {}
        self._budget = _pass_budget()

    @cached_property
    def installation(self) -> InstallationRecord:
        return get_installation()

    @property
    def installation_id(self) -> str:
        return self.installation.installation_id

    def read_layout(self, excluded: Ranges = ()) -> Layout:
        """Return the layout without the `excluded` segment ids. Call this before scanning its segments."""
        layout = topics.read_unfinished(self.incarnation, excluded).layout
        for segment_id, segment in layout.segments.items():
            self._hash_ranges[segment_id] = segment.hash_range
        return layout

    def _find_hash_range(self, segment_id: int) -> HashRange | None:
        if segment_id not in self._hash_ranges:
            record = subscriptions.find_segment(self.incarnation, segment_id)
            if record:
                self._hash_ranges[segment_id] = record.segment.hash_range
        return self._hash_ranges.get(segment_id)

    def local_stream(self, segment_id: int) -> str:
        return str(Origin(self.installation_id, self.incarnation, segment_id))

    def cover_local(self, offsets: Mapping[int, Ranges]) -> dict[str, Coverage]:
        """Cover the local messages at some offsets of each segment, whether or not they are still stored."""
        return {
            self.local_stream(segment_id): Coverage.within(FULL_RANGE, ranges)
            for segment_id, ranges in offsets.items()
        }

    def list_batches(self, spans: Sequence[Span], *, limit: int) -> dict[int, list[SourceBatch]]:
        """Return up to `limit` batches per span, by segment id."""
        rows = get_storage().list_origins(incarnation=self.incarnation, spans=spans, limit=limit)
        return self._group_by_segment(rows)

    def identify(self, batch: SourceBatch, payload: bytes) -> list[SourceMessage]:
        """Return the messages of a batch, or nothing if it is corrupt."""
        try:
            header = decode_header(payload)
            blocks = decode_blocks(header, payload, properties=False)
            keys = in_publish_order(blocks, [block.keys for block in blocks])
            sequence_deltas = in_publish_order(blocks, [block.sequence_deltas for block in blocks])
        except BatchInvalid:
            return []

        routing_hash = header.hash_min
        if header.unrouted:
            if (hash_range := self._find_hash_range(batch.segment_id)) is None:
                return []
            routing_hash = keyless_hash(hash_range, batch.base_offset)

        # The sequence ids of a replicated batch are its source offsets.
        is_local = batch.stream == self.local_stream(batch.segment_id)
        deltas = range(header.count) if is_local else sequence_deltas
        source_offsets = (batch.first_source + delta for delta in deltas)

        return [
            (
                routing_hash if key is None else segment_hash(key_hash(key)),
                source_offset,
                find_selectors(key, source_offset),
            )
            for key, source_offset in zip(keys, source_offsets, strict=True)
        ]

    def read_and_identify(self, batch: SourceBatch) -> list[SourceMessage]:
        """Like `identify`, but read the payload. That can wait for Pulsar, so hold no lock."""
        key = SegmentKey(self.incarnation, batch.segment_id)
        page = get_storage().read(key, offset=batch.base_offset, max_bytes=1, max_batches=1, kept=True)
        if not page.batches or page.batches[0].base_offset != batch.base_offset:  # It has just been trimmed.
            return []

        payload = page.batches[0].payload
        self._budget.charge(payload)
        return self.identify(batch, payload)

    def identify_within_budget(self, batch: SourceBatch) -> list[SourceMessage]:
        """Like `read_and_identify`, but return nothing once the budget is spent. A later pass tries again."""
        return [] if self._budget.is_spent else self.read_and_identify(batch)

    def scan(
        self, acknowledged: Mapping[int, Ranges], done: Mapping[int, Ranges], identify: Identify
    ) -> tuple[dict[str, Coverage], dict[int, Ranges]]:
        """Convert acknowledged offsets to progress. Only the batches that are still stored count.

        `acknowledged` and `done` have offsets by segment id. The offsets in `done` were scanned before, and
        are left out. Return the new progress, and the offsets that need no further scan.
        """
        source_ranges: dict[tuple[int, str], list[Range]] = defaultdict(list)  # By segment id and stream
        scanned = dict(acknowledged)
        new_offsets = {
            segment_id: subtract_ranges(ranges, done.get(segment_id, ()))
            for segment_id, ranges in acknowledged.items()
        }

        remaining = _to_spans(new_offsets)
        while remaining:
            span_size = max(1, SCAN_MESSAGES // len(remaining))
            spans = [(segment_id, span[:span_size]) for segment_id, span in remaining]
            remaining = [(segment_id, span[span_size:]) for segment_id, span in remaining if span[span_size:]]

            for run in get_storage().summarize_origins(incarnation=self.incarnation, spans=spans):
                stream = run.origin or self.local_stream(run.segment_id)
                source_ranges[run.segment_id, stream].append((run.first, run.end))

            # The summary has only the batches that lie completely within a span.
            for batch in self._list_edges(spans):
                segment_id = batch.segment_id
                offsets = acknowledged[segment_id]
                batch_range = batch.base_offset, batch.end_offset
                # The local stream also takes the offsets of other batches, so that its ranges join.
                local_ranges = clip_ranges(offsets, *batch_range)
                source_ranges[segment_id, self.local_stream(segment_id)] += local_ranges

                batch_sources = () if batch.aborted else find_sources(batch, offsets, identify)
                if batch_sources is None:  # The batch is unreadable, so the next scan tries again.
                    scanned[segment_id] = subtract_ranges(scanned[segment_id], (batch_range,))
                else:
                    source_ranges[segment_id, batch.stream] += batch_sources

        progress: dict[str, Coverage] = {}
        for (segment_id, stream), ranges in source_ranges.items():
            # Of a peer's stream, a segment has only the messages in its own hash range.
            is_local = stream == self.local_stream(segment_id)
            hash_range = FULL_RANGE if is_local else self._hash_ranges[segment_id]
            progress[stream] = progress.get(stream, NOTHING).merge(Coverage.within(hash_range, ranges))
        return progress, scanned

    def scan_key_ranges(
        self, segment_id: int, todo: Mapping[Hashes, Ranges], identify: Identify, *, max_batches: int
    ) -> tuple[Progress, Ranges]:
        """Like `scan`, for one segment. `todo` has the newly acknowledged offsets of each key range.

        A batch is listed once for all key ranges. Beyond `max_batches`, the newer batches are left to the
        next call.
        """
        new_ranges = merge_ranges(chain.from_iterable(todo.values()))[:max_batches]
        if not new_ranges:
            return {}, ()

        span_size = max(1, max_batches * SCAN_MESSAGES // PASS_BATCHES // len(new_ranges))
        spans = [(segment_id, range(first, end)[:span_size]) for first, end in new_ranges]
        listed_rows = get_storage().list_origins(
            incarnation=self.incarnation, spans=spans, limit=max_batches // len(spans)
        )
        rows = sorted(set(listed_rows))  # A batch can overlap several spans.

        scanned = merge_ranges((row.base_offset, row.end_offset) for row in rows)
        stored = merge_ranges((row.base_offset, row.end_offset) for row in rows if not row.hidden)
        acknowledged = {hashes: intersect_ranges(ranges, stored) for hashes, ranges in todo.items()}
        progress = {self.local_stream(segment_id): cover_local_ranges(acknowledged)}

        replicated_rows = (row for row in rows if row.origin and not row.aborted)
        batches_by_stream = defaultdict(list)
        for batch in self._group_by_segment(replicated_rows).get(segment_id, ()):
            batches_by_stream[batch.stream].append(batch)

        for stream, batches in batches_by_stream.items():
            progress[stream], unreadable = cover_replicated_ranges(
                acknowledged, batches, self._hash_ranges[segment_id], cache(identify)
            )
            scanned = subtract_ranges(scanned, unreadable)
        return progress, scanned

    def _list_edges(self, spans: Sequence[Span]) -> set[SourceBatch]:
        """Return the first and last batch of each span. These batches may reach beyond the span."""
        edges = [(segment_id, edge) for segment_id, span in spans for edge in {span[:1], span[-1:]}]
        rows = get_storage().list_origins(incarnation=self.incarnation, spans=edges, limit=1)

        pages = self._group_by_segment(row for row in rows if not row.hidden)
        return set(chain.from_iterable(pages.values()))

    def pass_covered(
        self, unread: Mapping[int, range], load: Callable[[Collection[str]], Progress]
    ) -> tuple[dict[int, int], bool]:
        """Find the first uncovered offset in each segment's range. `load` returns the progress of streams.

        Return the offsets, and whether they are final. If not, another call continues from them.
        """
        positions = {segment_id: span.start for segment_id, span in unread.items()}
        moving_ids = [segment_id for segment_id, span in unread.items() if span]
        page_size = 4
        listed_count = 0
        self._budget = _pass_budget()

        while moving_ids and listed_count < PASS_BATCHES and not self._budget.is_spent:
            spans = [
                (segment_id, range(positions[segment_id], unread[segment_id].stop))
                for segment_id in moving_ids
            ]
            pages = self.list_batches(spans, limit=page_size)
            progress = load(_list_streams(pages))

            moving_ids = []
            for segment_id, page in pages.items():
                listed_count += len(page)
                position = positions[segment_id]
                for batch in page:
                    position = pass_covered(progress, position, [batch], self.read_and_identify)
                    if position < batch.end_offset or self._budget.is_spent:
                        break
                positions[segment_id] = position

                has_passed_last_batch = position >= batch.end_offset
                if has_passed_last_batch and position < unread[segment_id].stop:
                    moving_ids.append(segment_id)

            page_size = min(8 * page_size, PASS_BATCHES // max(1, len(moving_ids)) + 1)

        return positions, not moving_ids

    def find_covered(
        self, unread: Mapping[int, Ranges], load: Callable[[Collection[str]], Progress]
    ) -> dict[int, Ranges]:
        """Like `pass_covered`, but look beyond uncovered messages. Return the covered offsets it finds."""
        covered: dict[int, list[Range]] = defaultdict(list)
        spans = _to_spans(unread)
        listed_count = 0
        self._budget = _pass_budget()

        while spans and listed_count < PASS_BATCHES and not self._budget.is_spent:
            pages = self.list_batches(spans, limit=min(LOOKAHEAD_BATCHES, PASS_BATCHES // len(spans) + 1))
            progress = load(_list_streams(pages))
            progress_ends = {stream: coverage.end for stream, coverage in progress.items()}

            next_spans = []
            for segment_id, span in reversed(spans):  # Newest first, because the old ones rarely change.
                page = list(_overlapping(pages.get(segment_id, []), span))
                listed_count += len(page)
                for batch in page:
                    uncovered = find_uncovered(progress, batch, self.identify_within_budget)
                    in_span = max(batch.base_offset, span.start), min(batch.end_offset, span.stop)
                    covered[segment_id] += subtract_ranges([in_span], _to_ranges(uncovered))

                is_within_progress = any(
                    batch.first_source < progress_ends.get(batch.stream, 0) for batch in page
                )
                if is_within_progress and page[-1].end_offset < span.stop:
                    next_spans.append((segment_id, range(page[-1].end_offset, span.stop)))
            spans = next_spans

        return {segment_id: merge_ranges(ranges) for segment_id, ranges in covered.items() if ranges}

    def _group_by_segment(self, rows: Iterable[BatchOrigin]) -> dict[int, list[SourceBatch]]:
        batches: dict[int, list[SourceBatch]] = {}
        for row in rows:
            if row.origin is None:  # The source offsets of a local batch are its own offsets.
                stream = self.local_stream(row.segment_id)
                origin_start = first_source = row.base_offset
                last_source = row.end_offset - 1
            else:
                stream = row.origin
                origin_start = row.origin_start
                first_source = row.first_sequence
                last_source = row.last_sequence

            batch = SourceBatch(
                row.segment_id,
                row.base_offset,
                row.end_offset,
                stream,
                origin_start,
                first_source,
                last_source,
                row.hash_min,
                row.hash_max,
                row.aborted,
            )
            batches.setdefault(row.segment_id, []).append(batch)
        return batches


def _to_spans(offsets: Mapping[int, Ranges]) -> list[Span]:
    spans: list[Span] = []
    for segment_id, ranges in offsets.items():
        spans += [(segment_id, range(first, end)) for first, end in ranges]
    return spans


def _to_ranges(runs: Iterable[range]) -> Ranges:
    return tuple((run.start, run.stop) for run in runs)


def _list_streams(pages: Mapping[int, Sequence[SourceBatch]]) -> set[str]:
    return {batch.stream for batch in chain.from_iterable(pages.values())}


def _overlapping(batches: Sequence[SourceBatch], span: range) -> Iterator[SourceBatch]:
    """Yield the batches that overlap a span, up to the first one that is missing from the list.

    `batches` is sorted, and has the pages of several spans. It can therefore repeat a batch or have holes.
    """
    first_index = bisect_right(batches, span.start, key=attrgetter("end_offset"))
    previous_end = None
    for index in range(first_index, len(batches)):
        batch = batches[index]
        follows_hole = previous_end is not None and batch.base_offset > previous_end
        if batch.base_offset >= span.stop or follows_hole:
            return

        if batch.end_offset != previous_end:
            yield batch
        previous_end = batch.end_offset


# From cursors to progress
#
# Only retained batches count. A cursor also passes messages that were deleted before a consumer saw them, and
# a peer may still have those.


class CollectedProgress(NamedTuple):
    """The result of `collect`. The mappings have the unfinished segments, by id.

    Attributes:
        progress: What has been acknowledged since the last scans.
        scans: The updated scans.
        finished: The ids of the sealed segments that are fully acknowledged and scanned.
        cursors: The slowest cursor of each segment.
        acknowledged: The offsets that all cursors of a segment have acknowledged.
    """

    progress: Progress
    scans: dict[int, SegmentScan]
    finished: Ranges
    cursors: Mapping[int, CursorBacklog]
    acknowledged: Mapping[int, Ranges]


def collect(
    topic: TopicStreams,
    subscription: SubscriptionRecord,
    state: ReplicationState,
    identify: Identify,
    among: Mapping[int, Sequence[Range]] | None = None,
) -> CollectedProgress:
    """Compute the progress since the last scans, without storing it. Raises TopicNotFound.

    With `among`, only those segments are scanned, and the others keep their last scans. A queue with
    many waiting jobs is scanned in steps, but every step includes the offsets in `among`.
    """
    selected_ids = ALL_SEGMENTS if among is None else _to_id_ranges(among)
    excluded_ids = merge_ranges([*state.finished, *subtract_ranges(ALL_SEGMENTS, selected_ids)])
    layout = topic.read_layout(excluded_ids)

    is_queue = subscription.type is SubscriptionType.QUEUE
    divided: dict[int, dict[Hashes, Ranges]] = {}
    page_starts: dict[int, int] = {}
    if is_queue:
        cursors, acknowledged, page_starts = _read_queue(subscription, layout, state, among or {})
    else:
        cursors, acknowledged, divided = _read_cursors(topic, subscription, layout)

    last_scans: dict[int, SegmentScan] = {}
    done: dict[int, Ranges] = {}
    for segment_id, cursor in cursors.items():
        last_scans[segment_id] = state.scans.get(segment_id) or SegmentScan(done=((0, cursor.first_offset),))
        done[segment_id] = last_scans[segment_id].done
        if not is_queue:
            # Eviction moves these cursors past batches that the log keeps for a queue.
            done[segment_id] = merge_ranges([*done[segment_id], (0, cursor.start_offset)])

    progress, done = topic.scan(acknowledged, done, identify)
    scans = {
        segment_id: replace(scan, done=done[segment_id], parts=(), page_start=page_starts.get(segment_id, 0))
        for segment_id, scan in last_scans.items()
    }

    for segment_id, passed in divided.items():
        part_progress, done_parts = _scan_parts(
            topic,
            cursors[segment_id],
            passed,
            last_scans[segment_id],
            identify,
            max_batches=PASS_BATCHES // len(divided) + 1,
        )
        for stream, coverage in part_progress.items():
            progress[stream] = progress.get(stream, NOTHING).merge(coverage)
        scans[segment_id] = replace(scans[segment_id], parts=done_parts)

    finished = list(state.finished)
    for segment_id, cursor in list(cursors.items()):
        is_sealed = cursor.terminated and not layout.get(segment_id).is_active
        if is_sealed and not subtract_ranges([(0, cursor.end_offset)], done[segment_id]):
            del scans[segment_id], cursors[segment_id]
            finished.append((segment_id, segment_id + 1))

    if among is None:  # Close the gaps of pruned segments and unused ids.
        finished.append((0, min(layout.segments, default=0)))
    else:
        scans |= {segment_id: state.scans[segment_id] for segment_id in state.scans.keys() - among}
    return CollectedProgress(progress, scans, merge_ranges(finished), cursors, acknowledged)


def _to_id_ranges(segment_ids: Iterable[int]) -> Ranges:
    return merge_ranges((segment_id, segment_id + 1) for segment_id in segment_ids)


def _scan_parts(
    topic: TopicStreams,
    slowest_cursor: CursorBacklog,
    passed: Mapping[Hashes, Ranges],
    last_scan: SegmentScan,
    identify: Identify,
    *,
    max_batches: int,
) -> tuple[Progress, tuple[tuple[Hashes, Ranges], ...]]:
    """Scan what the parts of a divided segment have acknowledged beyond the segment's slowest cursor.

    `passed` has the acknowledged offsets of each part. Return the new progress, and the offsets of each part
    that need no further scan.
    """
    unscanned = {}
    for hashes, ranges in passed.items():
        done = merge_ranges([(0, slowest_cursor.next_offset), *last_scan.find_done(hashes)])
        if len(ranges) == 1:
            # The part has no gaps any more. One scan from the first former gap is cheaper than a scan for
            # each gap, and restores any dropped ranges.
            done = done[:1]
        unscanned[hashes] = subtract_ranges(ranges, done)

    progress, scanned = topic.scan_key_ranges(
        slowest_cursor.segment_id, unscanned, identify, max_batches=max_batches
    )

    done_parts = []
    for hashes, ranges in passed.items():
        still_unscanned = subtract_ranges(unscanned[hashes], scanned)
        done_parts.append((hashes, subtract_ranges(ranges, still_unscanned)))
    return progress, tuple(done_parts)


def cover_deleted(topic: TopicStreams, subscription: SubscriptionRecord) -> None:
    """Add the messages that were deleted here to the progress of an original subscription.

    A peer may still retain those messages. Its copy of the subscription then starts where the original is.
    Do nothing if the subscription has missed messages, or has a partner that is not its copy. The caller
    holds the subscription lock.
    """
    pairing = progress_metadata.read_pairing(subscription.subscription_id)
    has_only_copies = set(pairing.partners.values()) == {pairing.id}
    if pairing.inherited or not has_only_copies:
        return

    cursors, acknowledged, _ = _read_cursors(topic, subscription, topic.read_layout())
    pruned = subscriptions.pruned_extents(topic.incarnation)
    deleted: dict[int, Ranges] = {
        segment_id: ((0, extent.end_offset),) for segment_id, extent in pruned.items()
    }
    for segment_id, cursor in cursors.items():
        deleted[segment_id] = clip_ranges(acknowledged[segment_id], 0, cursor.start_offset)

    # Read the count last, so that it includes every deletion that the offsets show.
    if quotas.read_missed(topic.incarnation).get(subscription.name):
        return

    has_changed = progress_metadata.merge(subscription.subscription_id, topic.cover_local(deleted))
    if has_changed:
        progress_metadata.write_pairing(subscription.subscription_id, replace(pairing, exclusive=True))


def is_truncated(subscription: SubscriptionRecord, state: ReplicationState) -> bool:
    """Return whether a segment's acknowledgements have more gaps than the progress can describe."""
    topic = TopicStreams(subscription.incarnation)
    max_runs = _get_max_runs(subscription)
    layout = topic.read_layout(state.finished)

    if subscription.type is SubscriptionType.QUEUE:
        _, acknowledged, _ = _read_queue(subscription, layout, state, {})
        return any(len(runs) >= max_runs for runs in acknowledged.values())

    for segment_id, cursors in _list_cursors(subscription, layout).items():
        max_gaps = max_runs - len(cursors)  # Each cursor has one run before its first gap.
        passed = _read_passed(topic, cursors, max_runs)
        if sum(len(runs) for runs in passed.values()) <= max_gaps:
            continue

        # Pending messages are reported by their blocked hashes, so their gaps have a separate limit.
        key = SegmentKey(topic.incarnation, segment_id)
        blocked_rows = get_storage().read_blocked_hashes(key, subscription=subscription.name)
        blocked_count = sum(len(blocked) for _, _, blocked in blocked_rows)
        has_other_gaps = sum(cursor.set_aside for cursor in cursors) < max_gaps
        if has_other_gaps or blocked_count > MAX_BLOCKED_HASHES:
            return True

    return False


def _get_max_runs(subscription: SubscriptionRecord) -> int:
    return MAX_ACKNOWLEDGED_RANGES if subscription.type is SubscriptionType.QUEUE else MAX_RANGES


def _list_cursors(subscription: SubscriptionRecord, layout: Layout) -> dict[int, list[CursorBacklog]]:
    cursors = get_storage().backlogs(
        incarnation=subscription.incarnation,
        subscription=subscription.name,
        segment_ids=layout.segments,
        exact=False,
    )

    by_segment_id = defaultdict(list)
    for cursor in cursors:
        by_segment_id[cursor.segment_id].append(cursor)
    return by_segment_id


def _read_cursors(
    topic: TopicStreams, subscription: SubscriptionRecord, layout: Layout
) -> tuple[dict[int, CursorBacklog], dict[int, Ranges], dict[int, dict[Hashes, Ranges]]]:
    """Read what a stream or checkpoint subscription has acknowledged. Return three mappings by segment id.

    They have the slowest cursor, the offsets that all cursors have passed, and the offsets that each part
    has passed. Only a segment that is divided or has blocked keys has parts.
    """
    cursors = _list_cursors(subscription, layout)
    max_runs = _get_max_runs(subscription)
    passed = {segment_id: _read_passed(topic, rows, max_runs) for segment_id, rows in cursors.items()}

    slowest_cursors = {}
    common_offsets = {}
    divided = {}
    for segment_id, rows in cursors.items():
        parts = passed[segment_id]
        slowest_cursors[segment_id] = min(rows, key=attrgetter("next_offset"))
        common_offsets[segment_id] = reduce(intersect_ranges, parts.values())

        if any(row.set_aside for row in rows):
            parts = _read_parts(SegmentKey(topic.incarnation, segment_id), subscription.name, parts)
        if len(parts) > 1:
            divided[segment_id] = parts

    return slowest_cursors, common_offsets, divided


def _read_queue(
    subscription: SubscriptionRecord,
    layout: Layout,
    state: ReplicationState,
    required: Mapping[int, Sequence[Range]],
) -> tuple[dict[int, CursorBacklog], dict[int, Ranges], dict[int, int]]:
    """Return each segment's cursor, the offsets known to be acknowledged, and the next `page_start`.

    The result is exact for the `required` offsets. Other finished jobs may be found only by a later call.
    """
    cursors = {segment_id: cursor for segment_id, (cursor,) in _list_cursors(subscription, layout).items()}
    acknowledged: dict[int, Ranges] = {}
    page_starts: dict[int, int] = {}

    for segment_id, cursor in cursors.items():
        runs: Ranges = ()
        if cursor.acknowledged:
            scan = state.scans.get(segment_id) or SegmentScan()
            offsets, next_page_start = get_storage().refresh_acknowledged(
                SegmentKey(subscription.incarnation, segment_id),
                subscription=subscription.name,
                known=scan.done,
                wanted=required.get(segment_id, ()),
                page_start=scan.page_start,
            )
            runs = clip_ranges(offsets, cursor.position, maxsize)

            # Once all are found, the scan stays the same, so an idle queue causes no writes.
            has_found_all = count_offsets(runs) == cursor.acknowledged
            page_starts[segment_id] = scan.page_start if has_found_all else next_page_start

        acknowledged[segment_id] = merge_ranges([(0, cursor.next_offset), *runs[:MAX_ACKNOWLEDGED_RANGES]])

    return cursors, acknowledged, page_starts


def _read_parts(key: SegmentKey, subscription: str, passed: Mapping[Hashes, Ranges]) -> dict[Hashes, Ranges]:
    """Cut the key ranges at their blocked hashes, so that pending messages leave no gaps in the others."""
    cursors = get_storage().read_blocked_hashes(key, subscription=subscription)
    blocked_count = sum(len(blocked) for _, _, blocked in cursors)

    parts: dict[Hashes, Ranges] = {}
    for hashes, position, blocked in cursors:
        if blocked:
            share = max(1, MAX_BLOCKED_HASHES * len(blocked) // blocked_count)
            parts |= divide_at_blocked(hashes, position, blocked, max_groups=share)
        else:
            parts[hashes] = passed.get(hashes, ())
    return parts


def _read_passed(
    topic: TopicStreams, cursors: Sequence[CursorBacklog], max_runs: int
) -> dict[Hashes, Ranges]:
    """Return the offsets that each cursor of one segment has acknowledged, by the cursor's key range.

    The cursors share `max_runs` runs of offsets. A cursor with many gaps gets what the others do not need.
    """
    runs: dict[Hashes, Ranges] = {}
    if any(cursor.acknowledged for cursor in cursors):
        key = SegmentKey(topic.incarnation, cursors[0].segment_id)
        with suppress(SegmentStoreMissing):  # It has just been pruned.
            read_states = partial(get_storage().cursors, key, subscription=cursors[0].subscription)
            share = max_runs // len(cursors)
            runs = {state.hashes: state.acknowledged for state in read_states(max_ranges=share)}

            truncated_count = sum(len(ranges) >= share for ranges in runs.values())
            unused_runs = max_runs - sum(len(ranges) for ranges in runs.values())
            if truncated_count and unused_runs >= truncated_count:
                share += unused_runs // truncated_count
                runs = {state.hashes: state.acknowledged for state in read_states(max_ranges=share)}

    return {
        cursor.hashes: merge_ranges([(0, cursor.next_offset), *runs.get(cursor.hashes, ())])
        for cursor in cursors
    }


def preserve(candidates: Iterable[SubscriptionRecord], batches: Mapping[int, Sequence[Range]]) -> None:
    """Store the progress of the replicated subscriptions among `candidates`, before `batches` are deleted.

    Only a stored batch can become progress. `batches` has offsets by segment id. The caller holds the topic
    lock.
    """
    replicated_ids = [candidate.subscription_id for candidate in candidates if candidate.replicated]
    if replicated_ids:
        for subscription in subscriptions.lock_many(replicated_ids):
            store_locked(subscription, replay_ends={}, among=batches)


def store_locked(
    subscription: SubscriptionRecord,
    *,
    replay_ends: Mapping[int, int],
    among: Mapping[int, Sequence[Range]] | None = None,
) -> None:
    """Store a locked subscription's progress, and exempt the offsets below `replay_ends` from progress."""
    state = progress_metadata.find_state(subscription.subscription_id) if subscription.replicated else None
    if state is None:
        return

    topic = TopicStreams(subscription.incarnation)
    # Read no payloads under the locks. A batch needs one only while it is partly acknowledged.
    progress, scans, finished, *_ = collect(topic, subscription, state, identify=lambda _: (), among=among)

    for segment_id, replay_end in replay_ends.items():
        # A segment without a scan was finished.
        scan = scans.get(segment_id) or SegmentScan(done=merge_ranges([(0, replay_end)]))
        scans[segment_id] = replace(scan, replay_end=replay_end)

    progress_metadata.merge(subscription.subscription_id, progress)
    if replay_ends or (scans, finished) != (state.scans, state.finished):
        progress_metadata.write_scans(subscription.subscription_id, scans, finished)


# Restores
#
# A restored database reuses offsets. Earlier progress must not cover its new messages.


def read_timelines(topic: TopicStreams) -> dict[str, int]:
    """Return this installation's timeline and those of the topic's sources, by installation id."""
    timelines = {installation_id: source.timeline for installation_id, source in _read_sources(topic).items()}
    return timelines | {topic.installation_id: current_timeline()}


def limit_to_kept(topic: TopicStreams, progress: Progress, timelines: Mapping[str, int]) -> Progress:
    """Limit the local streams to the offsets that survive from the timeline that the reporter knows."""
    timeline_end = read_end(timelines.get(topic.installation_id, 0), topic.incarnation)
    if timeline_end is not None and not timeline_end.recorded:
        return progress
    kept_offsets = counter_offsets(timeline_end.kept) if timeline_end else {}

    def find_limit(origin: Origin) -> int:
        if origin.installation_id != topic.installation_id:
            return maxsize
        return kept_offsets.get(origin.segment_id, 0)

    return _limit(progress, find_limit)


def limit_to_written(topic: TopicStreams, progress: Progress) -> Progress:
    """Limit the local streams to their current ends, so that a peer cannot acknowledge future messages."""
    next_segment_id = subscriptions.read_layout(topic.incarnation, ()).next_segment_id
    named_ids = {Origin.parse(stream).segment_id for stream in progress}
    created_ids = {segment_id for segment_id in named_ids if segment_id < next_segment_id}
    stats = get_storage().segment_stats(incarnation=topic.incarnation, segment_ids=created_ids)

    def find_limit(origin: Origin) -> int:
        if (origin.installation_id, origin.incarnation) != (topic.installation_id, topic.incarnation):
            return maxsize
        if origin.segment_id in stats:
            return stats[origin.segment_id].end_offset
        is_future_segment = origin.segment_id >= next_segment_id
        return 0 if is_future_segment else maxsize

    return _limit(progress, find_limit)


def limit_to_received(topic: TopicStreams, progress: Progress, applies_to: Callable[[str], bool]) -> Progress:
    """Limit the streams of the selected installation ids to the messages that have arrived here."""
    source_states = _read_sources(topic)

    def find_limit(origin: Origin) -> int:
        if not applies_to(origin.installation_id):
            return maxsize

        source = source_states.get(origin.installation_id)
        if source is None or origin.incarnation > source.incarnation:
            return 0
        if origin.incarnation < source.incarnation or source.progress.is_finished(origin.segment_id):
            return maxsize
        return source.progress.offsets.get(origin.segment_id, 0)

    return _limit(progress, find_limit)


def follow_timeline(
    topic: TopicStreams, subscription_id: int, state: ReplicationState, *, peer: str, timeline: int
) -> None:
    """If a peer's database has restarted, drop the progress that is ahead of its messages.

    The peer reports again whatever is still true. The caller holds the subscription lock.
    """
    if state.peer_timelines.get(peer) == timeline:
        return

    stored = progress_metadata.read(subscription_id)
    limited = limit_to_received(topic, stored, lambda installation_id: installation_id == peer)
    changes = {stream: coverage for stream, coverage in limited.items() if coverage != stored[stream]}

    progress_metadata.overwrite(subscription_id, changes)
    progress_metadata.write_peer_timelines(subscription_id, {**state.peer_timelines, peer: timeline})


def _limit(progress: Progress, find_limit: Callable[[Origin], int]) -> Progress:
    return {stream: coverage.limit(find_limit(Origin.parse(stream))) for stream, coverage in progress.items()}


def _read_sources(topic: TopicStreams) -> dict[str, SourceState]:
    records = sources.read_all(topic.incarnation).values()
    return {record.state.installation_id: record.state for record in records if record.state}


# Delivery filter
#
# Deliveries leave out the messages that were acknowledged on another installation.
#
# A cursor stops at the first uncovered message. Without this filter, one slow origin stream would make a
# consumer repeat the later messages of all the other streams in the segment.


class DeliveryFilter:
    """Filters one read or claim, given its batches with their segment ids. Raises TopicNotFound.

    If the read is only for some key ranges, pass them as `keys`. A batch then needs no decoding if only other
    key ranges have acknowledged messages in it.
    """

    def __init__(
        self,
        subscription: SubscriptionRecord,
        batches: Sequence[tuple[int, StoredBatch | ClaimedBatch]],
        keys: Collection[KeyRange] = (),
    ) -> None:
        self._keys = by_segment(keys)
        self._topic = TopicStreams(subscription.incarnation)

        spans = list(
            {(segment_id, range(batch.base_offset, batch.base_offset + 1)) for segment_id, batch in batches}
        )
        segment_ids = {segment_id for segment_id, _ in spans}
        replay_ends: dict[int, int] = {}  # It stays empty if the subscription is not replicated.
        if spans:
            replay_ends = progress_metadata.read_replay_ends(subscription.subscription_id, segment_ids)
        pages = self._topic.list_batches(spans, limit=1) if replay_ends else {}

        self._sources: dict[tuple[int, int], SourceBatch] = {}
        """The batches to which the progress applies, by segment id and base offset."""
        for segment_id, page in pages.items():
            for source in page:
                # A seek has asked for the earlier batches again.
                if source.base_offset >= replay_ends[segment_id]:
                    self._sources[segment_id, source.base_offset] = source

        streams = {batch.stream for batch in self._sources.values()}
        self._progress = progress_metadata.read(subscription.subscription_id, streams)
        self.budget = Budget()

    def find_covered(self, segment_id: int, batch: StoredBatch | ClaimedBatch) -> Ranges:
        """Return the batch's offsets that the progress covers. Decoding it is charged to `budget`."""
        source = self._sources.get((segment_id, batch.base_offset))
        if source is None:
            return ()

        coverage = self._progress.get(source.stream, NOTHING)
        if coverage.parts_end and self._can_ignore_parts(source, coverage):
            coverage = Coverage(coverage.common)

        uncovered = find_uncovered(
            {source.stream: coverage}, source, lambda _: self._identify(source, batch.payload)
        )
        return subtract_ranges([(source.base_offset, source.end_offset)], _to_ranges(uncovered))

    def _can_ignore_parts(self, source: SourceBatch, coverage: Coverage) -> bool:
        """Return whether the progress of the key ranges that are being read ends before the batch."""
        keys = self._keys.get(source.segment_id)
        if not keys:
            return False

        is_local = source.stream == self._topic.local_stream(source.segment_id)
        selectors = chain.from_iterable(list_selectors(source, key.hashes, is_local=is_local) for key in keys)
        return max(map(coverage.find_parts_end, selectors)) <= source.first_source

    def _identify(self, source: SourceBatch, payload: bytes) -> list[SourceMessage]:
        self.budget.charge(payload)
        return self._topic.identify(source, payload)


def cut_batch(batch: StoredBatch, runs: Sequence[range]) -> list[StoredBatch]:
    """Return one batch per run of offsets, or the whole batch if it cannot be cut."""
    try:
        base_offset = batch.base_offset
        header = decode_header(batch.payload)
        records = decode_batch(batch.payload)
    except BatchInvalid:  # The consumer reports a corrupt batch with its location.
        return [batch]

    parts = []
    for run in runs:
        selected = records[run.start - base_offset : run.stop - base_offset]
        try:
            payload = encode_batch(
                selected,
                published_at_ms=header.published_at_ms,
                deliver_at_ms=header.deliver_at_ms,
                codec=header.codec,
                attributes=header.attributes,
            )
        except BatchInvalid:
            return [batch]

        parts.append(
            StoredBatch(
                run.start, len(run), payload, batch.origin, timestamp_us=batch.timestamp_us, is_cut=True
            )
        )
    return parts


# Portable checkpoints


class ImportedCheckpoint(NamedTuple):
    """A local checkpoint. If it is not `complete`, another import can continue from it."""

    checkpoint: Checkpoint
    complete: bool


def export_checkpoint(*, name: TopicName, checkpoint: Checkpoint) -> PortableCheckpoint:
    """Describe what a reader has read. Past the budget, a partly read batch may count as unread.

    Raises TopicNotFound, TopicDeleted, DatabaseRolledBack or InvalidParameter.
    """
    topic = TopicStreams(subscriptions.get_incarnation(name))
    extents, resumption = _resume(name, topic, checkpoint)
    read_offsets = {
        segment_id: merge_ranges([(extents[segment_id].start_offset, position)])
        for segment_id, position in resumption.positions.items()
    }

    progress, _ = topic.scan(read_offsets, done={}, identify=topic.identify_within_budget)
    if not resumption.skipped:  # The reader has also seen the local messages that have been deleted.
        pruned = subscriptions.pruned_extents(topic.incarnation)
        ends = {segment_id: extent.end_offset for segment_id, extent in pruned.items()}
        ends |= resumption.positions
        progress |= topic.cover_local({segment_id: ((0, end),) for segment_id, end in ends.items() if end})

    return PortableCheckpoint(timelines=read_timelines(topic), streams=encode_progress(progress))


def import_checkpoint(
    *, name: TopicName, portable: PortableCheckpoint, start: Checkpoint | None
) -> ImportedCheckpoint:
    """Find the first message of each segment that `portable` does not cover, searching from `start`.

    Raises the same errors as `export_checkpoint`.
    """
    timeline = current_timeline()
    topic = TopicStreams(subscriptions.get_incarnation(name))
    extents, resumption = _resume(name, topic, start or Checkpoint.earliest(topic.incarnation))
    progress = limit_to_kept(topic, decode_progress(portable.streams), portable.timelines)

    unread = {
        segment_id: range(position, extents[segment_id].end_offset)
        for segment_id, position in resumption.positions.items()
    }
    positions, complete = topic.pass_covered(unread, lambda _: progress)
    return ImportedCheckpoint(Checkpoint(topic.incarnation, positions, timeline=timeline), complete)


def _resume(
    name: TopicName, topic: TopicStreams, checkpoint: Checkpoint
) -> tuple[dict[int, SegmentExtent], Resumption]:
    if checkpoint.incarnation != topic.incarnation:
        raise TopicDeleted(topic=str(name))
    timelines.verify_positions(
        name=name, timeline=checkpoint.timeline, incarnation=topic.incarnation, positions=checkpoint.positions
    )

    layout = topic.read_layout()
    extents = {
        segment_id: SegmentExtent(
            stats.start_offset,
            stats.stable_offset,
            stats.terminated and not stats.is_pinned,
            layout.get(segment_id).parent_ids,
        )
        for segment_id, stats in get_storage().segment_stats(incarnation=topic.incarnation).items()
        if segment_id in layout.segments
    }

    pruned = subscriptions.pruned_extents(topic.incarnation)
    return extents, resume(checkpoint, extents, pruned, next_segment_id=layout.next_segment_id)
