"""What the parts of the storage share. The SQL functions that they call are defined in `sql/`.

* A *store* is one segment's *log* (its batches) and cursors. A `SegmentKey`, usually named `key`, identifies
  it by segment id and *incarnation*, which is the id of the topic.
* A *cursor* is a subscription's position in a store, for the keys within its `hashes`.
"""

from collections.abc import Collection

import msgspec

from scalable.db import prepared
from scalable.db.prepared import Row
from scalable.domain.errors import SegmentStoreMissing, SegmentTerminated, SubscriptionNotFound
from scalable.domain.subscriptions.key_ranges import ALL_HASHES, Hashes
from scalable.storage.types import MAX_ACKNOWLEDGED_RANGES, CursorState, Ranges, SegmentKey, Spare

CURSORS = """
SELECT * FROM segment_cursors(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(subscription)s::text, %(hashes)s::integer[],
    %(low)s::bigint, %(max_ranges)s::integer, %(for_owner)s::boolean)
"""
_ALL_LOGS = "(SELECT * FROM segment_log WHERE incarnation = %(incarnation)s)"
_CHOSEN_LOGS = "segment_find_logs(%(incarnation)s::bigint, %(ids)s::bigint[])"


class PostgresBase:
    """Calls SQL functions on one store, and reads its cursors."""

    def _call(self, statement: str, key: SegmentKey, **values: object) -> Row:
        """Call a SQL function on one store and return its result row."""
        (row,) = prepared.run(statement, {**key_parameters(key), **values}, prepare=True).fetchall()
        return row

    def _read_cursors(
        self,
        key: SegmentKey,
        subscription: str | None,
        hashes: Hashes = ALL_HASHES,
        *,
        low: int = 0,
        max_ranges: int = MAX_ACKNOWLEDGED_RANGES,
        for_owner: bool = False,
    ) -> tuple[list[CursorState], int, int]:
        """Return the cursors within `hashes`, and the start and end offsets of the log.

        A `subscription` of None matches all. `CursorStore.cursors` describes the other arguments. Raises
        SegmentStoreMissing.
        """
        parameters = {
            **key_parameters(key),
            "subscription": subscription,
            "hashes": list(hashes),
            "low": low,
            "max_ranges": max_ranges,
            "for_owner": for_owner,
        }
        rows = prepared.run(CURSORS, parameters, prepare=True).fetchall()
        if not rows:
            raise SegmentStoreMissing(segment_id=key.segment_id)

        # Every row ends with the log's offsets. If no cursor matches, there is one row without a name.
        *_, end_offset, start_offset = rows[0]
        cursors = [to_cursor_state(row) for row in rows if row[0] is not None]
        return cursors, start_offset, end_offset

    def _require_cursor(
        self, key: SegmentKey, subscription: str, hashes: Hashes = ALL_HASHES
    ) -> tuple[CursorState, int, int]:
        """Return the cursor with exactly these hashes, and the log's start and end offsets, or raise."""
        cursors, start_offset, end_offset = self._read_cursors(key, subscription, hashes, max_ranges=0)
        if not cursors or cursors[0].hashes != hashes:
            raise SubscriptionNotFound(subscription=subscription)
        return cursors[0], start_offset, end_offset

    def _raise_missing(self, key: SegmentKey, subscription: str) -> None:
        """Raise SegmentStoreMissing if the store does not exist, and otherwise SubscriptionNotFound."""
        self._require_cursor(key, subscription)
        raise SubscriptionNotFound(subscription=subscription)


def run_on_logs(
    statement: str, incarnation: int, segment_ids: Collection[int] | None, **values: object
) -> list[Row]:
    """Run a statement in which `{logs}` stands for the logs of these segments, or for all of a topic's."""
    logs = _ALL_LOGS if segment_ids is None else _CHOSEN_LOGS
    values |= {"incarnation": incarnation, "ids": list(segment_ids or ())}
    return prepared.run(statement.format(logs=logs), values, prepare=False).fetchall()


def key_parameters(key: SegmentKey) -> dict[str, object]:
    return {"incarnation": key.incarnation, "segment_id": key.segment_id}


def range_parameters(ranges: Ranges | None) -> dict[str, object]:
    if ranges is None:
        return {"firsts": None, "ends": None}
    return {"firsts": [first for first, _ in ranges], "ends": [end for _, end in ranges]}


def spare_parameters(spare: Spare) -> dict[str, object]:
    return {"holders": list(spare.holders), "queues": list(spare.queues), "due_after_ms": spare.due_after_ms}


def to_json(value: object) -> str:
    return msgspec.json.encode(value).decode()


def multirange(ranges: Ranges) -> str:
    return "{" + ",".join(f"[{first},{end})" for first, end in ranges) + "}"


def raise_for_error(error: str | None, key: SegmentKey) -> None:
    """Raise the error for a missing or terminated store. The caller handles any other error code."""
    if error == "missing":
        raise SegmentStoreMissing(segment_id=key.segment_id)
    if error == "terminated":
        raise SegmentTerminated(segment_id=key.segment_id, epoch=0)


def to_cursor_state(row: Row) -> CursorState:
    """Build a cursor from a row of `segment_cursors`."""
    name, position, incarnation, generation, acknowledged, hashes = row[:6]
    ranges = tuple((bounds.lower, bounds.upper) for bounds in acknowledged)
    return CursorState(name, position, incarnation, generation, ranges, tuple(hashes))
