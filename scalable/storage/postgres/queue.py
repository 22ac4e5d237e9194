"""The PostgreSQL implementation of `QueueDispatch`."""

from collections.abc import Mapping, Sequence

from scalable.storage.base import (
    MAX_PENDING_RANGES,
    ClaimAck,
    ClaimedBatch,
    ClaimedRange,
    ClaimRequest,
    ClaimResult,
    EntryLocation,
    QueueDispatch,
    Ranges,
    SegmentKey,
)
from scalable.storage.postgres import queries
from scalable.storage.postgres.base import PostgresBase, multirange, range_parameters
from scalable.storage.validation import MAX_BATCHES_AHEAD


class PostgresQueueDispatch(PostgresBase, QueueDispatch):
    def claim_segments(
        self,
        requests: Sequence[ClaimRequest],
        *,
        incarnation: int,
        subscription: str,
        consumer: str,
        max_messages: int,
        max_bytes: int,
    ) -> Mapping[int, ClaimResult]:
        parameters = {
            "incarnation": incarnation,
            "subscription": subscription,
            "consumer": consumer,
            "segment_ids": [each.segment_id for each in requests],
            "sessions": [each.session for each in requests],
            "permits": [each.max_messages for each in requests],
            "lease_seconds": [float(each.lease_seconds) for each in requests],
            "max_messages": max_messages,
            "max_bytes": max_bytes,
            "max_ranges": MAX_PENDING_RANGES,
            "max_ahead": MAX_BATCHES_AHEAD,
        }
        results: dict[int, ClaimResult] = {}
        batches: dict[int, tuple[int, bytes, EntryLocation | None, list[ClaimedRange]]] = {}
        for row in self._execute(queries.CLAIM, parameters).fetchall():
            segment_id, base_offset, count, payload, location = row[:5]
            claimed_range, cursor = row[5:9], row[9:]
            if base_offset is not None:
                location = location and EntryLocation(*location)
                *_, ranges = batches.setdefault(base_offset, (count, payload, location, []))
                ranges.append(ClaimedRange(*claimed_range))
                continue
            claimed = [
                ClaimedBatch(offset, count, payload, tuple(sorted(ranges)), location)
                for offset, (count, payload, location, ranges) in sorted(batches.items())
            ]
            results[segment_id] = ClaimResult(tuple(claimed), *cursor)
            batches.clear()
        if not results:
            self._raise_missing(SegmentKey(incarnation, requests[0].segment_id), subscription)
        return results

    def acknowledge_claims(
        self, acks: Sequence[ClaimAck], *, incarnation: int, subscription: str
    ) -> Sequence[int]:
        parameters = {
            "incarnation": incarnation,
            "subscription": subscription,
            "segment_ids": [ack.segment_id for ack in acks],
            "cursor_incarnations": [ack.incarnation for ack in acks],
            "offsets": [multirange(ack.ranges) for ack in acks],
        }
        ((written,),) = self._execute(queries.ACKNOWLEDGE_CLAIMS, parameters).fetchall()
        return list(written)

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
        suspect: bool = False,
    ) -> int:
        delivery_decrement = 0 if count_delivery else 1
        return self._update_claims(
            key,
            subscription,
            session,
            ranges,
            delay_seconds,
            keep_claims=False,
            reported=(ranges is not None and not suspect) or not count_delivery,
            delivery_decrement=delivery_decrement,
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
