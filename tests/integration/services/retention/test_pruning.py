"""Sealed segments are pruned only when they are past retention and drained."""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from threading import Barrier
from typing import Any
from unittest.mock import patch

import pytest
from django.db import connections, transaction
from django.db.models import F

from scalable.domain.errors import SegmentNotFound, SegmentStoreMissing
from scalable.domain.operations import OperationKind, Phase
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import retention
from scalable.models import (
    Assignment,
    LoadRollup,
    Namespace,
    Operation,
    PrunedSegment,
    SegmentLoad,
    Subscription,
)
from scalable.node.delivery import DeliveryStages
from scalable.services import load, policies
from scalable.services import retention as pruning
from scalable.services.load import advance_watermark
from scalable.services.operations import executor
from scalable.services.operations import requests as operation_requests
from scalable.services.operations.phases import ProbePoint
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.topics import lifecycle as topics
from scalable.services.topics import watch
from scalable.storage.registry import SegmentStorage
from scalable.storage.types import CursorBacklog, SegmentKey
from tests.support.internals import override_storage
from tests.support.locks import race, wait_for_lock_waiters
from tests.support.services.aged_topics import (
    FOREVER,
    acknowledge,
    age,
    pruned_history,
    retained_ids,
    set_retention,
    split,
    split_topic,
    subscribe,
)
from tests.support.services.consumer_group import Group
from tests.support.services.interruptions import Crash, crash, expire_lease, interrupted
from tests.support.services.subscriptions import QUARTERS
from tests.support.topology import ACTOR, append, drive, make_topic, read_all, request, store_ids

pytestmark = [pytest.mark.core, pytest.mark.django_db(transaction=True)]


def prune(topic: topics.TopicRecord) -> tuple[int, ...]:
    return pruning.prune_topic(incarnation=topic.incarnation)


# Age


def test_retention_counts_from_sealing() -> None:
    topic = split_topic()
    set_retention(topic, 60)
    advance_watermark(reporter="r", watermark_ms=1)
    SegmentLoad.objects.create(
        topic_id=topic.incarnation,
        segment_id=0,
        msg_rate_in=1,
        bytes_rate_in=1,
        msg_rate_out=1,
        bytes_rate_out=1,
        modified_at="2026-01-01T00:00:00Z",
    )
    assert (prune(topic), retained_ids(topic)) == ((), {0, 1, 2})
    age(topic, seconds=61)
    assert (prune(topic), retained_ids(topic)) == ((0,), {1, 2})
    assert store_ids(topic) == {1, 2}
    assert not SegmentLoad.objects.filter(topic_id=topic.incarnation).exists()
    assert pruned_history(topic) == [(0, [], [1, 2])]


def test_infinite_retention_never_prunes() -> None:
    topic = split_topic()
    set_retention(topic, FOREVER)
    age(topic, seconds=10**8)
    assert (prune(topic), retained_ids(topic)) == ((), {0, 1, 2})


@pytest.mark.parametrize("seconds", [None, 0])
def test_unset_or_zero_retention_prunes_immediately(seconds: int | None) -> None:
    topic = split_topic()
    set_retention(topic, seconds)
    assert prune(topic) == (0,)


@pytest.mark.parametrize(("own", "pruned"), [(None, ()), (0, (0,))])
def test_topic_inherits_namespace_retention(own: int | None, pruned: tuple[int, ...]) -> None:
    Namespace.objects.filter(tenant="public", name="default").update(retention_seconds=FOREVER)
    topic = split_topic()
    set_retention(topic, own)
    assert prune(topic) == pruned


# Subscriptions


def test_unacked_messages_block_pruning() -> None:
    topic = split_topic(messages=3)
    subscribe(topic, "done")
    acknowledge(topic, 3, cursor="done")
    subscribe(topic, "behind")
    assert prune(topic) == ()
    acknowledge(topic, 2, cursor="behind")
    assert (prune(topic), len(read_all(topic))) == ((), 3)
    acknowledge(topic, 3, cursor="behind")
    assert prune(topic) == (0,)


def test_deleted_subscription_does_not_block_pruning() -> None:
    topic = split_topic()
    subscribe(topic)
    assert prune(topic) == ()
    subscriptions.delete_subscription(name=topic.name, subscription="s")
    assert prune(topic) == (0,)


def test_every_key_range_must_be_drained() -> None:
    topic = split_topic(messages=3)
    subscribe(topic, divided=True)
    for hashes in QUARTERS:
        assert prune(topic) == ()
        acknowledge(topic, 3, hashes=hashes)
    assert prune(topic) == (0,)


def test_queue_ack_gap_blocks_pruning(storage: SegmentStorage) -> None:
    topic = split_topic(messages=3)
    subscribe(topic, kind=SubscriptionType.QUEUE)
    key = SegmentKey(topic.incarnation, 0)
    storage.acknowledge_ranges(key, subscription="s", generation=None, ranges=[(0, 1), (2, 3)])
    assert prune(topic) == ()
    storage.acknowledge_ranges(key, subscription="s", generation=None, ranges=[(1, 2)])
    assert prune(topic) == (0,)


def test_unfinished_job_blocks_pruning_after_other_subscriptions_are_done(storage: SegmentStorage) -> None:
    topic = split_topic(messages=3)
    subscribe(topic, "done")
    acknowledge(topic, 3, cursor="done")
    subscribe(topic, "jobs", kind=SubscriptionType.QUEUE)
    key = SegmentKey(topic.incarnation, 0)

    storage.acknowledge_ranges(key, subscription="jobs", generation=None, ranges=[(1, 3)])
    assert prune(topic) == ()

    storage.acknowledge_ranges(key, subscription="jobs", generation=None, ranges=[(0, 1)])
    assert prune(topic) == (0,)


@pytest.mark.parametrize(("holds", "before"), [(True, ()), (False, (0,))])
def test_checkpoint_group_blocks_pruning_unless_disabled(holds: bool, before: tuple[int, ...]) -> None:
    topic = split_topic(messages=3)
    subscribe(topic, kind=SubscriptionType.CHECKPOINT, holds_pruning=holds)
    assert prune(topic) == before
    if holds:
        acknowledge(topic, 3)
        assert prune(topic) == (0,)


# Order


def test_chain_is_pruned_at_once_and_recorded() -> None:
    topic = split_topic()
    split(topic, 1)
    split(topic, 3)
    epoch = topics.get_topic(name=topic.name).epoch
    assert prune(topic) == (0, 1, 3)
    assert pruned_history(topic) == [(0, [], [1, 2]), (1, [0], [3, 4]), (3, [1], [5, 6])]
    assert topics.get_topic(name=topic.name).epoch == epoch + 3
    assert store_ids(topic) == retained_ids(topic) == {2, 4, 5, 6}


def test_history_keeps_previously_pruned_parents() -> None:
    topic = split_topic()
    assert prune(topic) == (0,)
    split(topic, 1)
    assert prune(topic) == (1,)
    assert pruned_history(topic) == [(0, [], [1, 2]), (1, [0], [3, 4])]


def test_retained_ancestor_protects_descendants() -> None:
    topic = split_topic(messages=3)
    split(topic, 1)
    subscribe(topic)
    assert prune(topic) == ()  # 1 is empty and sealed, but 0 still has messages
    acknowledge(topic, 3)
    assert prune(topic) == (0, 1)


def test_unfinished_operation_blocks_pruning() -> None:
    topic = make_topic("busy", segments=1)
    operation = request(OperationKind.SPLIT, topic)
    with pytest.raises(Crash):
        interrupted(operation, Phase.COMMITTED, ProbePoint.AFTER_RECORDING, crash)
    assert (prune(topic), retained_ids(topic)) == ((), {0, 1, 2})
    expire_lease(operation)
    drive(operation)
    assert prune(topic) == (0,)


def test_sweep_is_bounded_and_rescheduled_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pruning, "SEGMENTS_PER_ROUND", 2)
    topic = split_topic()
    split(topic, 1)
    split(topic, 3)
    assert topic.incarnation in pruning.sweep_due_topics()
    assert retained_ids(topic) == {2, 3, 4, 5, 6}
    assert pruning.sweep_due_topics() == [topic.incarnation]
    assert retained_ids(topic) == {2, 4, 5, 6}
    assert topic.incarnation not in pruning.sweep_due_topics()


def test_failing_topic_does_not_block_others(caplog: pytest.LogCaptureFixture) -> None:
    class Failing(SegmentStorage):
        broken = 0

        def backlogs(self, *, incarnation: int, **filters: Any) -> Sequence[CursorBacklog]:
            if incarnation == self.broken:
                raise OSError("injected failure")
            return super().backlogs(incarnation=incarnation, **filters)

    storage = Failing()
    with override_storage(storage):
        broken, fine = split_topic("broken"), split_topic("fine")
        storage.broken = broken.incarnation
        swept = pruning.sweep_due_topics()
    assert {broken.incarnation, fine.incarnation} <= set(swept)
    assert (retained_ids(broken), retained_ids(fine)) == ({0, 1, 2}, {1, 2})
    assert "injected failure" in caplog.text


# Concurrency


def test_concurrent_subscription_prevents_pruning() -> None:
    topic = split_topic()
    pruned = pruning.prune_topic(incarnation=topic.incarnation, probe=lambda: subscribe(topic))
    assert (pruned, retained_ids(topic), len(read_all(topic))) == ((), {0, 1, 2}, 3)


def test_pruning_waits_for_an_uncommitted_subscription() -> None:
    topic = split_topic()
    pruned = race(lambda: subscribe(topic), lambda: prune(topic))
    assert (pruned, len(read_all(topic))) == ((), 3)


def test_concurrent_backward_seek_prevents_pruning() -> None:
    topic = split_topic()
    subscribe(topic)
    group = Group(topic)
    acknowledge(topic, 3)
    pruned = pruning.prune_topic(incarnation=topic.incarnation, probe=lambda: group.seek({0: 1}))
    assert (pruned, retained_ids(topic)) == ((), {0, 1, 2})


def test_concurrent_sweeps_prune_once() -> None:
    topic = split_topic()
    barrier = Barrier(2, timeout=60)

    def sweep(_: int) -> tuple[int, ...]:
        try:
            return pruning.prune_topic(incarnation=topic.incarnation, probe=barrier.wait)
        finally:
            connections.close_all()

    with ThreadPoolExecutor(2) as pool:
        assert sorted(pool.map(sweep, range(2))) == [(), (0,)]
    assert PrunedSegment.objects.filter(topic_id=topic.incarnation).count() == 1
    assert topics.get_topic(name=topic.name).epoch == 2


def test_sweep_deletes_store_left_by_interrupted_pruning() -> None:
    topic = split_topic()
    with patch.object(pruning, "delete_stores", side_effect=Crash), pytest.raises(Crash):
        prune(topic)
    assert retained_ids(topic) == {1, 2}
    assert store_ids(topic) == {0, 1, 2}
    assert SegmentKey(topic.incarnation, 0) in executor.sweep_stores()
    assert store_ids(topic) == {1, 2}


# State after pruning


def test_watch_delta_lists_pruned_segments() -> None:
    topic = split_topic()
    before = watch.topology(incarnation=topic.incarnation)
    assert before is not None
    prune(topic)
    after = watch.topology(incarnation=topic.incarnation, known=before)
    assert after is not None
    delta = watch.delta(before, after)
    assert delta.removed == [0]
    assert {segment.segmentId: segment.parentIds for segment in delta.segments} == {1: [], 2: []}
    assert after.revision > before.revision
    assert after.epoch == before.epoch + 1


def test_pruning_deletes_only_its_own_assignments() -> None:
    topic = make_topic("owned", segments=1)
    group = Group(topic)
    group.join("consumer")
    append(topic, 0, "message")
    drive(request(OperationKind.SPLIT, topic))
    assert set(group.owned("consumer")) == {0}
    group.drain(0)
    owned = group.owned("consumer")
    assert set(owned) == {1, 2}
    assert prune(topic) == (0,)
    assert group.owned("consumer") == owned
    assigned = Assignment.objects.filter(subscription_id=group.subscription_id)
    assert set(assigned.values_list("segment_id", flat=True)) == {1, 2}


def test_pruning_undrained_segment_unblocks_children() -> None:
    topic = split_topic()
    subscribe(topic, kind=SubscriptionType.STREAM, holds_pruning=False)
    group = Group(topic)
    group.join("consumer")
    assert set(group.owned("consumer")) == {0}
    generation = group.subscription.generation
    assert prune(topic) == (0,)
    assert set(group.owned("consumer")) == {1, 2}
    assert group.subscription.generation > generation


def test_load_history_survives_pruning() -> None:
    topic = split_topic()
    minute = topic.created_at_ms // 60_000 * 60_000
    rollup = {"topic": str(topic.name), "incarnation": topic.incarnation, "segmentId": 0}
    load.report_load_history(entries=[{**rollup, "minuteMs": minute, "mean": [1.0] * 32, "max": [1.0] * 32}])
    before = set(LoadRollup.objects.filter(topic_id=topic.incarnation).values_list("pk", flat=True))
    assert before
    assert prune(topic) == (0,)
    assert set(LoadRollup.objects.filter(topic_id=topic.incarnation).values_list("pk", flat=True)) == before
    topics.delete_topic(name=topic.name, actor=ACTOR)
    assert not LoadRollup.objects.filter(topic_id=topic.incarnation).exists()


def test_new_subscription_starts_at_oldest_retained_segment() -> None:
    topic = split_topic()
    append(topic, 1, "kept")
    prune(topic)
    subscribe(topic)
    group = Group(topic)
    group.join("consumer")
    assert set(group.owned("consumer")) == {1, 2}
    with pytest.raises(SegmentNotFound):
        DeliveryStages(topic.name, topic.incarnation, None).serve_request(0, 0, max_bytes=1, max_batches=1)
    assert read_all(topic) == ["kept"]


def test_late_ack_of_pruned_segment_is_rejected() -> None:
    topic = split_topic()
    subscribe(topic)
    group = Group(topic)
    acknowledge(topic, 3)
    prune(topic)
    with pytest.raises((SegmentNotFound, SegmentStoreMissing)):
        group.acknowledge(0, 3, generation=0)


def test_layout_changes_preserve_topic_settings() -> None:
    topic = make_topic("rewritten", owner="me")
    policies.set_auto_scale_policy(scope=topic.name, override={"maxSegments": 8})
    set_retention(topic, 0)
    operation = request(OperationKind.SPLIT, topic)
    policies.set_auto_scale_policy(scope=topic.name, override={"maxSegments": 9})
    drive(operation)
    drive(operation_requests.request_merge(name=topic.name, segment_ids=[1, 3], actor=ACTOR))
    assert set(prune(topic)) == {0, 1, 3}
    after = topics.get_topic(name=topic.name)
    assert (after.properties, after.auto_scale_policy) == ({"owner": "me"}, {"maxSegments": 9})
    assert prune(topic) == ()
    set_retention(topic, FOREVER)
    split(topic, 2)
    assert prune(topic) == ()


@pytest.fixture
def history_limit(monkeypatch: pytest.MonkeyPatch) -> int:
    """Lower the history limits for pruned segments and operations."""
    monkeypatch.setattr(retention, "MAX_PRUNED_SEGMENTS", 10)
    monkeypatch.setattr(retention, "MAX_FINISHED_OPERATIONS", 12)
    return 10


@pytest.mark.nightly
def test_repeated_layout_changes_keep_state_bounded(history_limit: int) -> None:
    topic = make_topic("restless", segments=1)
    for _ in range(30):
        (active,) = topics.get_topic(name=topic.name).layout.active
        split(topic, active.segment_id)
        halves = [segment.segment_id for segment in topics.get_topic(name=topic.name).layout.active]
        drive(operation_requests.request_merge(name=topic.name, segment_ids=halves, actor=ACTOR))
        pruning.sweep_topic(incarnation=topic.incarnation)
    layout = topics.get_topic(name=topic.name).layout
    assert (len(layout.segments), layout.next_segment_id) == (1, 91)
    assert store_ids(topic) == set(layout.segments)
    assert PrunedSegment.objects.filter(topic_id=topic.incarnation).count() == history_limit
    assert len(operation_requests.list_operations(name=topic.name, limit=100)) == 12


def test_operations_beyond_the_minimum_expire_after_a_month(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "MIN_FINISHED_OPERATIONS", 1)
    topic = make_topic("busy", segments=3)
    for segment_id in range(3):
        split(topic, segment_id)

    def count_after(*, days: int) -> int:
        Operation.objects.update(created_at=F("created_at") - timedelta(days=days))
        pruning.sweep_topic(incarnation=topic.incarnation)
        return len(operation_requests.list_operations(name=topic.name, limit=100))

    assert count_after(days=29) == 3
    assert count_after(days=2) == 1


def test_pruning_locks_replicated_subscriptions_in_id_order() -> None:
    topic = split_topic(messages=0)
    subscribe(topic, "local")
    subscribe(topic, "shared")
    subscriptions.set_replicated(name=topic.name, subscription="shared", replicated=True)
    set_retention(topic, 0)

    def prune_and_disconnect() -> tuple[int, ...]:
        try:
            return prune(topic)
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as pool:
        with transaction.atomic():
            Subscription.objects.select_for_update().get(name="local")
            pruned = pool.submit(prune_and_disconnect)
            wait_for_lock_waiters()
            Subscription.objects.select_for_update(nowait=True).get(name="shared")
        assert pruned.result() == (0,)
