"""Reconciliation on a window, compared with a plain rule that looks at all ancestors."""

import random
from dataclasses import replace

import pytest
from django.db import transaction

from scalable.domain.errors import GenerationSuperseded
from scalable.domain.migration import migrated_layout
from scalable.domain.ranges import clip_ranges
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.key_ranges import KeyRange, find_readable
from scalable.domain.topics import Layout
from scalable.metadata import subscriptions, topics
from scalable.metadata.clock import database_now
from scalable.models import Assignment, Subscription
from scalable.services.operations.requests import request_split
from scalable.services.subscriptions import reconcile
from scalable.storage.registry import get_storage
from tests.support.services.aged_topics import acknowledge, split, split_topic
from tests.support.services.consumer_group import Group
from tests.support.topology import ACTOR, append, drive, make_topic, read_layout, topic_name
from tools.old_topic import add_history, grow_layout


def list_readable(layout: Layout, undrained: set[KeyRange]) -> tuple[set[KeyRange], set[KeyRange]]:
    """Return the ranges that must be readable, and those that can be without breaking the order of a key."""
    required, allowed = set(undrained), set(undrained)
    for key in undrained:
        ancestors, hash_range = layout.ancestors(key.segment_id), layout.get(key.segment_id).hash_range
        for other in undrained:
            if other.segment_id in ancestors and clip_ranges((other.span,), *key.span):
                required.discard(key)
                if layout.get(other.segment_id).hash_range.overlaps(hash_range):
                    allowed.discard(key)
    return required, allowed


def test_rule_needs_no_drained_segments() -> None:
    for rng in map(random.Random, range(100)):
        layout = Layout.initial(rng.randint(1, 6), 0)
        if rng.random() < 0.3:
            layout = migrated_layout(layout, partitions=3, started_at_ms=0, now_ms=0)
        layout = grow_layout(layout, segments=25)
        for _ in range(rng.randrange(4)):
            roots = [key for key, each in layout.segments.items() if each.child_ids and not each.parent_ids]
            layout = layout.prune(rng.choice(roots))
        parts = [part for key in layout.segments for part in KeyRange(key).divide(rng.sample(range(4), 2))]
        undrained = set(rng.sample(parts, rng.randrange(len(parts))))
        partial = replace(layout, segments={key.segment_id: layout.get(key.segment_id) for key in undrained})

        required, allowed = list_readable(layout, undrained)
        assert required <= set(find_readable(partial, undrained)) <= allowed


def take_random_step(group: Group, rng: random.Random) -> None:
    layout, choice = read_layout(group.topic), rng.random()
    sealed = [key for key in group.range_owners() if not layout.get(key.segment_id).is_active]
    if choice < 0.08:  # The segments between these stay drained.
        group.seek(dict.fromkeys(rng.sample(sorted(layout.segments), 3), 0))
    elif choice < 0.16:
        split(group.topic, rng.choice(layout.active).segment_id)
    elif choice < 0.3:  # As after a trim, a segment is finished before its turn.
        segment_id = rng.choice(sorted(layout.segments))
        acknowledge(group.topic, get_storage().stats(group.key(segment_id)).end_offset, segment_id=segment_id)
        reconcile.reconcile_subscription(subscription_id=group.subscription_id)
    elif choice < 0.45:
        group.leave(rng.choice("bc"))
        group.join(rng.choice("abc"))
        group.release_all("a")
    elif sealed and (key := rng.choice(sealed)).is_whole and choice < 0.55:
        group.divide(key.segment_id, [rng.randrange(1, 2**16)])
    elif sealed:
        group.drain(key.segment_id, hashes=key.hashes)


@pytest.mark.sweep(rest="nightly")
@pytest.mark.django_db
@pytest.mark.parametrize("seed", range(4))
def test_window_assigns_what_all_ancestors_allow(seed: int) -> None:
    rng, topic = random.Random(seed), make_topic(segments=1 + seed % 4)
    group = Group(add_history(topic.name, segments=20).topic, exclusive=False)
    group.join("a")
    for _ in range(50):
        take_random_step(group, rng)

        stored = subscriptions.ownerships(group.subscription_id)
        cursors = get_storage().backlogs(incarnation=topic.incarnation)
        unfinished = {each.key_range for each in cursors if each.backlog or not each.terminated}
        undrained = {each.key_range for each in cursors} - stored.drained_ranges
        required, allowed = list_readable(read_layout(topic), undrained)
        assert required <= group.range_owners().keys() <= allowed
        assert required <= unfinished <= undrained


@pytest.mark.django_db
def test_migrated_partitions_do_not_wait_for_each_other() -> None:
    layout = migrated_layout(Layout.initial(2, 0), partitions=3, started_at_ms=0, now_ms=0)
    topic = topics.insert(
        name=topic_name("migrated"), layout=layout, properties={}, created_at=database_now()
    )
    key = subscriptions.insert(topic.incarnation, "s", SubscriptionType.STREAM).subscription_id
    assert subscriptions.read_windows(topic.incarnation, [key])[key].segment_ids == {0, 1, 2}


@pytest.mark.django_db
def test_segments_with_lower_ids_can_be_committed_later() -> None:
    group = Group(make_topic(segments=2))
    group.join("a")
    first = request_split(name=group.topic.name, segment_id=0, actor=ACTOR)
    split(group.topic, 1)
    assert set(group.owners()) == {0, 4, 5}
    drive(first)
    assert set(group.owners()) == {2, 3, 4, 5}


@pytest.mark.django_db
def test_segments_that_version_0_3_left_without_rows_are_assigned() -> None:
    group = Group(split_topic())
    group.join("a")
    append(group.topic, 1, "unread")
    split(group.topic, 1)
    Assignment.objects.filter(segment_id__in=[3, 4]).delete()
    Subscription.objects.update(assigned_epoch=1)
    group.drain(0)
    group.drain(1)
    assert set(group.owners()) == {2, 3, 4}


@pytest.mark.django_db
def test_segment_that_finishes_during_a_reconciliation_passes_its_keys_to_its_owner() -> None:
    group = Group(split_topic())
    group.join("a")
    with transaction.atomic(), reconcile.change_assignment(group.subscription):
        acknowledge(group.topic, 3)
    assert group.owners() == {0: "a"}
    reconcile.sweep()
    assert group.owners() == {1: "a", 2: "a"}


@pytest.mark.django_db
def test_release_of_a_segment_that_a_seek_has_blocked_is_superseded() -> None:
    group = Group(split_topic())
    group.join("a")
    group.drain(0)
    generation = group.generation(1)
    group.seek({0: 0})
    with pytest.raises(GenerationSuperseded):
        group.release("a", 1, generation=generation)
