"""Backlogs, seeks, traces and retention of a subscription whose ranges have moved on, except for one."""

import pytest

from scalable.domain.names import SegmentName
from scalable.domain.subscriptions.key_ranges import KeyRange, message_hash
from scalable.services import retention, segments
from scalable.services.decoding import Scan
from scalable.services.messages.publish import NewMessage, publish
from scalable.services.operations.preview import preview_split
from scalable.services.stats import collector
from scalable.services.stats.metrics import read_metrics
from scalable.services.subscriptions import seek
from scalable.services.subscriptions.backlog import Backlog, count_backlogs, read_backlog, read_heads
from scalable.services.subscriptions.peek import peek, peek_heads
from scalable.storage.registry import get_storage
from scalable.storage.types import AppendRequest, CursorChange, NewBatch
from scalable.wire.records.batch import Record, encode_batch
from scalable.wire.records.header import check_batch
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.services.aged_topics import set_retention, split
from tests.support.services.consumer_group import Group
from tests.support.services.subscriptions import divide
from tests.support.topology import make_topic, read_layout

pytestmark = pytest.mark.django_db

HASH = message_hash("key-7", 0)
STUCK = KeyRange(0, (HASH, HASH))


def stuck_group(*, batches: int = 3, keys: int = 20) -> Group:
    """Store each key once per batch, and acknowledge all except `key-7`."""
    group = Group(make_topic("stuck", segments=1), exclusive=False)
    group.join("a")
    payload = encode_batch([Record(f"key-{n}", b"") for n in range(keys)], published_at_ms=0)
    request = AppendRequest(group.topic.incarnation, [NewBatch(0, payload, check_batch(payload))] * batches)
    get_storage().append_group([request], wait="fully")
    for key in set(group.divide(0, [HASH, HASH + 1])) - {STUCK}:
        group.drain(0, hashes=key.hashes)
    return group


def split_and_publish(group: Group) -> None:
    split(group.topic, 0)
    divide(group.topic, starts=[HASH, HASH + 1])
    publish(name=group.topic.name, messages=[NewMessage(Record(f"key-{n}", b"")) for n in range(20)])


def read(group: Group) -> Backlog:
    return read_backlog(group.subscription, read_layout(group.topic))


def test_backlog_names_the_oldest_message_and_the_storage_that_it_retains() -> None:
    group = stuck_group()
    group.acknowledge(0, 8, hashes=STUCK.hashes)
    backlog, incarnation = read(group), group.topic.incarnation
    assert backlog.exact
    assert [(each.messages, each.position) for each in backlog.segments[0].ranges] == [
        (0, 60),
        (2, 27),
        (0, 60),
    ]
    assert [each.backlog_messages for topic in read_metrics().topics for each in topic.subscriptions] == [2]
    ((key, head),) = read_heads(incarnation, backlog).items()
    group.acknowledge(0, 27, hashes=STUCK.hashes)
    set_retention(group.topic, 0)
    retention.trim_topic(incarnation=incarnation)
    assert (key, head.retained_bytes) == (STUCK, get_storage().sizes(incarnation=incarnation)[0])


def test_next_message_of_a_divided_segment_is_that_of_its_stuck_key() -> None:
    split_and_publish(group := stuck_group())
    (message,) = peek_heads(name=group.topic.name, subscription="s", count=10).messages
    assert (message.segment_id, message.record.key) == (0, "key-7")


@pytest.mark.parametrize("returns", [False, True])
def test_message_that_is_set_aside_or_returns_during_a_count_is_counted_once(returns: bool) -> None:
    topic, storage = stuck_group().topic, get_storage()

    def set_aside(change: CursorChange) -> None:
        storage.set_aside(incarnation=topic.incarnation, subscription="s", changes={STUCK: change})

    set_aside(CursorChange(passed=[(0, 27)], set_aside={7: HASH, 47: HASH}))
    cursors = storage.backlogs(incarnation=topic.incarnation)
    if returns:
        storage.restore_order(incarnation=topic.incarnation, subscription="s")
    else:
        set_aside(CursorChange(set_aside={27: HASH}))
    assert count_backlogs(topic.incarnation, read_layout(topic), cursors, Scan()) == {"s": 3}


@pytest.mark.nightly
@pytest.mark.slow
def test_key_a_million_offsets_back_is_estimated_but_skipped_exactly() -> None:
    group = stuck_group(batches=2_000, keys=500)
    (summary,) = collector.topic_summary(name=group.topic.name).subscriptions
    assert summary.backlog in range(1_900, 2_100)
    assert not summary.backlog_exact
    seek.skip(name=group.topic.name, subscription="s", count=10)
    (message,) = peek(name=group.topic.name, subscription="s", count=1).messages
    assert (message.offset, group.subscription.skipped_messages) == (5_007, 10)


def test_only_the_stuck_key_waits_for_the_parent(rest: Rest) -> None:
    split_and_publish(group := stuck_group())
    backlog = read(group)
    blockers = [backlog.find_blockers(part.key).oldest_ids for part in backlog.segments[1].ranges]
    assert blockers == [(), (STUCK.segment_id,), ()]
    for key, expected in (
        ("key-7", {"unacknowledged", "waiting_for_parent"}),
        ("key-8", {"acknowledged", "unacknowledged"}),
    ):
        messages = rest.json(f"{NAMESPACE}/stuck/trace?key={key}")["messages"]
        assert {each["subscriptions"]["s"]["state"] for each in messages} == expected


def test_skip_finishes_the_parent_before_it_takes_from_the_children() -> None:
    split_and_publish(group := stuck_group())
    seek.skip(name=group.topic.name, subscription="s", count=2)
    assert (read(group).unacknowledged[0], read(group).messages) == (1, 21)
    seek.skip(name=group.topic.name, subscription="s", count=5)
    group.release_all("a")
    assert (read(group).messages, list(group.owners()), group.subscription.skipped_messages) == (
        16,
        [1, 2],
        7,
    )


def test_backward_seek_undoes_drained_ranges() -> None:
    split_and_publish(group := stuck_group())
    assert list(group.owners()) == [0, 1, 2]
    seek.seek(name=group.topic.name, subscription="s", start="earliest")
    assert ([key.segment_id for key in group.range_owners()], read(group).messages) == ([0, 0, 0], 80)


def test_recreated_cursor_has_the_assigned_ranges() -> None:
    group = stuck_group()
    get_storage().delete_cursor(group.key(0), subscription="s")
    segments.ensure_cursor(
        name=SegmentName(group.topic.name, group.topic.layout.get(0).hash_range, 0), subscription="s"
    )
    group.drain(0, hashes=STUCK.hashes)
    assert read(group).messages == 57


@pytest.mark.parametrize("consumers", ["", "a", "abcde"])
def test_preview_predicts_that_a_split_moves_no_key(consumers: str) -> None:
    group = Group(make_topic(segments=2), exclusive=False)
    group.divide(1, [HASH])
    group.join(*consumers)
    for consumer in consumers:
        group.release_all(consumer)
    before = {(key.hashes, name) for key, name in group.range_owners().items() if key.segment_id == 0}
    ((_, moves),) = preview_split(name=group.topic.name, segment_id=0).moves
    split(group.topic, 0)
    for consumer in consumers:
        group.release_all(consumer)
    assert not moves
    assert {(key.hashes, name) for key, name in group.range_owners().items() if key.segment_id > 1} == before
