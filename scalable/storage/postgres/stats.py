"""Report sizes and backlogs, with one query per call.

* A *store* is one segment's log and cursors. An *incarnation* is the id of a topic.
* A *cursor* is a subscription's position in a segment. A *divided* segment has one for each key range.
* A *backlog* is the messages that a cursor has not acknowledged. The *lag* adds their age.
* Readers stop at the *stable offset*, the first offset of the oldest open transaction. That transaction is a
  *block*, and the confirmed messages behind it are *held*.

`scalable/storage/types.py` describes the results.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TypeVar

from scalable.db import lookups, prepared
from scalable.db.prepared import Query
from scalable.domain.errors import SegmentStoreMissing
from scalable.storage.postgres.base import PostgresBase, to_json
from scalable.storage.types import (
    Block,
    CursorBacklog,
    CursorUsage,
    GroupPositions,
    Head,
    Held,
    ProducerRecord,
    SegmentKey,
    SegmentLag,
    SegmentStats,
)

_Row = TypeVar("_Row")

_SEGMENT_STATS = "SELECT * FROM segment_stores(%s::bigint, %s::bigint[])"
_STATS_OF_TOPICS = "SELECT id, found.* FROM unnest(%s::bigint[]) AS id, segment_stores(id, NULL) AS found"
_GROUP_POSITIONS = "SELECT * FROM segment_group_positions(%s::bigint, %s::text)"
_UNFINISHED_AT = """
SELECT segment_id FROM segment_log WHERE incarnation = %s
   AND (end_offset IS NULL OR end_offset > coalesce((%s::jsonb ->> segment_id::text)::bigint, 0))
"""
_TOPIC_SIZES = """
SELECT incarnation, (SELECT sum(size_bytes)::bigint FROM segment_sizes(incarnation))
FROM segment_log WHERE %(incarnations)s::bigint[] IS NULL OR incarnation = ANY(%(incarnations)s::bigint[])
GROUP BY 1 ORDER BY 2 DESC, 1
"""
# A job that its consumer has given back counts from its retry time. The next claim replaces that time with
# the end of its lease. A job whose lease ran out keeps its age.
_RETRY_AT_MS = """CASE WHEN CASE WHEN p.session IS NULL
    THEN p.due_at > statement_timestamp() OR p.deliveries > 0 AND p.reported
    ELSE p.deliveries > 1 AND p.unreported = 0 END THEN (extract(epoch FROM p.due_at) * 1000)::bigint END"""
# A delayed message stays at the position and would hide the lag of the messages behind it. In that case
# the query also reads the pending ranges that are due first, the next undispatched batches, and the running
# jobs, which count from their claims. Otherwise a scheduled job or a retry would hide a consumer that hangs.
_LAGS_OF_LOGS = f"""
SELECT l.incarnation, c.subscription, l.segment_id, max(log_end),
       ceil(sum((c.hash_end - c.hash_start + 1) * (greatest(0, log_end - at.frontier) + at.pending
         - at.set_aside
         - segment_count_offsets(segment_invisible_offsets(l.log_id, c.subscription, at.frontier, log_end))
         )) / 65536)::bigint
         + sum(at.set_aside),
       count(*) > 1,
       min(head.stored_at_ms),
       min(CASE WHEN head.deliver_at_ms > head.stored_at_ms THEN least(head.deliver_at_ms, (
           SELECT min(greatest((extract(epoch FROM appended_at) * 1000)::bigint, deliver_at_ms)) FROM (
               (SELECT b.appended_at, greatest(b.deliver_at_ms, p.retry_at_ms) AS deliver_at_ms
                FROM (
                    SELECT p.batch_offset, {_RETRY_AT_MS} AS retry_at_ms FROM segment_list_due(at, 100) p
                ) p, LATERAL (
                    SELECT b.appended_at, b.deliver_at_ms FROM segment_batch b
                    WHERE b.log_id = l.log_id AND b.base_offset = p.batch_offset LIMIT 1) b)
               UNION ALL
               (SELECT b.appended_at, b.deliver_at_ms
                FROM segment_first_batches(l.log_id, segment_batch_at(l.log_id, at.frontier), 100) b
                WHERE at.frontier < log_end AND b.base_offset < log_end
                  AND segment_batch_outcome(l.log_id, b.base_offset, b.transaction_id)
                      IS DISTINCT FROM 'aborted'
                  AND CASE WHEN EXISTS (SELECT FROM segment_target t WHERE t.log_id = l.log_id)
                      THEN NOT segment_is_excluded(l.log_id, c.subscription, b.base_offset) ELSE true END)
               UNION ALL
               (SELECT NULL, segment_oldest_claim_ms(at, 100) WHERE at.ranges > 0)
           ) AS later)) ELSE head.stored_at_ms END),
       array_agg(ARRAY[c.hash_start, c.hash_end, CASE WHEN at.ranges = 0 THEN head.stored_at_ms ELSE (
           SELECT (extract(epoch FROM b.appended_at) * 1000)::bigint
           FROM segment_last_batch(l.log_id, at.frontier) b WHERE at.frontier < log_end) END]),
       sum(at.set_aside)
FROM segment_log l JOIN segment_cursor c ON c.log_id = l.log_id
CROSS JOIN LATERAL segment_current_position(c.cursor_id) AS at
CROSS JOIN LATERAL segment_stable_offset(l) AS log_end
LEFT JOIN LATERAL (
    SELECT (extract(epoch FROM b.appended_at) * 1000)::bigint AS stored_at_ms, greatest(b.deliver_at_ms, (
        SELECT {_RETRY_AT_MS} FROM segment_list_pending(at, 1) p WHERE at.ranges > 0)) AS deliver_at_ms
    FROM segment_last_batch(l.log_id, segment_pass_invisible(l.log_id, c.subscription, at.position)) b
    WHERE at.position < log_end LIMIT 1
) AS head ON true
WHERE l.incarnation = ANY(%(incarnations)s::bigint[]) AND l.log_id NOT IN (SELECT log FROM plain)
GROUP BY 1, 2, 3
"""
# That query calls seven functions for each cursor. Most sealed logs need none of them.
_LAGS = f"""
WITH plain AS MATERIALIZED (
    SELECT * FROM (
        SELECT *, bool_and(is_plain) OVER (PARTITION BY log) AS is_plain_log
        FROM segment_plain_lags(%(incarnations)s::bigint[])) AS sealed
    WHERE is_plain_log)
{_LAGS_OF_LOGS}
UNION ALL
SELECT topic, cursor_name, segment, log_end, backlog, false, stored_at_ms, stored_at_ms,
       ARRAY[ARRAY[0, 65535, stored_at_ms]], 0
FROM plain ORDER BY 1, 2, 3
"""
# Only the first batches behind a transaction are read. Later ones count as waiting, whoever wrote them.
# A sealed segment cannot drain, so its children have waited since it was sealed.
_BLOCKS = """
SELECT DISTINCT ON (l.incarnation) l.incarnation, p.transaction_id::text,
       (sum(segment_end_offset(l) - p.first_offset - behind.own)
        OVER (PARTITION BY l.incarnation, p.transaction_id))::bigint,
       greatest(0, extract(epoch FROM clock_timestamp() - since) * 1000)::bigint
FROM (SELECT DISTINCT ON (log_id) * FROM transaction_participant ORDER BY log_id, first_offset) p
JOIN segment_log l USING (log_id)
CROSS JOIN LATERAL (
    SELECT coalesce(sum(count) FILTER (WHERE is_own), 0) AS own,
           coalesce(min(appended_at) FILTER (WHERE NOT is_own),
                    CASE WHEN count(*) = %(batches)s THEN max(appended_at) END) AS waiting_since
    FROM (
        SELECT b.count, b.appended_at, b.transaction_id IS NOT DISTINCT FROM p.transaction_id AS is_own
        FROM segment_first_batches(l.log_id, p.first_offset, %(batches)s) b) AS batches
) AS behind
CROSS JOIN LATERAL least(behind.waiting_since, l.terminated_at) AS since
WHERE since IS NOT NULL AND (%(incarnation)s::bigint IS NULL OR l.incarnation = %(incarnation)s)
ORDER BY l.incarnation, since
"""
# As above, the batches after the first ones count as confirmed, unless they were aborted.
_HELD = """
SELECT l.incarnation, l.segment_id,
       (log_end - p.first_offset - behind.open
        - segment_count_offsets(segment_aborted_offsets(l.log_id, p.first_offset, log_end)))::bigint,
       (extract(epoch FROM behind.waiting_since) * 1000)::bigint
FROM (SELECT DISTINCT ON (log_id) * FROM transaction_participant ORDER BY log_id, first_offset) p
JOIN segment_log l USING (log_id)
CROSS JOIN LATERAL segment_end_offset(l) AS log_end
CROSS JOIN LATERAL (
    SELECT coalesce(sum(count) FILTER (WHERE outcome = 'open'), 0) AS open,
           coalesce(min(appended_at) FILTER (WHERE outcome IS NULL OR outcome = 'committed'),
                    max(appended_at)) AS waiting_since
    FROM (
        SELECT b.count, b.appended_at,
               segment_batch_outcome(l.log_id, b.base_offset, b.transaction_id) AS outcome
        FROM segment_first_batches(l.log_id, p.first_offset, %(batches)s) b OFFSET 0) AS batches
) AS behind
WHERE l.incarnation = ANY(%(incarnations)s::bigint[])
"""
_BLOCK_BATCHES = 1_000
_MESSAGE_COUNTS = """
SELECT l.incarnation,
       sum(greatest(0, log_end - log_start)
           - segment_count_offsets(segment_aborted_offsets(l.log_id, log_start, log_end)))::bigint
FROM segment_log l, segment_first_offset(l) AS log_start, segment_stable_offset(l) AS log_end
WHERE l.incarnation = ANY(%(incarnations)s::bigint[]) GROUP BY 1
"""
_HEADS = """
SELECT id, at, (extract(epoch FROM b.appended_at) * 1000)::bigint,
       segment_bytes_from(l.log_id, greatest(b.base_offset, l.start_offset)), coalesce(b.deliver_at_ms, 0)
FROM unnest(%(segment_ids)s::bigint[], %(offsets)s::bigint[]) AS wanted (id, at)
JOIN segment_log l ON l.incarnation = %(incarnation)s AND l.segment_id = id
CROSS JOIN LATERAL segment_last_batch(l.log_id, at) AS b
"""
_CURSORS_OF_TOPICS = """
SELECT id, found.* FROM unnest(%(incarnations)s::bigint[]) AS id, segment_cursor_backlogs(id, NULL) AS found
"""
_BACKLOGS_OF_TOPICS = f"""{_CURSORS_OF_TOPICS}
WHERE cursor_position < log_end OR (first_hash, last_hash) <> (0, 65535)
"""
# In an undivided sealed segment that no transaction or targeted message has reached, the backlog follows from
# the cursor's position alone. Summing those here costs a tenth of `segment_cursor_backlogs`.
_PLAIN_BACKLOG = """
SELECT coalesce(sum(plain.backlog), 0)::bigint,
       coalesce(array_agg(l.segment_id) FILTER (WHERE plain.backlog IS NULL), '{}')
FROM segment_log l LEFT JOIN LATERAL (
    SELECT greatest(0, l.end_offset - p.frontier + p.pending) AS backlog FROM segment_position p
    WHERE l.end_offset IS NOT NULL AND p.cursor_id = (
        SELECT c.cursor_id FROM segment_cursor c
        WHERE c.log_id = l.log_id AND c.subscription = %(subscription)s
          AND c.hash_start = 0 AND c.hash_end = 65535)
      AND NOT EXISTS (SELECT FROM transaction_participant t WHERE t.log_id = l.log_id)
      AND NOT EXISTS (SELECT FROM segment_aborted a WHERE a.log_id = l.log_id)
      AND NOT EXISTS (SELECT FROM segment_target t WHERE t.log_id = l.log_id)
    ORDER BY p.incarnation DESC, p.position DESC, p.revision DESC LIMIT 1
) AS plain ON true
WHERE l.incarnation = %(incarnation)s
"""
_USAGE_OF_TOPICS = """
SELECT id, found.* FROM unnest(%(incarnations)s::bigint[]) AS id, segment_usage(id, NULL) AS found
"""
_OF_SEGMENTS = """
SELECT * FROM segment_cursor_backlogs(
    %(incarnation)s::bigint, %(subscription)s::text, %(ids)s::bigint[], %(exact)s::boolean)
"""
_OF_SUBSCRIPTIONS = """
SELECT id, found.*
FROM unnest(%s::bigint[], %s::text[], %s::text[]) AS wanted (id, name, segment_ids),
     segment_cursor_backlogs(id, name, segment_ids::bigint[], false) AS found
"""

SIZES: Query[dict[int, int]] = Query("SELECT * FROM segment_sizes(%(incarnation)s::bigint)", dict)
BACKLOGS = Query(
    "SELECT * FROM segment_cursor_backlogs(%(incarnation)s::bigint, %(subscription)s::text)",
    lambda rows: [CursorBacklog(*row) for row in rows],
)
USAGE = Query(
    "SELECT * FROM segment_usage(%(incarnation)s::bigint, %(subscription)s::text)",
    lambda rows: [CursorUsage(*row) for row in rows],
)
PRODUCERS = Query(
    "SELECT * FROM segment_producers(%(incarnation)s::bigint, %(limit)s::bigint, %(offset)s::bigint)",
    lambda rows: [ProducerRecord(*row) for row in rows],
)
_NAMED_PRODUCERS = """
SELECT p.name::text, p.role::text,
       (SELECT coalesce(max(segment_last_sequence(s)), -1) FROM segment_sequence s
        WHERE s.producer_id = p.producer_id),
       p.expiry::text, floor(extract(epoch FROM p.used_at) * 1000)::bigint
FROM segment_producer p WHERE incarnation = %(incarnation)s AND name = ANY(%(names)s::text[])
ORDER BY name, role LIMIT %(limit)s OFFSET %(offset)s
"""


class StorageStats(PostgresBase):
    def stats(self, key: SegmentKey) -> SegmentStats:
        """Return the offsets and size of one store."""
        stats_by_id = self.segment_stats(incarnation=key.incarnation, segment_ids=[key.segment_id])
        if key.segment_id not in stats_by_id:
            raise SegmentStoreMissing(segment_id=key.segment_id)
        return stats_by_id[key.segment_id]

    def segment_stats(
        self, *, incarnation: int, segment_ids: Collection[int] | None = None
    ) -> Mapping[int, SegmentStats]:
        """Return `stats` by segment id. They share a snapshot, so no transaction ends between two of them."""
        ids = None if segment_ids is None else list(segment_ids)
        rows = prepared.execute(_SEGMENT_STATS, [incarnation, ids])
        return {segment_id: SegmentStats(*values) for segment_id, *values in rows}

    def segment_stats_by_topic(
        self, *, incarnations: Sequence[int]
    ) -> Mapping[int, Mapping[int, SegmentStats]]:
        """Return `segment_stats` for many topics."""
        stores: dict[int, dict[int, SegmentStats]] = {incarnation: {} for incarnation in incarnations}
        for incarnation, segment_id, *values in prepared.run(_STATS_OF_TOPICS, [list(stores)], prepare=False):
            stores[incarnation][segment_id] = SegmentStats(*values)
        return stores

    def read_group_positions(self, *, incarnation: int, subscription: str) -> GroupPositions:
        """Return the positions of a checkpoint group, whose cursors are never divided."""
        (row,) = prepared.execute(_GROUP_POSITIONS, [incarnation, subscription])
        segment_ids, offsets, unfinished_ids, trimmed_ids = (array or [] for array in row)
        return GroupPositions(dict(zip(segment_ids, offsets, strict=True)), unfinished_ids, trimmed_ids)

    def list_unfinished_at(self, *, incarnation: int, positions: Mapping[int, int]) -> list[int]:
        """Return the segments that have or can get messages after these offsets, which default to 0."""
        rows = prepared.run(_UNFINISHED_AT, [incarnation, to_json(positions)], prepare=False)
        return [segment_id for (segment_id,) in rows]

    def sizes(self, *, incarnation: int) -> Mapping[int, int]:
        """Return the stored bytes of each of a topic's segments."""
        return SIZES(incarnation=incarnation)

    def topic_sizes(self, *, incarnations: Sequence[int] | None = None) -> Mapping[int, int]:
        """Return the stored bytes of these topics (default: all), largest first."""
        parameters = {"incarnations": None if incarnations is None else list(incarnations)}
        return dict(prepared.run(_TOPIC_SIZES, parameters, prepare=False).fetchall())

    def find_evictable(self) -> Sequence[tuple[int, bool, bool]]:
        """Return the topics from which their own limits may delete messages now.

        Each has its incarnation, whether a batch is older than the TTL, and whether the topic may be full.
        """
        return prepared.execute("SELECT * FROM segment_find_evictable()")

    def estimate_namespace_sizes(self, *, tenants: Collection[str]) -> Sequence[tuple[int, str, int]]:
        """Return (id, tenant, bytes) for the namespaces that limit their total storage or are in `tenants`.

        The bytes can be too high, but never too low.
        """
        return prepared.execute("SELECT * FROM segment_namespace_spans(%s::text[])", [list(tenants)])

    def backlogs(
        self,
        *,
        incarnation: int,
        subscription: str | None = None,
        segment_ids: Collection[int] | None = None,
        exact: bool = True,
    ) -> Sequence[CursorBacklog]:
        """Return the backlog of each of a topic's cursors, sorted by segment, subscription and hash.

        Without `segment_ids`, the cost grows with the number of retained segments. `exact` applies only with
        `segment_ids`. If it is false, only the next 100 aborted ranges of each cursor are subtracted, which
        is faster but can overstate the backlog.
        """
        values: dict[str, object] = {"incarnation": incarnation, "subscription": subscription}
        if segment_ids is None:
            rows = lookups.look_up(BACKLOGS.statement, values)
        else:
            rows = lookups.look_up(_OF_SEGMENTS, values | {"ids": sorted(segment_ids), "exact": exact})
        return BACKLOGS.parse(rows)

    def sum_plain_backlog(self, *, incarnation: int, subscription: str) -> tuple[int, list[int]]:
        """Return the backlog of most sealed segments, and the ids of the segments that need `backlogs`."""
        parameters = {"incarnation": incarnation, "subscription": subscription}
        ((messages, other_ids),) = prepared.execute(_PLAIN_BACKLOG, parameters, prepare=False)
        return messages, other_ids

    def usage(self, *, incarnation: int, subscription: str | None = None) -> Sequence[CursorUsage]:
        """Return byte backlogs and claim counts for the same cursors as `backlogs`."""
        return USAGE(incarnation=incarnation, subscription=subscription)

    def producers(self, *, incarnation: int, limit: int, offset: int = 0) -> Sequence[ProducerRecord]:
        """Return a page of the producers that have deduplication state, sorted by name and role."""
        return PRODUCERS(incarnation=incarnation, limit=limit, offset=offset)

    def named_producers(
        self, *, incarnation: int, names: Collection[str], limit: int, offset: int
    ) -> Sequence[ProducerRecord]:
        """Like `producers`, for those with these names."""
        parameters = {"incarnation": incarnation, "names": list(names), "limit": limit, "offset": offset}
        return [ProducerRecord(*row) for row in prepared.run(_NAMED_PRODUCERS, parameters, prepare=False)]

    def lags(self, *, incarnations: Sequence[int]) -> Sequence[SegmentLag]:
        """Return the lag of every subscription of these topics, in each segment."""
        parameters = {"incarnations": list(incarnations)}
        return [SegmentLag(*row) for row in prepared.run(_LAGS, parameters, prepare=False).fetchall()]

    def find_heads(
        self, *, incarnation: int, positions: Collection[tuple[int, int]]
    ) -> Mapping[tuple[int, int], Head]:
        """Describe the messages at these (segment id, offset) pairs. Deleted ones are left out."""
        if not positions:
            return {}

        segment_ids, offsets = map(list, zip(*positions, strict=True))
        parameters = {"incarnation": incarnation, "segment_ids": segment_ids, "offsets": offsets}
        rows = prepared.run(_HEADS, parameters, prepare=False)
        return {(segment_id, offset): Head(*values) for segment_id, offset, *values in rows}

    def backlogs_by_topic(
        self, *, incarnations: Sequence[int], with_drained: bool = False
    ) -> Mapping[int, Sequence[CursorBacklog]]:
        """Return `backlogs` for many topics. Undivided, fully acknowledged segments need `with_drained`."""
        statement = _CURSORS_OF_TOPICS if with_drained else _BACKLOGS_OF_TOPICS
        return self._read_topics(statement, CursorBacklog, incarnations)

    def backlogs_by_subscription(
        self, keys: Mapping[tuple[int, str], Collection[int]]
    ) -> Mapping[tuple[int, str], Sequence[CursorBacklog]]:
        """Return `backlogs` with `exact=False`, given the segment ids by (incarnation, subscription)."""
        columns = [
            [incarnation for incarnation, _ in keys],
            [name for _, name in keys],
            # The lists differ in length, which a two-dimensional array does not allow, so each is text.
            list(map(prepared.to_array_literal, keys.values())),
        ]

        cursors: dict[tuple[int, str], list[CursorBacklog]] = {key: [] for key in keys}
        for incarnation, *values in prepared.execute(_OF_SUBSCRIPTIONS, columns):
            cursor = CursorBacklog(*values)
            cursors[incarnation, cursor.subscription].append(cursor)
        return cursors

    def usage_by_topic(self, *, incarnations: Sequence[int]) -> Mapping[int, Sequence[CursorUsage]]:
        """Return `usage` for many topics."""
        return self._read_topics(_USAGE_OF_TOPICS, CursorUsage, incarnations)

    def _read_topics(
        self, statement: str, build: Callable[..., _Row], incarnations: Sequence[int]
    ) -> dict[int, list[_Row]]:
        """Run a statement whose first column is the incarnation, and build an item from the other columns."""
        rows_by_topic: dict[int, list[_Row]] = {incarnation: [] for incarnation in incarnations}
        parameters = {"incarnations": list(rows_by_topic)}
        for incarnation, *values in prepared.run(statement, parameters, prepare=False):
            rows_by_topic[incarnation].append(build(*values))
        return rows_by_topic

    def count_messages(self, *, incarnations: Sequence[int]) -> Mapping[int, int]:
        """Return the number of readable messages that each of these topics stores."""
        parameters = {"incarnations": list(incarnations)}
        return dict(prepared.run(_MESSAGE_COUNTS, parameters, prepare=False).fetchall())

    def find_blocks(self, *, incarnation: int | None = None) -> Mapping[int, Block]:
        """Return the transaction that has kept messages waiting longest, for one topic or for each."""
        rows = prepared.run(_BLOCKS, {"incarnation": incarnation, "batches": _BLOCK_BATCHES}, prepare=False)
        return {topic_incarnation: Block(*values) for topic_incarnation, *values in rows}

    def find_held(self, *, incarnations: Sequence[int]) -> Mapping[tuple[int, int], Held]:
        """Return the confirmed messages after the stable offsets, by incarnation and segment id."""
        parameters = {"incarnations": list(incarnations), "batches": _BLOCK_BATCHES}
        rows = prepared.run(_HELD, parameters, prepare=False)
        return {
            (incarnation, segment_id): Held(messages, oldest_at_ms)
            for incarnation, segment_id, messages, oldest_at_ms in rows
            if messages > 0
        }
