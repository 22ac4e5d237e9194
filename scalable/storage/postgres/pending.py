"""The pending messages of stream subscriptions. See docs/design/ordered-delivery.md.

A cursor *sets a message aside* when its key range passes the message without acknowledging it. The message
then has a row with its key id, until its holder acknowledges it. The SQL functions are in `sql/pending.sql`.

* Such a message is *pending*. It is *held* while a consumer, its *holder*, has it, and *waiting* otherwise.
* A *key id* is the hash of the message's key, or an id of its own for a keyless or delayed message. The low
  16 bits (`key_id & 65535`) are the *bucket hash*, which decides the key range and thus the cursor.
* A cursor's *ordered position* is its first offset that is neither acknowledged nor pending.
* A *location* is a segment id and an offset.

In the statements, `at` is a cursor's current state. `OFFSET 0` keeps PostgreSQL from merging a subquery into
the outer query, so that it remains an index lookup for each outer row.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from sys import maxsize

from scalable.db import prepared
from scalable.domain.errors import PositionInvalid
from scalable.domain.ranges import merge_ranges
from scalable.domain.subscriptions.key_ranges import Hashes, KeyRange
from scalable.domain.subscriptions.pending import DELAYED, MAX_PENDING_MESSAGES, Location, PendingKey
from scalable.storage.postgres.base import PostgresBase, key_parameters, multirange, to_json
from scalable.storage.types import (
    CursorChange,
    KeyScan,
    PendingMessage,
    Ranges,
    ReservationRequest,
    SegmentKey,
)

_SET_ASIDE = "SELECT * FROM segment_set_aside(%s::bigint, %s::text, %s::jsonb, %s::integer)"
_LIST = "SELECT * FROM segment_list_set_aside(%s::bigint, %s::text, %s::jsonb)"
_TOTAL = "SELECT segment_total_set_aside(%s::bigint, %s::text)"
_RESTORE_ORDER = "SELECT segment_restore_order(%s::bigint, %s::text)"
_COUNT = f"SELECT id, min(ARRAY[segment, at_offset]), count(*) FROM ({_LIST}) AS found GROUP BY 1"
_CURSORS = "segment_log l JOIN segment_cursor c USING (log_id), segment_current_position(c.cursor_id) AS at"
# Counts the messages on one `side` of each key's `held_until`, which is a location. The CASE turns that into
# an offset in the cursor's segment: all messages of an earlier segment are held, and none of a later one.
# Only the index by key has `cursor_id + 0`, so that expression keeps the plan from scanning a whole cursor.
_COUNT_KEY_MESSAGES = f"""
WITH cursors AS MATERIALIZED (
    SELECT l.segment_id, c.* FROM {_CURSORS}
     WHERE l.incarnation = %(incarnation)s AND c.subscription = %(subscription)s AND at.set_aside > 0)
SELECT count(*) FROM (
    SELECT FROM jsonb_to_recordset(%(keys)s::jsonb) AS k (key_id bigint, held_until bigint[])
      JOIN cursors c ON k.key_id & 65535 BETWEEN c.hash_start AND c.hash_end, LATERAL (
        SELECT FROM segment_pending p WHERE p.key_id = k.key_id AND p.cursor_id + 0 = c.cursor_id
           AND p.first_offset {{side}} CASE sign(c.segment_id - k.held_until[1])
               WHEN 0 THEN k.held_until[2] WHEN -1 THEN {maxsize} ELSE -1 END OFFSET 0) AS p
     LIMIT %(limit)s) AS found
"""
_COUNT_UNDELAYED = (
    "SELECT segment_count_set_aside_below(%s::bigint, %s::text, %s::bigint, %s::bigint, %s::integer)"
)
# Takes each cursor's first due message, and of those the one that became deliverable earliest.
_OLDEST = f"""
SELECT p.key_id FROM {_CURSORS}, LATERAL (
    SELECT key_id, batch_offset, first_offset FROM segment_list_due(at, 1, only_set_aside => true)
     WHERE at.set_aside > 0 AND due_at <= statement_timestamp() LIMIT 1) AS p
 WHERE l.incarnation = %s AND c.subscription = %s
 ORDER BY (SELECT greatest(appended_at, segment_due_at(deliver_at_ms)) FROM segment_batch
            WHERE log_id = l.log_id AND base_offset = p.batch_offset), p.first_offset LIMIT 1
"""
_BLOCKED_HASHES = f"""
SELECT c.hash_start, c.hash_end, segment_ordered_position(at), ARRAY(
    SELECT ARRAY[key_id & 65535, min(first_offset)] FROM segment_pending
     WHERE at.set_aside > 0 AND cursor_id = c.cursor_id AND first_offset >= at.position AND key_id IS NOT NULL
     GROUP BY key_id & 65535)
  FROM {_CURSORS} WHERE l.incarnation = %s AND l.segment_id = %s AND c.subscription = %s ORDER BY 1
"""
_PASSED = f"""
SELECT c.hash_start, c.hash_end, segment_ordered_position(at), at.set_aside,
       segment_acknowledged_ranges(at, 0, %(max_ranges)s::integer, for_owner => true)
  FROM {_CURSORS}
 WHERE l.incarnation = %(incarnation)s AND l.segment_id = %(segment_id)s AND c.subscription = %(subscription)s
"""
# Finds the pending messages among the wanted offsets, grouped by cursor.
_LOCATE = """
SELECT wanted.number, found.*
  FROM unnest(%(segment_ids)s::bigint[], %(offsets)s::text[])
       WITH ORDINALITY AS wanted (segment_id, offsets, number), LATERAL (
    SELECT c.hash_start, c.hash_end, c.generation, array_agg(p.first_offset)
      FROM segment_log l JOIN segment_cursor c USING (log_id), unnest(wanted.offsets::int8multirange) AS run,
           LATERAL (SELECT * FROM segment_pending WHERE cursor_id = c.cursor_id
                       AND first_offset >= lower(run) AND first_offset < upper(run) OFFSET 0) AS p
     WHERE l.incarnation = %(incarnation)s AND l.segment_id = wanted.segment_id
       AND c.subscription = %(subscription)s AND p.key_id IS NOT NULL
     GROUP BY 1, 2, 3) AS found
 ORDER BY 1, 2
"""


class PendingStore(PostgresBase):
    """Reads and changes pending messages.

    Missing segments and cursors are ignored. A writer must hold the subscription lock.
    """

    def set_aside(
        self, *, incarnation: int, subscription: str, changes: Mapping[KeyRange, CursorChange]
    ) -> dict[int, int]:
        """Pass offsets, make messages pending and acknowledge pending ones, in one statement.

        For example, an owner has read offsets 0 to 5, and must leave 3 behind. Its change passes [0, 3) and
        [4, 6), and sets 3 aside. The cursor's *ordered position*, from which the owner reads on, becomes 6.
        Offset 3 stays unacknowledged until a later change lists it as finished.

        Returns:
            The ordered position by segment id. If several cursors of a segment have changed, the highest.

        Raises:
            PositionInvalid: A change passes offsets beyond the log's stable offset, or skips more than
                `MAX_PENDING_MESSAGES` unread ones. The caller must roll back, because other cursors may
                already have changed.
        """
        encoded_changes = to_json(
            [_encode_change(key_range, change) for key_range, change in changes.items()]
        )
        rows = prepared.execute(
            _SET_ASIDE, [incarnation, subscription, encoded_changes, MAX_PENDING_MESSAGES]
        )

        positions: dict[int, int] = {}
        for segment_id, position in rows:
            if position is None:  # The SQL function has refused this cursor's change, and stopped.
                offset = _find_highest_offset(changes, segment_id)
                raise PositionInvalid(
                    segment_id=segment_id, position=offset, problem="it was never delivered"
                )
            positions[segment_id] = max(position, positions.get(segment_id, 0))
        return dict(sorted(positions.items()))

    def list_set_aside(
        self, *, incarnation: int, subscription: str, scans: Sequence[KeyScan]
    ) -> Mapping[int, list[PendingMessage]]:
        """Return the pending messages that the `scans` select, by key id and oldest first.

        Keys without any are left out.
        """
        if not scans:
            return {}
        rows = prepared.execute(_LIST, [incarnation, subscription, to_json(scans)])

        messages_by_key = defaultdict(list)
        for key_id, segment_id, offset, base_offset, is_reserved in sorted(rows):
            messages_by_key[key_id].append(PendingMessage((segment_id, offset), base_offset, is_reserved))
        return dict(messages_by_key)

    def count_set_aside(
        self, *, incarnation: int, subscription: str, scans: Sequence[KeyScan]
    ) -> Mapping[int, tuple[Location, int]]:
        """Like `list_set_aside`, but return only each key's oldest location and its number of messages."""
        if not scans:
            return {}
        rows = prepared.execute(_COUNT, [incarnation, subscription, to_json(scans)])
        return {key_id: ((segment_id, offset), count) for key_id, (segment_id, offset), count in rows}

    def count_key_messages(
        self, *, incarnation: int, subscription: str, keys: Sequence[PendingKey], held: bool, limit: int
    ) -> int:
        """Count up to `limit` pending messages of these keys: held ones if `held`, or else waiting ones."""
        parameters = {
            "incarnation": incarnation,
            "subscription": subscription,
            "keys": to_json(keys),
            "limit": limit,
        }
        statement = _COUNT_KEY_MESSAGES.format(side="<=" if held else ">")
        return int(prepared.execute(statement, parameters, prepare=False)[0][0])

    def total_set_aside(self, *, incarnation: int, subscription: str) -> int:
        """Count all pending messages of a subscription."""
        return int(prepared.execute(_TOTAL, [incarnation, subscription])[0][0])

    def count_undelayed(
        self, *, incarnation: int, subscription: str, subscription_id: int, limit: int
    ) -> int:
        """Count up to `limit` pending messages, without examining the delayed ones."""
        # The key id of a delayed message has the bit DELAYED, so all other ids are below that value.
        values = [incarnation, subscription, subscription_id, DELAYED, limit]
        return int(prepared.execute(_COUNT_UNDELAYED, values)[0][0])

    def find_oldest_key(self, *, incarnation: int, subscription: str) -> int | None:
        """Return the key id of the pending message that has been due longest."""
        rows = prepared.execute(_OLDEST, [incarnation, subscription], prepare=False)
        return rows[0][0] if rows else None

    def read_blocked_hashes(
        self, key: SegmentKey, *, subscription: str
    ) -> list[tuple[Hashes, int, dict[int, int]]]:
        """Return a row for each cursor: its hashes, its ordered position and its blocked bucket hashes.

        The last maps each bucket hash with pending messages to the first offset of those. All values come
        from one snapshot. Otherwise, a message that has returned to its range would seem acknowledged.
        """
        values = [key.incarnation, key.segment_id, subscription]
        rows = prepared.execute(_BLOCKED_HASHES, values, prepare=False)
        return [((first, last), position, dict(blocked)) for first, last, position, blocked in rows]

    def read_passed(
        self, key: SegmentKey, *, subscription: str, max_ranges: int
    ) -> list[tuple[Hashes, Ranges, int]]:
        """Return a row for each cursor: its hashes, its passed offsets and its number of pending messages.

        An offset is *passed* if it is acknowledged or pending. Beyond the ordered position, only the first
        `max_ranges` runs are listed. All values come from one snapshot. Otherwise, a message that was just
        set aside would seem acknowledged.
        """
        values = {**key_parameters(key), "subscription": subscription, "max_ranges": max_ranges}
        rows = prepared.execute(_PASSED, values, prepare=False)

        cursors: list[tuple[Hashes, Ranges, int]] = []
        for first_hash, last_hash, position, pending_count, later_runs in rows:
            passed_runs = [(0, position), *((run.lower, run.upper) for run in later_runs)]
            cursors.append(((first_hash, last_hash), passed_runs, pending_count))
        return cursors

    def plan_pending_reservations(
        self, wanted: Sequence[tuple[int, Ranges]], *, incarnation: int, subscription: str
    ) -> list[list[ReservationRequest]]:
        """Build the requests by which a transaction *reserves* pending messages, which its commit finishes.

        `wanted` has pairs of a segment id and offsets. For each pair, the result has a list with one request
        per cursor that has set any of those offsets aside. Offsets that are not pending are left out.
        """
        if not wanted:
            return []

        segment_ids = [segment_id for segment_id, _ in wanted]
        parameters = {
            "incarnation": incarnation,
            "subscription": subscription,
            "segment_ids": segment_ids,
            "offsets": [multirange(offsets) for _, offsets in wanted],
        }

        rows = prepared.execute(_LOCATE, parameters, prepare=False)

        # Each row has the number of its item in `wanted`, counted from 1.
        plans: list[list[ReservationRequest]] = [[] for _ in wanted]
        for number, first_hash, last_hash, generation, pending_offsets in rows:
            request = ReservationRequest(
                segment_ids[number - 1],
                subscription,
                generation,
                merge_ranges((offset, offset + 1) for offset in pending_offsets),
                # Only these messages are acknowledged. Nothing is acknowledged cumulatively.
                position=0,
                acknowledged=0,
                hashes=(first_hash, last_hash),
                # The range has passed these messages, so an abort need not restart its delivery.
                restarts=False,
            )
            plans[number - 1].append(request)
        return plans

    def restore_order(self, *, incarnation: int, subscription: str) -> None:
        """Turn a subscription's pending messages into ordinary unacknowledged ones. Lock its cursors first.

        The messages lose their key ids, so the ranges no longer pass them. Each cursor's ordered position
        thus goes back to its first unacknowledged message. All acknowledgements are kept.
        """
        prepared.execute(_RESTORE_ORDER, [incarnation, subscription])


def _encode_change(key_range: KeyRange, change: CursorChange) -> dict[str, object]:
    """Return a change as a record for the SQL function `segment_set_aside`, which takes parallel arrays."""
    # The cursor first passes a new pending message like any other offset, and then adds a row for it.
    set_aside_runs = [(offset, offset + 1) for offset in change.set_aside]
    passed_runs = merge_ranges([*change.passed, *set_aside_runs])

    return {
        "segment_id": key_range.segment_id,
        "first_hash": key_range.hashes[0],
        "passed": multirange(passed_runs),
        "offsets": list(change.set_aside),
        "key_ids": list(change.set_aside.values()),
        "finished_offsets": list(change.finished),
        "finished_key_ids": list(change.finished.values()),
    }


def _find_highest_offset(changes: Mapping[KeyRange, CursorChange], segment_id: int) -> int:
    """Return how far the changes reach in a segment."""
    offsets: list[int] = []
    for key_range, change in changes.items():
        if key_range.segment_id == segment_id:
            offsets.extend(change.set_aside)
            offsets.extend(end for _, end in change.passed)
    return max(offsets)
