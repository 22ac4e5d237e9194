"""Keep the state of keyless messages, which now hash by their own offset instead of their batch's first.

In a segment that entry buckets divided, every cursor gets the state that the batch had in its old bucket.
"""

import struct
from array import array
from bisect import bisect_right
from typing import Any, NamedTuple

import mmh3
from django.core.management import CommandError
from django.db import migrations

from scalable.domain.errors import PulsarUnavailable
from scalable.domain.ranges import Ranges, clip_ranges, merge_ranges
from scalable.storage.pulsar.payloads import get_transfers
from scalable.storage.types import EntryLocation

PAGE_BATCHES = 64
"""The payloads of a page that are in Pulsar must fit in memory."""
ENDLESS = 2**62

# A transaction that was open would acknowledge by the old hashes. This makes its commit fail, as a seek does.
VOID_HOLDS = """
UPDATE transaction_hold SET cursor_incarnation = cursor_incarnation - 1
 WHERE cursor_id IN (SELECT cursor_id FROM segment_cursor WHERE hash_end - hash_start < 65535)
"""
DIVIDED = "SELECT DISTINCT log_id, subscription FROM segment_cursor WHERE hash_start > 0"
CURSORS = """
SELECT c.cursor_id, c.hash_start, p.position, p.frontier,
       ARRAY(SELECT ARRAY[first_offset, end_offset] FROM segment_pending WHERE cursor_id = c.cursor_id)
  FROM segment_cursor c JOIN segment_position p USING (cursor_id)
 WHERE c.log_id = %s AND c.subscription = %s ORDER BY c.hash_start
"""
# A keyless batch has one segment hash or all. Its header is empty here if the payload is in Pulsar.
BATCHES = """
SELECT base_offset, base_offset + count, CASE WHEN hash_max - hash_min IN (0, 65535) THEN
           coalesce(CASE payload_table {tables} ELSE substr(payload, 1, 56) END, '') END,
       (SELECT name FROM segment_pulsar_topic WHERE log_id = %(log)s), ledger_id, entry_id, entry_bytes, checksum
  FROM segment_batch b
 WHERE log_id = %(log)s AND base_offset < %(end)s AND base_offset + count > %(first)s
   AND base_offset >= (SELECT coalesce(max(base_offset), 0) FROM segment_batch WHERE log_id = %(log)s AND base_offset <= %(first)s)
   AND NOT EXISTS (SELECT FROM segment_aborted a WHERE a.log_id = b.log_id AND a.first_offset <= base_offset AND base_offset < a.end_offset)
 ORDER BY base_offset LIMIT %(limit)s
"""
FROM_TABLE = (
    "WHEN {0} THEN (SELECT substr(payload, 1, 56) FROM segment_payload_{0} WHERE payload_id = b.payload_id)"
)
# A pending row stays within one batch.
ADD_PENDING = """
INSERT INTO segment_pending (cursor_id, first_offset, end_offset, batch_offset, due_at, deliveries)
SELECT %(cursor)s, greatest(low, base_offset), least(high, base_offset + count), base_offset, now(), 0
  FROM unnest(%(firsts)s::bigint[], %(ends)s::bigint[]) AS run (low, high), LATERAL (
       SELECT base_offset, count FROM segment_batch
        WHERE log_id = %(log)s AND base_offset < high
          AND base_offset >= (SELECT max(base_offset) FROM segment_batch WHERE log_id = %(log)s AND base_offset <= low)
        ORDER BY base_offset) AS batch
"""
MOVE = """
UPDATE segment_position SET frontier = %(frontier)s, (position, pending, ranges) = (
       SELECT coalesce(min(first_offset), %(frontier)s), coalesce(sum(end_offset - first_offset), 0), count(*)
         FROM segment_pending WHERE cursor_id = %(cursor)s)
 WHERE cursor_id = %(cursor)s
"""
UNDRAIN = """
UPDATE scalable_assignment a SET drained = false FROM scalable_subscription s, segment_log l
 WHERE l.log_id = %s AND s.name = %s AND s.topic_id = l.incarnation AND (a.subscription_id, a.segment_id) = (s.id, l.segment_id)
"""
PULSAR_NEEDED = """\
The backlog of key-shared subscription {subscription} is in Pulsar storage, and the upgrade must read it. {reason}
Give this command the server's Pulsar settings, check that Pulsar is up, and run it again."""


class Batch(NamedTuple):
    first: int
    end: int
    header: bytes | None
    location: EntryLocation


class Bucket:
    """A cursor's old state, and the new one as far as it has been built."""

    def __init__(self, cursor_id: int, hash_start: int, position: int, frontier: int, pending: Any) -> None:
        self.cursor_id, self.hash_start = cursor_id, hash_start
        self.position, self.frontier = position, frontier
        self.old = merge_ranges([*map(tuple, pending), (frontier, ENDLESS)])
        self.firsts, self.ends, self.is_changed = array("q"), array("q"), False

    def find(self, batch: Batch) -> Ranges:
        return clip_ranges(self.old, batch.first, batch.end)

    def add(self, batch: Batch, unacknowledged: Ranges) -> None:
        for first, end in unacknowledged:
            if self.ends and self.ends[-1] == first:
                self.ends[-1] = end
            else:
                self.firsts.append(first)
                self.ends.append(end)
        self.is_changed |= unacknowledged != self.find(batch)

    def store(self, database: Any, log_id: int, frontier: int) -> None:
        if self.ends and self.ends[-1] == frontier:
            frontier, _ = self.firsts.pop(), self.ends.pop()
        runs = {"firsts": self.firsts.tolist(), "ends": self.ends.tolist()}
        database.execute("DELETE FROM segment_pending WHERE cursor_id = %s", [self.cursor_id])
        database.execute(ADD_PENDING, {"cursor": self.cursor_id, "log": log_id, **runs})
        database.execute(MOVE, {"cursor": self.cursor_id, "frontier": frontier})


def add_headers(page: list[Batch], buckets: list[Bucket]) -> list[Batch]:
    """Read the batches in Pulsar on which the cursors disagree. Raises PulsarUnavailable."""
    locations = [
        batch.location
        for batch in page
        if batch.header == b"" and len({each.find(batch) for each in buckets}) > 1
    ]
    if not locations:
        return page
    entries, downloads = get_transfers().downloader.start(locations)
    for download in downloads:
        entries |= download.result()
    headers = {}
    for location, entry in entries.items():
        if isinstance(entry, bytes):
            headers[location] = entry[:56]
        elif not entry.is_lost:
            raise PulsarUnavailable(problem=entry.problem)
    return [batch._replace(header=headers.get(batch.location, batch.header)) for batch in page]


def find_states(batch: Batch, buckets: list[Bucket]) -> list[Ranges]:
    """Return the offsets of a batch that each cursor must have as unacknowledged."""
    states, header = [each.find(batch) for each in buckets], batch.header
    if header is None or header[4:5] == b"\0":  # It has keys.
        return states
    if header[6:8] != b"\0\1":  # The cursors agree, it is lost, or it has sub-blocks for several buckets.
        return [merge_ranges(run for each in states for run in each)] * len(buckets)
    low, high = struct.unpack_from(">HH", header, 44 if header[2] == 1 else 52)
    hash16 = min(max(mmh3.hash(str(batch.first), signed=False) & 0xFFFF, low), high)
    old = states[bisect_right(buckets, hash16, key=lambda each: each.hash_start) - 1]
    if (batch.end - batch.first, low, high) == (1, 0, 0xFFFF):  # Its hash stays the same.
        return states
    return [old] * len(buckets)


def convert(apps: Any, schema_editor: Any) -> None:
    with schema_editor.connection.cursor() as database:

        def fetch(query: str, parameters: Any = None) -> Any:
            database.execute(query, parameters)
            return database.fetchall()

        tables = " ".join(
            FROM_TABLE.format(*row) for row in fetch("SELECT number FROM segment_payload_table")
        )
        for log_id, subscription in fetch(DIVIDED):
            buckets = [Bucket(*row) for row in fetch(CURSORS, [log_id, subscription])]
            first, end = min(each.position for each in buckets), max(each.frontier for each in buckets)
            while first < end and (
                page := fetch(
                    BATCHES.format(tables=tables),
                    {"log": log_id, "first": first, "end": end, "limit": PAGE_BATCHES},
                )
            ):
                batches = [Batch(row[0], row[1], row[2], EntryLocation(*row[3:])) for row in page]
                try:
                    batches = add_headers(batches, buckets)
                except PulsarUnavailable as error:
                    raise CommandError(
                        PULSAR_NEEDED.format(subscription=subscription, reason=error.reason)
                    ) from error
                for batch in batches:
                    for bucket, state in zip(buckets, find_states(batch, buckets), strict=True):
                        bucket.add(batch, state)
                first = batch.end
            for bucket in buckets:
                if bucket.is_changed:
                    bucket.store(database, log_id, max(first, end))
                    database.execute(UNDRAIN, [log_id, subscription])


class Migration(migrations.Migration):
    dependencies = [("scalable", "0047_key_ranges")]
    operations = [
        migrations.RunSQL(VOID_HOLDS, migrations.RunSQL.noop),
        migrations.RunPython(convert, migrations.RunPython.noop),
    ]
