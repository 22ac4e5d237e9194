"""Write numbered messages in transactions."""

from uuid import UUID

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


def commit(transaction_id: UUID) -> None:
    transactions.commit(subject=OWNER, transaction_id=transaction_id)


def abort(transaction_id: UUID) -> None:
    transactions.abort(subject=OWNER, transaction_id=transaction_id)
