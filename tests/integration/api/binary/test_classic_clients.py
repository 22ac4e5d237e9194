"""Apache's classic client sees one topic, whatever happens to its segments."""

import re
import time
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any
from unittest.mock import patch

import pulsar
import pytest

from scalable.client import Admin, StreamConsumer
from scalable.db import prepared
from scalable.domain.errors import ConsumerBusy, ConsumersIncompatible
from scalable.domain.operations import OperationKind
from scalable.services.messages import streams
from scalable.services.operations.requests import request_merge
from scalable.services.subscriptions import seek
from scalable.services.subscriptions.backlog import Backlog, read_backlog
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Record, encode_batch
from tests.support.classic import (
    EARLIEST,
    KEYS,
    by_key,
    connect,
    name_of,
    numbers,
    receive,
    send,
    wait_for_backlog,
)
from tests.support.leaders import make_leader
from tests.support.processes import QUICK_FAILOVER, LiveNode, ProcessFactory
from tests.support.services import transactional_writes
from tests.support.services.aged_topics import split
from tests.support.topology import ACTOR, drive, make_topic, request
from tests.support.v5_consumers import V5Client
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow
Type = pulsar.ConsumerType


@pytest.fixture
def topic(live_node: LiveNode) -> TopicRecord:
    return make_topic()


def send_through_changes(client: Any, topic: TopicRecord) -> None:
    """Publish the numbers below 300, with a split and a merge in between."""
    send(client, topic, range(100), batch_messages=10)
    split(topic, 0)
    send(client, topic, range(100, 200))
    drive(request_merge(name=topic.name, segment_ids=[3, 1], actor=ACTOR))
    send(client, topic, range(200, 300), batch_messages=10)


def subscribe(client: Any, topic: TopicRecord, kind: Any = Type.Exclusive, **options: Any) -> Any:
    return client.subscribe(name_of(topic), "s", kind, **{"initial_position": EARLIEST} | options)


def wait_until_drained(admin: Admin, topic: TopicRecord) -> None:
    wait_until(lambda: admin.get_subscription(topic.name, "s")["msgBacklog"] == 0, "an empty backlog")
    wait_until(lambda: not admin.get_assignments(topic.name, "s")["waitsFor"], "drained parents")


def receive_through(consumer: Any, last: int) -> list[Any]:
    messages = receive(consumer, 1)
    while int(messages[-1].data()) != last:
        messages += receive(consumer, 1)
    return messages


def take_from_all(consumers: list[Any], count: int) -> list[list[int]]:
    """Receive and acknowledge until there are `count` distinct numbers. Return them by consumer."""
    shares: list[list[int]] = [[] for _ in consumers]

    def poll() -> bool:
        for consumer, share in zip(consumers, shares, strict=True):
            with suppress(pulsar.Timeout):
                while message := consumer.receive(20):
                    share.append(int(message.data()))
                    consumer.acknowledge(message)
        return len({number for share in shares for number in share}) == count

    wait_until(poll, f"{count} messages")
    return shares


def test_cumulative_acknowledgements_hide_no_later_message(
    client: Any, admin: Admin, topic: TopicRecord
) -> None:
    consumer, received = subscribe(client, topic, receiver_queue_size=7), []
    send_through_changes(client, topic)
    for _ in range(300):
        received += receive(consumer, 1)
        consumer.acknowledge_cumulative(received[-1])
    assert by_key(numbers(received)) == by_key(range(300))
    assert numbers(received[100:200]) == list(range(100, 200)), "unbatched messages keep their total order"
    wait_until_drained(admin, topic)


@pytest.mark.nightly
@pytest.mark.parametrize("kind", [Type.Exclusive, Type.Failover, Type.Shared], ids=str)
def test_acknowledging_by_count_passes_a_split_and_a_merge(
    client: Any, admin: Admin, topic: TopicRecord, kind: Any
) -> None:
    consumer = subscribe(client, topic, kind)
    send_through_changes(client, topic)
    for _ in range(2):
        messages = receive(consumer, 150)
        if kind == Type.Shared:
            for message in messages:
                consumer.acknowledge(message)
        else:
            consumer.acknowledge_cumulative(messages[-1])
    wait_until_drained(admin, topic)


@pytest.mark.essential
def test_consumer_reads_past_unacknowledged_parents_and_resumes_with_the_rest(
    client: Any, admin: Admin, topic: TopicRecord
) -> None:
    consumer = subscribe(client, topic, batch_index_ack_enabled=True)
    send_through_changes(client, topic)
    messages = receive(consumer, 300)
    for index, message in enumerate(messages):
        if index % 7:
            consumer.acknowledge(message)
    consumer.redeliver_unacknowledged_messages()
    consumer.close()
    consumer = subscribe(client, topic, batch_index_ack_enabled=True)
    assert take_from_all([consumer], len(messages[::7])) == [numbers(messages[::7])]
    wait_until_drained(admin, topic)


def test_consumer_finishes_a_batch_that_another_client_began(
    client: Any, admin: Admin, live_node: LiveNode
) -> None:
    topic = make_topic(segments=1)
    send(client, topic, range(10), batch_messages=10)
    with StreamConsumer(
        live_node.url, topic.name, "s", live_node.admin_token, initial_position="earliest"
    ) as sdk:
        sdk.acknowledge([sdk.receive(60) for _ in range(4)][-1])
        with pytest.raises(pulsar.ConsumerBusy):
            subscribe(client, topic)
    consumer = subscribe(client, topic)
    with pytest.raises(ConsumerBusy), StreamConsumer(live_node.url, topic.name, "s", live_node.admin_token):
        pass
    while (message := receive(consumer, 1)[0]).data() != b"9":
        consumer.acknowledge(message)
    consumer.acknowledge(message)
    wait_until_drained(admin, topic)


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(
    ("replicated", "first", "again"), [(False, range(10), range(6, 10)), (True, range(3, 10), range(3, 10))]
)
def test_rewind_after_a_cumulative_acknowledgement_within_a_resumed_batch_skips_nothing(
    client: Any, admin: Admin, replicated: bool, first: range, again: range
) -> None:
    topic = make_topic(segments=1)
    admin.create_subscription(topic.name, "s", replicated=replicated)
    send(client, topic, range(10), batch_messages=8)
    admin.skip(topic.name, "s", 3)
    consumer = subscribe(client, topic, batch_index_ack_enabled=True)

    def receive_rest() -> dict[int, Any]:
        messages = receive(consumer, 1)
        while messages[-1].data() != b"9":
            messages += receive(consumer, 1)
        return dict(zip(numbers(messages), messages, strict=True))

    received = receive_rest()
    assert list(received) == list(first)
    consumer.acknowledge_cumulative(received[5])
    consumer.acknowledge(received[8])  # The client sends it with the other one, or later.
    unread = [number for number in again if number != 8]
    wait_until(lambda: admin.get_subscription(topic.name, "s")["msgBacklog"] == len(unread))
    consumer.redeliver_unacknowledged_messages()
    received = receive_rest()
    assert list(received) == unread
    for message in received.values():
        consumer.acknowledge(message)
    wait_until_drained(admin, topic)


@pytest.mark.nightly
def test_standby_takes_over_from_a_failover_consumer(client: Any, topic: TopicRecord) -> None:
    first, second = (subscribe(client, topic, Type.Failover) for _ in range(2))
    with pytest.raises(pulsar.ConsumerBusy):
        subscribe(client, topic)
    send(client, topic, range(10))
    first.acknowledge_cumulative(receive(first, 10)[5])
    first.close()
    assert numbers(receive(second, 4)) == [6, 7, 8, 9]


@pytest.mark.nightly
@pytest.mark.parametrize("kind", [Type.Shared, Type.KeyShared], ids=["shared", "key_shared"])
def test_consumers_share_the_messages(client: Any, admin: Admin, topic: TopicRecord, kind: Any) -> None:
    consumers = [
        subscribe(client, topic, kind, consumer_name="same", receiver_queue_size=7) for _ in range(2)
    ]
    if kind == Type.KeyShared:
        assignments = partial(admin.get_assignments, topic.name, "s")
        wait_until(lambda: all(each["units"] for each in assignments()["consumers"]), "a handover")
    send_through_changes(client, topic)
    shares = take_from_all(consumers, 300)
    assert sorted(shares[0] + shares[1]) == list(range(300))
    for share in shares:
        assert share
        assert kind == Type.Shared or by_key(share) == by_key(sorted(share))
    wait_until_drained(admin, topic)


def test_reader_is_refused_the_id_of_a_remainder(client: Any, admin: Admin) -> None:
    topic = make_topic(segments=1)
    admin.create_subscription(topic.name, "s", replicated=True)
    producer, receipts = (
        client.create_producer(
            name_of(topic), batching_enabled=True, batching_max_publish_delay_ms=3_600_000
        ),
        [],
    )
    for number in range(5):
        producer.send_async(b"%d" % number, lambda _, sent: receipts.append(sent.serialize()))
    producer.flush()
    key = SegmentKey(topic.incarnation, 0)
    get_storage().acknowledge_ranges(key, subscription="s", generation=None, ranges=[(1, 2)])
    consumer = subscribe(client, topic)
    remainder = receive(consumer, 4)
    assert numbers(remainder) == [0, 2, 3, 4]
    start = remainder[1].message_id()

    with pytest.raises(pulsar.NotAllowedError):
        client.create_reader(name_of(topic), start)
    last = pulsar.MessageId.deserialize(receipts[4])
    reader = client.create_reader(name_of(topic), last, start_message_id_inclusive=True)
    assert reader.has_message_available()
    assert numbers(receive(reader, 1)) == [4]
    with pytest.raises(pulsar.NotAllowedError):
        reader.seek(start)
    consumer.seek(start)
    assert numbers(receive(consumer, 5)) == [0, 1, 2, 3, 4]


@pytest.mark.nightly
def test_reader_starts_at_any_id_and_knows_the_end(client: Any, topic: TopicRecord) -> None:
    def read_all(start: Any, **options: Any) -> list[Any]:
        reader, messages = client.create_reader(name_of(topic), start, **options), []
        while reader.has_message_available():
            messages += receive(reader, 1)
        reader.close()
        return messages

    assert read_all(pulsar.MessageId.earliest) == []
    send_through_changes(client, topic)
    messages = read_all(pulsar.MessageId.earliest)
    assert by_key(numbers(messages)) == by_key(range(300))
    for index in (3, 99, 150, 255):
        assert numbers(read_all(messages[index].message_id())) == numbers(messages[index + 1 :])
    assert numbers(read_all(messages[150].message_id(), start_message_id_inclusive=True)) == numbers(
        messages[150:]
    )
    assert read_all(pulsar.MessageId.latest) == []
    assert subscribe(client, topic).get_last_message_id() == messages[-1].message_id()


@pytest.mark.nightly
def test_sought_message_does_not_block_its_key_in_a_busy_consumer(client: Any) -> None:
    """The client drops the message with the sought id, and does not acknowledge it."""
    topic, received = make_topic(segments=1), list[int]()
    send(client, topic, [0])
    split(topic, 0)
    send(client, topic, [KEYS])
    first = receive(client.create_reader(name_of(topic), pulsar.MessageId.earliest), 1)[0]
    consumer = subscribe(client, topic, Type.KeyShared, initial_position=pulsar.InitialPosition.Latest)

    def work_on_another_key() -> bool:
        send(client, topic, [1])
        for message in receive_through(consumer, 1):
            received.append(int(message.data()))
            consumer.acknowledge(message)
        return KEYS in received

    consumer.seek(first.message_id())
    wait_until(work_on_another_key, "the key's next message")
    assert 0 not in received


@pytest.mark.nightly
def test_lowered_message_limit_applies_only_to_new_messages(processes: ProcessFactory) -> None:
    topic, value = make_topic(segments=1), bytes(7 * 1024 * 1024)
    batch = encode_batch([Record("k", value)], published_at_ms=0)
    streams.append(
        name=topic.name, incarnation=topic.incarnation, segment_id=0, batches=[batch], producer=None
    )
    with connect(processes.node(SCALABLE_MAX_MESSAGE_BYTES="1000")) as client:
        producer = client.create_producer(name_of(topic), send_timeout_millis=0)
        for size_bytes in (1_001, len(value)):
            with pytest.raises(pulsar.ChecksumError):
                producer.send(bytes(size_bytes))
        producer.send(b"next", partition_key="k")

        for kind in (Type.Exclusive, Type.Shared, Type.KeyShared):
            consumer = client.subscribe(name_of(topic), kind.name, kind, initial_position=EARLIEST)
            assert sorted(len(each.data()) for each in receive(consumer, 2)) == [4, len(value)]


@pytest.mark.nightly
def test_consumer_follows_an_operator_who_seeks_and_retention_that_trims(
    client: Any, admin: Admin, topic: TopicRecord
) -> None:
    consumer = subscribe(client, topic, receiver_queue_size=2)
    send(client, topic, range(50))
    take_from_all([consumer], 50)
    wait_until_drained(admin, topic)
    admin.seek(topic.name, "s", 0)
    assert numbers(receive(consumer, 1)) == [0]
    drive(request(OperationKind.MERGE, topic))
    get_storage().trim(SegmentKey(topic.incarnation, 0), before_offset=100, max_batches=100)
    send(client, topic, [50])
    consumer.acknowledge_cumulative(receive_through(consumer, 50)[-1])
    wait_until_drained(admin, topic)


def test_consumer_sees_only_committed_transactions(client: Any, admin: Admin, topic: TopicRecord) -> None:
    consumer = subscribe(client, topic)
    committed = transactional_writes.send_open(topic, range(3))
    transactional_writes.abort(transactional_writes.send_open(topic, range(3, 6)))
    send(client, topic, range(6, 9))
    assert consumer.get_last_message_id().entry_id() == -1
    transactional_writes.commit(committed)
    assert take_from_all([consumer], 6) == [[0, 1, 2, 6, 7, 8]]
    wait_until_drained(admin, topic)


@pytest.mark.nightly
def test_pattern_consumer_reads_matching_topics_and_unsubscribes(client: Any, admin: Admin) -> None:
    topics = [make_topic(name) for name in ("orders-a", "orders-b", "other")]
    for number, topic in enumerate(topics):
        send(client, topic, [number])
    pattern = re.compile("persistent://public/default/orders-.*")
    consumer = client.subscribe(pattern, "s", initial_position=EARLIEST)
    assert sorted(numbers(receive(consumer, 2))) == [0, 1]
    consumer.unsubscribe()
    assert [admin.list_subscriptions(topic.name) for topic in topics] == [[], [], []]


def test_node_renews_every_claim_of_a_shared_consumer(processes: ProcessFactory) -> None:
    def read_deadlines() -> dict[tuple[int, int], datetime]:
        rows = prepared.execute("SELECT cursor_id, first_offset, due_at FROM segment_pending")
        return {(cursor_id, offset): due_at for cursor_id, offset, due_at in rows}

    node, topic = processes.node(SCALABLE_QUEUE_ACK_TIMEOUT_SECONDS="6"), make_topic(segments=3)
    with connect(node) as client, Admin(node.url, node.admin_token) as admin:
        consumer = subscribe(client, topic, Type.Shared)
        send(client, topic, range(30), batch_messages=1)
        for message in receive(consumer, 30)[::2]:
            consumer.acknowledge(message)
        wait_for_backlog(admin, topic, 15)

        before = read_deadlines()
        wait_until(lambda: all(due_at > before[key] for key, due_at in read_deadlines().items()))
        assert prepared.execute("SELECT DISTINCT deliveries FROM segment_pending") == [(1,)]


@pytest.mark.nightly
def test_consumers_continue_on_the_next_leader(processes: ProcessFactory) -> None:
    short_claims = {"SCALABLE_QUEUE_ACK_TIMEOUT_SECONDS": "3"}
    leader, other = (processes.node(**QUICK_FAILOVER, **short_claims) for _ in range(2))
    topic = make_topic()
    make_leader(leader.url, topic.name)
    with connect(leader) as first:
        send(first, topic, range(50))
    with connect(leader, other) as client:
        kinds = (Type.Exclusive, Type.Shared, Type.KeyShared)
        consumers = [
            client.subscribe(name_of(topic), kind.name, kind, initial_position=EARLIEST) for kind in kinds
        ]
        reader = client.create_reader(name_of(topic), pulsar.MessageId.earliest)
        assert numbers(receive(reader, 20)) == list(range(20))
        consumers[0].acknowledge_cumulative(receive_through(consumers[0], 19)[-1])
        leader.process.kill_group()
        split(topic, 0)
        send(client, topic, range(50, 100))
        assert numbers(receive(reader, 80)) == list(range(20, 100))
        first_deliveries = dict.fromkeys(numbers(receive_through(consumers[0], 99)))
        assert [number for number in first_deliveries if number >= 20] == list(range(20, 100))
        for consumer in consumers[1:]:
            take_from_all([consumer], 100)


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("kind", [Type.Exclusive, Type.Shared, Type.KeyShared], ids=str)
def test_skip_repeats_no_unacknowledged_message(client: Any, admin: Admin, kind: Any) -> None:
    topic = make_topic(segments=1)
    consumer = subscribe(client, topic, kind)
    send(client, topic, [0] * 4, batch_messages=4)
    received = receive(consumer, 4)
    admin.skip(topic.name, "s", 1)
    admin.skip(topic.name, "s", message={"segmentId": 0, "offset": 2})
    assert admin.get_subscription(topic.name, "s")["msgBacklog"] == 2
    send(client, topic, [1])
    received += receive(consumer, 1)
    assert numbers(received) == [0, 0, 0, 0, 1]
    for message in received:
        consumer.acknowledge(message)
    wait_until(lambda: admin.get_subscription(topic.name, "s")["msgBacklog"] == 0)


@pytest.mark.nightly
@pytest.mark.parametrize("kind", [Type.Exclusive, Type.Shared, Type.KeyShared], ids=str)
def test_clearing_the_backlog_repeats_no_later_message(client: Any, admin: Admin, kind: Any) -> None:
    def read_before_a_delivery(*args: Any) -> Backlog:
        backlog = read_backlog(*args)
        send(client, topic, [1])
        assert numbers(receive(consumer, 1)) == [1]
        return backlog

    topic = make_topic(segments=1)
    consumer = subscribe(client, topic, kind)
    send(client, topic, [0])
    receive(consumer, 1)
    with patch.object(seek, "read_backlog", read_before_a_delivery):
        seek.clear_backlog(name=topic.name, subscription="s")
    time.sleep(0.5)  # A restarted delivery would now be under way.
    send(client, topic, [2])
    assert numbers(receive(consumer, 1)) == [2]
    assert admin.get_subscription(topic.name, "s")["msgBacklog"] == 2


@pytest.mark.nightly
@pytest.mark.parametrize("kind", [Type.Exclusive, Type.Shared, Type.KeyShared], ids=str)
def test_cleared_backlog_is_not_delivered_beyond_the_prefetch(client: Any, admin: Admin, kind: Any) -> None:
    topic = make_topic(segments=1)
    consumer = client.subscribe(name_of(topic), "s", kind, receiver_queue_size=10)
    send(client, topic, range(1_000), batch_messages=10)
    receive(consumer, 1)
    admin.clear_backlog(topic.name, "s")
    send(client, topic, [1_000])
    assert len(receive_through(consumer, 1_000)) < 200


def test_key_shared_and_stream_consumers_exclude_each_other(client: Any, live_node: LiveNode) -> None:
    topic = make_topic(segments=1)
    sdk = partial(StreamConsumer, live_node.url, topic.name, "s", live_node.admin_token)
    with sdk(), pytest.raises(pulsar.ConsumerBusy):
        subscribe(client, topic, Type.KeyShared)
    consumer = subscribe(client, topic, Type.KeyShared)
    with pytest.raises(ConsumersIncompatible), sdk():
        pass
    with V5Client(live_node.binary_url, topic) as v5:
        assert "cannot share" in v5.join().message
    send(client, topic, range(20))
    assert numbers(receive(consumer, 20)) == list(range(20))
