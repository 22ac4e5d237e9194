"""Assignments under batched changes, seeks and failover."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from django.db import connections, transaction

from scalable.domain.errors import GenerationSuperseded, SegmentNotOwned
from scalable.domain.operations import OperationKind
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.metadata import subscriptions as subscription_metadata
from scalable.models import Topic
from scalable.services.controller import assignment
from scalable.services.controller import sessions as controller
from scalable.services.controller.assignment import AssignmentRecord, Release, membership
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.subscriptions import reconcile
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import get_storage
from tests.support.services.consumer_group import Group
from tests.support.topology import append, append_everywhere, drive, make_topic, request

pytestmark = [pytest.mark.core, pytest.mark.django_db]


def split(topic: TopicRecord) -> None:
    """Split segment 0."""
    drive(request(OperationKind.SPLIT, topic))


# Batched changes.


def test_batch_registration_rebalances_once() -> None:
    group = Group(make_topic(segments=8))
    before = group.subscription.generation
    names = [f"c{number}" for number in range(8)]
    controller.register_consumers(
        leader=group.leader,
        subscription_id=group.subscription_id,
        sessions=[*map(controller.ConsumerSession, names)],
    )
    assert sorted(group.owners().values()) == names
    assert group.subscription.generation == before + 1
    controller.register_consumers(
        leader=group.leader,
        subscription_id=group.subscription_id,
        sessions=[*map(controller.ConsumerSession, names)],
    )
    assert group.subscription.generation == before + 1


def test_batch_removal_ignores_unknown_consumers() -> None:
    group = Group(make_topic(segments=4))
    group.join("a", "b")
    controller.remove_consumers(
        leader=group.leader, subscription_id=group.subscription_id, consumers=["a", "c"]
    )
    assert subscription_metadata.consumers(group.subscription_id) == ["b"]
    assert set(group.owners().values()) == {"b"}


def test_batched_releases_are_validated_individually() -> None:
    group = Group(make_topic(segments=4))
    group.join("a")
    group.join("b")
    first, second = group.releasing("a")
    version = group.subscription.generation
    held = {segment_id: group.generation(segment_id) for segment_id in (first, second)}
    errors = assignment.release_segments(
        leader=group.leader,
        subscription_id=group.subscription_id,
        releases=[
            Release("a", KeyRange(first), held[first]),
            Release("a", KeyRange(first), held[first]),
            Release("b", KeyRange(second), held[second]),
            Release("a", KeyRange(99), 1),
            Release("a", KeyRange(second), held[second] - 1),
            Release("a", KeyRange(second), held[second]),
        ],
    )
    assert [type(error) for error in errors] == [
        type(None),
        GenerationSuperseded,
        SegmentNotOwned,
        SegmentNotOwned,
        GenerationSuperseded,
        type(None),
    ]
    assert {first, second} == set(group.owned("b"))
    assert group.subscription.generation == version + 1
    assert {key: group.generation(key) for key in held} == {key: value + 1 for key, value in held.items()}


@pytest.mark.django_db(transaction=True)
def test_reading_assignments_does_not_wait_for_writers() -> None:
    group = Group(make_topic(segments=2))
    group.join("a")

    def view() -> AssignmentRecord:
        try:
            return group.view("a")
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as pool, transaction.atomic():
        subscription_metadata.lock(group.subscription_id)
        controller.require_leader(group.leader)
        group.join("b")
        seen = pool.submit(view).result(timeout=60)
    assert [each.releasing for each in seen.segments] == [False, False]
    assert group.view("a").generation == seen.generation + 1


# Seeks.


def test_backward_seek_revokes_descendants() -> None:
    topic = make_topic(segments=1)
    group = Group(topic)
    group.join("a", "b")
    append_everywhere(topic, "first")
    split(topic)
    append_everywhere(topic, "second")
    group.drain(0)
    before = {segment_id: group.generation(segment_id) for segment_id in group.owners()}
    assert set(before) == {1, 2}
    group.seek({0: 0})
    assert set(group.owners()) == {0}
    for segment_id, generation in before.items():
        with pytest.raises(GenerationSuperseded):
            group.acknowledge(segment_id, 1, generation=generation)
    group.drain(0)
    assert set(group.owners()) == {1, 2}
    assert all(group.generation(segment_id) > before[segment_id] for segment_id in before)


def test_seek_keeps_owner_and_rejects_old_generation() -> None:
    topic = make_topic(segments=1)
    group = Group(topic)
    group.join("a")
    append(topic, 0, "only")
    before = group.generation(0)
    group.acknowledge(0, 1)
    version = group.subscription.generation
    group.seek({0: 0})
    (owned,) = group.view("a").segments
    assert (owned.position, owned.generation, group.owners()) == (0, before + 1, {0: "a"})
    assert group.subscription.generation > version
    with pytest.raises(GenerationSuperseded):
        group.acknowledge(0, 1, generation=before)
    with pytest.raises(GenerationSuperseded):
        group.release("a", 0, generation=before)


def test_seek_to_end_of_sealed_segment_unblocks_children() -> None:
    topic = make_topic(segments=1)
    group = Group(topic)
    group.join("a")
    append(topic, 0, "skipped")
    split(topic)
    group.seek({0: 1})
    assert group.owners() == {1: "a", 2: "a"}


def test_seek_without_consumers_rejects_late_acks() -> None:
    topic = make_topic(segments=1)
    group = Group(topic)
    group.join("a")
    append(topic, 0, "only")
    generation = group.generation(0)
    group.leave("a")
    group.seek({0: 0})
    with pytest.raises(GenerationSuperseded):
        group.acknowledge(0, 1, generation=generation)


def test_handover_survives_a_seek() -> None:
    topic = make_topic(segments=2)
    group = Group(topic)
    group.join("a", "b")
    (moving,) = group.releasing("a")
    group.seek({0: 0, 1: 0})
    assert group.releasing("a") == [moving]
    group.release("a", moving)
    assert set(group.owned("b")) == {moving}


# Statistics.


def test_stats_show_owners_and_blocked_segments() -> None:
    topic = make_topic(segments=1)
    group = Group(topic)
    group.join("a", "b")
    append(topic, 0, "unread")
    split(topic)
    seen = membership(subscription_id=group.subscription_id)
    assert [consumer.name for consumer in seen.consumers] == ["a", "b"]
    assert [(unit.key, unit.owner) for unit in seen.units] == [(KeyRange(0), "a")]
    assert seen.waits == {1: (0,), 2: (0,)}
    assert (seen.is_standby("a"), seen.is_standby("b")) == (False, True)
    assert (seen.term, seen.leader_url) == (group.leader.term, "http://node")
    group.drain(0)
    assert membership(subscription_id=group.subscription_id).waits == {}


def test_next_owner_is_not_on_standby() -> None:
    group = Group(make_topic(segments=2))
    for consumer in "abc":
        group.join(consumer)
    surplus = group.view("c")
    assert [group.view(consumer).standby for consumer in "abc"] == [False, False, True]
    group.leave("b")
    chosen = group.view("c")
    assert (chosen.segments, chosen.standby) == ((), False)
    assert chosen.fingerprint != surplus.fingerprint
    assert chosen.generation > surplus.generation, "the consumer ignores an unchanged generation"


def test_queue_has_no_blocked_segments() -> None:
    topic = make_topic(segments=1)
    append(topic, 0, "unread")
    queue = controller.find_or_create(name=topic.name, subscription="q", kind=SubscriptionType.QUEUE)
    split(topic)
    assert membership(subscription_id=queue.subscription_id).waits == {}


def test_stats_omit_a_dead_leader() -> None:
    group = Group(make_topic(segments=2))
    group.join("a", "b")
    controller.remove_node(node_id=group.leader.node_id)
    seen = membership(subscription_id=group.subscription_id)
    assert seen.leader_url is None
    (moving,) = [unit for unit in seen.units if unit.next_owner]
    assert (moving.owner, moving.next_owner, seen.is_standby("b")) == ("a", "b", False)


# Without a leader.


def test_consumption_continues_without_a_leader() -> None:
    topic = make_topic(segments=1)
    group = Group(topic)
    group.join("a", "b")
    append(topic, 0, "only")
    controller.remove_node(node_id=group.leader.node_id)
    split(topic)
    claim = subscriptions.OwnershipClaim(KeyRange(0), group.generation(0))
    (start,) = subscriptions.verify_ownership(subscription=group.subscription, consumer="a", claims=[claim])
    assert isinstance(start, subscriptions.ReadPosition)
    assert start.position == 0
    group.drain(0)
    assert sorted(group.owners()) == [1, 2]
    Topic.objects.get(pk=topic.incarnation).lease.delete()
    append_everywhere(topic, "more")
    group.drain(1)
    assert get_storage().cursor(group.key(1), subscription="s").position == 1  # type: ignore[union-attr]


def test_failover_preserves_generations() -> None:
    topic = make_topic(segments=2)
    group = Group(topic)
    group.join("a")
    before = group.owned("a")
    controller.remove_node(node_id=group.leader.node_id)
    after = Group(topic)
    after.join("a")
    assert (after.leader.term, after.owned("a")) == (group.leader.term + 1, before)
    reconcile.reconcile_subscription(subscription_id=after.subscription_id)
    assert after.owned("a") == before
