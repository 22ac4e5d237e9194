"""Delayed jobs, waiting retries and pending messages add nothing to the cost of other work."""

from collections.abc import Callable
from functools import partial
from sys import maxsize
from typing import Any

import pytest
from django.db import connection

from scalable.domain.access import Subject
from scalable.domain.configuration.changes import Change
from scalable.domain.configuration.settings import MESSAGE_TTL
from scalable.domain.replication import find_selectors
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.subscriptions.pending import PendingKey, identify_delayed
from scalable.metadata import pending, subscriptions
from scalable.metadata.replication import progress
from scalable.metadata.topics import TopicRecord
from scalable.services import eviction, message_ttl, quotas, retention
from scalable.services.effects.preview import find_effects
from scalable.services.replication.subscriptions import synchronize
from scalable.services.subscriptions.lifecycle import find_subscription
from scalable.services.subscriptions.peek import peek
from scalable.storage.postgres import trim_preview, trim_search
from scalable.storage.pulsar import catalog
from scalable.storage.registry import get_storage
from scalable.storage.types import CursorChange, KeyScan, NewStore, Ranges, SegmentKey, SequenceUse
from tests.support.growth import assert_flat, count_work
from tests.support.rest.client import NAMESPACE
from tests.support.services.aged_topics import set_retention, subscribe
from tests.support.services.quotas import limit
from tests.support.topology import make_topic
from tools.waiting_jobs import JobState, add_jobs

pytestmark = [pytest.mark.django_db, pytest.mark.slow]

SIZES = 1_100, 6_000
"""Both exceed the sample that the stats read."""


@pytest.fixture(autouse=True)
def small_bounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trim_search, "REVISITED_BATCHES", 20)
    monkeypatch.setattr("scalable.storage.postgres.queue.MAX_UNACKNOWLEDGED_RANGES", 2_000)


def execute(statement: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute(statement)


def look_empty() -> None:
    """Leave the statistics of a vacuum that found only dead rows."""
    execute("ANALYZE segment_batch")  # A vacuum keeps the columns' earlier statistics.
    execute("UPDATE pg_class SET reltuples = 0, relpages = 10 WHERE relname ~ '^segment_(pending|batch)'")


def analyze() -> None:
    execute("ANALYZE segment_pending")


def make_queue(waiting: int, state: JobState = "delayed") -> TopicRecord:
    topic = make_topic(f"with-{waiting}", segments=1)
    set_retention(topic, 86_400)
    subscribe(topic, kind=SubscriptionType.QUEUE)
    add_jobs(topic.incarnation, waiting, state)
    return topic


def to_key(topic: TopicRecord) -> SegmentKey:
    return SegmentKey(topic.incarnation, 0)


def set_quota(topic: TopicRecord, **quota: Any) -> None:
    limit(f"{NAMESPACE}/{topic.name.name}/quota", **quota)


def finish(topic: TopicRecord, ranges: Ranges) -> None:
    get_storage().acknowledge_ranges(to_key(topic), subscription="s", generation=None, ranges=ranges)


def count_stored(topic: TopicRecord) -> int:
    key = to_key(topic)
    return get_storage().count_visible(key, first=0, end=get_storage().stats(key).end_offset)


def size_bytes(topic: TopicRecord) -> int:
    return get_storage().sizes(incarnation=topic.incarnation)[0]


def assert_flat_in_database(pair: list[TopicRecord], action: Callable[[TopicRecord], object]) -> None:
    assert_flat(pair, action, counts=("statements", "buffers", "examined_rows"), factor=2, rounds=2)


def run_job(topic: TopicRecord) -> None:
    storage, key = get_storage(), to_key(topic)
    add_jobs(topic.incarnation, 1, "new")
    (batch,) = storage.claim(
        key, subscription="s", consumer="c", session="c", max_messages=9, max_bytes=999, lease_seconds=600
    ).batches
    assert storage.renew(key, subscription="s", session="c", lease_seconds=600, ranges=[(0, maxsize)]) == 1
    assert storage.return_claims(key, subscription="s", session="c", ranges=None) == 1
    finish(topic, [(batch.base_offset, batch.base_offset + 1)])


def read_stats(topic: TopicRecord) -> None:
    get_storage().usage(incarnation=topic.incarnation)
    get_storage().lags(incarnations=[topic.incarnation])


def peek_at(topic: TopicRecord) -> None:
    assert [each.offset for each in peek(name=topic.name, subscription="s", count=2).messages] == [0, 1]


def delete_finished(delete: Callable[..., object], topic: TopicRecord) -> None:
    before = size_bytes(topic)
    add_jobs(topic.incarnation, 10, "finished")
    delete(incarnation=topic.incarnation)
    assert size_bytes(topic) <= before


@pytest.mark.nightly
@pytest.mark.parametrize(("state", "set_statistics"), [("delayed", analyze), ("retrying", look_empty)])
def test_waiting_jobs_cost_nothing(state: JobState, set_statistics: Callable[[], None]) -> None:
    pair = [make_queue(size, state) for size in SIZES]
    set_statistics()
    for action in run_job, read_stats, peek_at:
        assert_flat_in_database(pair, action)
    assert_flat_in_database(pair, partial(delete_finished, retention.sweep_topic))
    assert_flat_in_database(pair, partial(delete_finished, partial(quotas.trim_acknowledged, target_bytes=0)))
    if state == "delayed":
        for topic in pair:
            set_quota(topic, messageTtlSeconds=600)
        assert_flat_in_database(pair, partial(delete_finished, message_ttl.expire_messages))
    assert tuple(map(count_stored, pair)) == SIZES


def make_indexed_log(size: int) -> TopicRecord:
    """One producer's delayed batches are in Pulsar. The first half is kept, and the last batch is aborted."""
    topic = make_queue(size)
    execute(f"""
        WITH log AS (
            UPDATE segment_log SET start_offset = {size // 2} WHERE incarnation = {topic.incarnation}
            RETURNING log_id
        ), producer AS (
            INSERT INTO segment_producer (incarnation, name, expiry)
            VALUES ({topic.incarnation}, 'p', 'never') RETURNING producer_id
        ), sequence AS (
            INSERT INTO segment_sequence SELECT producer_id, log_id, 0, 65535, -1, -1 FROM producer, log
        ), pulsar AS (
            INSERT INTO segment_pulsar_topic (name, log_id) SELECT '{topic.name}', log_id FROM log
        ), aborted AS (
            INSERT INTO segment_aborted SELECT log_id, {size - 1}, {size} FROM log
        )
        UPDATE segment_batch b
        SET producer_id = producer.producer_id, first_sequence = base_offset, last_sequence = base_offset,
            payload = NULL, ledger_id = 1, entry_id = base_offset, entry_bytes = 1, checksum = 0,
            end_entry_bytes = base_offset + 1,
            transaction_id = CASE WHEN base_offset = {size - 1} THEN gen_random_uuid() END
        FROM log, producer WHERE b.log_id = log.log_id
         AND base_offset NOT IN (0, {size // 2})  -- These stay readable without a broker.
    """)
    return topic


def look_up_batches(topic: TopicRecord) -> None:
    storage, incarnation = get_storage(), topic.incarnation
    assert storage.read(to_key(topic), offset=0, max_bytes=1, max_batches=1, kept=True).next_offset == 1
    assert storage.find_delayed(incarnation=incarnation, due_after_ms=0) == {0}


def look_up_sequences(topic: TopicRecord) -> None:
    found = get_storage().find_sequence(
        incarnation=topic.incarnation, producer="p", role="", sequence=5, transaction_id=None
    )
    assert found == SequenceUse(0, 5, True, False)
    execute(f"""
        SELECT segment_inherit_producer(segment_find_producer(incarnation, 'p', ''), gen_random_uuid()::text),
               segment_save_sequences(log_id, 3)
        FROM segment_log WHERE incarnation = {topic.incarnation}
    """)


def look_up_entries(topic: TopicRecord) -> None:
    assert [each.entry_id for each in catalog.find_kept(str(topic.name), limit=3)] == [1, 2, 3]
    catalog.raise_floor(catalog.Floor(str(topic.name), 2, 0))
    assert catalog.stored_bytes([topic.incarnation]) > 0
    assert catalog.find_local_ends(topic.incarnation, {0: maxsize}, max_batches=10)[0] < maxsize


@pytest.mark.nightly
@pytest.mark.parametrize("has_column_statistics", [True, False])
def test_lookups_do_not_read_the_whole_log(has_column_statistics: bool) -> None:
    small = make_indexed_log(400)
    look_empty()  # The plans are worst if the statistics know only one log.
    if not has_column_statistics:
        execute("DELETE FROM pg_statistic WHERE starelid = 'segment_batch'::regclass")
    pair = [small, make_indexed_log(SIZES[1])]
    for action in look_up_batches, look_up_sequences, look_up_entries:
        assert_flat_in_database(pair, action)


def set_aside(topic: TopicRecord, offsets: range, subscription: str = "s") -> None:
    change = CursorChange(passed=[], set_aside={at: at % 50 for at in offsets}, finished={})
    get_storage().set_aside(
        incarnation=topic.incarnation, subscription=subscription, changes={KeyRange(0): change}
    )


@pytest.mark.nightly
def test_pending_messages_cost_nothing() -> None:
    def work(topic: TopicRecord) -> None:
        storage, incarnation = get_storage(), topic.incarnation
        end = storage.stats(to_key(topic)).end_offset
        add_jobs(incarnation, 4, "new")
        for offset in end + 2, end, end + 1:
            finish(topic, [(offset, offset + 1)])
        set_aside(topic, range(end + 3, end + 4))
        assert storage.list_set_aside(incarnation=incarnation, subscription="s", scans=[KeyScan(7, None, 5)])
        assert storage.find_oldest_key(incarnation=incarnation, subscription="s") == 0

    pair = [make_topic(f"with-{size}", segments=1) for size in SIZES]
    for topic, size in zip(pair, SIZES, strict=True):
        subscribe(topic)
        add_jobs(topic.incarnation, size, "new")
        set_aside(topic, range(size))
    for set_statistics in analyze, look_empty:
        set_statistics()
        for action in work, read_stats, peek_at:
            assert_flat_in_database(pair, action)


@pytest.mark.nightly
def test_pending_limit_examines_no_delayed_message() -> None:
    ids: dict[int, int] = {}

    def count(topic: TopicRecord) -> None:
        found = get_storage().count_undelayed(
            incarnation=topic.incarnation, subscription="s", subscription_id=ids[topic.incarnation], limit=10
        )
        assert found == 3

    pair = [make_topic(f"with-{size}", segments=1) for size in SIZES]
    for topic, size in zip(pair, SIZES, strict=True):
        subscribe(topic)
        add_jobs(topic.incarnation, size, "new")
        key_ids = {at: at if at < 3 else identify_delayed(at, (0, at)) for at in range(size)}
        changes = {KeyRange(0): CursorChange(set_aside=key_ids)}
        get_storage().set_aside(incarnation=topic.incarnation, subscription="s", changes=changes)
        found = find_subscription(name=topic.name, subscription="s", kind=SubscriptionType.STREAM)
        ids[topic.incarnation] = found.subscription_id
        pending.write_keys(ids[topic.incarnation], [PendingKey(each, at, 0) for at, each in key_ids.items()])
    for set_statistics in analyze, look_empty:
        set_statistics()
        assert_flat_in_database(pair, count)


@pytest.mark.nightly
def test_pending_limit_visits_no_other_subscription() -> None:
    def count() -> None:
        assert get_storage().total_set_aside(incarnation=topic.incarnation, subscription="0") == 3

    topic, names = make_topic("busy", segments=1), [str(number) for number in range(60)]
    add_jobs(topic.incarnation, 3, "new")
    store = NewStore(0, topic.layout.get(0).hash_range, tuple(names))
    get_storage().create(incarnation=topic.incarnation, stores=[store])
    for name in names:
        set_aside(topic, range(3), name)
    assert min(count_work(count)["buffers"] for _ in range(3)) < len(names)


def test_jobs_that_finish_among_waiting_ones_are_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trim_search, "MAX_SKIPPED_BATCHES", 30)
    topic = make_queue(100)
    delete_finished(retention.sweep_topic, topic)
    finish(topic, [(3, 4), (30, 80), (99, 100)])
    for _ in range(7):
        retention.sweep_topic(incarnation=topic.incarnation)
    assert count_stored(topic) == 48


def test_ttl_finds_an_expired_job_at_once() -> None:
    topic = make_queue(200)
    set_quota(topic, messageTtlSeconds=600)
    delete_finished(message_ttl.expire_messages, topic)
    execute("UPDATE segment_batch SET deliver_at_ms = 1 WHERE base_offset = 150")
    message_ttl.expire_messages(topic.incarnation)
    assert count_stored(topic) == 199


def test_quota_drops_a_waiting_job_only_if_none_is_finished() -> None:
    def enforce(limit_bytes: int) -> int:
        set_quota(topic, storageBytes=limit_bytes, action="drop_oldest")
        for _ in range(12):
            quotas.enforce_size(topic.incarnation, extra_steps=0)
        assert size_bytes(topic) < limit_bytes
        return get_storage().stats(to_key(topic)).first_offset

    topic = make_queue(100)
    delete_finished(partial(quotas.trim_acknowledged, target_bytes=0), topic)
    finish(topic, [(70, 100)])
    assert enforce(size_bytes(topic)) == 0
    assert enforce(size_bytes(topic) // 2) > 0


@pytest.mark.nightly
def test_sweep_without_time_gives_each_topic_one_round(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "BATCHES_PER_ROUND", 5)
    pair = [make_queue(size, "finished") for size in (50, 5)]
    retention.sweep_due_topics(seconds=0)
    assert [get_storage().stats(to_key(each)).start_offset for each in pair] == [5, 5]
    assert pair[0].incarnation in retention.sweep_due_topics(seconds=0)


@pytest.mark.nightly
def test_quota_drops_waiting_jobs_while_others_keep_finishing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(eviction, "BATCHES_PER_ROUND", 10)
    topic = make_queue(300)
    limit_bytes = size_bytes(topic) // 2
    set_quota(topic, storageBytes=limit_bytes, action="drop_oldest")
    quotas.trim_acknowledged(topic.incarnation, target_bytes=0)
    for _ in range(20):
        add_jobs(topic.incarnation, 1, "finished")
        quotas.enforce_size(topic.incarnation, max_rounds=3, extra_steps=0)
    assert size_bytes(topic) < limit_bytes


@pytest.mark.nightly
def test_trim_passes_undispatched_jobs_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trim_search, "MAX_SKIPPED_BATCHES", 30)
    monkeypatch.setattr(message_ttl, "EXTRA_SEARCH_STEPS", 0)
    topic, frontier = make_queue(101, "new"), 0
    execute("UPDATE segment_batch SET deliver_at_ms = 1e14 WHERE base_offset < 100")
    set_quota(topic, messageTtlSeconds=600)
    for _ in range(8):
        message_ttl.expire_messages(topic.incarnation)
        (cursor,) = get_storage().backlogs(incarnation=topic.incarnation)
        assert cursor.frontier - frontier <= 31
        frontier = cursor.frontier
    assert count_stored(topic) == cursor.backlog == 100


@pytest.mark.nightly
def test_replicated_queue_reports_its_progress_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    def report(topic: TopicRecord) -> list[int]:
        add_jobs(topic.incarnation, 1, "finished")
        (record,) = subscriptions.list_for_topic(topic.incarnation)
        synchronize(record)
        (coverage,) = progress.read(record.subscription_id).values()
        return [at for at in range(SIZES[0] + 1) if coverage.covers((0, at, find_selectors(None, at)))]

    monkeypatch.setattr("scalable.storage.postgres.queue.SAMPLE_PAGE_RANGES", 200)
    monkeypatch.setattr("scalable.services.replication.progress.PASS_BATCHES", 20)
    pair = [make_queue(size) for size in SIZES]
    for each in subscriptions.list_for_topics([topic.incarnation for topic in pair]):
        progress.enable(each.subscription_id, created_by_peer=False)
    assert_flat_in_database(pair, report)
    topic = pair[0]
    finish(topic, [(5, 6), (500, 501), (800, 801)])
    retention.delete_batches(topic.incarnation, {0: [(800, 801)]})
    for _ in range(5):
        report(topic)
    assert report(topic) == [5, 500, 800, SIZES[0]]


@pytest.mark.nightly
def test_preview_reads_a_bounded_number_of_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    for bound in ("EXAMINED_BATCHES", "SAMPLES", "LISTED_RANGES"):
        monkeypatch.setattr(trim_preview, bound, 1)

    def preview(topic: TopicRecord) -> None:
        changes = [Change(topic.name, MESSAGE_TTL, 60)]
        (effects,) = find_effects(changes=changes, subject=Subject("admin", superuser=True))
        assert [(effect.subscription, effect.precision) for effect in effects] == [("s", "at_least")]

    pair = [make_queue(size, "retrying") for size in SIZES]
    look_empty()
    assert_flat_in_database(pair, preview)
