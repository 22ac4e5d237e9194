"""Distribute messages among consumers that share a cursor."""

from collections.abc import Mapping, Sequence

from scalable.storage.postgres.base import PostgresBase, multirange, range_parameters
from scalable.storage.types import (
    MAX_BATCHES_AHEAD,
    MAX_PENDING_RANGES,
    ClaimAck,
    ClaimedBatch,
    ClaimedRange,
    ClaimRequest,
    ClaimResult,
    EntryLocation,
    Ranges,
    SegmentKey,
)
from scalable.utils import prepared

CLAIM = """
SELECT * FROM segment_claim(
    %(incarnation)s::bigint, %(subscription)s::text, %(consumer)s::text, %(segment_ids)s::bigint[],
    %(sessions)s::text[], %(permits)s::bigint[], %(lease_seconds)s::float8[],
    %(max_messages)s::bigint, %(max_bytes)s::bigint, %(max_ranges)s::integer, %(max_ahead)s::integer)
"""
_ACKNOWLEDGE_CLAIMS = """
SELECT segment_acknowledge_claims(
    %(incarnation)s::bigint, %(subscription)s::text, %(segment_ids)s::bigint[],
    %(cursor_incarnations)s::bigint[], %(offsets)s::int8multirange[])
"""
_UPDATE_CLAIMS = """
SELECT rejected, messages FROM segment_update_claims(
    %(incarnation)s::bigint, %(segment_id)s::bigint, %(subscription)s::text, %(session)s::text,
    %(firsts)s::bigint[], %(ends)s::bigint[], %(due_in_seconds)s::float8,
    %(keep_claims)s::boolean, %(delivery_decrement)s::integer, %(reported)s::boolean)
"""


class QueueDispatch(PostgresBase):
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
        """Lease messages exclusively to a session until they are acknowledged or the lease expires.

        Redeliveries and delayed messages come first, in the order they became due, followed by new
        messages. If any message is due, at least one is claimed despite the limits. No new messages are
        claimed while the cursor has `MAX_PENDING_RANGES` delivered but unacknowledged ranges.

        A batch in Pulsar has a location instead of its payload.
        """
        return self.claim_segments(
            [ClaimRequest(key.segment_id, session, max_messages, lease_seconds)],
            incarnation=key.incarnation,
            subscription=subscription,
            consumer=consumer,
            max_messages=max_messages,
            max_bytes=max_bytes,
        )[key.segment_id]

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
        """Like `claim`, for distinct segments in one commit. Return the results by segment id.

        The first request is always served, or raises its error. A later one is left out if its cursor is
        busy or missing, or once the total reaches `max_messages` or `max_bytes`.
        """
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
        batches: dict[int, tuple[int, bytes, EntryLocation | None, int, list[ClaimedRange]]] = {}
        for row in prepared.run(CLAIM, parameters, prepare=True).fetchall():
            segment_id, base_offset, count, payload, location, timestamp_us = row[:6]
            claimed_range, cursor = row[6:10], row[10:]
            if base_offset is not None:
                location = location and EntryLocation(*location)
                *_, ranges = batches.setdefault(base_offset, (count, payload, location, timestamp_us, []))
                ranges.append(ClaimedRange(*claimed_range))
                continue
            claimed = [
                ClaimedBatch(offset, count, payload, tuple(sorted(ranges)), location, timestamp_us)
                for offset, (count, payload, location, timestamp_us, ranges) in sorted(batches.items())
            ]
            results[segment_id] = ClaimResult(tuple(claimed), *cursor)
            batches.clear()
        if not results:
            self._raise_missing(SegmentKey(incarnation, requests[0].segment_id), subscription)
        return results

    def acknowledge_claims(
        self, acks: Sequence[ClaimAck], *, incarnation: int, subscription: str
    ) -> Sequence[int]:
        """Acknowledge messages of distinct segments in one commit. Return the ids of the written segments.

        A segment is left out if its cursor is missing or reset, or if a message was never dispatched. Use
        `acknowledge_ranges` for it. Any segment but the first can also be left out because of contention.
        """
        parameters = {
            "incarnation": incarnation,
            "subscription": subscription,
            "segment_ids": [ack.segment_id for ack in acks],
            "cursor_incarnations": [ack.incarnation for ack in acks],
            "offsets": [multirange(ack.ranges) for ack in acks],
        }
        ((written,),) = prepared.run(_ACKNOWLEDGE_CLAIMS, parameters, prepare=True).fetchall()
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
        """Restart the lease on a session's claims in `ranges` (default: all). Return the message count.

        `attempt` reports that the application is about to process the messages.
        """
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
        """Release a session's claims in `ranges` (None: all) and return the message count.

        The messages can be claimed again after `delay_seconds`. If `count_delivery` is false, this
        delivery does not add to their delivery count. Otherwise, with `suspect` or without `ranges`, it
        counts as unreported, like an expired claim, unless `renew` has reported an attempt.
        """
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
            _UPDATE_CLAIMS,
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
