"""Put transactions into a state without running producers and consumers."""

from uuid import UUID

from scalable.domain.access import Subject
from scalable.services.topics.lifecycle import TopicRecord
from scalable.services.transactions import lifecycle
from scalable.utils import prepared
from tests.support.topology import append

OWNER = Subject("pipeline")


def begin(*, label: str | None = None, epoch: int | None = None) -> UUID:
    return lifecycle.begin(subject=OWNER, timeout_seconds=900, label=label, epoch=epoch).transaction_id


def write(transaction_id: UUID, topic: TopicRecord, segment_id: int = 0) -> None:
    """Append one message as part of a transaction."""
    append(topic, segment_id, "transactional")
    prepared.execute(
        """
        WITH tagged AS (
            UPDATE segment_batch b SET transaction_id = %s FROM segment_log l
            WHERE l.incarnation = %s AND l.segment_id = %s
              AND b.log_id = l.log_id AND b.base_offset = segment_end_offset(l) - 1
            RETURNING b.transaction_id, b.log_id, b.base_offset)
        INSERT INTO transaction_participant SELECT * FROM tagged ON CONFLICT DO NOTHING
        """,
        [transaction_id, topic.incarnation, segment_id],
    )


def hold_first_message(transaction_id: UUID, topic: TopicRecord) -> None:
    """Acknowledge offset 0 of segment 0 for every subscription, as part of a transaction."""
    prepared.execute(
        """
        INSERT INTO transaction_hold
        SELECT %s, c.cursor_id, c.incarnation, s.id, '{[0,1)}'
        FROM segment_log l JOIN segment_cursor c USING (log_id)
        JOIN scalable_subscription s ON s.topic_id = l.incarnation AND s.name = c.subscription
        WHERE l.incarnation = %s AND l.segment_id = 0
        """,
        [transaction_id, topic.incarnation],
    )


def expire(transaction_id: UUID) -> None:
    """Move a transaction's deadline into the past."""
    prepared.execute(
        "UPDATE transaction_header SET expires_at = started_at WHERE transaction_id = %s", [transaction_id]
    )
