"""Write messages in a transaction, and let readers continue after it has ended."""

from uuid import UUID

from scalable import events
from scalable.domain.access import Subject
from scalable.storage.base import TransactionRef
from scalable.storage.transactions import TransactionEnd


def reference(subject: Subject, transaction_id: UUID) -> TransactionRef:
    """Name a transaction for an append, which succeeds only for its owner or a superuser."""
    return TransactionRef(transaction_id, None if subject.superuser else subject.role)


def after_end(end: TransactionEnd) -> None:
    """Notify the readers of the written segments. The outcome is already durable."""
    for incarnation, segment_ids in end.segments.items():
        events.publish(events.StableOffsetsAdvanced(incarnation, tuple(segment_ids)))
