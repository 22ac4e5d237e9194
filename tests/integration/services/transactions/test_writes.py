"""Transactional appends: rejections within a group, and deduplication."""

from uuid import uuid4

import pytest
from django.db import transaction
from msgspec.structs import replace

from scalable.db import prepared
from scalable.domain.errors import (
    TransactionAborted,
    TransactionCommitted,
    TransactionExpired,
    TransactionSequenceUsed,
    TransactionTooLarge,
    TransactionUnknown,
)
from scalable.domain.transactions import MAX_PARTICIPANTS
from scalable.services import retention
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import get_storage
from scalable.storage.types import (
    AppendOutcome,
    AppendResult,
    LockWait,
    LogLocked,
    SegmentKey,
    TransactionRef,
)
from tests.support.services.aged_topics import set_retention, split
from tests.support.services.transactional_writes import abort, build_request, commit, send, send_open
from tests.support.services.transactions import begin, expire
from tests.support.storage import in_threads
from tests.support.topology import make_topic, read_all

pytestmark = [pytest.mark.core, pytest.mark.django_db(transaction=True)]


@pytest.fixture
def topic() -> TopicRecord:
    created = make_topic("ledger", segments=1)
    set_retention(created, 0)
    return created


def test_unusable_transactions_fail_only_their_own_requests(topic: TopicRecord) -> None:
    committed, aborted, expired, full, usable = (begin() for _ in range(5))
    commit(committed)
    abort(aborted)
    expire(expired)
    prepared.execute(
        "INSERT INTO transaction_participant SELECT %s, -n, 0 FROM generate_series(1, %s::integer) n",
        [full, MAX_PARTICIPANTS],
    )
    ids = [uuid4(), committed, aborted, expired, full, usable, None]
    requests = [build_request(topic, range(number, number + 1), each) for number, each in enumerate(ids)]
    foreign_batch = replace(requests[0].batches[0], transaction=TransactionRef(usable, "another role"))
    foreign = replace(requests[0], batches=[foreign_batch])
    outcomes = get_storage().append_group([foreign, *requests], wait="never")
    assert list(map(type, outcomes[:6])) == [
        TransactionUnknown,
        TransactionUnknown,
        TransactionCommitted,
        TransactionAborted,
        TransactionExpired,
        TransactionTooLarge,
    ]
    assert outcomes[6:] == [[AppendResult(0, False)], [AppendResult(1, False)]]
    commit(usable)
    assert read_all(topic) == ["5", "6"]


@pytest.mark.parametrize("wait", ["never", "briefly"])
def test_ending_transaction_does_not_stall_the_group(topic: TopicRecord, wait: LockWait) -> None:
    ending = send_open(topic, range(1))
    requests = [build_request(topic, range(1, 2), ending), build_request(topic, range(2, 3))]
    with transaction.atomic():
        abort(ending)
        ((skipped, stored),) = in_threads([lambda: get_storage().append_group(requests, wait=wait)])
    assert isinstance(skipped, LogLocked)
    assert stored == [AppendResult(1, False)]
    assert read_all(topic) == ["2"]


def test_resend_after_split_is_a_duplicate_only_if_it_shares_the_outcome(topic: TopicRecord) -> None:
    send(topic, range(2))
    original = send_open(topic, range(2, 4))
    split(topic, 0)
    assert send(topic, range(2), segment_id=1).duplicate
    assert send(topic, range(2, 4), original, segment_id=1).duplicate
    with pytest.raises(TransactionSequenceUsed):
        send(topic, range(2, 4), segment_id=1)
    commit(original)
    assert send(topic, range(2, 4), segment_id=1).duplicate


@pytest.mark.parametrize("history", ["kept", "trimmed", "split", "pruned"])
def test_aborted_sequences_are_never_confirmed(topic: TopicRecord, history: str) -> None:
    abort(send_open(topic, range(2, 4)))
    segment_id = int(history in {"split", "pruned"})
    if history == "trimmed":
        assert get_storage().trim(SegmentKey(topic.incarnation, 0), before_offset=2, max_batches=1) == 2
    if segment_id:
        split(topic, 0)
    if history == "pruned":
        assert retention.prune_topic(incarnation=topic.incarnation) == (0,)
    for transaction_id in (None, begin()):
        for numbers in (range(2), range(2, 4), range(3, 6)):
            with pytest.raises(TransactionSequenceUsed):
                send(topic, numbers, transaction_id, segment_id=segment_id)
    assert [send(topic, range(4, 6), segment_id=segment_id).duplicate for _ in range(2)] == [False, True]


def test_original_in_the_same_group_is_found(topic: TopicRecord) -> None:
    original = build_request(topic, range(2), begin())
    _, same, plain = get_storage().append_group(
        [original, original, build_request(topic, range(2))], wait="never"
    )
    assert same == [AppendResult(-1, True)]
    assert isinstance(plain, TransactionSequenceUsed)


def test_original_of_another_transaction_in_the_same_request_is_found(topic: TopicRecord) -> None:
    original, repeated = build_request(topic, range(2), begin()), build_request(topic, range(2), begin())
    both = replace(original, batches=[*original.batches, *repeated.batches])
    (outcome,) = get_storage().append_group([both], wait="never")
    assert isinstance(outcome, TransactionSequenceUsed)


def test_role_inherits_aborted_sequences_and_those_of_ancestors(topic: TopicRecord) -> None:
    def resend(numbers: range, role: str) -> AppendOutcome:
        request = replace(build_request(topic, numbers, segment_id=1), role=role)
        return get_storage().append_group([request], wait="never")[0]

    abort(send_open(topic, range(2)))
    send(topic, range(2, 4))
    split(topic, 0)
    for role in ("first", "second"):
        assert isinstance(resend(range(2), role), TransactionSequenceUsed)
        assert resend(range(2, 4), role) == [AppendResult(-1, True)]
    assert [resend(range(4, 6), role) for role in ("first", "second")] == [
        [AppendResult(0, False)],
        [AppendResult(2, False)],
    ]
