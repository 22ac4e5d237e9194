"""Find the jobs of a queue that an operator has selected, page by page.

Unlike `browse`, this visits only the backlog, and reads a batch only if the selection depends on its content.
The first request fixes where each segment ends, and the cursor carries that, so later jobs are never found.
"""

import zlib
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from sys import maxsize
from typing import Annotated

import msgspec

from scalable.domain.access import Subject
from scalable.domain.names import TopicName
from scalable.domain.ranges import Ranges, clip_ranges, count_offsets, merge_ranges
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
    """`spans` has the offsets [first, end) that are left, by segment id."""

    timeline: _Number
    subscription_id: int
    seek_id: int
    checksum: int
    spans: dict[_Number, tuple[_Number, _Number]]


class JobSearch:
    """One page. It takes the segments by id, so one `Location` says how far it has come.

    Attributes:
        found: The matching jobs in order, as they were when the search passed them.
        undecoded: The jobs that might match, but could not be read completely.
        start_cursor: Repeats this page, without any job that has arrived since.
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

        self._offsets = self._select(self._read_spans() if cursor is None else self._resume(cursor))
        self._position: Location = (0, 0)
        self.found: list[QueueJobs] = []
        self.undecoded: list[Location] = []
        self.start_cursor = self.encode_cursor()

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

    def _resume(self, text: str) -> dict[int, tuple[int, int]]:
        cursor = _JobCursor.decode(text)
        if cursor.subscription_id != self._record.subscription_id:
            raise invalid_cursor(text, "it is for another subscription, or for a deleted one of this name")
        if cursor.checksum != self._selection.checksum:
            raise invalid_cursor(text, "repeat the selection of the request that returned it")
        if cursor.seek_id != self._seek_id:
            raise invalid_cursor(text, WAS_RESET)

        if cursor.timeline != self._timeline:
            # After a restore of the database, other jobs can have these offsets.
            ends = {segment_id: end for segment_id, (_, end) in cursor.spans.items()}
            verify_positions(
                name=self._name,
                timeline=cursor.timeline,
                incarnation=self._record.incarnation,
                positions=ends,
            )
        return cursor.spans

    def require_no_reset(self) -> None:
        """A reset makes finished jobs wait again, at offsets that the search covers but has not counted."""
        if read_seek_id(self._record.subscription_id) != self._seek_id:
            raise invalid_cursor(self.start_cursor, WAS_RESET)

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
        spans = {
            segment_id: (runs[0][0], runs[-1][1]) for segment_id, runs in self._list_unsearched().items()
        }
        return _JobCursor(
            self._timeline, self._record.subscription_id, self._seek_id, self._selection.checksum, spans
        ).encode()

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
                candidates = get_storage().find_queue_jobs(
                    store,
                    subscription=self._record.name,
                    offsets=unsearched[store.segment_id],
                    max_ranges=RANGES_PER_QUERY,
                    with_times=selection.reads_content,
                )
                stop = self._add(store, candidates, matcher.call, scan, room)
                stop = candidates.next_offset if stop is None else stop
                self._position = (store.segment_id + 1, 0) if stop is None else (store.segment_id, stop)

    def _add(
        self, store: SegmentKey, candidates: FoundJobs, match: MatchBatch, scan: Scan, room: int
    ) -> int | None:
        """Add the matches. Return the offset at which to go on, unless all candidates were examined."""
        by_batch = group_by_batch(
            [jobs for jobs in candidates.ranges if self._selection.state in {None, jobs.state}]
        )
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
