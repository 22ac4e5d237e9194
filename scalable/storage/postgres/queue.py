"""Distribute messages among consumers that share a cursor.

* A *cursor* is a subscription's progress in one segment. `key` identifies the segment, and `incarnation` the
  topic. A cursor is *busy* while another statement has locked it, and *reset* after a seek.
* A *claim* leases offset ranges to one consumer's session. A *claimant* is a consumer that asks for messages,
  and its *permits* are how many it can take.
* A *job* is a message of a queue. It is *dispatched* once a claim has reached it.

See docs/design/queues.md.
"""

from collections.abc import Mapping, Sequence

from scalable.db import prepared
from scalable.db.prepared import AsyncExecute, Row
from scalable.storage.postgres.base import PostgresBase, key_parameters, multirange, range_parameters, to_json
from scalable.storage.types import (
    MAX_BATCHES_AHEAD,
    MAX_UNACKNOWLEDGED_RANGES,
    ClaimAcks,
    Claimant,
    ClaimedBatch,
    ClaimedRange,
    ClaimRequest,
    ClaimResult,
    ClaimUpdate,
    EntryLocation,
    Ranges,
    SegmentKey,
)

CLAIM = """
SELECT r.ordinality - 1, claimed.* FROM ROWS FROM (jsonb_to_recordset(%(requests)s::jsonb) AS (
    incarnation bigint, subscription text, segment_ids bigint[], claimants jsonb, max_messages bigint,
    max_bytes bigint, cached jsonb)) WITH ORDINALITY AS r,
LATERAL segment_claim(
    r.incarnation, r.subscription, r.segment_ids, jsonb_set(r.claimants, '{0,cached}', r.cached),
    r.max_messages, r.max_bytes, %(max_ranges)s::integer, %(max_ahead)s::integer, %(wait)s::boolean
) AS claimed
"""
_ACKNOWLEDGE_CLAIMS = """
SELECT segment_acknowledge_claims(
    r.incarnation, r.subscription, r.segment_ids, r.cursor_incarnations, r.offsets, %(wait)s::boolean)
FROM jsonb_to_recordset(%(requests)s::jsonb) AS r (
    incarnation bigint, subscription text, segment_ids bigint[], cursor_incarnations bigint[],
    offsets int8multirange[])
"""
_LIST_DRAINED = "SELECT drained, retained FROM segment_list_drained(%s::bigint, %s::text)"
_COUNT_CLAIMS = """
SELECT l.segment_id, count(*)
FROM segment_log l JOIN segment_cursor c USING (log_id), segment_current_position(c.cursor_id) AS at,
     segment_list_claims(c.cursor_id, at.position, at.frontier) AS p
WHERE l.incarnation = %s AND c.subscription = %s AND at.ranges > 0 GROUP BY 1
"""
SAMPLE_PAGE_RANGES = 5_000
_SAMPLE = """
SELECT acknowledged + (%(known)s::int8multirange - examined), next_start
FROM segment_log l JOIN segment_cursor c USING (log_id), segment_sample_acknowledged(
    log_id, segment_current_position(c.cursor_id), %(wanted)s::int8multirange, %(page_start)s::bigint,
    %(page_size)s::integer)
WHERE l.incarnation = %(incarnation)s AND l.segment_id = %(segment_id)s AND c.subscription = %(subscription)s
"""
_COUNT_CLAIMED = """
SELECT coalesce(sum(segment_count_offsets(offsets)), 0)
FROM segment_list_consumer_claims(%s::bigint, %s::text, %s::text)
"""
_REVOKE_CLAIMS = "SELECT * FROM segment_revoke_claims(%s::bigint, %s::text, %s::text)"
_LOCK_CURSOR = """
SELECT c.cursor_id FROM segment_log l JOIN segment_cursor c USING (log_id)
WHERE l.incarnation = %(incarnation)s AND l.segment_id = %(segment_id)s AND c.subscription = %(subscription)s
FOR NO KEY UPDATE OF c
"""
_REVOKED_OFFSETS = "SELECT segment_revoked_offsets(c, %s::text) FROM segment_cursor c WHERE cursor_id = %s"
_UPDATE_CLAIMS = "SELECT * FROM segment_update_queue_claims(%s::bigint, %s::text, %s::bigint[], %s::jsonb)"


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
        claimed while the cursor has `MAX_UNACKNOWLEDGED_RANGES` claimed ranges.

        A batch in Pulsar has a location instead of its payload.
        """
        permits = max(max_messages, 1)
        claimant = Claimant(consumer, permits, [session], [permits], [lease_seconds])
        request = ClaimRequest(
            key.incarnation, subscription, [key.segment_id], [claimant], permits, max_bytes
        )
        results = self.claim_segments(request)
        if not results:
            self._raise_missing(key, subscription)
        return results[key.segment_id]

    def list_drained(self, *, incarnation: int, subscription: str) -> tuple[Ranges, Ranges]:
        """Return the ids of the fully acknowledged sealed segments, and of all segments, as id ranges."""
        ((drained, retained),) = prepared.execute(_LIST_DRAINED, [incarnation, subscription])
        drained_ids = [(run.lower, run.upper) for run in drained]
        retained_ids = [(run.lower, run.upper) for run in retained]
        return drained_ids, retained_ids

    def count_claims(self, *, incarnation: int, subscription: str) -> dict[int, int]:
        """Count the claimed ranges by segment id."""
        return dict(prepared.execute(_COUNT_CLAIMS, [incarnation, subscription], prepare=False))

    def count_claimed(self, *, incarnation: int, subscription: str, consumer: str) -> int:
        """Count the messages that a consumer has claimed."""
        ((count,),) = prepared.execute(_COUNT_CLAIMED, [incarnation, subscription, consumer], prepare=False)
        return int(count)

    def revoke_claims(self, *, incarnation: int, subscription: str, consumer: str) -> set[int]:
        """Take all claims from a consumer, and return their segments' ids. The cursors must be locked."""
        rows = prepared.execute(_REVOKE_CLAIMS, [incarnation, subscription, consumer], prepare=False)
        return {segment_id for (segment_id,) in rows}

    def lock_revoked(self, key: SegmentKey, *, subscription: str, consumer: str) -> Ranges:
        """Lock a cursor, and return the offsets that `revoke_claims` has taken from a consumer."""
        cursors = prepared.execute(_LOCK_CURSOR, {**key_parameters(key), "subscription": subscription})
        if not cursors:
            return ()

        # This is a statement of its own, so that it sees a revocation for which the lock has waited.
        ((cursor_id,),) = cursors
        ((revoked,),) = prepared.execute(_REVOKED_OFFSETS, [consumer, cursor_id])
        return [(run.lower, run.upper) for run in revoked]

    def refresh_acknowledged(
        self, key: SegmentKey, *, subscription: str, known: Ranges, wanted: Ranges, page_start: int
    ) -> tuple[Ranges, int]:
        """Update the `known` acknowledged offsets in a bounded step. Return them and the next `page_start`.

        The result is exact for the `wanted` offsets, and among the oldest and the newest unfinished jobs.
        Successive calls cover those in between, one page each, if they pass on the returned `page_start`.
        """
        parameters = {
            **key_parameters(key),
            "subscription": subscription,
            "known": multirange(known),
            "wanted": multirange(wanted),
            "page_start": page_start,
            "page_size": SAMPLE_PAGE_RANGES,
        }
        rows = prepared.execute(_SAMPLE, parameters, prepare=False)
        if not rows:  # The cursor is missing.
            return (), 0

        acknowledged, next_start = rows[0]
        return [(run.lower, run.upper) for run in acknowledged], next_start

    def claim_segments(self, request: ClaimRequest) -> Mapping[int, ClaimResult]:
        """Like `claim`, for many segments and consumers in one commit. Return the results by segment id.

        It waits for the first segment's cursor, and has no results if that is missing. Another segment is
        left out once the limits are reached, or if its cursor is busy or missing.
        """
        rows = prepared.execute(CLAIM, _claim_parameters([request], wait=True))
        # The first column is the index of the request.
        return _claim_results([row[1:] for row in rows])

    async def try_claim_segments(
        self, execute: AsyncExecute, requests: Sequence[ClaimRequest]
    ) -> list[Mapping[int, ClaimResult]]:
        """Like `claim_segments`, for many requests in one commit. One that would wait has no results."""
        rows = await execute(CLAIM, _claim_parameters(requests, wait=False))

        rows_by_request: list[list[Row]] = [[] for _ in requests]
        for row in rows:
            request_index = row[0]
            rows_by_request[request_index].append(row[1:])
        return [_claim_results(request_rows) for request_rows in rows_by_request]

    def acknowledge_claims(self, request: ClaimAcks) -> Sequence[int]:
        """Acknowledge messages in one commit. Return the ids of the written segments.

        A segment is left out if its cursor is missing or reset, or if a message was never dispatched or was
        revoked. Use `acknowledge_ranges` for it. Busy cursors are handled as in `claim_segments`.
        """
        ((written,),) = prepared.execute(_ACKNOWLEDGE_CLAIMS, _ack_parameters([request], wait=True))
        return list(written)

    async def try_acknowledge_claims(
        self, execute: AsyncExecute, requests: Sequence[ClaimAcks]
    ) -> list[Sequence[int]]:
        """Like `acknowledge_claims`, for many requests in one commit. One that would wait writes nothing."""
        rows = await execute(_ACKNOWLEDGE_CLAIMS, _ack_parameters(requests, wait=False))
        # The statement has no effect and no rows if a pooler has switched to another run of the database.
        return [written for (written,) in rows] if rows else [() for _ in requests]

    def update_claims(
        self, updates: Sequence[ClaimUpdate], *, incarnation: int, subscription: str
    ) -> dict[int, int]:
        """Apply updates in order, in one commit. Return the number of messages of each, by its index.

        Busy and missing cursors are handled as in `claim_segments`.
        """
        segment_ids = list(dict.fromkeys(update.segment_id for update in updates))
        # The SQL function takes an update's ranges as the two arrays `firsts` and `ends`.
        records = [
            update._replace(ranges=None)._asdict() | range_parameters(update.ranges) for update in updates
        ]
        return dict(
            prepared.execute(_UPDATE_CLAIMS, [incarnation, subscription, segment_ids, to_json(records)])
        )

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
        """Apply one `ClaimUpdate.renewal`, and return its number of messages."""
        update = ClaimUpdate.renewal(
            key.segment_id, session, ranges, lease_seconds=lease_seconds, attempt=attempt
        )
        return self._update_segment(key, subscription, update)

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
        """Apply one `ClaimUpdate.release`, and return its number of messages."""
        update = ClaimUpdate.release(
            key.segment_id,
            session,
            ranges,
            delay_seconds=delay_seconds,
            count_delivery=count_delivery,
            suspect=suspect,
        )
        return self._update_segment(key, subscription, update)

    def _update_segment(self, key: SegmentKey, subscription: str, update: ClaimUpdate) -> int:
        """Apply one update and return its number of messages, or raise if the cursor is missing."""
        counts = self.update_claims([update], incarnation=key.incarnation, subscription=subscription)
        if not counts:
            self._raise_missing(key, subscription)
        return counts[0]


def _claim_parameters(requests: Sequence[ClaimRequest], *, wait: bool) -> dict[str, str | int]:
    return {
        "requests": to_json(requests),
        "max_ranges": MAX_UNACKNOWLEDGED_RANGES,
        "max_ahead": MAX_BATCHES_AHEAD,
        "wait": wait,
    }


def _ack_parameters(requests: Sequence[ClaimAcks], *, wait: bool) -> dict[str, str | int]:
    """Return the parameters of `_ACKNOWLEDGE_CLAIMS`. Each request has arrays with an item per segment."""
    records = [
        {
            "incarnation": incarnation,
            "subscription": subscription,
            "segment_ids": [ack.segment_id for ack in acks],
            "cursor_incarnations": [ack.incarnation for ack in acks],
            "offsets": [multirange(ack.ranges) for ack in acks],
        }
        for incarnation, subscription, acks in requests
    ]
    return {"requests": to_json(records), "wait": wait}


def _claim_results(rows: Sequence[Row]) -> dict[int, ClaimResult]:
    """Group the rows of `segment_claim` by segment id.

    A segment has a row for each claimed range, and then a row without a batch that describes its cursor. Only
    the first row of a batch has the payload.
    """
    results: dict[int, ClaimResult] = {}
    stored_batches: dict[int, Row] = {}
    ranges: dict[tuple[int, int], list[ClaimedRange]] = {}

    for row in rows:
        segment_id, base_offset, count, payload, location, timestamp_us, claimant = row[:7]
        range_columns = row[7:11]
        cursor_columns = row[11:16]
        schema_version = row[16]

        if base_offset is not None:
            stored_batches.setdefault(base_offset, (count, payload, location, timestamp_us, schema_version))
            ranges.setdefault((base_offset, claimant), []).append(ClaimedRange(*range_columns))
        else:
            results[segment_id] = ClaimResult(_build_batches(stored_batches, ranges), *cursor_columns)
            stored_batches = {}
            ranges = {}
    return results


def _build_batches(
    stored_batches: Mapping[int, Row], ranges: Mapping[tuple[int, int], Sequence[ClaimedRange]]
) -> tuple[ClaimedBatch, ...]:
    """Return a segment's batches, once for each claimant. `ranges` is by base offset and claimant."""
    batches = []
    for (base_offset, claimant), claimed_ranges in sorted(ranges.items()):
        count, payload, location, timestamp_us, schema_version = stored_batches[base_offset]
        batch = ClaimedBatch(
            base_offset,
            count,
            payload or b"",
            tuple(sorted(claimed_ranges)),
            EntryLocation(*location) if location else None,
            timestamp_us,
            claimant,
            schema_version,
        )
        batches.append(batch)
    return tuple(batches)
