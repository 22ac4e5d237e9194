"""Stats and periodic tasks may read every segment, but only once and with a constant number of statements."""

import tracemalloc
from collections.abc import Callable
from functools import partial

import pytest
from django.db import connection

from scalable.domain.autoscale.evaluate import Snapshot, decide
from scalable.domain.autoscale.policy import resolve
from scalable.domain.load import LoadRecord, SegmentRates
from scalable.domain.stats import HOUR_MS, STEP_MS, step_start
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.topics import Layout
from scalable.metadata import stats_schedule, topics
from scalable.metadata.clock import database_now, milliseconds
from scalable.models import Topic, TopicStats
from scalable.services import quotas, retention
from scalable.services.messages.publish import NewMessage, publish
from scalable.services.reports import usage_history
from scalable.services.stats import collector, metrics
from scalable.services.stats.subscriptions import read_progress, subscription_stats
from scalable.services.subscriptions.lifecycle import create_subscription
from scalable.services.topics.lifecycle import delete_topic
from scalable.storage.postgres import disk
from scalable.storage.registry import get_storage
from scalable.wire.records.batch import Record
from tests.support.growth import ACTIVE_SEGMENTS, assert_flat, count_work, make_old_topic
from tests.support.rest.client import Rest
from tests.support.services.aged_topics import set_retention
from tests.support.topology import make_topic
from tools.old_topic import OldTopic, grow_layout

pytestmark = [pytest.mark.django_db, pytest.mark.slow]

GROWTH = 4
LINEAR = 1.2 * GROWTH


def make_behind(name: str, sealed: int) -> OldTopic:
    old = make_old_topic(name, segments=ACTIVE_SEGMENTS + sealed)
    create_subscription(name=old.name, subscription="s", kind=SubscriptionType.STREAM)
    return old


@pytest.fixture
def pair() -> list[OldTopic]:
    return [make_behind("small", 99), make_behind("large", 99 * GROWTH)]


def to_path(old: OldTopic) -> str:
    return f"/admin/v2/scalable/{old.name.tenant}/{old.name.namespace}/{old.name.name}"


def assert_linear(pair: list[OldTopic], action: Callable[[OldTopic], object]) -> None:
    small, large = (count_work(partial(action, each)) for each in pair)
    assert large["statements"] <= small["statements"] + 2
    assert large["calls"] <= LINEAR * small["calls"]


@pytest.mark.nightly
def test_topic_with_many_sealed_cursors_is_measured_less_often(
    pair: list[OldTopic], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stats_schedule, "SEALED_CURSORS_PER_STEP", 150)
    small, large = (each.topic.incarnation for each in pair)
    collector.collect_stats()
    at_ms = TopicStats.objects.get(pk=large).measured_at_ms or 0

    due = [{small, large} & set(stats_schedule.list_due(now_ms=at_ms + n * STEP_MS)) for n in (1, 2, 3)]
    assert due == [{small}, {small}, {small, large}]


@pytest.mark.nightly
def test_stats_of_a_subscription_that_is_far_behind_are_linear(rest: Rest, pair: list[OldTopic]) -> None:
    def read(old: OldTopic) -> None:
        for resource in "stats/summary", "backlogs", "subscriptions/s":
            rest.json(f"{to_path(old)}/{resource}")

    read(pair[0])
    assert_linear(pair, read)


@pytest.mark.nightly
def test_usage_takes_no_statement_per_topic_or_segment() -> None:
    def record_and_read() -> None:
        usage_history.record_usage()
        now_ms = milliseconds(database_now())
        usage_history.list_resources(usage_history.list_topics(), now_ms=now_ms)
        assert list(usage_history.read_topic_pages(start_ms=step_start(now_ms, HOUR_MS), now_ms=now_ms))

    def count_statements() -> int:
        collector.collect_stats()
        return min(count_work(record_and_read)["statements"] for _ in range(3))

    make_behind("old", 99)
    few = count_statements()
    for number in range(20):
        make_topic(f"topic-{number}")
    assert count_statements() <= few + 2


@pytest.mark.nightly
def test_stats_and_metrics_cover_thousands_of_segments() -> None:
    old = make_behind("old", 4_100)

    tracemalloc.start()
    try:
        stats = subscription_stats(name=old.name, subscription="s")
        newest = read_progress(stats.subscription, stats.backlog)[-1]
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    ancestors = old.topic.layout.ancestors(newest.key.segment_id)
    assert (newest.blockers.segments, newest.blockers.messages) == (len(ancestors), 2 * len(ancestors))
    assert peak_bytes < 4_000 * len(old.topic.layout.segments)
    ((measured,),) = (
        each.subscriptions for each in metrics.read_metrics().topics if each.name == str(old.name)
    )
    assert (measured.backlog_messages, measured.assignable_segments) == (len(old.records), ACTIVE_SEGMENTS)


@pytest.mark.nightly
@pytest.mark.django_db(transaction=True)
def test_sweep_prunes_a_long_history_in_linear_work(rest: Rest, pair: list[OldTopic]) -> None:
    def sweep(old: OldTopic) -> None:
        retention.sweep_topic(incarnation=old.topic.incarnation)

    assert_linear(pair, sweep)
    for old in pair:
        rest.call("POST", f"{to_path(old)}/subscriptions/s/skip-all")
        set_retention(old.topic, 0)

    assert_flat(pair, sweep, counts=["statements", "rows", "buffers", "calls"], factor=LINEAR, rounds=1)

    for old in pair:
        layout, incarnation = topics.read(old.name).layout, old.topic.incarnation
        layout.check()
        assert len(layout.segments) == len(get_storage().keys(incarnation=incarnation)) == ACTIVE_SEGMENTS
        assert Topic.objects.get(pk=incarnation).sealed_segments == 0


@pytest.mark.nightly
def test_eviction_and_deletion_take_no_statement_per_segment(
    rest: Rest, pair: list[OldTopic], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk, "is_monitored", lambda: True)
    monkeypatch.setattr(disk, "limit_wal", lambda: None)
    for old in pair:
        size_bytes = quotas.measure_topic(old.topic.incarnation).storage_bytes
        rest.call("POST", f"{to_path(old)}/quota", {"storageBytes": size_bytes // 2, "action": "drop_oldest"})

    def evict_and_delete(old: OldTopic) -> None:
        quotas.enforce_size(old.topic.incarnation)
        sizes = get_storage().sizes(incarnation=old.topic.incarnation)
        is_kept = [
            sizes[key] > 0 for key, each in sorted(old.topic.layout.segments.items()) if not each.is_active
        ]
        assert (any(is_kept[:20]), all(is_kept[-20:])) == (False, True)
        delete_topic(name=old.name, actor="test")

    assert_flat(pair, evict_and_delete, counts=["statements"], rounds=1)


def exceed_quota(rest: Rest, old: OldTopic, quota: str) -> int:
    size_bytes = quotas.measure_topic(old.topic.incarnation).storage_bytes // 2
    rest.call("POST", f"{to_path(old)}/quota", {quota: size_bytes, "action": "drop_oldest"})
    return size_bytes


@pytest.mark.nightly
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("quota", ["storageBytes", "backlogBytes"])
def test_eviction_measures_the_topic_without_a_lock(
    rest: Rest, monkeypatch: pytest.MonkeyPatch, quota: str
) -> None:
    def sizes(*, incarnation: int) -> object:
        assert not connection.in_atomic_block
        return measure(incarnation=incarnation)

    old, measure = make_behind("old", 30), get_storage().sizes
    limit_bytes = exceed_quota(rest, old, quota)
    monkeypatch.setattr(type(get_storage()), "sizes", staticmethod(sizes))
    quotas.enforce_size(old.topic.incarnation)
    assert quotas.measure_topic(old.topic.incarnation).storage_bytes < limit_bytes


@pytest.mark.nightly
@pytest.mark.parametrize("quota", ["storageBytes", "backlogBytes"])
@pytest.mark.parametrize("step", ["selection", "lock"])
def test_concurrent_evictions_make_space_once(
    rest: Rest, monkeypatch: pytest.MonkeyPatch, quota: str, step: str
) -> None:
    def evict_first(*args: object, **options: object) -> object:
        monkeypatch.setattr(owner, name, original)
        quotas.enforce_size(old.topic.incarnation)
        return original(*args, **options)

    old = make_behind("old", 3)
    for _ in range(30):
        publish(name=old.name, messages=[NewMessage(Record("key", b"value"))])
    limit_bytes = exceed_quota(rest, old, quota)
    owner, name = (topics, "lock_row") if step == "lock" else (type(get_storage()), "find_deletable")
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, evict_first)
    quotas.enforce_size(old.topic.incarnation)
    assert limit_bytes / 2 < quotas.measure_topic(old.topic.incarnation).storage_bytes < limit_bytes


@pytest.mark.nightly
def test_history_does_not_stop_merging_under_the_recommended_profile() -> None:
    layout = grow_layout(Layout.initial(ACTIVE_SEGMENTS, 0), segments=5_000)
    loads = {each.segment_id: LoadRecord(SegmentRates(), 0) for each in layout.active}

    def merges(profile: str) -> bool:
        policy = resolve({"profile": profile, "mergePeakSeconds": 0}).policy
        return bool(decide(Snapshot(layout=layout, policy=policy, loads=loads), 86_400_000).actions)

    assert (merges("recommended"), merges("pip-483")) == (True, False)
