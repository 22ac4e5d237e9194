"""Trimming acknowledged, expired messages from the start of a segment."""

import pytest
from django.db import connection

from scalable.domain.configuration.settings import RETENTION
from scalable.domain.errors import PositionInvalid
from scalable.domain.retention import Resolved, SettingSource
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.services import policies, retention
from scalable.services.messages.load_samples import SAMPLES_TOPIC
from scalable.services.subscriptions import seek
from scalable.services.topics import lifecycle as topics
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import SegmentStorage, get_storage
from scalable.storage.types import SegmentKey
from tests.support.locks import race
from tests.support.services.aged_topics import (
    FOREVER,
    acknowledge,
    retained_ids,
    set_retention,
    split_topic,
    subscribe,
)
from tests.support.services.consumer_group import Group
from tests.support.services.pages import read_page
from tests.support.services.subscriptions import QUARTERS
from tests.support.topology import append, make_topic

pytestmark = [pytest.mark.core, pytest.mark.django_db(transaction=True)]

HOUR = 3_600


def filled(*, batches: int = 10) -> TopicRecord:
    """Create a topic with one segment of single-message batches."""
    topic = make_topic("trimmed", segments=1)
    for number in range(batches):
        append(topic, 0, f"message {number}")
    return topic


def trim(topic: TopicRecord, segment_id: int = 0) -> int:
    """Trim the topic and return the segment's start offset."""
    retention.trim_topic(incarnation=topic.incarnation)
    return get_storage().stats(SegmentKey(topic.incarnation, segment_id)).start_offset


def test_an_active_segment_is_trimmed_up_to_its_slowest_cursor(storage: SegmentStorage) -> None:
    topic = filled()
    subscribe(topic, "fast")
    subscribe(topic, "slow")
    assert trim(topic) == 0
    acknowledge(topic, 9, cursor="fast")
    assert trim(topic) == 0
    acknowledge(topic, 4, cursor="slow")
    assert trim(topic) == 4
    page = storage.read(SegmentKey(topic.incarnation, 0), offset=0, max_bytes=10_000, max_batches=99)
    assert [batch.base_offset for batch in page.batches] == [4, 5, 6, 7, 8, 9]
    append(topic, 0, "later")
    assert storage.stats(SegmentKey(topic.incarnation, 0)).end_offset == 11


def test_key_ranges_and_checkpoints_limit_trimming() -> None:
    topic = filled()
    subscribe(topic, "shared", divided=True)
    subscribe(topic, "group", kind=SubscriptionType.CHECKPOINT)
    subscribe(topic, "loose", kind=SubscriptionType.CHECKPOINT, holds_pruning=False)
    for number, hashes in enumerate(QUARTERS):
        assert trim(topic) == 0
        acknowledge(topic, 5 + number, cursor="shared", hashes=hashes)
    assert trim(topic) == 0
    acknowledge(topic, 3, cursor="group")
    assert trim(topic) == 3
    acknowledge(topic, 10, cursor="group")
    assert trim(topic) == 5


def test_subscription_without_a_cursor_keeps_the_whole_segment(storage: SegmentStorage) -> None:
    topic = split_topic(messages=3)
    subscribe(topic, "done")
    acknowledge(topic, 3, cursor="done")
    subscribe(topic, "unknown")
    storage.delete_cursor(SegmentKey(topic.incarnation, 0), subscription="unknown")

    assert trim(topic) == 0
    assert retention.prune_topic(incarnation=topic.incarnation) == ()


def test_unfinished_job_between_finished_ones_is_kept(storage: SegmentStorage) -> None:
    topic = filled(batches=3)
    subscribe(topic, kind=SubscriptionType.QUEUE)
    key = SegmentKey(topic.incarnation, 0)
    storage.acknowledge_ranges(key, subscription="s", generation=None, ranges=[(0, 1), (2, 3)])

    assert trim(topic) == 3

    claimed = storage.claim(
        key,
        subscription="s",
        consumer="a",
        session="a",
        max_messages=10,
        max_bytes=10_000,
        lease_seconds=HOUR,
    )
    assert [batch.base_offset for batch in claimed.batches] == [1]


def test_messages_are_kept_for_first_subscriber() -> None:
    topic = filled()
    assert trim(topic) == 0
    subscribe(topic, "loose", holds_pruning=False)
    assert trim(topic) == 0


def test_retention_period_applies_without_subscriptions() -> None:
    topic = filled()
    set_retention(topic, HOUR)
    assert trim(topic) == 0
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE segment_batch SET appended_at = appended_at - interval '2 hours' WHERE base_offset < 4"
        )
    assert trim(topic) == 4
    subscribe(topic)
    assert trim(topic) == 4


def test_retention_period_and_cursor_both_limit_trimming() -> None:
    topic = filled(batches=4)
    with connection.cursor() as cursor:
        cursor.execute("UPDATE segment_batch SET appended_at = appended_at - interval '2 hours'")
    for number in range(3):
        append(topic, 0, f"recent {number}")
    set_retention(topic, HOUR)
    subscribe(topic)
    acknowledge(topic, 2)
    assert trim(topic) == 2
    acknowledge(topic, 6)
    assert trim(topic) == 4


def test_sealed_segment_is_trimmed_before_pruning() -> None:
    topic = split_topic(messages=3)
    subscribe(topic)
    acknowledge(topic, 2)
    assert trim(topic) == 2
    acknowledge(topic, 3)
    retention.sweep_topic(incarnation=topic.incarnation)
    assert retained_ids(topic) == {1, 2}


@pytest.mark.parametrize("change", ["seek", "subscribe"])
def test_trim_waits_for_a_change_that_needs_the_messages(change: str) -> None:
    topic = filled(batches=3)
    subscribe(topic)
    acknowledge(topic, 3)

    def start_at_earliest() -> None:
        if change == "seek":
            seek.move_segment(name=topic.name, subscription="s", segment_id=0, start="earliest")
        else:
            subscribe(topic, "new")

    start_offset = race(start_at_earliest, lambda: trim(topic))
    assert start_offset == 0


def test_read_of_trimmed_offset_resumes_at_start() -> None:
    topic = filled()
    subscribe(topic, "fast")
    acknowledge(topic, 6, cursor="fast")
    assert trim(topic) == 6
    page = read_page(topic.name, 0, offset=2)
    assert (page.batches[0].base_offset, page.next_offset) == (6, 10)
    group = Group(topic)
    group.join("consumer")
    (owned,) = group.view("consumer").segments
    assert owned.position == 6
    with pytest.raises(PositionInvalid):
        group.seek({0: 2})


def test_load_samples_are_retained_for_one_hour() -> None:
    samples = topics.get_topic(name=SAMPLES_TOPIC)
    effective = policies.get_setting(scope=SAMPLES_TOPIC, setting=RETENTION).effective
    assert effective == Resolved(HOUR, SettingSource.NAMESPACE)
    for number in range(5):
        append(samples, 1, f"sample {number}")
    assert trim(samples) == 0
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE segment_batch SET appended_at = appended_at - interval '61 minutes' WHERE base_offset < 3"
        )
    assert samples.incarnation in retention.sweep_due_topics()
    assert get_storage().stats(SegmentKey(samples.incarnation, 1)).start_offset == 3


def test_infinite_retention_never_trims() -> None:
    topic = filled()
    set_retention(topic, FOREVER)
    subscribe(topic)
    acknowledge(topic, 10)
    assert trim(topic) == 0


def test_retention_period_protects_acked_messages() -> None:
    topic = filled()
    set_retention(topic, HOUR)
    subscribe(topic)
    acknowledge(topic, 10)
    assert trim(topic) == 0


def test_trimming_runs_in_bounded_rounds(monkeypatch: pytest.MonkeyPatch, storage: SegmentStorage) -> None:
    monkeypatch.setattr(retention, "BATCHES_PER_ROUND", 2)
    monkeypatch.setattr(retention, "ROUNDS_PER_SWEEP", 3)
    topic = filled()
    subscribe(topic)
    acknowledge(topic, 9)
    retention.sweep_topic(incarnation=topic.incarnation)
    assert storage.stats(SegmentKey(topic.incarnation, 0)).start_offset == 6
    assert topic.incarnation in retention.sweep_due_topics(seconds=600)  # The rest is due immediately.
    assert storage.stats(SegmentKey(topic.incarnation, 0)).start_offset == 9
