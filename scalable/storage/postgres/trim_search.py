"""Find deletable batches among any number of waiting jobs, in bounded steps. See docs/design/storage.md.

A *job* is a message of a queue. A *trim* deletes old batches, and a *sweep* is one run of the periodic task
that trims a topic. `spare` says which batches a trim must keep, and `ends` has the offset up to which it may
delete in each segment. `TrimSearch` defines the other terms.
"""

import time
from collections import defaultdict
from collections.abc import Mapping
from typing import Literal

import msgspec

from scalable.db import prepared
from scalable.db.prepared import Row
from scalable.domain.ranges import Range, Ranges, clip_ranges, merge_ranges
from scalable.storage.postgres.base import range_parameters, spare_parameters, to_json
from scalable.storage.types import MAX_TRIM_BYTES, Spare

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

    A trim *spares* the batches with unfinished jobs. Each step of the search has two parts. It *skips* spared
    batches that it has not seen before, up to the first deletable one of each log. It then *revisits* a page
    of those that it has skipped earlier, whose jobs may have finished since. A *pass* revisits all of them.

    It runs outside the topic lock. Stale progress can delay a deletion, but `find_deletable` checks every
    batch again.
    """

    def __init__(self, incarnation: int, purpose: Purpose, *, extra_steps: int = 0) -> None:
        """All calls of `advance` together take up to `extra_steps` more steps when they find nothing."""
        self._incarnation = incarnation
        self._purpose = purpose
        self._extra_steps = extra_steps

        self._progress = _Progress()
        self._first_ends: dict[int, int] = {}
        """For a storage quota, each segment's end when this sweep first searched it."""
        self._has_full_pass = False
        """Whether a pass has revisited all skipped batches without finding a worthwhile page."""

        # The outcome of the last step.
        self._found: defaultdict[int, list[Range]] = defaultdict(list)
        """The offset ranges that have deletable batches, by segment id."""
        self._is_skipping = False
        """Whether the step stopped before it had seen all new batches."""
        self._should_revisit = True
        """Whether the last page was worthwhile, so that the next step revisits it."""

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
            segment_id: clip_ranges(merge_ranges(self._found[segment_id]), 0, end)
            for segment_id, end in ends.items()
            if segment_id in self._found
        }

    def advance(self, ends: Mapping[int, int], spare: Spare) -> None:
        """Continue the stored search below `ends`, and save its progress. `list_found` has the result.

        The progress in segments that are not in `ends` is forgotten.
        """
        rows = prepared.execute(_READ, [self._incarnation, self._purpose]) if ends else []
        stored = msgspec.json.decode(rows[0][0], type=_Progress) if rows else _Progress()
        # Work on a copy, so that the comparison below shows whether there is anything to save.
        self._progress = msgspec.structs.replace(stored)
        if time.time() < stored.resume_until:
            self._has_full_pass = True

        # For a storage quota, ignore batches appended during this sweep. Otherwise, new jobs that keep
        # finishing would never let the pass end.
        if self._purpose == "size":
            ends = {
                segment_id: min(end, self._first_ends.setdefault(segment_id, end))
                for segment_id, end in ends.items()
            }

        self._step(ends, spare)
        while self._extra_steps and not self._found and (self._is_skipping or self._needs_space):
            self._extra_steps -= 1
            self._step(ends, spare)

        if self._progress != stored:
            self._save()

    def pause(self) -> None:
        """Record that the topic has enough space, so the pass may not continue for a long time."""
        if self.is_revisiting or self._progress.resume_until:
            self._progress.is_inconclusive = self.is_revisiting
            self._progress.resume_until = 0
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
        """Skip new spared batches, revisit a page of earlier ones, and put what is deletable in `_found`."""
        self._found.clear()
        skipped_earlier, skipped_count = self._skip(ends, spare)

        if self._purpose == "ttl":  # An expired job would be delivered while it waits for its revisit.
            for segment_id, first, end in self._run(_OVERDUE, skipped_earlier, spare, REVISITED_BATCHES):
                self._found[segment_id].append((first, end))

        progress_before = msgspec.structs.replace(self._progress)
        had_full_pass = self._has_full_pass
        # A pass ends only if it is faster than the skipping, which adds to it.
        if skipped_count or self._should_revisit or self._needs_space:
            self._revisit(skipped_earlier, spare, REVISITED_BATCHES + skipped_count)

        if self._advance_queue():  # Undo the revisit, so that the next step finds the same batches again.
            self._progress = progress_before
            self._has_full_pass = had_full_pass
            self._is_skipping = True
            self._should_revisit = True
            self._found.clear()

    def _skip(self, ends: Mapping[int, int], spare: Spare) -> tuple[dict[int, Range], int]:
        """Move past the spared batches that no step has seen, up to the first deletable batch of each log.

        Return the offset range that earlier steps have skipped in each segment, and the number of batches
        that this step has skipped.
        """
        unseen = {
            segment_id: (self._progress.skipped.get(segment_id, 0), end) for segment_id, end in ends.items()
        }
        self._progress.skipped = {}
        rows = self._run(_SKIP, unseen, spare, MAX_SKIPPED_BATCHES)

        skipped_earlier = {}
        skipped_count = 0
        # `first_offset` is the log's first stored offset, and `next_offset` is where the skipping stopped.
        for segment_id, first_offset, next_offset, batch_count, is_deletable in rows:
            skipped_count += batch_count
            if is_deletable:
                self._found[segment_id].append((next_offset, ends[segment_id]))
            if next_offset > first_offset:
                self._progress.skipped[segment_id] = next_offset

            # This step began where the earlier steps had stopped, unless `ends` is now lower than that.
            earlier_skips_end = min(unseen[segment_id])
            if earlier_skips_end > first_offset:
                skipped_earlier[segment_id] = (first_offset, earlier_skips_end)

        self._is_skipping = skipped_count >= MAX_SKIPPED_BATCHES
        return skipped_earlier, skipped_count

    def _advance_queue(self) -> bool:
        """Move a queue closer to the found batches if it is far behind them, and return whether one was.

        A trim must record every batch that it passes for a queue that has not delivered it yet. Doing that
        here, in portions, keeps the trim short.
        """
        if not self._found:
            return False

        last_starts = [max(first for first, _ in ranges) for ranges in self._found.values()]
        parameters = [self._incarnation, list(self._found), last_starts, MAX_SKIPPED_BATCHES]
        ((has_advanced,),) = prepared.execute(_PREPARE, parameters)
        return bool(has_advanced)

    def _revisit(self, skipped_earlier: Mapping[int, Range], spare: Spare, limit: int) -> None:
        """Examine the next `limit` of the skipped batches again, from where the current pass has stopped."""
        progress = self._progress
        from_id, from_offset = progress.revisit_from
        ranges_ahead = {
            segment_id: (from_offset if segment_id == from_id else first, end)
            for segment_id, (first, end) in skipped_earlier.items()
            if segment_id >= from_id
        }
        rows = self._run(_REVISIT, ranges_ahead, spare, limit)

        reached = progress.revisit_from
        examined_count = deletable_count = deletable_bytes = 0
        for segment_id, end, batch_count, deletable_runs, size_bytes in rows:
            reached = (segment_id, end)
            examined_count += batch_count
            if deletable_runs:
                self._found[segment_id] += [(run.lower, run.upper) for run in deletable_runs]
                deletable_count += len(deletable_runs)
                deletable_bytes += size_bytes

        worthwhile_count = WORTHWHILE_SHARE * min(examined_count, REVISITED_BATCHES)
        self._should_revisit = deletable_count > worthwhile_count or deletable_bytes > MAX_TRIM_BYTES

        # One round may not delete all that a page has, so a worthwhile page is examined again.
        if self._should_revisit:
            self._has_full_pass = False
            progress.resume_until = 0
        elif examined_count < limit:  # The pass has reached the end.
            self._has_full_pass = not progress.is_inconclusive
            progress.revisit_from = (0, 0)
            progress.is_inconclusive = False
        else:
            progress.revisit_from = reached

    def _run(self, statement: str, ranges: Mapping[int, Range], spare: Spare, limit: int) -> list[Row]:
        """Run a search statement on one offset range per segment, in the order of the segment ids."""
        if not ranges:
            return []
        segment_ids = sorted(ranges)
        parameters = {
            "incarnation": self._incarnation,
            "segment_ids": segment_ids,
            **range_parameters([ranges[segment_id] for segment_id in segment_ids]),
            **spare_parameters(spare),
            "limit": limit,
        }
        return prepared.run(statement, parameters, prepare=False).fetchall()
