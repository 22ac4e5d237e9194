"""The PostgreSQL implementation of `TransactionCatalog`."""

from collections.abc import Sequence
from uuid import UUID

from scalable.domain.transactions import TransactionState
from scalable.storage.postgres.base import PostgresBase
from scalable.storage.transactions import TopicUse, TransactionCatalog, TransactionRecord, TransactionStats

_VISIBLE = """
SELECT * FROM transaction_header
WHERE (%(id)s::uuid IS NULL OR transaction_id = %(id)s)
  AND (%(owner)s::text IS NULL OR owner = %(owner)s OR cardinality(%(administered)s::bigint[]) > 0
       AND nullif(coalesce(incarnations, transaction_topics(transaction_id)), '{}')
           <@ %(administered)s::bigint[])
"""
_OPEN = "AND ended_at IS NULL ORDER BY started_at, transaction_id"
_ENDED = "AND ended_at IS NOT NULL AND state = %(state)s ORDER BY ended_at DESC, transaction_id"
_TOPIC_USES = """
SELECT used.transaction_id, l.incarnation,
       coalesce(array_agg(DISTINCT l.segment_id) FILTER (WHERE written), '{}'),
       coalesce(array_agg(DISTINCT name) FILTER (WHERE written AND name IS NOT NULL), '{}'),
       coalesce(array_agg(DISTINCT name) FILTER (WHERE NOT written), '{}')
FROM (
    SELECT p.transaction_id, p.log_id, c.subscription, true AS written
    FROM transaction_participant p LEFT JOIN segment_cursor c USING (log_id)
    UNION ALL
    SELECT h.transaction_id, c.log_id, c.subscription, false
    FROM transaction_hold h JOIN segment_cursor c USING (cursor_id)
) used JOIN segment_log l USING (log_id), split_part(used.subscription, '/', 1) AS name
WHERE used.transaction_id = ANY (%(ids)s::uuid[]) GROUP BY 1, 2
"""
_STATS = """
SELECT count(*), greatest(0, extract(epoch FROM clock_timestamp() - min(started_at)))::float8,
       greatest(0, extract(epoch FROM clock_timestamp() - min(expires_at)))::float8,
       (SELECT coalesce(jsonb_object_agg(abort_reason, count), '{}') FROM (
            SELECT abort_reason, count(*) FROM transaction_header
            WHERE state = 'ABORTED' AND ended_at IS NOT NULL GROUP BY 1) reasons)
FROM transaction_header WHERE ended_at IS NULL
"""
_FAILED = """
SELECT transaction_id FROM transaction_header
WHERE ended_at IS NULL AND (expires_at <= statement_timestamp()
                            OR array_position(transaction_topics(transaction_id), NULL) IS NOT NULL)
ORDER BY expires_at LIMIT %(limit)s FOR NO KEY UPDATE SKIP LOCKED
"""
_ADVANCE_PIN_FLOORS = """
UPDATE segment_log SET pin_floor = pinned.pin FROM (
    SELECT log_id, pin
    FROM (SELECT log_id, min(first_offset) AS pin FROM transaction_participant GROUP BY log_id) pins
    JOIN segment_log l USING (log_id) WHERE pin > l.pin_floor
    ORDER BY pin - l.pin_floor DESC LIMIT %(limit)s FOR NO KEY UPDATE OF l SKIP LOCKED
) pinned WHERE segment_log.log_id = pinned.log_id
"""
_DELETE_ENDED = """
DELETE FROM transaction_header WHERE transaction_id = ANY (ARRAY(
    SELECT transaction_id FROM transaction_header
    WHERE state IN ('COMMITTED', 'ABORTED')
      AND ended_at <= statement_timestamp() - make_interval(secs => %(age)s)
    LIMIT %(limit)s FOR UPDATE SKIP LOCKED))
"""
_DELETE_LABELS = """
DELETE FROM transaction_label WHERE ctid = ANY (ARRAY(
    SELECT ctid FROM transaction_label
    WHERE committed_at <= statement_timestamp() - make_interval(secs => %(age)s)
       OR incarnations <> '{}' AND NOT EXISTS (SELECT FROM segment_log WHERE incarnation = ANY (incarnations))
    LIMIT %(limit)s FOR UPDATE SKIP LOCKED))
"""


class PostgresTransactionCatalog(PostgresBase, TransactionCatalog):
    def transactions(
        self,
        *,
        owner: str | None,
        administered: Sequence[int],
        transaction_id: UUID | None = None,
        state: TransactionState | None = None,
        limit: int = 1,
        offset: int = 0,
    ) -> list[TransactionRecord]:
        selection = {None: "", "OPEN": _OPEN}.get(state, _ENDED)
        parameters = {
            "owner": owner,
            "administered": list(administered),
            "id": transaction_id,
            "state": state,
            "limit": limit,
            "offset": offset,
        }
        rows = self._execute(f"{_VISIBLE} {selection} LIMIT %(limit)s OFFSET %(offset)s", parameters)
        return [TransactionRecord(*row) for row in rows]

    def topic_uses(self, transaction_ids: Sequence[UUID]) -> list[TopicUse]:
        return [TopicUse(*row) for row in self._execute(_TOPIC_USES, {"ids": list(transaction_ids)})]

    def transaction_stats(self) -> TransactionStats:
        (row,) = self._execute(_STATS, {})
        return TransactionStats(*row)

    def failed_transactions(self, *, limit: int) -> list[UUID]:
        return [key for (key,) in self._execute(_FAILED, {"limit": limit})]

    def advance_pin_floors(self, *, limit: int) -> None:
        self._execute(_ADVANCE_PIN_FLOORS, {"limit": limit})

    def delete_ended_transactions(self, *, age_seconds: float, limit: int) -> int:
        return self._execute(_DELETE_ENDED, {"age": age_seconds, "limit": limit}).rowcount

    def delete_unused_labels(self, *, age_seconds: float, limit: int) -> int:
        return self._execute(_DELETE_LABELS, {"age": age_seconds, "limit": limit}).rowcount
