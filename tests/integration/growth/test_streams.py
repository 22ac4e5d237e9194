"""Stream subscriptions do the same work on a young and an old topic."""

from functools import partial
from typing import Literal

import pytest
from django.db import connection

from scalable.domain.segments import SegmentState
from scalable.domain.subscriptions.assignment import NOBODY
from scalable.domain.subscriptions.backlog import WAITS_LIMIT
from scalable.domain.subscriptions.pending import RangeProgress, SyncRequest
from scalable.metadata.pending import read_member
from scalable.services import transactions
from scalable.services.controller import assignment, balancer, sessions
from scalable.services.subscriptions import lifecycle, pending, seek
from scalable.services.subscriptions.earlier_reads import list_earlier_reads
from tests.support.growth import OLD_SEGMENTS, YOUNG_SEGMENTS, assert_flat, make_old_topic
from tests.support.services.aged_topics import split
from tests.support.services.consumer_group import Group
from tests.support.services.pending import block_keys
from tests.support.values import non_null
from tools.old_topic import KEYS

pytestmark = [pytest.mark.django_db, pytest.mark.slow]

SIZES = 4 * YOUNG_SEGMENTS, OLD_SEGMENTS
"""The smaller topic is deep enough for several steps of a replay."""
LINEAR = 1.5 * SIZES[1] / SIZES[0]


def join_both(start: Literal["earliest", "latest"]) -> list[Group]:
    topics = [make_old_topic(f"size-{size}", segments=size).topic for size in SIZES]
    groups = []
    for topic in topics:
        groups.append(group := Group(topic, initial_position=start, exclusive=False))
        group.join("a")
    with connection.cursor() as cursor:
        cursor.execute("DISCARD PLANS")  # As autovacuum does once tables have grown.
    return groups


def join_and_vanish(group: Group) -> None:
    group.join("b")
    for each in group.view("a").segments:
        if each.releasing:
            group.release("a", each.name.segment_id, generation=each.generation, hashes=each.hashes)
    sessions.remove_consumers(
        leader=group.leader, subscription_id=group.subscription_id, consumers=["b"], vanished=True
    )


def read_assignment(group: Group) -> None:
    record, segment_ids = group.subscription, frozenset(group.owned("a"))
    assignment.read_placement(
        incarnation=record.incarnation, node_urls=frozenset("xy"), segment_ids=segment_ids
    )
    assert lifecycle.owned(subscription=record, segment_ids=segment_ids)
    assert list_earlier_reads(record, "a")


def balance(group: Group) -> None:
    balancer.Balancer().run({group.subscription_id: ["a", "b"]}, now_seconds=0)


def redeliver(group: Group) -> None:
    transactions.redeliver_owned(subscription=group.subscription, consumer="a", generations=group.units("a"))


def divide_and_rejoin(group: Group) -> None:
    store, key = balancer.Store(), min(group.units("a"))
    with store.change(group.subscription) as plan:
        parts = key.divide([100])
        assert plan.divide(key, parts)
        plan.owned |= {part: plan.owned[part].granted(NOBODY) for part in parts}
    store.join(group.subscription, {key: "a"})
    assert key in group.units("a")


def finish_segment(group: Group) -> None:
    unit = find_oldest(group)
    group.acknowledge(unit.name.segment_id, 2, generation=unit.generation, hashes=unit.hashes)
    assert find_oldest(group) != unit


def find_oldest(group: Group) -> assignment.OwnedSegment:
    """Return the oldest sealed range, except one that has only the slow hash 0."""
    units = group.view("a").segments
    return next(each for each in units if each.state is SegmentState.SEALED and each.hashes != (0, 0))


def sync_pending(group: Group) -> None:
    member = non_null(read_member(group.subscription_id, "a"))
    request = SyncRequest(
        request_id=member.request_id + 1,
        member_epoch=member.epoch,
        ranges=[RangeProgress(*key, generation, 0) for key, generation in group.units("a").items()],
        max_messages=10,
        wants_keys=True,
    )
    response, _ = pending.sync(subscription_id=group.subscription_id, consumer="a", request=request)
    assert non_null(response.keys).waiting


def seek_to(group: Group, start: Literal["earliest", "latest"]) -> None:
    seek.seek(name=group.topic.name, subscription="s", start=start)


EVERYDAY = read_assignment, redeliver, divide_and_rejoin, join_and_vanish, balance


@pytest.mark.nightly
def test_work_at_the_tail_ignores_history() -> None:
    groups = join_both("latest")
    for action in EVERYDAY:
        assert_flat(groups, action, rounds=2)
    assert_flat(
        groups, lambda group: split(group.topic, min(group.owned("a"))), counts=["statements"], rounds=1
    )


@pytest.mark.nightly
def test_step_of_a_replay_ignores_the_segments_ahead() -> None:
    groups = join_both("latest")
    assert_flat(groups, partial(seek_to, start="earliest"), counts=["statements"], rounds=1)
    for action in (finish_segment, *EVERYDAY):
        assert_flat(groups, action, rounds=2)

    # The second topic also finds the pending messages of the first, because they have the same keys.
    assert_flat(groups, partial(block_keys, keys=KEYS), factor=2, rounds=2)
    assert_flat(groups, sync_pending, rounds=2)

    for group in groups:
        group.divide(find_oldest(group).name.segment_id, [1])
    assert_flat(groups, finish_segment)


@pytest.mark.nightly
def test_work_on_all_segments_is_at_most_linear() -> None:
    def skip_and_list_waits(group: Group) -> None:
        seek.skip(name=group.topic.name, subscription="s", count=len(group.topic.layout.segments) // 2)
        waits = assignment.membership(subscription_id=group.subscription_id).waits
        assert 0 < max(map(len, waits.values())) <= WAITS_LIMIT

    groups = join_both("earliest")
    assert_flat(groups, skip_and_list_waits, counts=["statements"], rounds=1)
    assert_flat(groups, skip_and_list_waits, counts=["calls"], factor=LINEAR, rounds=1)
    for group in groups:
        group.release_all("a")
    assert_flat(groups, partial(seek_to, start="latest"), counts=["calls"], factor=LINEAR, rounds=1)
    assert all(each.state is SegmentState.ACTIVE for each in groups[1].view("a").segments)
