"""The PostgreSQL implementation of `CursorStore`."""

from collections.abc import Sequence

from scalable.domain.errors import SegmentStoreMissing
from scalable.storage.base import CumulativeAck, CursorState, CursorStore, Ranges, SegmentKey
from scalable.storage.postgres import queries
from scalable.storage.postgres.base import (
    PostgresBase,
    concurrent_change_error,
    key_parameters,
    range_parameters,
)
from scalable.storage.validation import (
    MAX_BATCHES_AHEAD,
    find_ack_error,
    find_fencing_error,
    find_position_error,
    find_range_error,
    too_far_ahead_error,
)


class PostgresCursorStore(PostgresBase, CursorStore):
    def create_cursor(self, key: SegmentKey, *, subscription: str, position: int | None) -> None:
        parameters = {**key_parameters(key), "subscription": subscription, "position": position}
        if self._execute(queries.CREATE_CURSOR, parameters).fetchone() is None:
            raise SegmentStoreMissing(segment_id=key.segment_id)

    def delete_cursor(self, key: SegmentKey, *, subscription: str) -> None:
        self._execute(queries.DELETE_CURSOR, {**key_parameters(key), "subscription": subscription})

    def cursors(self, key: SegmentKey, *, subscription: str | None = None) -> Sequence[CursorState]:
        return self._read_cursors(key, subscription)[0]

    def advance_generations(self, *, incarnation: int, generations: Sequence[tuple[int, str, int]]) -> None:
        segment_ids, cursors, values = zip(*generations, strict=True) if generations else ((), (), ())
        parameters = {"segment_ids": list(segment_ids), "cursors": list(cursors), "generations": list(values)}
        self._execute(queries.ADVANCE_GENERATIONS, {"incarnation": incarnation, **parameters})

    def acknowledge(
        self,
        key: SegmentKey,
        *,
        subscription: str,
        generation: int,
        position: int,
        incarnation: int | None = None,
    ) -> CursorState:
        rejected, new_position, cursor_incarnation = self._call(
            queries.ACKNOWLEDGE,
            key,
            subscription=subscription,
            generation=generation,
            cursor_incarnation=incarnation,
            position=position,
        )
        if rejected:
            cursor, _, end_offset = self._require_cursor(key, subscription)
            raise find_ack_error(
                key,
                cursor,
                generation=generation,
                position=position,
                incarnation=incarnation,
                end_offset=end_offset,
            ) or concurrent_change_error(key, subscription)
        return CursorState(subscription, new_position, cursor_incarnation, generation)

    def try_acknowledge(self, *, incarnation: int, acks: Sequence[CumulativeAck]) -> list[int | None]:
        parameters = {
            "incarnation": incarnation,
            "segment_ids": [ack.segment_id for ack in acks],
            "cursors": [ack.cursor for ack in acks],
            "generations": [ack.generation for ack in acks],
            "positions": [ack.position for ack in acks],
        }
        return [position for (position,) in self._execute(queries.TRY_ACKNOWLEDGE, parameters).fetchall()]

    def acknowledge_ranges(
        self,
        key: SegmentKey,
        *,
        subscription: str,
        generation: int | None,
        ranges: Ranges,
        incarnation: int | None = None,
    ) -> CursorState:
        rejected, too_far_offset, *state = self._call(
            queries.ACKNOWLEDGE_RANGES,
            key,
            subscription=subscription,
            generation=generation,
            cursor_incarnation=incarnation,
            max_ahead=MAX_BATCHES_AHEAD,
            **range_parameters(ranges),
        )
        if rejected:
            cursor, _, end_offset = self._require_cursor(key, subscription)
            error = find_fencing_error(key, cursor, generation=generation, incarnation=incarnation)
            error = error or find_range_error(key, ranges, end_offset=end_offset)
            raise error or concurrent_change_error(key, subscription)
        if too_far_offset is not None:
            raise too_far_ahead_error(key, too_far_offset)
        return CursorState(subscription, *state)

    def count_unacknowledged(self, key: SegmentKey, *, subscription: str, before: int) -> int:
        return int(self._call(queries.COUNT_UNACKNOWLEDGED, key, subscription=subscription, before=before)[0])

    def seek(self, key: SegmentKey, *, subscription: str, position: int) -> CursorState:
        rejected, cursor_incarnation, cursor_generation = self._call(
            queries.SEEK, key, subscription=subscription, position=position
        )
        if rejected:
            _, low, high = self._require_cursor(key, subscription)
            raise find_position_error(key, position=position, low=low, high=high) or concurrent_change_error(
                key, subscription
            )
        return CursorState(subscription, position, cursor_incarnation, cursor_generation)

    def skip(self, key: SegmentKey, *, subscription: str, count: int) -> CursorState:
        if count < 0:
            raise ValueError(f"cannot skip {count} messages")
        return self._skip(queries.SKIP, key, subscription, count=count)

    def skip_to(self, key: SegmentKey, *, subscription: str, position: int) -> CursorState:
        return self._skip(queries.SKIP_TO, key, subscription, position=position)

    def _skip(self, statement: str, key: SegmentKey, subscription: str, **target: int) -> CursorState:
        rejected, *state = self._call(statement, key, subscription=subscription, **target)
        if rejected:
            self._raise_missing(key, subscription)
        return CursorState(subscription, *state)
