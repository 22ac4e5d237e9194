"""Fill a page with masked messages, so that its order and boundaries depend only on the visible parts.

The batches of one commit are stored by segment, so their order and exact times would show the segments of
hidden keys. A page therefore consists of *runs*: the matches of one second, sorted by their visible parts.
If a page ends within a run, the next page takes that run from a cache, or reads it again.
"""

import random
import threading
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec
from cachetools import TTLCache

from scalable.domain.access import Subject
from scalable.domain.names import TopicName
from scalable.metadata.timelines import current_timeline
from scalable.services.decoding import Scan
from scalable.services.masking.matcher import Masked, MaskedMatches, OriginRule
from scalable.services.masking.rules import TopicRule
from scalable.services.messages import browse
from scalable.services.messages.browse import PageScan
from scalable.services.messages.search import Search
from scalable.storage.pulsar.catalog import release_connection
from scalable.storage.types import BatchSummary
from scalable.utils.limited_process import LimitExceeded
from scalable.wire.json_messages import MAX_BROWSED_MESSAGES, MAX_PAGE_BYTES

MAX_RUN_MESSAGES = MAX_BROWSED_MESSAGES
"""A busier second has several runs. Which batches each run gets is random."""
CACHE_BYTES = 32 * 1024 * 1024
CACHE_SECONDS = 60
MATCH_OVERHEAD_BYTES = 600

_random = random.SystemRandom()


@dataclass(frozen=True, slots=True, kw_only=True)
class MaskedRequest:
    """`proposed` is as in `TopicRule`. The times bound the storage time [since, until)."""

    subject: Subject
    search: Search
    count: int
    key: str | None = None
    message_id: str | None = None
    since_ms: int | None = None
    until_ms: int | None = None
    backward: bool = False
    cursor: str | None = None
    proposed: list[str] | None = None


class _Match(NamedTuple):
    segment_id: int
    offset: int
    second: int
    parts: Masked

    @property
    def rank(self) -> tuple[object, ...]:
        """The messages of a visible key stay in order, because a child's id is above its parent's."""
        _, key, properties, value = self.parts
        if key is not None:
            return False, key, self.segment_id, self.offset
        return True, value, list(properties.items()), self.parts.has_key, self.segment_id, self.offset


class _Run(NamedTuple):
    """`start` has the offsets that were unread before the run. It `is_cut` if its second may go on."""

    start: dict[int, range]
    matches: list[_Match]
    is_cut: bool = False


class OpenRun(NamedTuple):
    """A run of which `returned` messages are on earlier pages. `checksum` is that of its order."""

    ends: dict[int, int]
    returned: int
    checksum: int


class _CachedRun(NamedTuple):
    """`rules` are those that masked the matches, by the origin that a message stated."""

    matches: list[_Match]
    rules: Mapping[TopicName | None, OriginRule]

    @property
    def size(self) -> int:
        return sum(found.parts.size + MATCH_OVERHEAD_BYTES for found in self.matches)


_open_runs: TTLCache[object, _CachedRun] = TTLCache(
    CACHE_BYTES, CACHE_SECONDS, getsizeof=lambda run: run.size
)
"""Without it, each page of a search would pay for all messages of a busy second."""
_open_runs_lock = threading.Lock()

_MatchBatch = Callable[..., MaskedMatches | None]


@dataclass(slots=True, kw_only=True)
class MaskedScan(PageScan):
    """While a run is open, `unread` starts with that run."""

    request: MaskedRequest
    rule: TopicRule
    found: list[_Match] = field(default_factory=list)
    open_run: OpenRun | None = None

    @property
    def remaining(self) -> int:
        unread = sum(map(len, self.unread.values()))
        return max(unread - self.open_run.returned, min(unread, 1)) if self.open_run else unread

    @property
    def checksum(self) -> int:
        return zlib.crc32(msgspec.json.encode(self._selection))

    @property
    def _selection(self) -> object:
        return self.filters, self.search.to_json(), self.request.key, self.request.message_id

    def fill(self, match: _MatchBatch) -> None:
        """Add matches until the page is full, the budget is spent or nothing is left."""
        if self.open_run:
            self._add_run(self._read_again(self.open_run, match))
            return

        for index, run in enumerate(self._read_runs(match)):
            if run.is_cut and run.matches and index:
                self.unread = run.start  # The next page has a whole budget for this second.
                return
            if not self._add_run(run):
                return

    def _rank(self, batch: BatchSummary) -> int:
        return (_second(batch) << 32) + _random.getrandbits(32)

    def _read_runs(self, match: _MatchBatch) -> Iterator[_Run]:
        budget = Scan()
        # With a fixed limit, the end of a page would measure the hidden parts before it.
        budget.size_bytes = round(budget.size_bytes * (1 + _random.betavariate(4, 2)) / 2)

        run = _Run(dict(self.unread), [])
        run_size = 0
        second = None
        for batch_count, batch in enumerate(self._merge()):
            if second not in {None, _second(batch)}:
                yield run
                run = _Run(dict(self.unread), [])
                run_size = 0
            second = _second(batch)

            is_spent = budget.is_spent or batch_count >= browse.MAX_SCAN_BATCHES
            if is_spent or len(run.matches) >= MAX_RUN_MESSAGES or run_size >= MAX_PAGE_BYTES:
                yield run._replace(is_cut=True)
                return

            matches, is_finished = self._match(batch, match, budget, MAX_RUN_MESSAGES - len(run.matches))
            run.matches.extend(matches)
            run_size += sum(found.parts.size for found in matches)
            if not is_finished:
                yield run._replace(is_cut=True)
                return
        yield run

    def _read_again(self, open_run: OpenRun, match: _MatchBatch) -> _Run:
        """This needs no budget. The run once fitted into one, and a client cannot change a cursor."""
        start = self.unread
        self.unread = dict(start)
        for segment_id in open_run.ends.keys() & start.keys():
            self._advance(segment_id, open_run.ends[segment_id])
        rest = self.unread

        if (cached := self._find_cached(open_run)) is not None:
            return _Run(start, [found for found in cached if found.offset in start.get(found.segment_id, ())])

        self.unread = {
            segment_id: range(rest[segment_id].stop, span.stop)
            if self.backward
            else range(span.start, rest[segment_id].start)
            for segment_id, span in start.items()
        }
        run = _Run(start, [])
        for batch in self._merge():
            is_finished = False
            while not is_finished:
                matches, is_finished = self._match(batch, match, Scan(), MAX_RUN_MESSAGES)
                run.matches.extend(matches)

        self.undecoded = 0  # An earlier page has counted them.
        self.unread = rest
        return run

    def _find_cached(self, open_run: OpenRun) -> list[_Match] | None:
        """Return the matches of a run, unless a setting has changed since they were masked."""
        with _open_runs_lock:
            cached = _open_runs.get(self._identify(open_run))

        if cached is None or any(self.rule.for_origin(origin) != old for origin, old in cached.rules.items()):
            return None
        return cached.matches

    def _cache(self, open_run: OpenRun, matches: list[_Match]) -> None:
        cached = _CachedRun(matches, self.rule.by_origin)
        with _open_runs_lock, suppress(ValueError):  # One run can exceed the cache.
            _open_runs[self._identify(open_run)] = cached

    def _identify(self, open_run: OpenRun) -> object:
        selection = msgspec.msgpack.encode([self._selection, open_run.ends, open_run.checksum])
        roles = self.request.subject.roles  # They decide which dead letters are decoded.
        return current_timeline(), self.topic.incarnation, self.rule.usual, roles, selection

    def _match(
        self, batch: BatchSummary, match: _MatchBatch, budget: Scan, count: int
    ) -> tuple[list[_Match], bool]:
        """Pass a batch or its first part. Return the matches, and whether the batch is finished."""
        offsets = self._enter(batch)
        result: MaskedMatches | None = MaskedMatches({})
        if stored := self._read(batch, budget):
            release_connection()
            ordered = offsets[::-1] if self.backward else offsets
            stored_at_ms = batch.stored_at_us // 1_000
            try:
                result = match(
                    stored.payload, batch.base_offset, stored_at_ms, ordered, count, browse.BATCH_SECONDS
                )
            except LimitExceeded:
                result = None

        self.skipped |= result is None
        messages, stopped_at = result or MaskedMatches({})
        is_finished = stopped_at is None or stopped_at == offsets[0 if self.backward else -1]
        if stopped_at is not None:
            offsets = range(stopped_at, stopped_at + 1)
        self._advance(batch.segment_id, offsets.start if self.backward else offsets.stop)

        second = _second(batch)
        matches = [_Match(batch.segment_id, at, second, parts) for at, parts in messages.items() if parts]
        self.undecoded += len(messages) - len(matches)
        return matches, is_finished

    def _add_run(self, run: _Run) -> bool:
        """Add as much of a run as fits, and return whether the page has more room."""
        ordered = sorted(run.matches, key=lambda found: found.rank, reverse=self.backward)
        checksum = zlib.crc32(msgspec.msgpack.encode([found[:2] for found in ordered]))
        # After a change of the setting or a deletion, repeating some messages is better than missing some.
        returned = self.open_run.returned if self.open_run and self.open_run.checksum == checksum else 0

        while returned < len(ordered) and self._has_room:
            self.found.append(ordered[returned])
            self._size_bytes += ordered[returned].parts.size
            returned += 1

        self.open_run = None
        if returned < len(ordered):
            passed_ids = [
                segment_id for segment_id, span in run.start.items() if span != self.unread[segment_id]
            ]
            ends = {segment_id: self._position(segment_id) for segment_id in passed_ids}
            self.open_run = OpenRun(ends, returned, checksum)
            self._cache(self.open_run, ordered)
            self.unread = run.start
        return self._has_room

    @property
    def _has_room(self) -> bool:
        return len(self.found) < self.request.count and self._size_bytes < MAX_PAGE_BYTES


def _second(batch: BatchSummary) -> int:
    return batch.stored_at_us // 1_000_000
