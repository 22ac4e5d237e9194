"""Create, terminate, trim and delete stores.

* A *store* is one segment's log and cursors. An *incarnation* is the id of a topic.
* A *trim* deletes a log's oldest batches and raises its *start offset*. It *spares* the batches that `Spare`
  describes, such as a queue's unfinished jobs. Those that end up below the start offset are *kept* batches.
* An offset is *stable* if no open transaction has written at or before it.

See docs/design/storage.md.
"""

from collections.abc import Mapping, Sequence
from sys import maxsize

from scalable.db import prepared
from scalable.storage.postgres import disk
from scalable.storage.postgres.base import multirange, raise_for_error, range_parameters, spare_parameters
from scalable.storage.postgres.stats import StorageStats
from scalable.storage.types import (
    MAX_TRIM_BYTES,
    SPARE_NOTHING,
    NewStore,
    Ranges,
    SegmentKey,
    Spare,
    Trimmed,
)

CREATE = """
SELECT segment_create(
    %(incarnation)s::bigint, %(segment_ids)s::bigint[], %(hash_starts)s::integer[], %(hash_ends)s::integer[],
    %(cursor_segment_ids)s::bigint[], %(cursors)s::text[])
"""
_TERMINATE = """
SELECT error, final_offset FROM segment_terminate(
    %(incarnation)s::bigint, %(segment_id)s::bigint)
"""
_CANDIDATES = """(SELECT * FROM segment_examine(
    log, low, high, %(holders)s::text[], %(queues)s::text[], %(due_after_ms)s::bigint, {limit}::integer)
    WHERE is_deletable)"""
# Reading `max_batches` from each of thousands of logs would take too long. Any sample of that size reaches at
# least as far as the oldest batches do, so logs that begin later need only their first batch read.
_DELETABLE = f"""
WITH heads AS (
    SELECT log, log.segment_id, log.terminated_at, lower(b.offsets) AS low, high, b.appended_at AS first_at
    FROM unnest(%(segment_ids)s::bigint[], %(firsts)s::bigint[], %(ends)s::bigint[])
         AS requested (segment_id, low, high)
    JOIN segment_log log ON log.incarnation = %(incarnation)s AND log.segment_id = requested.segment_id
    CROSS JOIN LATERAL (SELECT * FROM {_CANDIDATES.format(limit=1)} AS head LIMIT 1) b
    WHERE log.kept_bytes > 0 OR least(high, log.end_offset) > greatest(low, log.start_offset)
    ORDER BY b.appended_at, log.segment_id LIMIT %(max_batches)s
), sample AS (
    SELECT b.appended_at FROM (SELECT * FROM heads ORDER BY terminated_at) AS l
    CROSS JOIN LATERAL {_CANDIDATES.format(limit="%(max_batches)s")} b LIMIT %(max_batches)s
)
SELECT segment_id, lower(part), upper(part) FROM (
    SELECT segment_id, range_agg(offsets) AS offsets FROM (
        SELECT l.segment_id, b.offsets, sum(b.size_bytes) OVER oldest - b.size_bytes AS older_bytes,
               sum(b.inline_bytes) OVER oldest - b.inline_bytes AS older_inline_bytes
        FROM heads l CROSS JOIN LATERAL {_CANDIDATES.format(limit="%(max_batches)s")} b
        WHERE l.first_at <= (SELECT max(appended_at) FROM sample)
        WINDOW oldest AS (ORDER BY b.appended_at, l.segment_id, b.offsets)
        ORDER BY b.appended_at, l.segment_id, b.offsets LIMIT %(max_batches)s
    ) AS batches
    WHERE older_bytes < %(size_bytes)s::bigint AND older_inline_bytes < %(max_inline_bytes)s::bigint
    GROUP BY segment_id
) AS segments, unnest(offsets) AS part ORDER BY 1, 2
"""
_TRIM = """
SELECT segment, deleted, visible, missed FROM segment_trim(
    %(incarnation)s::bigint, %(segment_ids)s::bigint[], %(offsets)s::int8multirange[], %(queues)s::text[])
"""
_HAS_BATCHES = """
SELECT true FROM segment_log log,
    LATERAL (SELECT FROM segment_batch WHERE log_id = log.log_id ORDER BY base_offset LIMIT 1) AS head
WHERE incarnation = %(incarnation)s AND segment_id = ANY (%(segment_ids)s::bigint[]) LIMIT 1
"""
DELETE = "SELECT segment_delete(%(incarnation)s::bigint, %(segment_ids)s::bigint[])"
KEYS = "SELECT incarnation, segment_id FROM segment_log {condition} ORDER BY incarnation, segment_id"


class SegmentLifecycle(StorageStats):
    def create(self, *, incarnation: int, stores: Sequence[NewStore]) -> None:
        """Create the stores and cursors that do not exist yet. New cursors start at the earliest offset."""
        cursors = [(store.segment_id, cursor) for store in stores for cursor in store.cursors]
        parameters = {
            "incarnation": incarnation,
            "segment_ids": [store.segment_id for store in stores],
            "hash_starts": [store.hash_range.start for store in stores],
            "hash_ends": [store.hash_range.end for store in stores],
            "cursor_segment_ids": [segment_id for segment_id, _ in cursors],
            "cursors": [cursor for _, cursor in cursors],
        }
        prepared.run(CREATE, parameters, prepare=True)

    def terminate(self, key: SegmentKey) -> int:
        """Reject all further appends and return the final end offset."""
        error, end_offset = self._call(_TERMINATE, key)
        raise_for_error(error, key)
        return int(end_offset)

    def find_deletable(
        self,
        *,
        incarnation: int,
        ranges: Mapping[int, Ranges],
        max_batches: int,
        size_bytes: int = maxsize,
        spare: Spare = SPARE_NOTHING,
    ) -> Mapping[int, Ranges]:
        """Select a topic's oldest batches until they total `size_bytes` or reach `MAX_TRIM_BYTES`.

        Return their offsets by segment id. A batch qualifies only if its last message is within the offsets
        [first, end) that `ranges` lists for its segment, and is stable. Only the first `max_batches` of a
        range are examined, and none after a first one that is spared. `TrimSearch` finds suitable ranges.
        """
        # The statement takes parallel arrays with one item per range, so a segment id can repeat.
        parameters = {
            "incarnation": incarnation,
            "segment_ids": [segment_id for segment_id, parts in ranges.items() for _ in parts],
            **range_parameters([part for parts in ranges.values() for part in parts]),
            **spare_parameters(spare),
            "max_batches": max_batches,
            "size_bytes": size_bytes,
            "max_inline_bytes": MAX_TRIM_BYTES,
        }

        deletable: dict[int, list[tuple[int, int]]] = {}
        for segment_id, first, end in prepared.run(_DELETABLE, parameters, prepare=False).fetchall():
            deletable.setdefault(segment_id, []).append((first, end))
        return deletable

    def delete_batches(
        self, *, incarnation: int, batches: Mapping[int, Ranges], queues: Sequence[str] = ()
    ) -> Mapping[int, Trimmed]:
        """Delete the result of `find_deletable`, and move the start offsets and cursors past it.

        Earlier batches are kept for the cursors named in `queues`. Deduplication state is preserved, and
        consumers are not interrupted. The caller holds the topic lock. Missing stores are ignored.
        """
        if not batches:
            return {}

        disk.limit_wal()
        parameters = {
            "incarnation": incarnation,
            "segment_ids": list(batches),
            "offsets": [multirange(ranges) for ranges in batches.values()],
            "queues": list(queues),
        }
        rows = prepared.run(_TRIM, parameters, prepare=True).fetchall()
        return {
            segment_id: Trimmed(deleted, visible, missed) for segment_id, deleted, visible, missed in rows
        }

    def trim(self, key: SegmentKey, *, before_offset: int, max_batches: int) -> int:
        """Find and delete up to `max_batches` batches below an offset. Return the new start offset."""
        self._trim(key.incarnation, [key.segment_id], before_offset, max_batches)
        # No subscription has the empty name, so this reads only the log's offsets.
        _, start_offset, _ = self._read_cursors(key, subscription="")
        return start_offset

    def delete(self, *, incarnation: int, segment_ids: Sequence[int]) -> None:
        """Delete stores and all their contents, ignoring missing ones."""
        parameters = {"incarnation": incarnation, "segment_ids": list(segment_ids)}
        if segment_ids and disk.is_monitored() and prepared.execute(_HAS_BATCHES, parameters, prepare=False):
            self._shrink(incarnation, segment_ids)
        prepared.run(DELETE, parameters, prepare=True)

    def keys(self, *, incarnation: int | None = None) -> Sequence[SegmentKey]:
        """Return the sorted keys of all stores, or of one topic's stores."""
        # One condition for both cases could not use the index.
        condition = "" if incarnation is None else "WHERE incarnation = %(incarnation)s"
        rows = prepared.execute(KEYS.format(condition=condition), {"incarnation": incarnation})
        return [SegmentKey(*row) for row in rows]

    def _shrink(self, incarnation: int, segment_ids: Sequence[int]) -> None:
        """Delete messages in steps, because one large deletion could fill the disk with WAL."""
        while self._trim(incarnation, segment_ids, maxsize, max_batches=10_000):
            pass

    def _trim(
        self, incarnation: int, segment_ids: Sequence[int], before_offset: int, max_batches: int
    ) -> bool:
        """Delete up to `max_batches` of the oldest batches below an offset. Return whether there were any."""
        ranges = dict.fromkeys(segment_ids, ((0, before_offset),))
        batches = self.find_deletable(incarnation=incarnation, ranges=ranges, max_batches=max_batches)
        return bool(self.delete_batches(incarnation=incarnation, batches=batches))
