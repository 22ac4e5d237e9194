"""Delayed and unfinished jobs with quotas, the TTL and retention, and the counts of dropped messages."""

import time

import pytest
from django.db import connection

from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import subscriptions, topics
from scalable.metadata.topics import TopicRecord
from scalable.services import quotas, retention
from scalable.services.autoscale.snapshot import read_inputs
from scalable.services.controller.assignment import assignments
from scalable.services.controller.sessions import register_consumer
from scalable.services.messages import streams
from scalable.services.operations.requests import request_merge
from scalable.services.subscriptions.lifecycle import delete_subscription
from scalable.services.subscriptions.peek import peek
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Record, encode_batch
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.services.aged_topics import (
    FOREVER,
    acknowledge,
    retained_ids,
    set_retention,
    split,
    subscribe,
)
from tests.support.services.consumer_group import elect_leader
from tests.support.services.quotas import (
    BATCH_BYTES,
    KINDS,
    NAMESPACE_QUOTA,
    QUOTA,
    limit,
    metric,
    send,
    sweep,
)
from tests.support.services.subscriptions import QUARTERS
from tests.support.topology import ACTOR, drive, make_topic
from tests.support.values import non_null

pytestmark = pytest.mark.django_db(transaction=True)

TOPIC = f"{NAMESPACE}/limited"
QUEUE = SubscriptionType.QUEUE
HOUR = 3_600


@pytest.fixture
def topic() -> TopicRecord:
    created = make_topic("limited", segments=1)
    set_retention(created, HOUR)
    subscribe(created, "jobs", kind=QUEUE)
    return created


def send_late(topic: TopicRecord, *, delay_seconds: float = 24 * HOUR) -> int:
    due_ms = int((time.time() + delay_seconds) * 1000)
    payload = encode_batch([Record(None, b"late", 0, 0)], published_at_ms=0, deliver_at_ms=due_ms)
    streams.append(
        name=topic.name, incarnation=topic.incarnation, segment_id=0, batches=[payload], producer=None
    )
    return len(payload)


def claim(topic: TopicRecord, subscription: str = "jobs") -> list[int]:
    result = get_storage().claim(
        SegmentKey(topic.incarnation, 0),
        subscription=subscription,
        consumer="worker",
        session="session",
        max_messages=100,
        max_bytes=10**6,
        lease_seconds=100 * HOUR,
    )
    return [
        offset for batch in result.batches for each in batch.ranges for offset in range(each.first, each.end)
    ]


def finish(topic: TopicRecord, offsets: list[int], subscription: str = "jobs") -> None:
    ranges = [(offset, offset + 1) for offset in offsets]
    key = SegmentKey(topic.incarnation, 0)
    get_storage().acknowledge_ranges(key, subscription=subscription, generation=None, ranges=ranges)


def work(topic: TopicRecord, count: int) -> None:
    """Send and finish jobs one by one, after one earlier message."""
    for number in range(1, count + 1):
        send(topic, number)
        assert claim(topic) == [number]
        finish(topic, [number])


def pass_time(seconds: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute(
            """
            UPDATE segment_batch SET appended_at = appended_at - make_interval(secs => %(seconds)s),
                                     deliver_at_ms = deliver_at_ms - %(seconds)s * 1000;
            UPDATE segment_pending SET due_at = due_at - make_interval(secs => %(seconds)s);
            UPDATE segment_position SET due_floor = '-infinity'
            """,
            {"seconds": seconds},
        )


def size(topic: TopicRecord) -> int:
    return sum(get_storage().sizes(incarnation=topic.incarnation).values())


def counts(subscription: str = "jobs") -> tuple[int, int, int]:
    stats = Rest().json(f"{TOPIC}/subscriptions/{subscription}")
    return stats["msgBacklog"], stats["missedMessages"], stats["skippedMessages"]


def move(action: str, subscription: str = "jobs") -> None:
    assert Rest().call("POST", f"{TOPIC}/subscriptions/{subscription}/{action}").status_code in {200, 204}


@pytest.fixture
def kept(topic: TopicRecord) -> TopicRecord:
    """Return a topic that stores only a delayed job, after three finished ones were trimmed."""
    late_bytes = send_late(topic)
    work(topic, 3)
    pass_time(2 * HOUR)
    retention.sweep_topic(incarnation=topic.incarnation)
    assert size(topic) == late_bytes
    return topic


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("quota", "action", "retention_seconds", "delayed"),
    [
        ("storageBytes", "reject", HOUR, True),
        ("storageBytes", "reject", HOUR, False),
        ("storageBytes", "drop_oldest", FOREVER, True),
        ("backlogBytes", "drop_oldest", HOUR, True),
    ],
)
def test_finished_jobs_make_room_behind_a_late_one(
    topic: TopicRecord, quota: str, action: str, retention_seconds: int, delayed: bool
) -> None:
    set_retention(topic, retention_seconds)
    limit(QUOTA, action=action, **{quota: 3 * BATCH_BYTES if quota == "storageBytes" else BATCH_BYTES // 2})
    send_late(topic, delay_seconds=HOUR if delayed else -1)
    assert claim(topic) == ([] if delayed else [0])
    work(topic, 6)
    assert counts() == (1, 0, 0)
    pass_time(101 * HOUR)
    assert claim(topic) == [0]


def test_namespace_total_and_disk_protection_pass_a_late_job(topic: TopicRecord) -> None:
    late_bytes = send_late(topic)
    work(topic, 4)
    limit(NAMESPACE_QUOTA, totalStorageBytes=3 * BATCH_BYTES)
    sweep()
    assert size(topic) == late_bytes + 2 * BATCH_BYTES
    quotas.trim_acknowledged(topic.incarnation, target_bytes=0)
    assert (size(topic), counts()) == (late_bytes, (1, 0, 0))


def test_backlog_of_another_subscription_does_not_cost_the_late_job(topic: TopicRecord) -> None:
    subscribe(topic, "slow")
    send_late(topic)
    acknowledge(topic, 1, cursor="slow")
    limit(backlogBytes=2 * BATCH_BYTES, action="drop_oldest")
    work(topic, 4)
    assert (counts(), counts("slow")) == ((1, 0, 0), (2, 2, 0))


def test_drop_oldest_takes_a_kept_job_when_nothing_is_finished(kept: TopicRecord) -> None:
    limit(storageBytes=1, action="drop_oldest")
    sweep()
    assert (size(kept), counts()) == (0, (0, 1, 0))


def test_kept_job_is_delivered_once_and_offsets_continue(rest: Rest, kept: TopicRecord) -> None:
    assert [each.offset for each in peek(name=kept.name, subscription="jobs", count=9).messages] == [0]
    for query in ("", "?order=newest"):
        page = rest.json(f"{TOPIC}/messages{query}")
        assert (len(page["messages"]), page["hasMore"]) == (1, False)
    send(kept, 3, 4)  # The first is a duplicate of a deleted batch.
    assert claim(kept) == [4]
    pass_time(24 * HOUR)
    assert claim(kept) == [0]
    finish(kept, [0, 4])
    retention.sweep_topic(incarnation=kept.incarnation)
    assert (size(kept), counts(), claim(kept)) == (0, (0, 0, 0), [])


def test_only_queues_start_at_a_kept_job(kept: TopicRecord) -> None:
    subscribe(kept, "second", kind=QUEUE)
    subscribe(kept, "stream")
    assert (counts("second"), counts("stream")) == ((1, 0, 0), (0, 0, 0))
    for subscription in ("jobs", "stream"):
        move("seek?timestamp=0", subscription)
    assert (counts(), counts("stream")) == ((1, 0, 0), (0, 0, 0))
    move(f"seek?timestamp={kept.layout.get(0).created_at_ms + 1}")
    move("skip-all", "second")
    assert counts() == counts("second") == (0, 0, 1)


@pytest.mark.parametrize("dispatched", [False, True])
def test_ttl_counts_from_the_delivery_time(topic: TopicRecord, dispatched: bool) -> None:
    late_bytes = send_late(topic)
    send(topic, 1, 2)
    if dispatched:
        finish(topic, claim(topic)[:1])
    limit(messageTtlSeconds=600)
    for seconds in (HOUR, 23 * HOUR):
        pass_time(seconds)
        sweep()
        assert (size(topic), counts()) == (late_bytes, (1, 1 if dispatched else 2, 0))
    assert claim(topic) == [0]
    pass_time(601)
    sweep()
    assert (size(topic), counts()) == (0, (0, 2 if dispatched else 3, 0))


@pytest.mark.core
def test_delayed_message_waits_for_the_first_queue(topic: TopicRecord) -> None:
    delete_subscription(name=topic.name, subscription="jobs")
    set_retention(topic, 1)
    limit(messageTtlSeconds=600)
    late_bytes = send_late(topic)
    send(topic, 1)
    split(topic, 0)
    pass_time(HOUR)
    sweep()
    set_retention(topic, 0)
    retention.sweep_topic(incarnation=topic.incarnation)
    assert size(topic) == late_bytes
    subscribe(topic, "jobs", kind=QUEUE)
    pass_time(23 * HOUR)
    assert claim(topic) == [0]


def test_delayed_jobs_do_not_use_up_the_pending_ranges(
    topic: TopicRecord, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("scalable.storage.postgres.queue.MAX_UNACKNOWLEDGED_RANGES", 2)
    for _ in range(3):
        send_late(topic)
    send(topic, 3, 4, 5)
    assert (claim(topic), claim(topic)) == ([3, 4], [])
    finish(topic, [3])
    assert claim(topic) == [5]


def test_late_job_in_a_sealed_segment_adds_no_merge_depth(rest: Rest, kept: TopicRecord) -> None:
    def depth() -> int:
        (inputs,) = read_inputs(
            [topics.read(kept.name)], now_ms=0, on_error=lambda _, error: pytest.fail(str(error))
        )
        return inputs.snapshot.layout.merge_depth(3, ignored=inputs.snapshot.settled)

    rest.call("POST", f"{TOPIC}/autoScalePolicy", {"maxDagDepth": 1})
    split(kept, 0)
    drive(request_merge(name=kept.name, segment_ids=[1, 2], actor=ACTOR))
    assert depth() == 1
    set_retention(kept, 0)
    retention.sweep_topic(incarnation=kept.incarnation)
    assert (depth(), retained_ids(kept), counts()) == (0, {0, 1, 2, 3}, (1, 0, 0))
    move("skip?count=1")
    retention.sweep_topic(incarnation=kept.incarnation)
    assert (retained_ids(kept), counts()) == ({3}, (0, 0, 1))


def test_skips_and_seeks_count_only_unacknowledged_messages(topic: TopicRecord) -> None:
    send(topic, *range(6))
    finish(topic, [1, 4])
    move("skip?count=2")
    assert counts() == (2, 0, 2)
    move("skip-all?preview=true")
    move("skip-all")
    move("seek?timestamp=0")
    assert counts() == (6, 0, 4)
    assert metric("scalable_subscription_skipped_messages_total") == 4


def test_retention_and_pruning_count_what_they_take(topic: TopicRecord) -> None:
    for name, options in KINDS.items():
        subscribe(topic, name, holds_pruning=False, **options)
    send(topic, 0, 1, 2, 3)
    finish(topic, [0, 1])
    finish(topic, [1, 3], "queue")
    set_retention(topic, 0)
    retention.sweep_topic(incarnation=topic.incarnation)
    split(topic, 0)
    retention.prune_segment(incarnation=topic.incarnation, segment_id=0, force=True)
    missed = {name: counts(name)[1] for name in ("jobs", *KINDS)}
    assert missed == {"jobs": 2, "stream": 4, "divided": 4, "queue": 2, "checkpoint": 4}
    assert metric("scalable_subscription_missed_messages_total") == 4


@pytest.mark.parametrize("cause", ["ttl", "skip"])
def test_divided_count_leaves_out_the_messages_of_finished_key_ranges(
    rest: Rest, topic: TopicRecord, cause: str
) -> None:
    subscribe(topic, "shared", divided=True)
    payload = encode_batch([Record(f"key-{n}", b"", n, 0) for n in range(40)], published_at_ms=0)
    streams.append(
        name=topic.name, incarnation=topic.incarnation, segment_id=0, batches=[payload], producer=None
    )
    acknowledge(topic, 40, cursor="shared", hashes=QUARTERS[-1])
    backlog = counts("shared")[0]
    assert 0 < backlog < 40
    if cause == "skip":
        move("skip-all", "shared")
    limit(messageTtlSeconds=600)
    pass_time(HOUR)
    sweep()
    assert counts("shared") == ((0, backlog, 0) if cause == "ttl" else (0, 0, backlog))
    assert rest.json(QUOTA)["usage"]["expiredMessages"] == 40


def test_checkpoint_consumer_is_assigned_the_position_that_shows_the_gap(topic: TopicRecord) -> None:
    subscribe(topic, "group", kind=SubscriptionType.CHECKPOINT)
    send(topic, 0, 1, 2)
    acknowledge(topic, 1, cursor="group")
    limit(messageTtlSeconds=600)
    pass_time(HOUR)
    sweep()
    leader, group = elect_leader(topic), non_null(subscriptions.find(topic.incarnation, "group"))
    register_consumer(leader=leader, subscription_id=group.subscription_id, consumer="reader")
    (owned,) = (
        assignments(leader=leader, subscription_id=group.subscription_id).for_consumer("reader").segments
    )
    assert (owned.position, counts("group")) == (1, (0, 2, 0))
