"""The PostgreSQL implementation of `HoldStore`."""

from collections.abc import Sequence
from uuid import UUID

import msgspec

from scalable.domain.transactions import conflict_error, rejection_error
from scalable.storage.holds import MAX_HELD_RANGES, HoldRequest, HoldStore
from scalable.storage.postgres.base import PostgresBase, multirange
from scalable.storage.validation import MAX_BATCHES_AHEAD

_ADD = """
SELECT cause, rejected_segment_id FROM transaction_add_holds(
    %(id)s, %(owner)s::text, %(incarnation)s::bigint, %(subscription_id)s::bigint, %(is_queue)s,
    %(requests)s::jsonb, %(max_deliveries)s::bigint, %(shared)s,
    %(max_ranges)s::integer, %(max_ahead)s::integer)
"""
_INHERITED = """
SELECT l.segment_id, c.subscription
FROM transaction_hold h JOIN segment_cursor c USING (cursor_id) JOIN segment_log l USING (log_id)
WHERE h.subscription_id = %(id)s AND h.cursor_incarnation = c.incarnation AND h.generation < c.generation
"""


class PostgresHoldStore(PostgresBase, HoldStore):
    def add_holds(
        self,
        requests: Sequence[HoldRequest],
        *,
        transaction_id: UUID,
        owner: str | None,
        incarnation: int,
        subscription_id: int,
        is_queue: bool,
        max_deliveries: int | None,
        shared: bool,
    ) -> None:
        rows = [each._asdict() | {"ranges": multirange(each.ranges)} for each in requests]
        parameters = {
            "id": transaction_id,
            "owner": owner,
            "incarnation": incarnation,
            "subscription_id": subscription_id,
            "is_queue": is_queue,
            "requests": msgspec.json.encode(rows).decode(),
            "max_deliveries": max_deliveries,
            "shared": shared,
            "max_ranges": MAX_HELD_RANGES,
            "max_ahead": MAX_BATCHES_AHEAD,
        }
        ((cause, segment_id),) = self._execute(_ADD, parameters).fetchall()
        if cause is None:
            return
        if segment_id is None:
            raise rejection_error(transaction_id, cause)
        raise conflict_error(transaction_id, segment_id, cause)

    def inherited_holds(self, subscription_id: int) -> set[tuple[int, str]]:
        return set(self._execute(_INHERITED, {"id": subscription_id}).fetchall())
