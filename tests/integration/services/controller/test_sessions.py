"""Segment assignment, parent-before-child ordering and handovers."""

import random

import pytest

from scalable.domain.errors import (
    GenerationSuperseded,
    SegmentNotOwned,
    SubscriptionTypeMismatch,
)
from scalable.domain.operations import OperationKind, Outcome
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.models import ConsumerRegistration
from scalable.services.operations import requests as operation_requests
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.subscriptions import reconcile
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import get_storage
from tests.support.services.consumer_group import Group
from tests.support.topology import ACTOR, append, append_everywhere, drive, make_topic, read_layout, request

pytestmark = [pytest.mark.core, pytest.mark.django_db]


def split(topic: TopicRecord, segment_id: int) -> None:
    operation = operation_requests.request_split(name=topic.name, segment_id=segment_id, actor=ACTOR)
    assert drive(operation).outcome is Outcome.SUCCEEDED


# Parents before children.


@pytest.mark.parametrize("consumers", [1, 2, 5])
def test_children_are_assigned_after_parents_drain(consumers: int) -> None:
    topic = make_topic(segments=1)
    group = Group(topic)
    group.join(*(f"c{number}" for number in range(consumers)))
    append_everywhere(topic, "first")
    split(topic, 0)
    append_everywhere(topic, "second")
    split(topic, 1)
    assert set(group.owners()) == {0}
    group.drain(0)
    assert set(group.owners()) == {1, 2}
    group.drain(1)
    assert set(group.owners()) == {2, 3, 4}


def test_a_merged_segment_waits_for_both_parents() -> None:
    topic = make_topic(segments=2)
    group = Group(topic)
    group.join("a", "b")
    append_everywhere(topic, "unread")
    drive(request(OperationKind.MERGE, topic))
    group.drain(0)
    assert set(group.owners()) == {1}
    group.leave("a")
    assert set(group.owners()) == {1}
    group.drain(1)
    assert set(group.owners()) == {2}


def test_late_subscription_starts_at_oldest_segment() -> None:
    topic = make_topic(segments=1)
    append_everywhere(topic, "first")
    split(topic, 0)
    append_everywhere(topic, "second")
    split(topic, 1)
    group = Group(topic)
    group.join("a")
    assert set(group.owners()) == {0}


def test_subscription_at_latest_skips_sealed_segments() -> None:
    topic = make_topic(segments=1)
    append_everywhere(topic, "first")
    split(topic, 0)
    append_everywhere(topic, "second")
    group = Group(topic, initial_position="latest")
    group.join("a")
    assert {owned.name.segment_id: owned.position for owned in group.view("a").segments} == {1: 1, 2: 1}


def test_empty_sealed_segments_are_skipped() -> None:
    topic = make_topic(segments=1)
    group = Group(topic)
    group.join("a")
    split(topic, 0)
    split(topic, 1)
    assert set(group.owners()) == {2, 3, 4}


def test_seal_after_final_ack_unblocks_children() -> None:
    """The acknowledgement saw an active segment, so the split must detect the drain."""
    topic = make_topic(segments=1)
    group = Group(topic)
    group.join("a")
    append(topic, 0, "only")
    storage, generation = get_storage(), group.generation(0)
    storage.acknowledge(group.key(0), subscription="s", generation=generation, position=1)
    split(topic, 0)
    assert set(group.owners()) == {1, 2}


def test_final_ack_after_seal_unblocks_children() -> None:
    topic = make_topic(segments=1)
    group = Group(topic)
    group.join("a")
    append(topic, 0, "only")
    split(topic, 0)
    assert set(group.owners()) == {0}
    group.acknowledge(0, 1)
    assert set(group.owners()) == {1, 2}


def test_sweep_recovers_missed_reconciliation() -> None:
    topic = make_topic(segments=1)
    group = Group(topic)
    group.join("a")
    append(topic, 0, "only")
    split(topic, 0)
    get_storage().acknowledge(group.key(0), subscription="s", generation=group.generation(0), position=1)
    assert set(group.owners()) == {0}
    assert reconcile.sweep() == 0
    assert set(group.owners()) == {1, 2}


def test_drained_parent_is_not_assigned() -> None:
    topic = make_topic(segments=1)
    group = Group(topic)
    append(topic, 0, "only")
    operation = operation_requests.request_split(
        name=topic.name, segment_id=0, boundaries=[0x4000, 0x8000, 0xC000], actor=ACTOR
    )
    drive(operation)
    group.join(*"abcde")
    group.drain(0)
    owners = group.owners()
    assert set(owners) == {1, 2, 3, 4}
    assert len(set(owners.values())) == 4
    (idle,) = set("abcde") - set(owners.values())
    assert group.view(idle).segments == ()


def test_late_ack_of_drained_segment_is_accepted() -> None:
    topic = make_topic(segments=1)
    group = Group(topic)
    group.join("a")
    append(topic, 0, "only")
    split(topic, 0)
    generation = group.generation(0)
    group.drain(0)
    group.acknowledge(0, 1, generation=generation)


def test_child_prefers_owner_of_parent() -> None:
    topic = make_topic(segments=2)
    group = Group(topic)
    group.join("a", "b")
    group.release_all("a")
    assert group.owners() == {0: "a", 1: "b"}
    split(topic, 1)
    assert "b" in {group.owners()[2], group.owners()[3]}
    assert group.owners()[0] == "a"


# Handovers.


def test_release_completes_a_handover() -> None:
    group = Group(make_topic(segments=2))
    group.join("a")
    before = group.owned("a")
    group.join("b")
    assert group.owned("b") == {}
    (moving,) = group.releasing("a")
    assert group.owned("a") == before
    group.release("a", moving)
    assert group.owned("b") == {moving: before[moving] + 1}
    assert group.releasing("a") == []
    with pytest.raises(GenerationSuperseded):
        group.acknowledge(moving, 0, generation=before[moving])


def test_abandoned_handover_leaves_one_owner() -> None:
    group = Group(make_topic(segments=2))
    group.join("a")
    before = group.owned("a")
    group.join("b")
    group.leave("b")
    assert (group.owned("a"), group.releasing("a")) == (before, [])
    group.join("c")
    (moving,) = group.releasing("a")
    group.release("a", moving)
    assert sorted(group.owners()) == [0, 1]
    assert set(group.owned("a")) | set(group.owned("c")) == {0, 1}


def test_leaving_reassigns_segments_immediately() -> None:
    group = Group(make_topic(segments=4))
    group.join("a", "b")
    group.release_all("a")
    group.leave("a")
    assert set(group.owned("b")) == {0, 1, 2, 3}
    group.leave("b")
    assert group.owners() == {}
    group.leave("b")


def test_only_the_owner_can_release() -> None:
    group = Group(make_topic(segments=2))
    group.join("a", "b")
    (moving,) = group.releasing("a")
    with pytest.raises(SegmentNotOwned):
        group.release("b", moving, generation=group.generation(moving))
    with pytest.raises(SegmentNotOwned):
        group.release("a", 7, generation=1)


def test_registration_is_idempotent() -> None:
    group = Group(make_topic(segments=3))
    group.join("a")
    before = group.subscription.generation
    group.join("a")
    assert group.subscription.generation == before
    assert ConsumerRegistration.objects.count() == 1


def test_two_different_assignments_never_share_a_version() -> None:
    random.seed(7)
    topic = make_topic(segments=3)
    group = Group(topic)
    seen: dict[tuple[str, int, int], object] = {}
    for _ in range(20):
        act_at_random(group)
        for consumer in "abc":
            view = group.view(consumer)
            content = (frozenset(group.owned(consumer).items()), group.releasing(consumer))
            assert seen.setdefault((consumer, view.generation, view.epoch), content) == content


def test_joins_leaves_releases_and_splits_leave_one_owner_each() -> None:
    random.seed(11)
    topic = make_topic(segments=2)
    group = Group(topic)
    group.join("a")
    for step in range(24):
        act_at_random(group)
        if step % 10 == 5:
            append_everywhere(topic, f"step {step}")
            split(topic, read_layout(topic).active[0].segment_id)
        for segment_id in group.owners():
            (owner,) = [name for name in "abc" if segment_id in group.owned(name)]
            group.acknowledge(segment_id, 0, generation=group.owned(owner)[segment_id])


def act_at_random(group: Group) -> None:
    """Join, leave, release, drain or sweep."""
    consumer = random.choice("abc")
    match random.randrange(5):
        case 0 | 1:
            group.join(consumer)
        case 2:
            group.leave(consumer)
        case 3:
            group.release_all(consumer)
        case 4:
            for segment_id in group.owners():
                group.drain(segment_id)
            reconcile.sweep()


# Subscriptions.


def test_a_subscription_keeps_its_type() -> None:
    topic = make_topic()
    subscriptions.create_subscription(name=topic.name, subscription="s", kind=SubscriptionType.QUEUE)
    with pytest.raises(SubscriptionTypeMismatch):
        Group(topic).join("a")


def test_recreated_subscription_rejects_old_acks() -> None:
    topic = make_topic(segments=1)
    group = Group(topic)
    group.join("a")
    append(topic, 0, "only")
    generation = group.generation(0)
    subscriptions.delete_subscription(name=topic.name, subscription="s", force=True)
    group.join("a")
    with pytest.raises(GenerationSuperseded):
        group.acknowledge(0, 1, generation=generation)
    assert group.view("a").segments[0].position == 0


def test_deleting_subscription_deletes_cursors() -> None:
    group = Group(make_topic(segments=2))
    group.join("a")
    subscriptions.delete_subscription(name=group.topic.name, subscription="s", force=True)
    assert get_storage().cursors(group.key(0)) == []
    assert subscriptions.list_subscriptions(name=group.topic.name) == []
