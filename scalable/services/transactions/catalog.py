"""Find and describe the transactions that a caller may see.

A transaction is visible to its owner, to superusers and to roles that administer every topic that it uses.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from uuid import UUID

from scalable.domain.access import Permission, Subject
from scalable.domain.errors import TransactionUnknown
from scalable.domain.transactions import TransactionState
from scalable.metadata.access import visibility
from scalable.metadata.clock import database_now
from scalable.services.access.acl_cache import rules
from scalable.services.access.authorization import visible_scopes
from scalable.storage.registry import get_storage
from scalable.storage.transactions import TopicUse, TransactionRecord, TransactionStats


@dataclass(frozen=True, slots=True)
class TransactionDetail:
    """A transaction and its use of each topic, by topic name."""

    record: TransactionRecord
    topics: dict[str, TopicUse]
    read_at: datetime

    @property
    def age_seconds(self) -> float:
        return ((self.record.ended_at or self.read_at) - self.record.started_at).total_seconds()


def get_transaction(*, subject: Subject, transaction_id: UUID) -> TransactionRecord:
    """Return a visible transaction, or raise TransactionUnknown."""
    storage, owner = get_storage(), _owner_filter(subject)
    found = storage.transactions(owner=owner, administered=(), transaction_id=transaction_id)
    if not found and (administered := _administered_topics(subject)):
        found = storage.transactions(owner=owner, administered=administered, transaction_id=transaction_id)
    if not found:
        raise TransactionUnknown(transaction_id=str(transaction_id))
    return found[0]


def list_transactions(
    *, subject: Subject, state: TransactionState, limit: int, offset: int
) -> list[TransactionRecord]:
    """Return a page of visible transactions: the oldest open ones, or the most recently ended ones."""
    return get_storage().transactions(
        owner=_owner_filter(subject),
        administered=_administered_topics(subject),
        state=state,
        limit=limit,
        offset=offset,
    )


def describe(records: Sequence[TransactionRecord], *, subject: Subject) -> list[TransactionDetail]:
    """Add the topics of each transaction, except those that are deleted or hidden from the subject."""
    uses = get_storage().topic_uses([record.transaction_id for record in records if record.state == "OPEN"])
    for record in records:
        uses += [TopicUse(record.transaction_id, key, [], [], []) for key in record.incarnations or ()]
    names = visibility.topic_names(visible_scopes(subject=subject), {use.incarnation for use in uses})
    now = database_now()
    details = {record.transaction_id: TransactionDetail(record, {}, now) for record in records}
    for use in uses:
        if use.incarnation in names:
            details[use.transaction_id].topics[str(names[use.incarnation])] = use
    return list(details.values())


def read_stats() -> TransactionStats:
    return get_storage().transaction_stats()


def _owner_filter(subject: Subject) -> str | None:
    return None if subject.superuser else subject.role


def _administered_topics(subject: Subject) -> list[int]:
    grants = {} if subject.superuser else rules.current().grants.get(subject.role, {})
    scopes = [scope for scope, permissions in grants.items() if Permission.ADMIN in permissions]
    return list(visibility.topics(scopes).values_list("pk", flat=True)) if scopes else []
