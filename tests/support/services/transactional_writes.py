"""Write numbered messages in transactions."""

from uuid import UUID

from scalable.db import prepared
from scalable.services import transactions
from scalable.services.messages import appends
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.postgres.appends import validate_batches
from scalable.storage.types import AppendRequest, AppendResult
from tests.support.services.transactions import OWNER, begin
from tests.support.storage import batch
from tests.support.topology import read_layout


def build_request(
    topic: TopicRecord, numbers: range, transaction_id: UUID | None = None, *, segment_id: int = 0
) -> AppendRequest:
    """Build one batch whose values and sequence ids are `numbers`."""
    payload = batch(numbers.start, numbers.stop, within=read_layout(topic).get(segment_id).hash_range)
    transaction = None if transaction_id is None else transactions.build_reference(OWNER, transaction_id)
    return AppendRequest(topic.incarnation, validate_batches(segment_id, [payload], transaction), "p")


def send(
    topic: TopicRecord, numbers: range, transaction_id: UUID | None = None, *, segment_id: int = 0
) -> AppendResult:
    return appends.append(topic.name, build_request(topic, numbers, transaction_id, segment_id=segment_id))[0]


def send_open(topic: TopicRecord, numbers: range) -> UUID:
    transaction_id = begin()
    send(topic, numbers, transaction_id)
    return transaction_id


def list_writers(topic: TopicRecord) -> list[tuple[UUID | None, str]]:
    """Return the transaction of each batch in segment 0, and the database transaction that has stored it."""
    statement = """
        SELECT b.transaction_id, b.xmin::text FROM segment_batch b JOIN segment_log l USING (log_id)
        WHERE l.incarnation = %s AND l.segment_id = 0 ORDER BY b.base_offset"""
    return [(row[0], row[1]) for row in prepared.execute(statement, [topic.incarnation])]


def commit(transaction_id: UUID) -> None:
    transactions.commit(subject=OWNER, transaction_id=transaction_id)


def abort(transaction_id: UUID) -> None:
    transactions.abort(subject=OWNER, transaction_id=transaction_id)
