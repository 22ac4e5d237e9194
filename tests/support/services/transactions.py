"""Put transactions into a state without running producers and consumers."""

from uuid import UUID

from scalable.db import prepared
from scalable.domain.access import Scope, Subject
from scalable.metadata.access import has_grant
from scalable.models import Subscription
from scalable.services import transactions as transaction_service
from scalable.services.access import grants
from scalable.services.messages import streams
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.types import TransactionRef
from scalable.wire.records.batch import Record, encode_batch

OWNER = Subject("pipeline")


def authorized(subject: Subject) -> Subject:
    """Let a subject use transactions on the topics of the tenant `public`."""
    if not has_grant(Scope("public"), subject.role):
        grants.grant(scope=Scope("public"), role=subject.role, actions=["produce", "consume"], actor="test")
    return subject


def begin(*, label: str | None = None, epoch: int | None = None) -> UUID:
    return transaction_service.begin(
        subject=authorized(OWNER), timeout_seconds=900, label=label, epoch=epoch
    ).transaction_id


def write(transaction_id: UUID, topic: TopicRecord, segment_id: int = 0) -> None:
    """Append one message as part of a transaction."""
    batch = encode_batch([Record(None, b"transactional", 0, 0)], published_at_ms=0)
    streams.append(
        name=topic.name,
        incarnation=topic.incarnation,
        segment_id=segment_id,
        batches=[batch],
        producer=None,
        transaction=TransactionRef(transaction_id, OWNER.role),
    )


def give_subscriptions(topic: TopicRecord) -> None:
    """Let `OWNER` use the topic's subscriptions that have no roles."""
    Subscription.objects.filter(topic=topic.incarnation, roles=[]).update(roles=[OWNER.role])


def hold_first_message(transaction_id: UUID, topic: TopicRecord) -> None:
    """Acknowledge offset 0 of segment 0 for every subscription, as part of a transaction."""
    give_subscriptions(topic)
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
