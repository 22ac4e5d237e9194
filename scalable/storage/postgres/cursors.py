"""Track which messages each subscription has acknowledged.

* A *store* is one segment's log and cursors. `key` identifies a store, and is never a message key.
* A *cursor* is a subscription's progress in one *key range* of a store: the keys within its `hashes`. All
  messages below its *position* are acknowledged, and none from its *frontier* on.
* A cursor's *generation* changes with its owner, and its *incarnation* with each seek. Checking them *fences*
  off outdated acknowledgements. A method without a `key` takes the topic's id as `incarnation` instead.
* A message is *set aside* if its key range has moved on without it, for example while it awaits a retry.
* A *reservation* is an acknowledgement in an open transaction. A *claim* is a consumer's lease on messages.

An SQL function reports only that it has `rejected` a request. The method then reads the cursor to find out
why. See docs/design/ordered-delivery.md and docs/design/storage.md.
"""

from collections.abc import Iterable, Mapping, Sequence
from sys import maxsize

from scalable.db import prepared
from scalable.domain.errors import (
    CursorReset,
    GenerationSuperseded,
    PositionInvalid,
    ScalableError,
    SegmentStoreMissing,
)
from scalable.domain.subscriptions.key_ranges import ALL_HASHES, Hashes, KeyRange
from scalable.storage.postgres.base import (
    PostgresBase,
    key_parameters,
    range_parameters,
    to_json,
)
from scalable.storage.types import (
    MAX_ACKNOWLEDGED_RANGES,
    MAX_BATCHES_AHEAD,
    Cursor,
    CursorAck,
    CursorSnapshot,
    CursorState,
    OffsetState,
    Ranges,
    SegmentKey,
)

MAX_GROUPED_RANGES = 8_192
"""The most unacknowledged ranges that a group of acknowledgements may have to add or remove."""

_CREATE_CURSORS = "SELECT segment_create_cursors(%s::bigint, %s::text, %s::jsonb)"
_DELETE_CURSORS = """
SELECT segment_delete_cursors(log_id, %(subscription)s::text) FROM segment_log
WHERE incarnation = %(incarnation)s AND segment_id = ANY (%(segment_ids)s::bigint[])
"""
ADVANCE_GENERATIONS = """
SELECT segment_advance_generations(
    %(incarnation)s::bigint, %(segment_ids)s::bigint[], %(names)s::text[], %(hash_starts)s::integer[],
    %(generations)s::bigint[])
"""
ACKNOWLEDGE = """
SELECT rejected, cursor_position, cursor_incarnation FROM segment_acknowledge(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(subscription)s::text, %(hashes)s::integer[],
    %(generation)s::bigint, %(cursor_incarnation)s::bigint, %(position)s::bigint)
"""
_TRY_ACKNOWLEDGE = "SELECT segment_try_acknowledge(%s::jsonb, %s::integer)"
ACKNOWLEDGE_RANGES = """
SELECT rejected, too_far_offset, cursor_position, cursor_incarnation, cursor_generation
FROM segment_acknowledge_ranges(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(subscription)s::text, %(hashes)s::integer[],
    %(generation)s::bigint,
    %(cursor_incarnation)s::bigint, %(firsts)s::bigint[], %(ends)s::bigint[], %(max_ahead)s::integer)
"""
_LOCK_CURSORS = """
SELECT FROM segment_cursor
WHERE subscription = coalesce(%(subscription)s::text, subscription) AND log_id = ANY (ARRAY(
    SELECT log_id FROM segment_log
    WHERE incarnation = %(incarnation)s AND segment_id = ANY (%(segment_ids)s::bigint[])))
ORDER BY cursor_id FOR NO KEY UPDATE
"""
_COUNT_UNACKNOWLEDGED = """
SELECT segment_count_unacknowledged(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(subscription)s::text, %(hashes)s::integer[],
    %(before)s::bigint)
"""
_OFFSET_STATES = """
SELECT cursor_name, at_offset, is_acknowledged OR is_excluded, is_trimmed, delivery_count, claimant,
       due_at_ms, held_by, is_excluded
FROM segment_log l, segment_offset_states(
    l.incarnation, l.segment_id, %(cursors)s::text[], %(hash)s::integer, %(offsets)s::bigint[]),
LATERAL (
    SELECT CASE WHEN EXISTS (SELECT FROM segment_target t WHERE t.log_id = l.log_id)
        THEN segment_is_excluded(l.log_id, cursor_name, at_offset) ELSE false END AS is_excluded
    OFFSET 0) AS target
WHERE l.incarnation = %(incarnation)s AND l.segment_id = %(segment_id)s
"""
_FIRST_UNACKNOWLEDGED = """
SELECT c.hash_start, c.hash_end, (
    SELECT coalesce(range_agg(int8range(p.first_offset, p.end_offset)), '{}')
    FROM segment_list_pending(at, %(max_ranges)s::integer) AS p
) + CASE WHEN at.ranges > %(max_ranges)s THEN '{}' ELSE multirange(int8range(at.frontier, NULL)) END
FROM segment_log l JOIN segment_cursor c USING (log_id), segment_current_position(c.cursor_id) AS at
WHERE l.incarnation = %(incarnation)s AND l.segment_id = %(segment_id)s AND c.subscription = %(subscription)s
"""
_SNAPSHOT = """
SELECT l.segment_id, l.start_offset, segment_stable_offset(l), c.hash_start, c.hash_end,
       multirange(int8range(at.frontier, NULL)) + CASE WHEN at.ranges = 0 THEN '{}' ELSE (
           SELECT range_agg(int8range(p.first_offset, p.end_offset))
           FROM segment_list_pending(at, at.ranges) AS p) END,
       (SELECT coalesce(range_agg(int8range(t.first_offset, t.end_offset)), '{}') FROM segment_target t
        WHERE t.log_id = l.log_id AND t.end_offset > at.position AND t.subscription = c.subscription)
FROM segment_log l, LATERAL (SELECT * FROM segment_log_cursors(l.log_id, %s::text) OFFSET 0) AS c,
     segment_current_position(c.cursor_id) AS at
WHERE l.incarnation = %s ORDER BY l.segment_id, c.hash_start
"""
_FIND_RESERVATION = "SELECT 1 FROM transaction_hold WHERE subscription_id = %s LIMIT 1"
_DIVIDE = """
SELECT segment_divide_cursor(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(subscription)s::text, %(hash_starts)s::integer[],
    %(hash_ends)s::integer[])
"""
_JOIN = """
SELECT segment_join_cursors(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(subscription)s::text, %(hashes)s::integer[],
    %(generation)s::bigint, %(firsts)s::bigint[], %(ends)s::bigint[], %(frontier)s::bigint)
"""
_SEEK = """
SELECT rejected, cursor_incarnation, cursor_generation FROM segment_seek(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(subscription)s::text, %(hashes)s::integer[],
    %(position)s::bigint)
"""
_SKIP_TO = """
SELECT rejected, cursor_position, cursor_incarnation, cursor_generation FROM segment_skip_to(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(subscription)s::text, %(hashes)s::integer[],
    %(position)s::bigint)
"""
# These call a function for each of many cursors. Those that change cursors return the rejected ones.
_TARGETS = """
unnest(%s::bigint[], %s::bigint[], %s::text[], %s::integer[], %s::integer[], %s::bigint[])
WITH ORDINALITY AS target (incarnation, segment_id, name, first_hash, last_hash, at, number)
"""
_TARGET = "incarnation, segment_id, name, ARRAY[first_hash, last_hash]"
_SEEK_MANY = """
SELECT * FROM segment_seek_many(
    %s::bigint[], %s::bigint[], %s::text[], %s::integer[], %s::integer[], %s::bigint[])
"""
_SKIP_MANY = f"SELECT number FROM {_TARGETS}, segment_skip_to({_TARGET}, at) WHERE rejected"
_ACKNOWLEDGE_MANY = f"""
SELECT number FROM {_TARGETS}, segment_acknowledge_ranges({_TARGET}, NULL, NULL, '{{0}}', ARRAY[at], NULL)
WHERE rejected
"""
_COUNT_MANY = f"SELECT segment_count_unacknowledged({_TARGET}, at) FROM {_TARGETS} ORDER BY number"


class CursorStore(PostgresBase):
    """A store, a subscription and the `hashes` of a key range identify a cursor."""

    def create_cursors(
        self, *, incarnation: int, subscription: str, positions: Mapping[int, int | None]
    ) -> None:
        """Create the missing cursors, by segment id. A position of None is the earliest retained offset."""
        ((stored_ids,),) = prepared.execute(_CREATE_CURSORS, [incarnation, subscription, to_json(positions)])
        if missing_ids := positions.keys() - set(stored_ids):
            raise SegmentStoreMissing(segment_id=min(missing_ids))

    def create_cursor(self, key: SegmentKey, *, subscription: str, position: int | None) -> None:
        """A shorthand for `create_cursors`."""
        positions = {key.segment_id: position}
        self.create_cursors(incarnation=key.incarnation, subscription=subscription, positions=positions)

    def delete_cursors(self, *, incarnation: int, subscription: str, segment_ids: Iterable[int]) -> None:
        """Delete a subscription's cursors in these stores, if there are any."""
        parameters = {"incarnation": incarnation, "subscription": subscription, "segment_ids": [*segment_ids]}
        prepared.run(_DELETE_CURSORS, parameters, prepare=False)

    def delete_cursor(self, key: SegmentKey, *, subscription: str) -> None:
        """A shorthand for `delete_cursors`."""
        segment_ids = [key.segment_id]
        self.delete_cursors(incarnation=key.incarnation, subscription=subscription, segment_ids=segment_ids)

    def cursors(
        self,
        key: SegmentKey,
        *,
        subscription: str | None = None,
        within: Hashes = ALL_HASHES,
        low: int = 0,
        max_ranges: int = MAX_ACKNOWLEDGED_RANGES,
        for_owner: bool = False,
    ) -> Sequence[CursorState]:
        """Return the cursors `within` these hashes, sorted by subscription and hash.

        Each lists up to `max_ranges` acknowledged offset ranges from offset `low`. With `for_owner`, the
        messages that are set aside count as acknowledged, so that the range's owner does not read them again.
        """
        cursors, _, _ = self._read_cursors(
            key, subscription, within, low=low, max_ranges=max_ranges, for_owner=for_owner
        )
        return cursors

    def cursor(
        self, key: SegmentKey, *, subscription: str, hashes: Hashes = ALL_HASHES
    ) -> CursorState | None:
        """Return one cursor, or None if it does not exist. A shorthand for `cursors`."""
        cursors = self.cursors(key, subscription=subscription, within=hashes)
        return next((cursor for cursor in cursors if cursor.hashes == hashes), None)

    def list_unacknowledged(
        self, key: SegmentKey, *, subscription: str, max_ranges: int
    ) -> Mapping[Hashes, Ranges]:
        """Return each cursor's unacknowledged offsets, by its hashes. An endless range ends at `maxsize`.

        If a cursor has more than `max_ranges` unacknowledged ranges, its offsets end with the last of those.
        """
        parameters = {**key_parameters(key), "subscription": subscription, "max_ranges": max_ranges}
        return {
            (first, last): [(run.lower, run.upper or maxsize) for run in offsets]
            for first, last, offsets in prepared.execute(_FIRST_UNACKNOWLEDGED, parameters, prepare=False)
        }

    def read_snapshot(self, *, incarnation: int, subscription: str) -> dict[int, list[CursorSnapshot]]:
        """Return all cursors of a subscription as they were at one instant, by segment id, without locks."""
        rows = prepared.execute(_SNAPSHOT, [subscription, incarnation], prepare=False)

        snapshots: dict[int, list[CursorSnapshot]] = {}
        for segment_id, start_offset, stable_offset, first_hash, last_hash, offsets, redriven in rows:
            snapshot = CursorSnapshot(
                hashes=(first_hash, last_hash),
                start_offset=start_offset,
                stable_offset=stable_offset,
                unacknowledged=tuple((run.lower, run.upper or maxsize) for run in offsets),
                redriven=tuple((run.lower, run.upper) for run in redriven),
            )
            snapshots.setdefault(segment_id, []).append(snapshot)
        return snapshots

    def has_reservations(self, *, subscription_id: int) -> bool:
        """Return whether an open transaction has reserved any of a subscription's messages."""
        return bool(prepared.execute(_FIND_RESERVATION, [subscription_id]))

    def divide_cursor(self, key: SegmentKey, *, subscription: str, parts: Sequence[Hashes]) -> None:
        """Replace a locked cursor by ascending parts, which inherit its state and its reservations."""
        starts, ends = zip(*parts, strict=True)
        self._call(_DIVIDE, key, subscription=subscription, hash_starts=list(starts), hash_ends=list(ends))

    def join_cursors(
        self, key: SegmentKey, *, subscription: str, hashes: Hashes, generation: int, unacknowledged: Ranges
    ) -> bool:
        """Replace the locked cursors within `hashes` by one. Return False if a transaction prevents that.

        `unacknowledged` has the form of `CursorState.unacknowledged`, without what is set aside.
        """
        # The last range is endless, and starts at the frontier.
        *below_frontier, (frontier, _) = unacknowledged
        (is_joined,) = self._call(
            _JOIN,
            key,
            subscription=subscription,
            hashes=list(hashes),
            generation=generation,
            frontier=frontier,
            **range_parameters(below_frontier),
        )
        return bool(is_joined)

    def offset_states(
        self, key: SegmentKey, *, cursors: Iterable[str], offsets: Iterable[int], bucket_hash: int = 0
    ) -> Mapping[tuple[str, int], OffsetState]:
        """Return what the named cursors know about these offsets, by cursor name and offset.

        `bucket_hash` is the hash of the messages' key, which selects the key range in a divided segment.
        Missing stores and cursors are left out.
        """
        parameters = {
            **key_parameters(key),
            "cursors": list(cursors),
            "hash": bucket_hash,
            "offsets": list(offsets),
        }
        rows = prepared.run(_OFFSET_STATES, parameters, prepare=True).fetchall()
        return {(name, offset): OffsetState(*state) for name, offset, *state in rows}

    def lock_cursors(self, *, incarnation: int, segment_ids: Sequence[int], subscription: str | None) -> None:
        """Lock cursors in lock order, before a transaction changes several. Missing ones are ignored."""
        parameters = {
            "incarnation": incarnation,
            "segment_ids": prepared.to_array_literal(segment_ids),
            "subscription": subscription,
        }
        prepared.run(_LOCK_CURSORS, parameters, prepare=False)

    def advance_generations(
        self, *, incarnation: int, generations: Sequence[tuple[KeyRange, str, int]]
    ) -> None:
        """Fence off the previous owners of cursors, given (key range, subscription, generation) triples.

        A generation never decreases. Missing cursors are ignored. In a transaction, the statement is sent
        with the next one or with the commit.
        """
        parameters = {
            "segment_ids": prepared.to_array_literal(key.segment_id for key, _, _ in generations),
            "hash_starts": prepared.to_array_literal(key.hashes[0] for key, _, _ in generations),
            "names": [name for _, name, _ in generations],
            "generations": prepared.to_array_literal(generation for _, _, generation in generations),
        }
        prepared.defer(ADVANCE_GENERATIONS, {"incarnation": incarnation, **parameters})

    def acknowledge(
        self,
        key: SegmentKey,
        *,
        subscription: str,
        generation: int,
        position: int,
        hashes: Hashes = ALL_HASHES,
        incarnation: int | None = None,
    ) -> CursorState:
        """Acknowledge all messages below `position`, and return the cursor. The cursor never moves back.

        `incarnation` is that of the cursor, not of the topic.

        Raises GenerationSuperseded if the cursor has another generation, CursorReset if `incarnation` is
        set and differs from the cursor's, and PositionInvalid if the position is negative or past the end.
        """
        rejected, new_position, cursor_incarnation = self._call(
            ACKNOWLEDGE,
            key,
            subscription=subscription,
            hashes=list(hashes),
            generation=generation,
            cursor_incarnation=incarnation,
            position=position,
        )

        if rejected:
            cursor, _, end_offset = self._require_cursor(key, subscription, hashes)
            error = _find_fencing_error(key, cursor, generation=generation, incarnation=incarnation)
            error = error or _find_position_error(key, position=position, low=0, high=end_offset)
            raise error or _concurrent_change_error(key, subscription)
        return CursorState(subscription, new_position, cursor_incarnation, generation, hashes=hashes)

    def try_acknowledge(self, acks: Sequence[CursorAck]) -> list[int | None]:
        """Acknowledge on several cursors without waiting for locks, and return their new positions.

        None means that the cursor was locked, or that the request is invalid or could take long. Pass that
        request to `acknowledge` and `acknowledge_ranges`.
        """
        ((positions,),) = prepared.execute(_TRY_ACKNOWLEDGE, [to_json(acks), MAX_GROUPED_RANGES])
        return list(positions)

    def acknowledge_ranges(
        self,
        key: SegmentKey,
        *,
        subscription: str,
        generation: int | None,
        ranges: Ranges,
        hashes: Hashes = ALL_HASHES,
        incarnation: int | None = None,
        max_ahead: int | None = MAX_BATCHES_AHEAD,
    ) -> CursorState:
        """Atomically acknowledge ranges [first, end), whichever session claimed them, and return the cursor.

        `generation` and `incarnation` are checked as in `acknowledge` unless they are None. Raises
        PositionInvalid if a range is empty, ends past the log, or starts more than `max_ahead` batches after
        the last claimed or acknowledged message. None allows any distance.
        """
        rejected, too_far_offset, position, cursor_incarnation, cursor_generation = self._call(
            ACKNOWLEDGE_RANGES,
            key,
            subscription=subscription,
            hashes=list(hashes),
            generation=generation,
            cursor_incarnation=incarnation,
            max_ahead=max_ahead,
            **range_parameters(ranges),
        )

        if rejected:
            cursor, _, end_offset = self._require_cursor(key, subscription, hashes)
            error = _find_fencing_error(key, cursor, generation=generation, incarnation=incarnation)
            error = error or _find_range_error(key, ranges, end_offset=end_offset)
            raise error or _concurrent_change_error(key, subscription)
        if too_far_offset is not None:
            raise _too_far_ahead_error(key, too_far_offset, max_ahead)
        return CursorState(subscription, position, cursor_incarnation, cursor_generation, hashes=hashes)

    def count_unacknowledged(
        self, key: SegmentKey, *, subscription: str, before: int, hashes: Hashes = ALL_HASHES
    ) -> int:
        """Lock a cursor and count its backlog below a stable offset. A missing cursor has none."""
        (count,) = self._call(
            _COUNT_UNACKNOWLEDGED, key, subscription=subscription, hashes=list(hashes), before=before
        )
        return int(count)

    def seek(
        self, key: SegmentKey, *, subscription: str, position: int, hashes: Hashes = ALL_HASHES
    ) -> CursorState:
        """Move a cursor in either direction and increment its incarnation.

        Only a queue may move below the start offset, to the batches that a trim has kept for unfinished jobs.
        Raises PositionInvalid if the position is outside the retained offsets.
        """
        rejected, cursor_incarnation, cursor_generation = self._call(
            _SEEK, key, subscription=subscription, hashes=list(hashes), position=position
        )

        if rejected:
            _, start_offset, end_offset = self._require_cursor(key, subscription, hashes)
            error = _find_position_error(key, position=position, low=start_offset, high=end_offset)
            raise error or _concurrent_change_error(key, subscription)
        return CursorState(subscription, position, cursor_incarnation, cursor_generation, hashes=hashes)

    def skip_to(
        self, key: SegmentKey, *, subscription: str, position: int, hashes: Hashes = ALL_HASHES
    ) -> CursorState:
        """Acknowledge all messages below `position`. The cursor never moves back.

        This increments the cursor's incarnation and revokes all claims. An unexpired claim does not count
        as a delivery.
        """
        rejected, position, cursor_incarnation, cursor_generation = self._call(
            _SKIP_TO, key, subscription=subscription, hashes=list(hashes), position=position
        )
        if rejected:
            self._raise_missing(key, subscription)
        return CursorState(subscription, position, cursor_incarnation, cursor_generation, hashes=hashes)

    # Many cursors in one statement
    #
    # A seek locks the cursors by id, and the others in the given order. After an error, roll back.

    def seek_many(self, positions: Mapping[Cursor, int]) -> None:
        """Like `seek`."""
        self._move_many(_SEEK_MANY, positions)

    def skip_many(self, positions: Mapping[Cursor, int]) -> None:
        """Like `skip_to`."""
        self._move_many(_SKIP_MANY, positions)

    def acknowledge_below(self, positions: Mapping[Cursor, int]) -> None:
        """Acknowledge all messages below positive offsets, also pending ones, whoever owns them."""
        self._move_many(_ACKNOWLEDGE_MANY, positions)

    def count_unacknowledged_many(self, ends: Mapping[Cursor, int]) -> dict[Cursor, int]:
        """Like `count_unacknowledged`."""
        return dict(zip(ends, _run_for_each(_COUNT_MANY, ends), strict=True))

    def _move_many(self, statement: str, positions: Mapping[Cursor, int]) -> None:
        """Run a statement that moves each cursor to its position, and raise if it rejects any."""
        rejected_numbers = _run_for_each(statement, positions)
        if not rejected_numbers:
            return

        # The statement numbers the cursors from 1. Explain the first rejection.
        cursor = list(positions)[rejected_numbers[0] - 1]
        _, start_offset, end_offset = self._require_cursor(cursor.key, cursor.name, cursor.hashes)
        error = _find_position_error(
            cursor.key, position=positions[cursor], low=start_offset, high=end_offset
        )
        raise error or _concurrent_change_error(cursor.key, cursor.name)


def _run_for_each(statement: str, offsets: Mapping[Cursor, int]) -> list[int]:
    """Run a statement that takes the cursors and offsets as `_TARGETS`, and return its only column."""
    if not offsets:
        return []

    rows = [
        (cursor.key.incarnation, cursor.key.segment_id, cursor.name, *cursor.hashes, offset)
        for cursor, offset in offsets.items()
    ]
    return [value for (value,) in prepared.execute(statement, prepared.to_columns(rows))]


def _find_fencing_error(
    key: SegmentKey, cursor: CursorState, *, generation: int | None, incarnation: int | None
) -> ScalableError | None:
    """Return the error for a stale generation or incarnation. A value of None is not checked."""
    if generation is not None and generation != cursor.generation:
        return GenerationSuperseded(
            segment_id=key.segment_id, generation=generation, current_generation=cursor.generation
        )
    if incarnation is not None and incarnation != cursor.incarnation:
        return CursorReset(
            segment_id=key.segment_id,
            subscription=cursor.subscription,
            incarnation=incarnation,
            current=cursor.incarnation,
        )
    return None


def _find_range_error(
    key: SegmentKey, ranges: Iterable[tuple[int, int]], *, end_offset: int
) -> PositionInvalid | None:
    """Return the error for the first range that is empty or outside the log, if any."""
    for first, end in ranges:
        # A range that is not empty ends at least one offset after its start.
        if error := _find_position_error(key, position=end, low=max(0, first) + 1, high=end_offset):
            return error
        if first < 0:
            return _find_position_error(key, position=first, low=0, high=end_offset)
    return None


def _find_position_error(key: SegmentKey, *, position: int, low: int, high: int) -> PositionInvalid | None:
    if low <= position <= high:
        return None
    problem = f"it must be between {low} and {high}"
    return PositionInvalid(segment_id=key.segment_id, position=position, problem=problem)


def _too_far_ahead_error(key: SegmentKey, position: int, max_ahead: int | None) -> PositionInvalid:
    problem = f"it is more than {max_ahead} batches past the last delivered message"
    return PositionInvalid(segment_id=key.segment_id, position=position, problem=problem)


def _concurrent_change_error(key: SegmentKey, subscription: str) -> RuntimeError:
    """Build the error for a rejected request whose cause disappeared before it could be identified."""
    return RuntimeError(f"Cursor {subscription} of {key} changed concurrently. Retry the request.")
