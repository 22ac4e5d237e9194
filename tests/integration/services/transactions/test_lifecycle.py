"""Outcomes of transactions under races, failures and clean-up."""

from typing import Any
from uuid import UUID, uuid4

import pytest
from django.db import IntegrityError

from scalable.db import prepared
from scalable.domain.access import Subject
from scalable.domain.errors import (
    TransactionAborted,
    TransactionConflict,
    TransactionEpochCommitted,
    TransactionExpired,
    TransactionLimitExceeded,
    TransactionUnknown,
)
from scalable.domain.transactions import MAX_PARTICIPANTS
from scalable.metadata import subscriptions
from scalable.services import retention, transactions
from scalable.services.operations.requests import request_merge
from scalable.services.topics.lifecycle import TopicRecord, delete_topic
from scalable.storage.registry import get_storage
from scalable.storage.types import CursorState, SegmentKey
from tests.support.locks import race
from tests.support.services.aged_topics import set_retention, split, subscribe
from tests.support.services.transactions import OWNER, authorized, begin, expire, hold_first_message, write
from tests.support.topology import ACTOR, append, drive, make_topic, read_layout
from tests.support.values import non_null

pytestmark = [pytest.mark.core, pytest.mark.django_db(transaction=True)]
TABLES = (
    "transaction_header",
    "transaction_participant",
    "transaction_hold",
    "transaction_label",
    "segment_aborted",
)


@pytest.fixture
def source() -> TopicRecord:
    topic = make_topic("source", segments=1)
    subscribe(topic)
    append(topic, 0, "input")
    return topic


@pytest.fixture
def sink() -> TopicRecord:
    return make_topic("sink")


@pytest.fixture
def transfer(source: TopicRecord, sink: TopicRecord) -> UUID:
    """An open transaction with one input and two outputs."""
    key = begin()
    hold_first_message(key, source)
    write(key, sink, 0)
    write(key, sink, 1)
    return key


def commit(key: UUID) -> str:
    return transactions.commit(subject=OWNER, transaction_id=key).state


def use(key: UUID, role: str = OWNER.role, *, wait: bool = True) -> object:
    return prepared.execute("SELECT transaction_use(%s, %s, %s)", [key, role, wait])[0][0]


def cursor(topic: TopicRecord) -> CursorState:
    return non_null(get_storage().cursor(SegmentKey(topic.incarnation, 0), subscription="s"))


def row_counts() -> dict[str, int]:
    counts = {table: prepared.execute(f"SELECT count(*) FROM {table}")[0][0] for table in TABLES}
    return {table: count for table, count in counts.items() if count}


def test_commit_is_complete_even_if_the_notification_fails(
    transfer: UUID, source: TopicRecord, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transactions, "resume_readers", lambda _: 1 / 0)
    assert commit(transfer) == commit(transfer) == "COMMITTED"
    assert (cursor(source).position, row_counts()) == (1, {"transaction_header": 1})


def test_commit_after_a_split_drains_the_parent(
    transfer: UUID, source: TopicRecord, sink: TopicRecord
) -> None:
    split(source, 0)
    split(sink, 0)
    key = non_null(subscriptions.find(source.incarnation, "s")).subscription_id
    assert not subscriptions.ownerships(key).drained
    commit(transfer)
    assert subscriptions.ownerships(key).drained == {0}


def test_sweep_aborts_only_expired_transactions(transfer: UUID, source: TopicRecord) -> None:
    other, before = begin(), cursor(source)
    expire(transfer)
    assert transactions.read_stats().overdue_seconds > 0
    transactions.abort_failed()
    assert row_counts() == {"transaction_header": 2, "segment_aborted": 2}
    assert cursor(source).position == 0
    assert cursor(source).generation > before.generation
    assert commit(other) == "COMMITTED"
    assert transactions.read_stats() == (0, 0, 0, {"timeout": 1})


def test_late_commit_aborts_without_a_sweep(transfer: UUID) -> None:
    expire(transfer)
    assert use(transfer) == "timeout"
    for _ in range(2):
        with pytest.raises(TransactionExpired):
            commit(transfer)
    assert row_counts() == {"transaction_header": 1, "segment_aborted": 2}


@pytest.mark.parametrize("commit_wins", [True, False])
def test_commit_racing_the_timeout_has_one_outcome(
    transfer: UUID, source: TopicRecord, commit_wins: bool
) -> None:
    steps = [lambda: commit(transfer), lambda: transactions.force_abort(transfer, reason="timeout").state]
    outcome = race(*(steps if commit_wins else reversed(steps)))
    expected = ("COMMITTED", 1, None) if commit_wins else ("transaction_expired", 0, 2)
    assert (outcome, cursor(source).position, row_counts().get("segment_aborted")) == expected
    with pytest.raises(IntegrityError, match="final"):
        prepared.execute("UPDATE transaction_header SET state = 'OPEN', ended_at = NULL, abort_reason = NULL")


def test_abort_includes_a_concurrent_write_and_rejects_later_ones(sink: TopicRecord) -> None:
    key = begin()
    race(lambda: write(key, sink), lambda: transactions.abort(subject=OWNER, transaction_id=key))
    assert row_counts() == {"transaction_header": 1, "segment_aborted": 1}
    assert (use(key), use(key, "other"), use(uuid4(), wait=False)) == ("client", "unknown", "unknown")


@pytest.mark.parametrize("change", ["seek", "delete source", "delete sink"])
def test_losing_a_participant_prevents_the_commit(
    transfer: UUID, source: TopicRecord, sink: TopicRecord, change: str
) -> None:
    if change == "seek":
        get_storage().seek(SegmentKey(source.incarnation, 0), subscription="s", position=0)
    else:
        delete_topic(name=(sink if change == "delete sink" else source).name, actor=ACTOR)
    with pytest.raises(TransactionConflict):
        commit(transfer)
    if change == "delete sink":
        assert cursor(source).position == 0
    else:
        assert row_counts() == {"transaction_header": 1, "segment_aborted": 2}


def test_each_epoch_commits_once() -> None:
    first, second = (transactions.begin(subject=authorized(OWNER), label="job", epoch=7) for _ in range(2))
    transactions.begin(subject=authorized(Subject("other")), label="job", epoch=7)
    assert non_null(second.attempt) > non_null(first.attempt)
    with pytest.raises(TransactionAborted, match="later attempt"):
        commit(first.transaction_id)
    retry = race(lambda: commit(second.transaction_id), lambda: begin(label="job", epoch=7))
    assert retry == "transaction_epoch_committed"
    following = begin(label="job", epoch=8)
    with pytest.raises(TransactionEpochCommitted):
        begin(label="job", epoch=6)
    assert commit(following) == "COMMITTED"


def test_limits(transfer: UUID, settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    assert prepared.execute("SELECT transaction_capacity(%s)", [transfer]) == [(MAX_PARTICIPANTS - 3,)]
    settings.SCALABLE_MAX_OPEN_TRANSACTIONS = 2
    assert race(begin, begin) == "transaction_limit_exceeded"
    transactions.begin(subject=authorized(Subject("other")))
    commit(transfer)
    monkeypatch.setattr(transactions, "MAX_LABELS_PER_ROLE", 1)
    for epoch in range(2):
        commit(begin(label="first", epoch=epoch))
    with pytest.raises(TransactionLimitExceeded, match="labels"):
        begin(label="second", epoch=0)


def test_trimming_and_deletion_leave_no_rows(sink: TopicRecord, settings: Any) -> None:
    committed, aborted = begin(label="job", epoch=0), begin()
    for key in (aborted, aborted, committed, aborted):
        write(key, sink)
    commit(committed)
    transactions.abort(subject=OWNER, transaction_id=aborted)
    transactions.delete_expired()
    assert commit(committed) == "COMMITTED"

    settings.SCALABLE_TRANSACTION_RETENTION_SECONDS = 0
    transactions.delete_expired()
    with pytest.raises(TransactionUnknown):
        commit(committed)
    assert row_counts() == {"transaction_label": 1, "segment_aborted": 2}
    get_storage().trim(SegmentKey(sink.incarnation, 0), before_offset=3, max_batches=10)
    assert prepared.execute("SELECT first_offset, end_offset FROM segment_aborted") == [(3, 4)]

    write(begin(), sink)
    delete_topic(name=sink.name, actor=ACTOR)
    transactions.abort_failed()
    transactions.delete_expired()
    assert row_counts() == {}
    assert not prepared.execute("SELECT owner FROM transaction_tally")


@pytest.mark.slow
def test_rolling_transactions_across_layout_changes_leave_no_state(settings: Any) -> None:
    settings.SCALABLE_TRANSACTION_RETENTION_SECONDS = 0
    topic = make_topic("restless", segments=1)
    set_retention(topic, 0)
    previous = begin()
    for number in range(10):
        parent, current = 3 * number, begin()
        write(current, topic, parent)
        split(topic, parent)
        drive(request_merge(name=topic.name, segment_ids=[parent + 1, parent + 2], actor=ACTOR))
        (transactions.abort if number % 2 else transactions.commit)(subject=OWNER, transaction_id=previous)
        retention.sweep_topic(incarnation=topic.incarnation)
        transactions.delete_expired()
        assert min(read_layout(topic).segments) == parent
        assert row_counts() == {"transaction_header": 1, "transaction_participant": 1}
        previous = current
