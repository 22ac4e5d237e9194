"""Read a topic's batches in commit order. See docs/design/commit-timestamps.md.

A `segment_id` of None means all segments of the topic.
"""

from collections.abc import Collection, Mapping, Sequence

from scalable.domain.entries import EntryId
from scalable.storage.postgres.base import PostgresBase, to_json
from scalable.storage.types import EntryLocation, OrderedBatch, OrderedLog, OrderedPage, StoredBatch
from scalable.utils import prepared

MAX_TIMESTAMP_US = 2**53 - 2
"""A time in the year 2255. PostgreSQL multiplies an interval by a float, which is exact up to here."""

_HAS_TIMESTAMPS = "SELECT segment_newest_stamp(%(incarnation)s::bigint) IS NOT NULL"
_START_TIMESTAMPS = "SELECT segment_start_stamps(%(incarnation)s::bigint, %(parents)s::jsonb)"
_READ = """
SELECT * FROM segment_read_ordered(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(subscription)s::text, %(offsets)s::jsonb,
    %(max_messages)s::bigint, %(max_bytes)s::bigint, %(max_batches)s::integer)
"""
_LOCATE = """
SELECT wanted.number - 1, l.segment_id, segment_offset_of(
    l.log, 'epoch'::timestamptz + wanted.stamp * interval '1 microsecond', wanted.id_segment,
    wanted.id_offset, l.low), l.low
FROM unnest(
    %(incarnations)s::bigint[], %(names)s::text[], %(stamps)s::bigint[], %(segment_ids)s::bigint[],
    %(offsets)s::bigint[]
) WITH ORDINALITY AS wanted (incarnation, subscription, stamp, id_segment, id_offset, number),
LATERAL (
    SELECT log, log.segment_id, greatest(log.start_offset, (
        SELECT min((segment_current_position(c.cursor_id)).position) FROM segment_cursor c
        WHERE c.log_id = log.log_id AND c.subscription = wanted.subscription)) AS low
    FROM segment_log log
    WHERE log.incarnation = wanted.incarnation
      AND log.segment_id = coalesce(%(segment_id)s::bigint, log.segment_id) OFFSET 0) AS l
"""
_LAST_ENTRY = "SELECT * FROM segment_last_entry(%(incarnation)s::bigint, %(segment_id)s::bigint)"
_FIND_ENTRIES = """
SELECT l.incarnation, wanted.stamp, l.segment_id, wanted.at_offset, b.base_offset, b.count
FROM unnest(
    %(incarnations)s::bigint[], %(stamps)s::bigint[], %(segment_ids)s::bigint[], %(offsets)s::bigint[]
) AS wanted (incarnation, stamp, segment_id, at_offset),
LATERAL (SELECT * FROM segment_log WHERE incarnation = wanted.incarnation AND segment_id = wanted.segment_id
         LIMIT 1) AS l,
LATERAL (SELECT * FROM segment_batch WHERE log_id = l.log_id AND base_offset <= wanted.at_offset
         ORDER BY base_offset DESC LIMIT 1) AS b
WHERE b.base_offset + b.count > wanted.at_offset AND segment_microseconds(b.appended_at) = wanted.stamp
"""


class OrderedLogs(PostgresBase):
    def has_commit_timestamps(self, *, incarnation: int) -> bool:
        ((found,),) = prepared.run(_HAS_TIMESTAMPS, {"incarnation": incarnation}, prepare=True).fetchall()
        return bool(found)

    def start_commit_timestamps(self, *, incarnation: int, parents: Mapping[int, Sequence[int]]) -> None:
        """Start a topic's commit timestamps. The caller holds the topic lock. Idempotent."""
        parameters = {"incarnation": incarnation, "parents": to_json(parents)}
        prepared.run(_START_TIMESTAMPS, parameters, prepare=False)

    def read_ordered(
        self,
        *,
        incarnation: int,
        segment_id: int | None,
        subscription: str | None,
        offsets: Mapping[int, int],
        max_messages: int,
        max_bytes: int,
        max_batches: int,
    ) -> OrderedPage:
        """Read the next batches from one snapshot. Only the first may exceed the limits.

        Several segments are in commit order only if the topic has commit timestamps. A segment that `offsets`
        lacks starts at the cursor of `subscription`, or at its first message. A batch in Pulsar has a
        location instead of its payload.
        """
        parameters = {
            "incarnation": incarnation,
            "segment_id": segment_id,
            "subscription": subscription,
            "offsets": to_json(offsets),
            "max_messages": max_messages,
            "max_bytes": max_bytes,
            "max_batches": max_batches,
        }
        page = OrderedPage({}, [])
        for row in prepared.run(_READ, parameters, prepare=True).fetchall():
            key, timestamp_us, offset, end, cursor_incarnation, unread, payload, location, version = row
            if timestamp_us is None:
                page.logs[key] = OrderedLog(offset, end, cursor_incarnation)
            else:
                location = location and EntryLocation(*location)
                batch = StoredBatch(
                    offset, end - offset, payload or b"", None, location, timestamp_us, schema_version=version
                )
                page.batches.append(OrderedBatch(key, batch, [(each.lower, each.upper) for each in unread]))
        return page

    def locate(
        self, target: EntryId, *, incarnation: int, segment_id: int | None, by_timestamp: bool = True
    ) -> dict[int, int]:
        """Return the offset of each segment's first batch whose id is at least `target`.

        No result exceeds the stable offset. Without `by_timestamp`, the target's timestamp is ignored.
        """
        rows = self._locate([(incarnation, None, target)], segment_id, by_timestamp)
        return {key: offset for _, key, offset, _ in rows}

    def find_unacknowledged(self, targets: Sequence[tuple[int, str, EntryId]]) -> list[dict[int, int]]:
        """Like `locate` for each (incarnation, subscription, id), but only the offsets above its cursors."""
        found: list[dict[int, int]] = [{} for _ in targets]
        for index, key, offset, position in self._locate(targets, None, True) if targets else ():
            if offset > position:
                found[index][key] = offset
        return found

    def find_entries(self, ids: Collection[tuple[int, EntryId]]) -> dict[tuple[int, EntryId], range]:
        """Return the offsets of the batch that each (incarnation, id) names. Unknown ids are left out."""
        parameters = {
            "incarnations": [incarnation for incarnation, _ in ids],
            "stamps": [each.timestamp_us for _, each in ids],
            "segment_ids": [each.segment_id for _, each in ids],
            "offsets": [each.offset for _, each in ids],
        }
        rows = prepared.run(_FIND_ENTRIES, parameters, prepare=False).fetchall()
        return {(topic, EntryId.of(*parts)): range(base, base + count) for topic, *parts, base, count in rows}

    def last_entry(self, *, incarnation: int, segment_id: int | None) -> EntryId | None:
        """Return the id of the last batch that `read_ordered` can deliver now."""
        parameters = {"incarnation": incarnation, "segment_id": segment_id}
        row = prepared.run(_LAST_ENTRY, parameters, prepare=True).fetchone()
        return None if row is None else EntryId.of(*row)

    def _locate(
        self, targets: Sequence[tuple[int, str | None, EntryId]], segment_id: int | None, by_timestamp: bool
    ) -> Sequence[tuple[int, ...]]:
        incarnations, names, ids = zip(*targets, strict=True)
        parameters = {
            "incarnations": list(incarnations),
            "segment_id": segment_id,
            "names": list(names),
            "stamps": [
                min(max(each.timestamp_us, 0), MAX_TIMESTAMP_US) if by_timestamp else None for each in ids
            ],
            "segment_ids": [each.segment_id for each in ids],
            "offsets": [each.offset for each in ids],
        }
        return prepared.run(_LOCATE, parameters, prepare=False).fetchall()
