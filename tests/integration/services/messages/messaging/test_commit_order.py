"""Entry ids ascend in commit order, and name a position in every segment."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import psycopg
import pytest
from django.db import connection

from scalable.db import prepared
from scalable.domain.commit_order import LOOKAHEAD_LOGS, LogWindow
from scalable.domain.entries import EARLIEST, LATEST, EntryId
from scalable.domain.errors import CursorReset, EntryIdOverflow, SessionSuperseded
from scalable.domain.operations import OperationKind
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import subscriptions
from scalable.services.controller.sessions import ConsumerSession
from scalable.services.messages import commit_order
from scalable.services.messages.commit_order import EntryAck
from scalable.services.topics.lifecycle import TopicRecord, delete_topic
from scalable.storage.postgres.appends import APPEND, group_parameters
from scalable.storage.registry import get_storage
from scalable.storage.types import LogLocked, SegmentKey
from tests.support.locks import wait_for_lock_waiters
from tests.support.services.aged_topics import split, subscribe
from tests.support.services.commit_order import CommitOrderLog, set_clock_back
from tests.support.services.transactional_writes import abort, build_request, commit, send, send_open
from tests.support.storage import in_threads
from tests.support.topology import ACTOR, append, drive, make_topic, request
from tests.support.values import non_null

pytestmark = [pytest.mark.core, pytest.mark.django_db]


@pytest.fixture
def topic() -> TopicRecord:
    """A topic with commit timestamps, the segments 0 and 1, and the subscription `s`."""
    topic = make_topic()
    commit_order.start_commit_timestamps(name=topic.name)
    subscribe(topic)
    return topic


def numbers(first: int, end: int) -> list[str]:
    return [str(number) for number in range(first, end)]


def alternate(topic: TopicRecord, batches: int) -> list[EntryId]:
    """Append batches of three numbered messages to the segments 1 and 0 in turn."""
    ids = []
    for index in range(batches):
        segment_id = 1 - index % 2
        result = send(topic, range(3 * index, 3 * index + 3), segment_id=segment_id)
        ids.append(EntryId.of(result.timestamp_us, segment_id, result.base_offset))
    return ids


def read_from(topic: TopicRecord, target: EntryId) -> list[str]:
    offsets = commit_order.locate(
        target, name=topic.name, incarnation=topic.incarnation, segment_id=None, by_timestamp=True
    )
    return CommitOrderLog(topic, window=LogWindow(offsets)).catch_up()


def acknowledge(topic: TopicRecord, **arguments: Any) -> list[str]:
    """Acknowledge for `s`, and return what it has yet to read."""
    defaults: dict[str, Any] = {"owner": None, "cursor_incarnations": {}, "entries": [], "cumulative": []}
    subscription = non_null(subscriptions.find(topic.incarnation, "s"))
    commit_order.acknowledge(commit_order.AckRequest(subscription, **defaults | arguments))
    return CommitOrderLog(topic, "s").catch_up()


def test_receipts_reads_and_claims_have_the_same_timestamps(topic: TopicRecord) -> None:
    subscribe(topic, "jobs", kind=SubscriptionType.QUEUE)
    ids, log, key = alternate(topic, 5), CommitOrderLog(topic), SegmentKey(topic.incarnation, 1)
    assert (log.catch_up(), log.ids) == (numbers(0, 15), ids)
    assert send(topic, range(3), segment_id=1).timestamp_us == ids[0].timestamp_us, (
        "a duplicate has the original's"
    )
    page = get_storage().read(key, offset=0, max_bytes=10**6, max_batches=10)
    limits: dict[str, Any] = {"max_messages": 100, "max_bytes": 10**6, "lease_seconds": 60}
    claim = get_storage().claim(key, subscription="jobs", consumer="c", session="s", **limits)
    assert [each.timestamp_us for each in page.batches] == [each.timestamp_us for each in ids[::2]]
    assert [each.timestamp_us for each in claim.batches] == [each.timestamp_us for each in ids[::2]]


def test_group_stores_each_request_completely_or_not_at_all(topic: TopicRecord) -> None:
    requests, owner = [], ConsumerSession("c", "first")
    for name in ("superseded", "sought"):
        subscribe(topic, name)
    acks = [EntryAck(each) for each in alternate(topic, 5)]
    for name, session_id, incarnations in (
        ("superseded", "second", {}),
        ("sought", "first", {1: -1}),
        ("s", "first", {}),
    ):
        subscription = non_null(subscriptions.find(topic.incarnation, name))
        subscriptions.write_consumers(subscription.subscription_id, {"c": session_id}, is_sole=True)
        requests.append(commit_order.AckRequest(subscription, owner, incarnations, [acks[4]], [acks[1]]))
    assert [each is not None for each in commit_order.try_acknowledge(requests)] == [False, False, True]
    unread = [CommitOrderLog(topic, each.subscription.name).catch_up() for each in requests]
    assert unread == [numbers(0, 15), numbers(0, 15), numbers(6, 12)]


def test_topic_has_no_timestamps_until_they_start() -> None:
    assert send(make_topic(), range(3)).timestamp_us == 0
    assert prepared.execute("SELECT count(*) FROM segment_stamp") == [(0,)]


def test_timestamps_ascend_after_the_clock_was_set_back_and_the_log_was_emptied(topic: TopicRecord) -> None:
    set_clock_back(topic)
    ids = alternate(topic, 4)
    drive(request(OperationKind.MERGE, topic))
    get_storage().delete(incarnation=topic.incarnation, segment_ids=[0, 1])
    timestamps_us = [
        *(each.timestamp_us for each in ids),
        send(topic, range(12, 15), segment_id=2).timestamp_us,
    ]
    assert timestamps_us == list(range(timestamps_us[0], timestamps_us[0] + 5))


def test_earlier_batches_keep_parents_before_children_although_the_clock_was_set_back() -> None:
    topic = make_topic(segments=1)
    append(topic, 0, "parent")
    prepared.execute("UPDATE segment_batch SET appended_at = appended_at + interval '1 hour'")
    split(topic, 0)
    split(topic, 1)
    for value in "abc":
        append(topic, 3, value)
    commit_order.start_commit_timestamps(name=topic.name)
    append(topic, 2, "new")
    log = CommitOrderLog(topic)
    assert log.catch_up() == ["parent", "a", "b", "c", "new"]
    assert len({each.timestamp_us for each in log.ids}) == 2
    assert [read_from(topic, each) for each in log.ids] == [log.values[index:] for index in range(5)]


def test_id_names_a_position_in_every_segment(topic: TopicRecord) -> None:
    ids = alternate(topic, 6)
    for index, (timestamp_us, entry) in enumerate(ids):
        assert read_from(topic, EntryId(timestamp_us, entry)) == numbers(3 * index, 18)
        assert read_from(topic, EntryId(timestamp_us, entry - 1)) == numbers(3 * index, 18)
        assert read_from(topic, EntryId(timestamp_us, entry + 1)) == numbers(3 * index + 3, 18)
    assert (read_from(topic, EARLIEST), read_from(topic, LATEST)) == (numbers(0, 18), [])


def test_open_transaction_holds_back_all_segments(topic: TopicRecord) -> None:
    last = partial(commit_order.last_entry, incarnation=topic.incarnation, segment_id=None)
    assert last() is None
    log, (first,) = CommitOrderLog(topic), alternate(topic, 1)
    committed = send_open(topic, range(3, 5))
    send(topic, range(5, 7), segment_id=1)
    aborted = send_open(topic, range(7, 9))
    assert (log.catch_up(), last()) == (numbers(0, 3), first)
    commit(committed)
    abort(aborted)
    assert (log.catch_up(), last()) == (numbers(0, 7), log.ids[-1])


def test_more_sealed_logs_than_the_window_holds_are_interleaved() -> None:
    segments = 2 * LOOKAHEAD_LOGS + 3
    topic = make_topic(segments=segments)
    commit_order.start_commit_timestamps(name=topic.name)
    for number in range(2 * segments):
        append(topic, number * 11 % segments if number % 5 else 0, str(number))
    for segment_id in range(1, segments):
        get_storage().terminate(SegmentKey(topic.incarnation, segment_id))
    window, _ = commit_order.settle_window(
        LogWindow(), name=topic.name, incarnation=topic.incarnation, segment_id=None, subscription=None
    )
    assert window.waiting
    assert CommitOrderLog(topic, window=window).catch_up(max_messages=100) == numbers(0, 2 * segments)


def test_last_entry_is_found_in_a_sealed_log_after_the_clock_was_set_back(topic: TopicRecord) -> None:
    set_clock_back(topic)
    *_, last = alternate(topic, 2)
    split(topic, last.segment_id)
    assert commit_order.last_entry(incarnation=topic.incarnation, segment_id=None) == last


def test_id_that_would_overflow_is_refused(topic: TopicRecord) -> None:
    prepared.execute("UPDATE segment_log SET start_offset = 2 ^ 40 WHERE stamped RETURNING log_id")
    append(topic, 0, "beyond")
    with pytest.raises(EntryIdOverflow):
        commit_order.last_entry(incarnation=topic.incarnation, segment_id=None)
    with pytest.raises(EntryIdOverflow):
        EntryId.of(0, 2**22, 0)


def test_cumulative_acknowledgement_covers_all_segments(topic: TopicRecord) -> None:
    ids = alternate(topic, 6)
    entry_before = EntryId(ids[2].timestamp_us, ids[2].entry - 1)
    assert acknowledge(topic, cumulative=[EntryAck(entry_before)]) == numbers(6, 18)
    assert acknowledge(topic, cumulative=[EntryAck(ids[3], excluded=0b100)]) == numbers(11, 18)
    assert acknowledge(topic, cumulative=[EntryAck(ids[0])]) == numbers(11, 18)
    assert acknowledge(topic, cumulative=[EntryAck(ids[5])]) == []


def test_individual_acknowledgements_leave_the_other_messages(topic: TopicRecord) -> None:
    ids = alternate(topic, 4)
    wrong_timestamp, within_batch = ids[0]._replace(timestamp_us=1), ids[0]._replace(entry=ids[0].entry + 1)
    ignored = [EntryAck(wrong_timestamp), EntryAck(within_batch), EntryAck(ids[0], excluded=0b1000)]
    entries = [*ignored, EntryAck(ids[2]), EntryAck(ids[3], excluded=0b101)]
    assert acknowledge(topic, entries=entries) == [*numbers(0, 6), "9", "11"]


def test_acknowledgements_are_fenced(topic: TopicRecord) -> None:
    entries = [EntryAck(each) for each in alternate(topic, 2)]
    with pytest.raises(SessionSuperseded):
        acknowledge(topic, entries=entries, owner=ConsumerSession("gone", "1"))
    with pytest.raises(CursorReset):
        acknowledge(topic, entries=entries, cursor_incarnations={0: 1})
    assert acknowledge(topic) == numbers(0, 6)


def test_deleted_topic_leaves_no_timestamp(topic: TopicRecord) -> None:
    delete_topic(name=topic.name, actor=ACTOR)
    assert prepared.execute("SELECT count(*) FROM segment_stamp") == [(0,)]


@pytest.mark.django_db(transaction=True)
def test_uncommitted_append_holds_back_the_start_of_timestamps_and_then_other_segments() -> None:
    topic = make_topic()
    with psycopg.connect(**connection.get_connection_params()) as other, ThreadPoolExecutor() as pool:

        def append_without_commit(values: range) -> None:
            slow = build_request(topic, values, segment_id=1)
            other.execute(APPEND, {**group_parameters([slow], awaited=slow), "wait": "fully"})

        append_without_commit(range(3))
        starting = pool.submit(in_threads, [partial(commit_order.start_commit_timestamps, name=topic.name)])
        wait_for_lock_waiters()
        other.commit()
        starting.result()

        append_without_commit(range(3, 6))
        (outcome,) = get_storage().append_group([build_request(topic, range(6, 9))], wait="never")
        assert isinstance(outcome, LogLocked)
        waiting = pool.submit(in_threads, [partial(send, topic, range(6, 9))])
        wait_for_lock_waiters()
        other.commit()
        waiting.result()
    assert CommitOrderLog(topic).catch_up() == numbers(0, 9)
