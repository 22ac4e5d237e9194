"""Track progress: what a replicated subscription has acknowledged, in terms that all replicas share."""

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
from scalable.domain.subscriptions.checkpoint import Checkpoint, Resumption, SegmentExtent, resume
from scalable.domain.subscriptions.key_ranges import Hashes, KeyRange, by_segment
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
    """A short-lived view of one topic. Its methods raise TopicNotFound."""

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
        """Return the layout without the `excluded` ids. Only its segments can be scanned."""
        layout = topics.read_unfinished(self.incarnation, excluded).layout
        self._hash_ranges |= {key: segment.hash_range for key, segment in layout.segments.items()}
        return layout

    def _find_hash_range(self, key: int) -> HashRange | None:
        if key not in self._hash_ranges and (found := subscriptions.find_segment(self.incarnation, key)):
            self._hash_ranges[key] = found.segment.hash_range
        return self._hash_ranges.get(key)

    def local_stream(self, segment_id: int) -> str:
        return str(Origin(self.installation_id, self.incarnation, segment_id))

    def cover_local(self, offsets: Mapping[int, Ranges]) -> dict[str, Coverage]:
        """Cover the local messages at some offsets of each segment, whether or not they are still stored."""
        return {self.local_stream(key): Coverage.within(FULL_RANGE, each) for key, each in offsets.items()}

    def list_batches(self, spans: Sequence[Span], *, limit: int) -> dict[int, list[SourceBatch]]:
        """Return up to `limit` batches per span, by segment id."""
        return self._group(get_storage().list_origins(incarnation=self.incarnation, spans=spans, limit=limit))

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

        is_local = batch.stream == self.local_stream(batch.segment_id)
        deltas = range(header.count) if is_local else sequence_deltas
        return [
            (
                routing_hash if key is None else segment_hash(key_hash(key)),
                source,
                find_selectors(key, source),
            )
            for key, source in zip(keys, (batch.first_source + delta for delta in deltas), strict=True)
        ]

    def read_and_identify(self, batch: SourceBatch) -> list[SourceMessage]:
        """Like `identify`, but read the payload. That can wait for Pulsar, so hold no lock."""
        key = SegmentKey(self.incarnation, batch.segment_id)
        page = get_storage().read(key, offset=batch.base_offset, max_bytes=1, max_batches=1, kept=True)

        if not page.batches or page.batches[0].base_offset != batch.base_offset:  # It has just been trimmed.
            return []

        self._budget.charge(page.batches[0].payload)
        return self.identify(batch, page.batches[0].payload)

    def identify_within_budget(self, batch: SourceBatch) -> list[SourceMessage]:
        """Like `read_and_identify`, but return nothing once the budget is spent. A later pass tries again."""
        return [] if self._budget.is_spent else self.read_and_identify(batch)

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
            for each in subtract_ranges(ranges, done.get(key, ()))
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
                found[key, self.local_stream(key)] += clip_ranges(acknowledged[key], *offsets)
                sources = () if batch.aborted else find_sources(batch, acknowledged[key], identify)
                if sources is None:
                    scanned[key] = subtract_ranges(scanned[key], (offsets,))
                else:
                    found[key, batch.stream] += sources
        progress: dict[str, Coverage] = {}
        for (key, stream), ranges in found.items():
            hashes = FULL_RANGE if stream == self.local_stream(key) else self._hash_ranges[key]
            progress[stream] = progress.get(stream, NOTHING).merge(Coverage.within(hashes, ranges))
        return progress, scanned

    def scan_key_ranges(
        self, segment_id: int, todo: Mapping[Hashes, Ranges], identify: Identify, *, max_batches: int
    ) -> tuple[Progress, Ranges]:
        """Like `scan`, for the newly acknowledged offsets of all key ranges of a segment.

        It lists each batch once, and leaves the newer ones to the next call if there are too many.
        """
        wanted = merge_ranges(chain.from_iterable(todo.values()))[:max_batches]
        if not wanted:
            return {}, ()
        size = max(1, max_batches * SCAN_MESSAGES // PASS_BATCHES // len(wanted))
        spans = [(segment_id, range(*each)[:size]) for each in wanted]
        rows = sorted(
            set(
                get_storage().list_origins(
                    incarnation=self.incarnation, spans=spans, limit=max_batches // len(spans)
                )
            )
        )
        scanned = merge_ranges((row.base_offset, row.end_offset) for row in rows)
        stored = merge_ranges((row.base_offset, row.end_offset) for row in rows if not row.hidden)
        acknowledged = {hashes: intersect_ranges(ranges, stored) for hashes, ranges in todo.items()}
        progress, streams = (
            {self.local_stream(segment_id): cover_local_ranges(acknowledged)},
            defaultdict(list),
        )
        for batch in self._group(row for row in rows if row.origin and not row.aborted).get(segment_id, ()):
            streams[batch.stream].append(batch)
        for stream, batches in streams.items():
            progress[stream], unreadable = cover_replicated_ranges(
                acknowledged, batches, self._hash_ranges[segment_id], cache(identify)
            )
            scanned = subtract_ranges(scanned, unreadable)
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
        self._budget = _pass_budget()
        while todo and listed < PASS_BATCHES and not self._budget.is_spent:
            pages = self.list_batches(
                [(key, range(positions[key], unread[key].stop)) for key in todo], limit=limit
            )
            progress, todo = load({batch.stream for page in pages.values() for batch in page}), []
            for key, page in pages.items():
                listed += len(page)
                for batch in page:
                    positions[key] = pass_covered(progress, positions[key], [batch], self.read_and_identify)
                    if positions[key] < batch.end_offset or self._budget.is_spent:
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
        self._budget, listed = _pass_budget(), 0
        while todo and listed < PASS_BATCHES and not self._budget.is_spent:
            spans, todo = todo, []
            pages = self.list_batches(spans, limit=min(LOOKAHEAD_BATCHES, PASS_BATCHES // len(spans) + 1))
            progress = load({batch.stream for page in pages.values() for batch in page})
            ends = {stream: coverage.end for stream, coverage in progress.items()}
            for key, span in reversed(spans):  # Newest first, because the old ones rarely change.
                page = list(_overlapping(pages.get(key, []), span))
                listed += len(page)
                for batch in page:
                    runs = find_uncovered(progress, batch, self.identify_within_budget)
                    offsets = max(batch.base_offset, span.start), min(batch.end_offset, span.stop)
                    covered[key] += subtract_ranges([offsets], tuple((run.start, run.stop) for run in runs))
                if any(batch.first_source < ends.get(batch.stream, 0) for batch in page):
                    todo += [(key, rest)] if (rest := range(page[-1].end_offset, span.stop)) else []
        return {key: merge_ranges(ranges) for key, ranges in covered.items() if ranges}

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


# From cursors to progress
#
# Only retained batches count. A cursor also passes messages that were deleted before a consumer saw them, and
# a peer may still have those.


class CollectedProgress(NamedTuple):
    """New progress, and each unfinished segment's updated scan, slowest cursor and acknowledged offsets."""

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
    many waiting jobs is scanned in steps, but each includes the offsets in `among`.
    """
    wanted = ALL_SEGMENTS if among is None else merge_ranges((key, key + 1) for key in among)
    layout = topic.read_layout(merge_ranges([*state.finished, *subtract_ranges(ALL_SEGMENTS, wanted)]))
    divided: dict[int, dict[Hashes, Ranges]] = {}
    page_starts: dict[int, int] = {}
    if subscription.type is SubscriptionType.QUEUE:
        cursors, acknowledged, page_starts = _read_queue(subscription, layout, state, among or {})
    else:
        cursors, acknowledged, divided = _read_cursors(topic, subscription, layout)
    before = {
        key: state.scans.get(key) or SegmentScan(((0, row.first_offset),)) for key, row in cursors.items()
    }
    done = {key: scan.done for key, scan in before.items()}
    if subscription.type is not SubscriptionType.QUEUE:
        # Eviction moves these cursors past batches that the log keeps for a queue.
        done = {key: merge_ranges([*done[key], (0, row.start_offset)]) for key, row in cursors.items()}
    progress, done = topic.scan(acknowledged, done, identify)
    after = {
        key: replace(scan, done=done[key], parts=(), page_start=page_starts.get(key, 0))
        for key, scan in before.items()
    }
    for key, passed in divided.items():
        shared = 0, cursors[key].next_offset
        todo = {}
        for hashes, ranges in passed.items():
            known = merge_ranges([shared, *before[key].find_done(hashes)])
            # One scan over closed gaps is cheaper than one for each, and restores any dropped ranges.
            todo[hashes] = subtract_ranges(ranges, known[:1] if len(ranges) == 1 else known)
        found, scanned = topic.scan_key_ranges(
            key, todo, identify, max_batches=PASS_BATCHES // len(divided) + 1
        )
        progress |= {stream: progress.get(stream, NOTHING).merge(each) for stream, each in found.items()}
        parts = (
            (hashes, subtract_ranges(passed[hashes], subtract_ranges(todo[hashes], scanned)))
            for hashes in passed
        )
        after[key] = replace(after[key], parts=tuple(parts))
    sealed = (key for key, row in cursors.items() if row.terminated and not layout.get(key).is_active)
    ended = [key for key in sealed if not subtract_ranges([(0, cursors[key].end_offset)], done[key])]
    for key in ended:
        del after[key], cursors[key]
    finished = [*state.finished, *((key, key + 1) for key in ended)]
    if among is None:  # Close the gaps of pruned segments and unused ids.
        finished.append((0, min(layout.segments, default=0)))
    else:
        after |= {key: state.scans[key] for key in state.scans.keys() - among}
    return CollectedProgress(progress, after, merge_ranges(finished), cursors, acknowledged)


def cover_deleted(topic: TopicStreams, subscription: SubscriptionRecord) -> None:
    """Let copies start where their original is, even if a peer retains messages that were deleted here.

    Do nothing if the subscription has missed messages, or has a partner that is not its copy. The caller
    holds the subscription lock.
    """
    pairing = progress_metadata.read_pairing(subscription.subscription_id)
    if pairing.inherited or set(pairing.partners.values()) != {pairing.id}:
        return

    cursors, acknowledged, _ = _read_cursors(topic, subscription, topic.read_layout())
    pruned = subscriptions.pruned_extents(topic.incarnation)
    deleted: dict[int, Ranges] = {key: ((0, each.end_offset),) for key, each in pruned.items()}
    deleted |= {key: clip_ranges(acknowledged[key], 0, row.start_offset) for key, row in cursors.items()}

    # Read the count last, so that it includes every deletion that the offsets show.
    if quotas.read_missed(topic.incarnation).get(subscription.name):
        return

    if progress_metadata.merge(subscription.subscription_id, topic.cover_local(deleted)):
        progress_metadata.write_pairing(subscription.subscription_id, replace(pairing, exclusive=True))


def is_truncated(subscription: SubscriptionRecord, state: ReplicationState) -> bool:
    """Return whether a segment's acknowledgements have more gaps than the progress can describe."""
    topic, limit = TopicStreams(subscription.incarnation), _get_max_runs(subscription)
    layout = topic.read_layout(state.finished)

    if subscription.type is SubscriptionType.QUEUE:
        _, acknowledged, _ = _read_queue(subscription, layout, state, {})
        return any(len(runs) >= limit for runs in acknowledged.values())

    for segment_id, rows in _list_cursors(subscription, layout).items():
        room = limit - len(rows)
        if sum(map(len, _read_passed(topic, rows, limit).values())) > room:
            key = SegmentKey(topic.incarnation, segment_id)
            cursors = get_storage().read_blocked_hashes(key, subscription=subscription.name)
            has_other_gaps = sum(row.set_aside for row in rows) < room
            if has_other_gaps or sum(len(blocked) for _, _, blocked in cursors) > MAX_BLOCKED_HASHES:
                return True
    return False


def _get_max_runs(subscription: SubscriptionRecord) -> int:
    return MAX_ACKNOWLEDGED_RANGES if subscription.type is SubscriptionType.QUEUE else MAX_RANGES


def _list_cursors(subscription: SubscriptionRecord, layout: Layout) -> dict[int, list[CursorBacklog]]:
    by_id = defaultdict(list)
    for row in get_storage().backlogs(
        incarnation=subscription.incarnation,
        subscription=subscription.name,
        segment_ids=layout.segments,
        exact=False,
    ):
        by_id[row.segment_id].append(row)
    return by_id


def _read_cursors(
    topic: TopicStreams, subscription: SubscriptionRecord, layout: Layout
) -> tuple[dict[int, CursorBacklog], dict[int, Ranges], dict[int, dict[Hashes, Ranges]]]:
    """Return each segment's slowest cursor, the offsets that all have passed, and those of each part."""
    by_id, limit = _list_cursors(subscription, layout), _get_max_runs(subscription)
    passed = {key: _read_passed(topic, rows, limit) for key, rows in by_id.items()}
    parts = passed | {
        key: _read_parts(SegmentKey(topic.incarnation, key), subscription.name, passed[key])
        for key, rows in by_id.items()
        if any(row.set_aside for row in rows)
    }
    return (
        {key: min(rows, key=attrgetter("next_offset")) for key, rows in by_id.items()},
        {key: reduce(intersect_ranges, each.values()) for key, each in passed.items()},
        {key: each for key, each in parts.items() if len(each) > 1},
    )


def _read_queue(
    subscription: SubscriptionRecord,
    layout: Layout,
    state: ReplicationState,
    wanted: Mapping[int, Sequence[Range]],
) -> tuple[dict[int, CursorBacklog], dict[int, Ranges], dict[int, int]]:
    """Return each segment's cursor, the offsets known to be acknowledged, and the next `page_start`."""
    cursors = {key: row for key, (row,) in _list_cursors(subscription, layout).items()}
    acknowledged, page_starts = dict[int, Ranges](), dict[int, int]()
    for key, row in cursors.items():
        runs: Ranges = ()
        if row.acknowledged:
            scan = state.scans.get(key) or SegmentScan()
            found, next_start = get_storage().refresh_acknowledged(
                SegmentKey(subscription.incarnation, key),
                subscription=subscription.name,
                known=scan.done,
                wanted=wanted.get(key, ()),
                page_start=scan.page_start,
            )
            runs = clip_ranges(found, row.position, maxsize)
            # Once all are found, the scan stays the same, so an idle queue causes no writes.
            page_starts[key] = scan.page_start if count_offsets(runs) == row.acknowledged else next_start
        acknowledged[key] = merge_ranges([(0, row.next_offset), *runs[:MAX_ACKNOWLEDGED_RANGES]])
    return cursors, acknowledged, page_starts


def _read_parts(key: SegmentKey, subscription: str, passed: Mapping[Hashes, Ranges]) -> dict[Hashes, Ranges]:
    """Cut the key ranges at their blocked hashes, so that pending messages leave no gaps in the others."""
    cursors = get_storage().read_blocked_hashes(key, subscription=subscription)
    total = sum(len(blocked) for _, _, blocked in cursors)

    parts: dict[Hashes, Ranges] = {}
    for hashes, position, blocked in cursors:
        if blocked:
            share = max(1, MAX_BLOCKED_HASHES * len(blocked) // total)
            parts |= divide_at_blocked(hashes, position, blocked, max_groups=share)
        else:
            parts[hashes] = passed.get(hashes, ())
    return parts


def _read_passed(topic: TopicStreams, rows: Sequence[CursorBacklog], limit: int) -> dict[Hashes, Ranges]:
    """The cursors share `limit` runs. Those with many gaps get what the others do not need."""
    key, runs = SegmentKey(topic.incarnation, rows[0].segment_id), {}
    if any(row.acknowledged for row in rows):
        with suppress(SegmentStoreMissing):  # It has just been pruned.
            read = partial(get_storage().cursors, key, subscription=rows[0].subscription)
            share = limit // len(rows)
            runs = {state.hashes: state.acknowledged for state in read(max_ranges=share)}
            cut_short = sum(len(each) >= share for each in runs.values())
            if cut_short and (spare := (limit - sum(map(len, runs.values()))) // cut_short) > 0:
                runs = {state.hashes: state.acknowledged for state in read(max_ranges=share + spare)}
    return {row.hashes: merge_ranges([(0, row.next_offset), *runs.get(row.hashes, ())]) for row in rows}


def preserve(candidates: Iterable[SubscriptionRecord], batches: Mapping[int, Sequence[Range]]) -> None:
    """Store replicated subscriptions' progress in some segments, before the batches that prove it go.

    The caller holds the topic lock.
    """
    if keys := [each.subscription_id for each in candidates if each.replicated]:
        for subscription in subscriptions.lock_many(keys):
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

    # Read no payloads under the locks. A batch needs one only while it is partly acknowledged.
    progress, scans, finished, *_ = collect(
        TopicStreams(subscription.incarnation), subscription, state, lambda _: (), among
    )
    for key, end in replay_ends.items():  # A segment without a scan was finished.
        scans[key] = replace(scans.get(key) or SegmentScan(merge_ranges([(0, end)])), replay_end=end)

    progress_metadata.merge(subscription.subscription_id, progress)
    if replay_ends or (scans, finished) != (state.scans, state.finished):
        progress_metadata.write_scans(subscription.subscription_id, scans, finished)


# Restores
#
# A restored database reuses offsets. Earlier progress must not cover its new messages.


def read_timelines(topic: TopicStreams) -> dict[str, int]:
    """Return this installation's timeline and those of the topic's sources, by installation id."""
    timelines = {key: source.timeline for key, source in _read_sources(topic).items()}
    return timelines | {topic.installation_id: current_timeline()}


def limit_to_kept(topic: TopicStreams, progress: Progress, timelines: Mapping[str, int]) -> Progress:
    """Limit the local streams to the offsets that survive from the timeline that the reporter knows."""
    end = read_end(timelines.get(topic.installation_id, 0), topic.incarnation)
    if end is not None and not end.recorded:
        return progress
    kept = counter_offsets(end.kept) if end else {}

    def find_limit(origin: Origin) -> int:
        return kept.get(origin.segment_id, 0) if origin.installation_id == topic.installation_id else maxsize

    return _limit(progress, find_limit)


def limit_to_written(topic: TopicStreams, progress: Progress) -> Progress:
    """Limit the local streams to their current ends, so that a peer cannot acknowledge future messages."""
    next_segment_id = subscriptions.read_layout(topic.incarnation, ()).next_segment_id
    named = {key for stream in progress if (key := Origin.parse(stream).segment_id) < next_segment_id}
    stats = get_storage().segment_stats(incarnation=topic.incarnation, segment_ids=named)

    def find_limit(origin: Origin) -> int:
        if (origin.installation_id, origin.incarnation) != (topic.installation_id, topic.incarnation):
            return maxsize
        if origin.segment_id in stats:
            return stats[origin.segment_id].end_offset
        return maxsize if origin.segment_id < next_segment_id else 0

    return _limit(progress, find_limit)


def limit_to_received(topic: TopicStreams, progress: Progress, applies_to: Callable[[str], bool]) -> Progress:
    """Limit the streams of the selected installation ids to the messages that have arrived here."""
    known = _read_sources(topic)

    def find_limit(origin: Origin) -> int:
        if not applies_to(origin.installation_id):
            return maxsize

        source = known.get(origin.installation_id)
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
    if state.peer_timelines.get(peer) != timeline:
        stored = progress_metadata.read(subscription_id)
        limited = limit_to_received(topic, stored, lambda each: each == peer)
        progress_metadata.overwrite(
            subscription_id, {key: each for key, each in limited.items() if each != stored[key]}
        )
        progress_metadata.write_peer_timelines(subscription_id, {**state.peer_timelines, peer: timeline})


def _limit(progress: Progress, find_limit: Callable[[Origin], int]) -> Progress:
    return {stream: each.limit(find_limit(Origin.parse(stream))) for stream, each in progress.items()}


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

    If the read is only for some `keys`, it does not decode a batch just because other ranges have passed it.
    """

    def __init__(
        self,
        subscription: SubscriptionRecord,
        batches: Sequence[tuple[int, StoredBatch | ClaimedBatch]],
        keys: Collection[KeyRange] = (),
    ) -> None:
        self._keys = by_segment(keys)
        self._topic = TopicStreams(subscription.incarnation)

        spans = list({(key, range(batch.base_offset, batch.base_offset + 1)) for key, batch in batches})
        segment_ids = {key for key, _ in spans}
        ends = progress_metadata.read_replay_ends(subscription.subscription_id, segment_ids) if spans else {}
        self._sources = {
            (key, batch.base_offset): batch
            for key, page in (self._topic.list_batches(spans, limit=1) if ends else {}).items()
            for batch in page
            if batch.base_offset >= ends[key]
        }

        streams = {batch.stream for batch in self._sources.values()}
        self._progress = progress_metadata.read(subscription.subscription_id, streams)
        self.budget = Budget()

    def find_covered(self, segment_id: int, batch: StoredBatch | ClaimedBatch) -> Ranges:
        """Return the batch's offsets that the progress covers. Decoding it is charged to `budget`."""
        source = self._sources.get((segment_id, batch.base_offset))
        if source is None:
            return ()

        coverage = self._progress.get(source.stream, NOTHING)
        if coverage.parts_end and (keys := self._keys.get(segment_id)):
            is_local = source.stream == self._topic.local_stream(segment_id)
            spans = (span for key in keys for span in list_selectors(source, key.hashes, is_local=is_local))
            if max(map(coverage.find_parts_end, spans)) <= source.first_source:
                coverage = Coverage(coverage.common)

        runs = find_uncovered(
            {source.stream: coverage}, source, lambda each: self._identify(each, batch.payload)
        )
        uncovered = tuple((run.start, run.stop) for run in runs)
        return subtract_ranges([(source.base_offset, source.end_offset)], uncovered)

    def _identify(self, source: SourceBatch, payload: bytes) -> list[SourceMessage]:
        self.budget.charge(payload)
        return self._topic.identify(source, payload)


def cut_batch(batch: StoredBatch, runs: Sequence[range]) -> list[StoredBatch]:
    """Return one batch per run of offsets, or the whole batch if it cannot be cut."""
    try:
        base, header, records = batch.base_offset, decode_header(batch.payload), decode_batch(batch.payload)
    except BatchInvalid:  # The consumer reports a corrupt batch with its location.
        return [batch]

    parts = []
    for run in runs:
        selected = records[run.start - base : run.stop - base]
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
    read = {
        key: merge_ranges([(extents[key].start_offset, end)]) for key, end in resumption.positions.items()
    }

    progress, _ = topic.scan(read, {}, topic.identify_within_budget)
    if not resumption.skipped:  # The reader has also seen the local messages that have been deleted.
        ends = {key: each.end_offset for key, each in subscriptions.pruned_extents(topic.incarnation).items()}
        ends |= resumption.positions
        progress |= topic.cover_local({key: ((0, end),) for key, end in ends.items() if end})

    return PortableCheckpoint(timelines=read_timelines(topic), streams=encode_progress(progress))


def import_checkpoint(
    *, name: TopicName, portable: PortableCheckpoint, start: Checkpoint | None
) -> ImportedCheckpoint:
    """Find the first message of each segment that `portable` does not cover, searching from `start`.

    Raises the same errors as `export_checkpoint`.
    """
    timeline, topic = current_timeline(), TopicStreams(subscriptions.get_incarnation(name))
    extents, resumption = _resume(name, topic, start or Checkpoint.earliest(topic.incarnation))
    progress = limit_to_kept(topic, decode_progress(portable.streams), portable.timelines)

    unread = {key: range(first, extents[key].end_offset) for key, first in resumption.positions.items()}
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
        key: SegmentExtent(
            stats.start_offset,
            stats.stable_offset,
            stats.terminated and not stats.is_pinned,
            layout.get(key).parent_ids,
        )
        for key, stats in get_storage().segment_stats(incarnation=topic.incarnation).items()
        if key in layout.segments
    }

    pruned = subscriptions.pruned_extents(topic.incarnation)
    return extents, resume(checkpoint, extents, pruned, next_segment_id=layout.next_segment_id)
