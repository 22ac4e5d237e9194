"""The PostgreSQL implementation of `QueueDispatch`."""

from collections.abc import Mapping

from scalable.storage.base import (
    MAX_PENDING_RANGES,
    ClaimedBatch,
    ClaimedRange,
    ClaimResult,
    QueueDispatch,
    Ranges,
    SegmentKey,
)
from scalable.storage.postgres import queries
from scalable.storage.postgres.base import PostgresBase, range_parameters
from scalable.storage.validation import MAX_BATCHES_AHEAD


class PostgresQueueDispatch(PostgresBase, QueueDispatch):
    def claim(
        self,
        key: SegmentKey,
        *,
        subscription: str,
        consumer: str,
        session: str,
        max_messages: int,
        max_bytes: int,
        lease_seconds: float,
    ) -> ClaimResult:
        rejected, log_id, batch_offsets, firsts, ends, deliveries, unreported, *state = self._call(
            queries.CLAIM,
            key,
            subscription=subscription,
            consumer=consumer,
            session=session,
            max_messages=max_messages,
            max_bytes=max_bytes,
            lease_seconds=lease_seconds,
            max_ranges=MAX_PENDING_RANGES,
            max_ahead=MAX_BATCHES_AHEAD,
        )
        if rejected:
            self._raise_missing(key, subscription)
        ranges: dict[int, list[ClaimedRange]] = {}
        for batch_offset, *bounds in zip(batch_offsets, firsts, ends, deliveries, unreported, strict=True):
            ranges.setdefault(batch_offset, []).append(ClaimedRange(*bounds))
        return ClaimResult(self._fetch_claimed(log_id, ranges), *state)

    def renew(
        self,
        key: SegmentKey,
        *,
        subscription: str,
        session: str,
        lease_seconds: float,
        ranges: Ranges | None = None,
        attempt: bool = False,
    ) -> int:
        return self._update_claims(
            key, subscription, session, ranges, lease_seconds, keep_claims=True, reported=attempt
        )

    def return_claims(
        self,
        key: SegmentKey,
        *,
        subscription: str,
        session: str,
        ranges: Ranges | None,
        delay_seconds: float = 0,
        count_delivery: bool = True,
    ) -> int:
        delivery_decrement = 0 if count_delivery else 1
        return self._update_claims(
            key,
            subscription,
            session,
            ranges,
            delay_seconds,
            keep_claims=False,
            reported=ranges is not None or not count_delivery,
            delivery_decrement=delivery_decrement,
        )

    def _fetch_claimed(
        self, log_id: int, ranges: Mapping[int, list[ClaimedRange]]
    ) -> tuple[ClaimedBatch, ...]:
        if not ranges:
            return ()
        rows = self._execute(queries.BATCHES, {"log_id": log_id, "offsets": list(ranges)}).fetchall()
        return tuple(
            ClaimedBatch(offset, count, payload, tuple(sorted(ranges[offset])))
            for offset, count, payload in rows
        )

    def _update_claims(
        self,
        key: SegmentKey,
        subscription: str,
        session: str,
        ranges: Ranges | None,
        due_in_seconds: float,
        *,
        keep_claims: bool,
        reported: bool,
        delivery_decrement: int = 0,
    ) -> int:
        rejected, messages = self._call(
            queries.UPDATE_CLAIMS,
            key,
            subscription=subscription,
            session=session,
            due_in_seconds=due_in_seconds,
            keep_claims=keep_claims,
            reported=reported,
            delivery_decrement=delivery_decrement,
            **range_parameters(ranges),
        )
        if rejected:
            self._raise_missing(key, subscription)
        return int(messages)
