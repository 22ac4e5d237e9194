"""Find deletable batches among any number of waiting jobs, in bounded steps. See docs/design/storage.md."""

import time
from collections import defaultdict
from collections.abc import Mapping
from typing import Literal

import msgspec

from scalable.domain.ranges import Range, Ranges, clip_ranges, merge_ranges
from scalable.storage.postgres.base import range_parameters, spare_parameters, to_json
from scalable.storage.types import MAX_TRIM_BYTES, Spare
from scalable.utils import prepared
from scalable.utils.prepared import Row

MAX_SKIPPED_BATCHES = 10_000
REVISITED_BATCHES = 2_000
WORTHWHILE_SHARE = 0.1
"""A revisit continues at once if it can delete this share of a page."""
RESUME_SECONDS = 60
"""A sweep relies on the complete pass of an unfinished sweep that ended at most this long ago."""

Purpose = Literal["retention", "ttl", "size", "backlog", "disk"]
"""Each spares other batches, so each has its own progress."""

_READ = "SELECT progress::text FROM segment_trim_search WHERE incarnation = %s AND purpose = %s"
_WRITE = """
INSERT INTO segment_trim_search
SELECT incarnation, %s::text, %s::jsonb FROM segment_log WHERE incarnation = %s LIMIT 1
ON CONFLICT (incarnation, purpose) DO UPDATE SET progress = excluded.progress
"""
_RANGES = "%(segment_ids)s::bigint[], %(firsts)s::bigint[], %(ends)s::bigint[]"
_SPARE = "%(holders)s::text[], %(queues)s::text[], %(due_after_ms)s::bigint"
_LOGS = f"""unnest({_RANGES}) AS wanted (id, low, high),
    segment_find_logs(%(incarnation)s::bigint, ARRAY[id]) AS log"""
_SKIP = f"SELECT * FROM segment_skip_spared(%(incarnation)s::bigint, {_RANGES}, {_SPARE}, %(limit)s::integer)"
_REVISIT = f"""
SELECT id, max(upper(offsets)), count(*), array_agg(offsets) FILTER (WHERE is_deletable),
       sum(size_bytes) FILTER (WHERE is_deletable) FROM (
    SELECT id, b.* FROM {_LOGS}, segment_examine(log, low, high, {_SPARE}, %(limit)s::integer) AS b
    LIMIT %(limit)s) AS page
GROUP BY id ORDER BY id
"""
_PREPARE = "SELECT segment_prepare_trim(%s::bigint, %s::bigint[], %s::bigint[], %s::integer)"
_OVERDUE = f"""
SELECT id, lower(offsets), upper(offsets)
FROM {_LOGS}, segment_list_overdue(log.log_id, %(due_after_ms)s::bigint, %(limit)s::integer) AS offsets
WHERE upper(offsets) <= high LIMIT %(limit)s
"""


class _Progress(msgspec.Struct):
    skipped: dict[int, int] = {}
    """By segment id, the offset below which every batch has been spared once."""
    revisit_from: tuple[int, int] = (0, 0)
    """The segment id and offset at which the current pass over those batches continues."""
    is_inconclusive: bool = False
    """Whether that pass has paused, so that many jobs behind it may have finished."""
    resume_until: float = 0
    """Until this Unix time, a sweep needs no pass of its own. See `hand_over`."""


class TrimSearch:
    """Suggests where `find_deletable` should look, during one sweep of a topic.

    It runs outside the topic lock. Stale progress can delay a deletion, but `find_deletable` checks every
    batch again.
    """

    def __init__(self, incarnation: int, purpose: Purpose, *, extra_steps: int = 0) -> None:
        """All calls of `advance` together take up to `extra_steps` more steps when they find nothing."""
        self._incarnation, self._purpose, self._extra_steps = incarnation, purpose, extra_steps
        self._progress = _Progress()
        self._found: defaultdict[int, list[Range]] = defaultdict(list)
        self._ends: dict[int, int] = {}
        self._is_skipping = False
        self._should_revisit = True
        self._has_full_pass = False

    @property
    def has_work(self) -> bool:
        """Whether the last step has found batches, or has left some that were never examined."""
        return bool(self._found) or self._is_skipping

    @property
    def is_exhausted(self) -> bool:
        """Whether all batches were examined, and the deletable ones have been suggested."""
        return self._has_full_pass and not self.has_work

    @property
    def has_skipped(self) -> bool:
        return bool(self._progress.skipped)

    @property
    def is_revisiting(self) -> bool:
        return self._progress.revisit_from != (0, 0)

    def list_found(self, ends: Mapping[int, int]) -> dict[int, Ranges]:
        """Return the last step's ranges below these offsets, by segment id."""
        return {
            key: clip_ranges(merge_ranges(self._found[key]), 0, end)
            for key, end in ends.items()
            if key in self._found
        }

    def advance(self, ends: Mapping[int, int], spare: Spare) -> None:
        """Search below these offsets. The progress in other segments is forgotten."""
        rows = prepared.execute(_READ, [self._incarnation, self._purpose]) if ends else []
        stored = msgspec.json.decode(rows[0][0], type=_Progress) if rows else _Progress()
        self._progress = msgspec.structs.replace(stored)
        self._has_full_pass |= time.time() < stored.resume_until

        if self._purpose == "size":  # Otherwise, new jobs that keep finishing would never let it end.
            ends = {key: min(end, self._ends.setdefault(key, end)) for key, end in ends.items()}
        self._step(ends, spare)
        while self._extra_steps and not self._found and (self._is_skipping or self._needs_space):
            self._extra_steps -= 1
            self._step(ends, spare)

        if self._progress != stored:
            self._save()

    def pause(self) -> None:
        """Record that the topic has enough space, so the pass may not continue for a long time."""
        if self.is_revisiting or self._progress.resume_until:
            self._progress.is_inconclusive, self._progress.resume_until = self.is_revisiting, 0
            self._save()

    def hand_over(self) -> None:
        """Record that the topic must drop more, so that the next sweep does not wait for another pass."""
        if self._has_full_pass:
            self._progress.resume_until = time.time() + RESUME_SECONDS
            self._save()

    def _save(self) -> None:
        prepared.run(_WRITE, [self._purpose, to_json(self._progress), self._incarnation], prepare=False)

    @property
    def _needs_space(self) -> bool:
        """Whether to revisit batches however few of them are deletable."""
        return self._purpose in ("size", "disk") and not self._has_full_pass

    def _step(self, ends: Mapping[int, int], spare: Spare) -> None:
        self._found.clear()
        earlier, self._progress.skipped = self._progress.skipped, {}
        unseen = {key: (earlier.get(key, 0), end) for key, end in ends.items()}
        spared, skipped = {}, 0
        for key, first, offset, batches, is_deletable in self._run(_SKIP, unseen, spare, MAX_SKIPPED_BATCHES):
            skipped += batches
            if is_deletable:
                self._found[key].append((offset, ends[key]))
            if offset > first:
                self._progress.skipped[key] = offset
            if (end := min(unseen[key])) > first:
                spared[key] = (first, end)
        self._is_skipping = skipped >= MAX_SKIPPED_BATCHES
        if self._purpose == "ttl":  # An expired job would be delivered while it waits for its revisit.
            for key, first, end in self._run(_OVERDUE, spared, spare, REVISITED_BATCHES):
                self._found[key].append((first, end))
        before = msgspec.structs.replace(self._progress), self._has_full_pass
        # A pass ends only if it is faster than the skipping, which adds to it.
        if skipped or self._should_revisit or self._needs_space:
            self._revisit(spared, spare, REVISITED_BATCHES + skipped)
        if self._advance_queue():  # The next step finds the same batches again.
            self._progress, self._has_full_pass = before
            self._is_skipping = self._should_revisit = True
            self._found.clear()

    def _advance_queue(self) -> bool:
        """Move a queue closer to the found batches, if a trim would have to move it too far at once."""
        offsets = {key: max(ranges)[0] for key, ranges in self._found.items()}
        parameters = [self._incarnation, list(offsets), list(offsets.values()), MAX_SKIPPED_BATCHES]
        return bool(offsets and prepared.execute(_PREPARE, parameters)[0][0])

    def _revisit(self, spared: Mapping[int, Range], spare: Spare, limit: int) -> None:
        progress = self._progress
        from_id, from_offset = reached = progress.revisit_from
        ahead = {
            key: (from_offset if key == from_id else first, end)
            for key, (first, end) in spared.items()
            if key >= from_id
        }
        examined = deletable = deletable_bytes = 0
        for key, end, batches, found, size_bytes in self._run(_REVISIT, ahead, spare, limit):
            reached, examined = (key, end), examined + batches
            if found:
                self._found[key] += [(each.lower, each.upper) for each in found]
                deletable += len(found)
                deletable_bytes += size_bytes
        self._should_revisit = (
            deletable > WORTHWHILE_SHARE * min(examined, REVISITED_BATCHES)
            or deletable_bytes > MAX_TRIM_BYTES
        )

        # One round may not delete all that a page has, so a worthwhile page is examined again.
        if self._should_revisit:
            self._has_full_pass, progress.resume_until = False, 0
        elif examined < limit:
            self._has_full_pass = not progress.is_inconclusive
            progress.revisit_from, progress.is_inconclusive = (0, 0), False
        else:
            progress.revisit_from = reached

    def _run(self, statement: str, ranges: Mapping[int, Range], spare: Spare, limit: int) -> list[Row]:
        if not ranges:
            return []
        keys = sorted(ranges)
        parameters = {
            "incarnation": self._incarnation,
            "segment_ids": keys,
            **range_parameters([ranges[key] for key in keys]),
            **spare_parameters(spare),
            "limit": limit,
        }
        return prepared.run(statement, parameters, prepare=False).fetchall()
