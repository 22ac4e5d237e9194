"""The effect of open and aborted transactions on readers, backlogs and retention."""

import random
from typing import Any
from uuid import UUID

import pytest

from scalable.api.sessions.stream.reader import SegmentReader
from scalable.db import prepared
from scalable.domain.errors import (
    PositionInvalid,
    QuotaExceeded,
)
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.services import retention
from scalable.services.messages import appends
from scalable.services.messages.browse import Filters, browse
from scalable.services.messages.redrive import redrive
from scalable.services.quotas import sweep_quotas
from scalable.services.subscriptions import seek
from scalable.services.subscriptions.backlog import read_backlog
from scalable.services.subscriptions.cursors import AtPositions, AtTime
from scalable.services.subscriptions.lifecycle import ReadPosition, create_subscription
from scalable.services.subscriptions.peek import peek
from scalable.services.topics.lifecycle import TopicRecord
from scalable.services.transactions import build_reference
from scalable.storage.postgres.appends import validate_batches
from scalable.storage.registry import get_storage
from scalable.storage.types import MAX_BATCHES_AHEAD, AppendRequest, SegmentKey
from scalable.wire.frames import Attach
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.services.aged_topics import set_retention, split, subscribe
from tests.support.services.transactional_writes import abort, commit, send, send_open
from tests.support.services.transactions import OWNER, begin
from tests.support.storage import delayed
from tests.support.topology import make_topic, read_all, read_layout

pytestmark = [pytest.mark.core, pytest.mark.django_db(transaction=True)]


@pytest.fixture
def topic() -> TopicRecord:
    created = make_topic("ledger", segments=1)
    set_retention(created, 0)
    return created


def browse_values(
    topic: TopicRecord, cursor: str | None = None, *, backward: bool = False
) -> tuple[list[int], str]:
    page = browse(name=topic.name, filters=Filters(), count=1_000, cursor=cursor, backward=backward)
    assert not page.skipped
    assert not page.has_more
    return [int(message.record.value or b"") for message in page.messages], page.cursor


def peek_offsets(topic: TopicRecord, subscription: str = "s") -> list[int]:
    result = peek(name=topic.name, subscription=subscription, count=1_000)
    assert result.complete
    return [message.offset for message in result.messages]


def claim_offsets(key: SegmentKey) -> list[int]:
    offsets, has_more = [], True
    while has_more:
        result = get_storage().claim(
            key,
            subscription="queue",
            consumer="c",
            session="c",
            max_messages=5,
            max_bytes=10**6,
            lease_seconds=900,
        )
        has_more = result.has_more
        for batch in result.batches:
            offsets += [offset for span in batch.ranges for offset in range(span.first, span.end)]
    return offsets


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(3))
def test_readers_agree_on_interleaved_transactions(topic: TopicRecord, seed: int) -> None:
    rng, storage, key = random.Random(seed), get_storage(), SegmentKey(topic.incarnation, 0)
    queue = create_subscription(name=topic.name, subscription="queue", kind=SubscriptionType.QUEUE)
    writers: list[UUID | None] = []
    running, aborted = [begin(), begin()], set()
    claimed: list[int] = []
    for _ in range(10):
        for writer in rng.choices([None, *running], k=3):
            send(topic, range(len(writers), len(writers) + 3), writer)
            writers += [writer] * 3
        running.append(begin())
        ending = running.pop(rng.randrange(2))
        if rng.random() < 0.6:
            aborted.add(ending)
        (abort if ending in aborted else commit)(ending)
        stable = next((offset for offset, writer in enumerate(writers) if writer in running), len(writers))
        visible = [offset for offset in range(stable) if writers[offset] not in aborted]
        assert read_backlog(queue, topic.layout).messages == len(visible)
        assert [lag.backlog for lag in storage.lags(incarnations=[topic.incarnation])] == [len(visible)]
        claimed += claim_offsets(key)
        assert claimed == browse_values(topic)[0] == peek_offsets(topic, "queue") == visible
    assert browse_values(topic, backward=True)[0] == visible[::-1]
    for offset in range(0, len(writers), 3):
        page = storage.read(key, offset=offset, max_bytes=1, max_batches=2)
        assert [batch.base_offset for batch in page.batches] == [each for each in visible if each >= offset][
            :1
        ]


@pytest.mark.parametrize("divided", [False, True])
def test_late_subscription_seeks_and_skips_only_deliverable_messages(
    topic: TopicRecord, divided: bool
) -> None:
    send(topic, range(2))
    abort(send_open(topic, range(2, 5)))
    commit(send_open(topic, range(5, 8)))
    prepared.execute("DELETE FROM transaction_header", [])
    running = send_open(topic, range(8, 9))
    send(topic, range(9, 10))
    subscribe(topic, divided=divided)
    (move,) = seek.skip(name=topic.name, subscription="s", count=3).segments
    assert (move.backlog_before, move.to_position, peek_offsets(topic)) == (5, 6, [6, 7])
    assert seek.seek(name=topic.name, subscription="s", start="earliest").backlog_after == 5
    with pytest.raises(PositionInvalid):
        seek.seek(name=topic.name, subscription="s", start=AtPositions({0: 9}))
    seek.skip(name=topic.name, subscription="s", count=100)
    seek.clear_backlog(name=topic.name, subscription="s")
    create_subscription(name=topic.name, subscription="latest", kind=SubscriptionType.STREAM, start="latest")
    create_subscription(
        name=topic.name, subscription="time", kind=SubscriptionType.STREAM, start=AtTime(10**13)
    )
    commit(running)
    assert [peek_offsets(topic, name) for name in ("s", "latest", "time")] == [[8, 9]] * 3


def test_acknowledgements_neither_pass_a_pin_nor_expose_aborted_messages(topic: TopicRecord) -> None:
    storage, key = get_storage(), SegmentKey(topic.incarnation, 0)
    create_subscription(name=topic.name, subscription="queue", kind=SubscriptionType.QUEUE)
    abort(send_open(topic, range(2)))
    send(topic, range(2, 4))
    send_open(topic, range(4, 5))
    with pytest.raises(PositionInvalid):
        storage.acknowledge(key, subscription="queue", generation=0, position=5)
    with pytest.raises(PositionInvalid):
        storage.acknowledge_ranges(key, subscription="queue", generation=None, ranges=[(4, 5)])
    storage.acknowledge_ranges(key, subscription="queue", generation=None, ranges=[(3, 4)])
    assert claim_offsets(key) == [2]


def test_queue_passes_a_long_run_of_aborted_delayed_batches(topic: TopicRecord) -> None:
    key, running = SegmentKey(topic.incarnation, 0), begin()
    create_subscription(name=topic.name, subscription="queue", kind=SubscriptionType.QUEUE)
    reference = build_reference(OWNER, running)
    batches = validate_batches(0, [delayed(0, 1)], reference) * (MAX_BATCHES_AHEAD + 1)
    appends.append(topic.name, AppendRequest(topic.incarnation, batches))
    send(topic, range(1))
    assert claim_offsets(key) == []
    abort(running)
    assert claim_offsets(key) == [len(batches)]
    assert get_storage().cursors(key)[0].position == len(batches)


def test_reader_rests_at_a_pin_until_it_is_notified(topic: TopicRecord) -> None:
    send_open(topic, range(2))
    split(topic, 0)
    ready: list[SegmentReader] = []
    reader = SegmentReader(Attach(segment_id=0, generation=1, permits=0), ready.append, ready.append)
    reader.start(ReadPosition(0, 1, 0))
    reader.stale = False
    reader.on_page(get_storage().read(SegmentKey(topic.incarnation, 0), offset=0, max_bytes=1, max_batches=1))
    reader.grant(10)
    reader.on_appended(0, 2, None)
    assert (ready, reader.at_end) == ([], False)
    reader.on_changed()
    assert ready == [reader]


def test_pinned_parent_is_kept_and_holds_back_its_descendants(topic: TopicRecord) -> None:
    running = send_open(topic, range(2))
    split(topic, 0)
    split(topic, 1)
    send(topic, range(2, 3), segment_id=3)
    assert retention.prune_topic(incarnation=topic.incarnation) == ()
    assert get_storage().trim(SegmentKey(topic.incarnation, 0), before_offset=2, max_batches=9) == 0
    record = create_subscription(name=topic.name, subscription="s", kind=SubscriptionType.STREAM)
    assert read_backlog(record, read_layout(topic)).blockers[3].oldest_ids == (0,)
    values, cursor = browse_values(topic)
    assert values == peek_offsets(topic) == []
    commit(running)
    assert browse_values(topic, cursor)[0] == [0, 1, 2]


@pytest.mark.parametrize("kind", SubscriptionType)
def test_only_a_checkpoint_retains_aborted_messages(topic: TopicRecord, kind: SubscriptionType) -> None:
    create_subscription(name=topic.name, subscription="s", kind=kind)
    abort(send_open(topic, range(2)))
    split(topic, 0)
    retention.sweep_topic(incarnation=topic.incarnation)
    assert (0 in read_layout(topic).segments) == (kind is SubscriptionType.CHECKPOINT)


@pytest.mark.parametrize("quota", [{"messageTtlSeconds": 1}, {"storageBytes": 1, "action": "drop_oldest"}])
def test_eviction_stops_at_a_pin_and_counts_no_aborted_messages(
    topic: TopicRecord, quota: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    create_subscription(name=topic.name, subscription="s", kind=SubscriptionType.STREAM)
    send(topic, range(2))
    abort(send_open(topic, range(2, 5)))
    running = send_open(topic, range(5, 6))
    prepared.execute("UPDATE segment_batch SET appended_at = appended_at - interval '1 hour'", [])
    assert Rest().call("POST", f"{NAMESPACE}/ledger/quota", quota).status_code == 204
    sweep_quotas(seconds=60)
    commit(running)
    assert read_all(topic) == ["5"]
    assert "Deleted 2 unacknowledged messages" in caplog.text


def test_open_transaction_counts_towards_the_backlog_quota(topic: TopicRecord) -> None:
    create_subscription(name=topic.name, subscription="s", kind=SubscriptionType.STREAM)
    Rest().call("POST", f"{NAMESPACE}/ledger/quota", {"backlogBytes": 1})
    running = send_open(topic, range(2))
    with pytest.raises(QuotaExceeded):
        send(topic, range(2, 3))
    abort(running)
    send(topic, range(2, 3))


def test_redrive_ignores_hidden_dead_letters(topic: TopicRecord) -> None:
    origin = make_topic("origin", segments=1)
    create_subscription(name=origin.name, subscription="queue", kind=SubscriptionType.QUEUE)
    send(topic, range(2))
    abort(send_open(topic, range(2, 5)))
    send_open(topic, range(5, 6))
    result = redrive(name=origin.name, subscription="queue", dead_letter_topic=topic.name)
    assert (result.redriven + result.skipped, result.remaining) == (2, 0)
