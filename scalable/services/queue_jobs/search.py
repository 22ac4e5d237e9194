"""Find the jobs of a queue that an operator has selected, page by page.

Unlike `browse`, this visits only the backlog, and reads a batch only if the selection depends on its content.
The first request fixes where each segment ends, and the cursor carries that, so later jobs are never found.

A job's content is fixed, but its state changes. A preview therefore lists the offsets that it has *counted*,
which are all that it has searched, except for the jobs in another state. The action searches only those.
"""

import zlib
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate, chain, pairwise
from sys import maxsize
from typing import Annotated

import msgspec

from scalable.domain.access import Subject
from scalable.domain.names import TopicName
from scalable.domain.ranges import Range, Ranges, clip_ranges, count_offsets, merge_ranges, subtract_ranges
from scalable.domain.subscriptions.pending import Location
from scalable.domain.subscriptions.queue_jobs import JobState, QueueJobs
from scalable.metadata.subscriptions import SubscriptionRecord, read_seek_id
from scalable.metadata.timelines import current_timeline
from scalable.services.decoding import Scan
from scalable.services.messages.browse import BATCH_SECONDS, Cursor, Filters, MatchBatch, invalid_cursor
from scalable.services.messages.search import Matcher, Matches, Search
from scalable.services.messages.values import WriterSchemas
from scalable.services.queue_jobs.listing import read_payloads
from scalable.services.timelines import verify_positions
from scalable.storage.postgres.queue_jobs import FoundJobs
from scalable.storage.pulsar.catalog import release_connection
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.utils.limited_process import LimitedProcess, LimitExceeded

RANGES_PER_QUERY = 1_000
MAX_QUERIES = 20
MAX_GAPS = 10_000
"""A preview ends when jobs in other states have cut its offsets this often, which bounds the cursor."""
WAS_RESET = "the subscription has been reset since the jobs were counted, so count them again"

_Number = Annotated[int, msgspec.Meta(ge=0, le=maxsize)]


@dataclass(frozen=True, slots=True)
class Selection:
    """A job must meet all conditions. Without any, every job does. `filters` has a key and times."""

    ids: Sequence[Location] = ()
    state: JobState | None = None
    filters: Filters = field(default_factory=Filters)
    search: Search = field(default_factory=Search)

    @property
    def reads_content(self) -> bool:
        return bool(self.search) or self.filters.key is not None

    @property
    def checksum(self) -> int:
        """The times' values are left out. They have chosen the first cursor's offsets, and may be ages."""
        has_times = self.filters.since_ms is not None, self.filters.until_ms is not None
        conditions = sorted(self.ids), self.state, self.filters.key, has_times, self.search.to_json()
        return zlib.crc32(msgspec.json.encode(conditions))


class _JobCursor(Cursor, frozen=True, array_like=True):
    """Both sets of offsets are by segment id. With `is_counted`, a preview has judged the states."""

    timeline: _Number
    subscription_id: int
    seek_id: int
    checksum: int
    is_counted: bool
    unsearched: dict[_Number, list[_Number]]
    counted: dict[_Number, list[_Number]]


def _pack(offsets: Mapping[int, Ranges]) -> dict[int, list[int]]:
    """Write the distances between the ranges' bounds, which compress well."""
    return {
        segment_id: [high - low for low, high in pairwise(chain((0,), *runs))]
        for segment_id, runs in offsets.items()
    }


def _unpack(packed: Mapping[int, list[int]]) -> dict[int, Ranges]:
    offsets = {}
    for segment_id, distances in sorted(packed.items()):
        bounds = list(accumulate(distances))
        runs = merge_ranges(zip(bounds[::2], bounds[1::2], strict=False))
        if runs := clip_ranges(runs, 0, maxsize):
            offsets[segment_id] = runs
    return offsets


class JobSearch:
    """One page. It takes the segments by id, so one `Location` says how far it has come.

    Attributes:
        found: The matching jobs in order, as they were when the search passed them.
        undecoded: The jobs that might match, but could not be read completely.
    """

    def __init__(
        self, name: TopicName, record: SubscriptionRecord, selection: Selection, cursor: str | None
    ) -> None:
        """Raises InvalidParameter, TopicDeleted or DatabaseRolledBack."""
        self._name = name
        self._record = record
        self._selection = selection
        self._timeline = current_timeline()
        self._seek_id = read_seek_id(record.subscription_id)

        self._cursor_text = cursor or ""
        if cursor is None:
            self._offsets, self._counted_before = self._select(self._read_spans()), {}
            self._is_counted = False
        else:
            resumed = self._resume(cursor)
            self._offsets, self._counted_before = _unpack(resumed.unsearched), _unpack(resumed.counted)
            self._is_counted = resumed.is_counted

        self._position: Location = (0, 0)
        self.found: list[QueueJobs] = []
        self.undecoded: list[Location] = []
        self._in_other_states: defaultdict[int, list[Range]] = defaultdict(list)

    def _read_spans(self) -> dict[int, tuple[int, int]]:
        storage, incarnation = get_storage(), self._record.incarnation
        if self._selection.ids:
            return {segment_id: (0, maxsize) for segment_id, _ in self._selection.ids}

        # The cursors come first. Otherwise the children of a split in between would have no times.
        cursors = storage.backlogs(incarnation=incarnation, subscription=self._record.name, exact=False)
        filters = self._selection.filters
        starts, ends = (
            {} if time_ms is None else storage.offsets_at(incarnation=incarnation, time_ms=time_ms, kept=True)
            for time_ms in (filters.since_ms, filters.until_ms)
        )
        return {
            cursor.segment_id: (
                max(cursor.position, starts.get(cursor.segment_id, 0)),
                min(cursor.stable_offset, ends.get(cursor.segment_id, maxsize)),
            )
            for cursor in cursors
        }

    def _resume(self, text: str) -> _JobCursor:
        cursor = _JobCursor.decode(text)
        if cursor.subscription_id != self._record.subscription_id:
            raise invalid_cursor(text, "it is for another subscription, or for a deleted one of this name")
        if cursor.checksum != self._selection.checksum:
            raise invalid_cursor(text, "repeat the selection of the request that returned it")
        if cursor.seek_id != self._seek_id:
            raise invalid_cursor(text, WAS_RESET)

        if cursor.timeline != self._timeline:
            # After a restore of the database, other jobs can have these offsets.
            offsets = _unpack(cursor.counted) | _unpack(cursor.unsearched)
            ends = {segment_id: runs[-1][1] for segment_id, runs in offsets.items()}
            verify_positions(
                name=self._name,
                timeline=cursor.timeline,
                incarnation=self._record.incarnation,
                positions=ends,
            )
        return cursor

    def require_no_reset(self) -> None:
        """A reset makes finished jobs wait again, at offsets that the search covers but has not counted."""
        if read_seek_id(self._record.subscription_id) != self._seek_id:
            raise invalid_cursor(self._cursor_text, WAS_RESET)

    def is_behind_transaction(self) -> bool:
        """Return whether an open transaction hides messages that the selection may mean."""
        record, ids = self._record, self._selection.ids
        cursors = get_storage().backlogs(
            incarnation=record.incarnation, subscription=record.name, exact=False
        )
        hidden = {cursor.segment_id: range(cursor.stable_offset, cursor.end_offset) for cursor in cursors}

        if ids:
            return any(offset in hidden.get(segment_id, ()) for segment_id, offset in ids)
        return any(hidden.values())

    def _select(self, spans: dict[int, tuple[int, int]]) -> dict[int, Ranges]:
        """Return the offsets to search, by ascending segment id."""
        named = defaultdict(list)
        for segment_id, offset in self._selection.ids:
            named[segment_id].append((offset, offset + 1))

        offsets = {}
        for segment_id, (first, end) in sorted(spans.items()):
            if first < end:
                runs = merge_ranges(named[segment_id]) if named else ((first, end),)
                offsets[segment_id] = clip_ranges(runs, first, end)
        return offsets

    def _list_unsearched(self) -> dict[int, Ranges]:
        at_segment_id, at_offset = self._position
        unsearched = {
            segment_id: clip_ranges(runs, at_offset if segment_id == at_segment_id else 0, maxsize)
            for segment_id, runs in self._offsets.items()
            if segment_id >= at_segment_id
        }
        return {segment_id: runs for segment_id, runs in unsearched.items() if runs}

    @property
    def remaining(self) -> int:
        """The offsets after this page. Not all of them have a job."""
        return sum(map(count_offsets, self._list_unsearched().values()))

    @property
    def scanned(self) -> int:
        return sum(map(count_offsets, self._offsets.values())) - self.remaining

    def encode_cursor(self) -> str:
        """Return the cursor of an action's next page."""
        return self._encode(self._list_unsearched(), {}, is_counted=self._is_counted)

    def encode_preview_cursors(self) -> tuple[str, str | None]:
        """Return the cursor that begins the action, and that of the preview's next page, if it has one."""
        counted, unsearched = self._list_counted(), self._list_unsearched()
        start_cursor = self._encode(counted, {}, is_counted=True)

        gaps = sum(len(runs) - 1 for runs in counted.values())
        if not unsearched or gaps >= MAX_GAPS:
            return start_cursor, None
        return start_cursor, self._encode(unsearched, counted, is_counted=self._is_counted)

    def _list_counted(self) -> dict[int, Ranges]:
        counted, unsearched = dict(self._counted_before), self._list_unsearched()
        for segment_id, runs in self._offsets.items():
            left_out = merge_ranges(chain(self._in_other_states[segment_id], unsearched.get(segment_id, ())))
            counted[segment_id] = merge_ranges(counted.get(segment_id, ()) + subtract_ranges(runs, left_out))
        return {segment_id: runs for segment_id, runs in counted.items() if runs}

    def _encode(
        self, unsearched: Mapping[int, Ranges], counted: Mapping[int, Ranges], *, is_counted: bool
    ) -> str:
        origin = self._timeline, self._record.subscription_id, self._seek_id, self._selection.checksum
        return _JobCursor(*origin, is_counted, _pack(unsearched), _pack(counted)).encode()

    def stop_at(self, location: Location) -> None:
        """End the page before a location, and leave the rest to the next page."""
        self._position = segment_id, offset = location
        self.undecoded = [undecoded for undecoded in self.undecoded if undecoded < location]
        self.found = [
            jobs._replace(end=min(jobs.end, offset)) if jobs.segment_id == segment_id else jobs
            for jobs in self.found
            if (jobs.segment_id, jobs.first) < location
        ]

    def run(self, *, max_jobs: int, subject: Subject | None) -> None:
        """Search until about `max_jobs` are found, or the budget is spent. Raises an error of a batch."""
        selection = self._selection
        create_matcher = partial(Matcher, selection.search, selection.filters.key)
        scan = Scan()

        with LimitedProcess(create_matcher, WriterSchemas(self._name, subject).read) as matcher:
            for _ in range(MAX_QUERIES):
                unsearched = self._list_unsearched()
                room = max_jobs - count_jobs(self.found)
                if not unsearched or room <= 0 or scan.is_spent:
                    return

                store = SegmentKey(self._record.incarnation, min(unsearched))
                runs = unsearched[store.segment_id]
                candidates = get_storage().find_queue_jobs(
                    store,
                    subscription=self._record.name,
                    offsets=runs[:RANGES_PER_QUERY],
                    max_ranges=RANGES_PER_QUERY,
                    with_times=selection.reads_content,
                )
                stop = self._add(store, candidates, matcher.call, scan, room)
                stop = candidates.next_offset if stop is None else stop
                if stop is None and len(runs) > RANGES_PER_QUERY:
                    stop, _ = runs[RANGES_PER_QUERY]
                self._position = (store.segment_id + 1, 0) if stop is None else (store.segment_id, stop)

    def _add(
        self, store: SegmentKey, candidates: FoundJobs, match: MatchBatch, scan: Scan, room: int
    ) -> int | None:
        """Add the matches. Return the offset at which to go on, unless all candidates were examined."""
        in_state = []
        for jobs in candidates.ranges:
            if self._is_counted or self._selection.state in {None, jobs.state}:
                in_state.append(jobs)
            else:
                self._in_other_states[store.segment_id].append((jobs.first, jobs.end))

        by_batch = group_by_batch(in_state)
        payloads = read_payloads(store, list(by_batch), scan)

        for base_offset, batch_jobs in by_batch.items():
            if room <= 0 or scan.is_spent:
                return batch_jobs[0].first

            stopped_at = None
            if self._selection.reads_content:
                # The payloads end only if the scan has run out of time just now.
                read = next(payloads, None)
                if read is None:
                    return batch_jobs[0].first
                _, payload = read
                matches = _match(match, payload, batch_jobs, candidates.stored_at_ms[base_offset])
                batch_jobs, stopped_at = self._keep_matches(batch_jobs, matches), matches.stopped_at

            self.found += batch_jobs
            room -= count_jobs(batch_jobs)
            if stopped_at is not None:
                return stopped_at + 1
        return None

    def _keep_matches(self, batch_jobs: Sequence[QueueJobs], matches: Matches) -> list[QueueJobs]:
        kept = []
        for jobs in batch_jobs:
            for offset in filter(matches.records.__contains__, jobs.offsets):
                if matches.records[offset] is None:
                    self.undecoded.append((jobs.segment_id, offset))
                else:
                    kept.append(jobs._replace(first=offset, end=offset + 1))
        return kept


def _match(
    match: MatchBatch, payload: bytes | None, batch_jobs: Sequence[QueueJobs], stored_at_ms: int
) -> Matches:
    if payload is None:  # It was deleted, and so were its jobs.
        return Matches({})

    offsets = range(batch_jobs[0].first, batch_jobs[-1].end)
    release_connection()  # A small batch can also take long to match.
    try:
        matches = match(payload, batch_jobs[0].base_offset, stored_at_ms, offsets, maxsize, BATCH_SECONDS)
    except LimitExceeded:
        matches = None
    return Matches(dict.fromkeys(offsets)) if matches is None else matches


def group_by_batch(ranges: Sequence[QueueJobs]) -> dict[int, list[QueueJobs]]:
    """Group the jobs of one segment by the base offset of their batch."""
    by_batch = defaultdict(list)
    for jobs in ranges:
        by_batch[jobs.base_offset].append(jobs)
    return by_batch


def count_jobs(ranges: Sequence[QueueJobs]) -> int:
    return sum(len(jobs.offsets) for jobs in ranges)
