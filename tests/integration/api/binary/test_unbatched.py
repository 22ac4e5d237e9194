"""Messages that were sent without batching share a stored batch, and no client can tell."""

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import pulsar
import pytest

from scalable.client import Admin
from scalable.metadata.topics import TopicRecord
from scalable.pulsar.protocol import commands, frames
from tests.support.binary import RawClient
from tests.support.binary_producer import batch_entry, open_producer, send, send_command, single_entry
from tests.support.classic import EARLIEST, name_of, numbers, receive
from tests.support.processes import LiveNode
from tests.support.topology import make_topic, read_all
from tests.support.waiting import wait_until

Type = pulsar.ConsumerType
Id = tuple[int, int]
COUNT = 40
TYPES = [Type.Exclusive, Type.Failover, Type.Shared, Type.KeyShared]


@pytest.fixture
def raw(live_node: LiveNode) -> Iterator[RawClient]:
    with RawClient(live_node.binary_url) as raw:
        yield raw


@pytest.fixture
def topic(live_node: LiveNode) -> TopicRecord:
    return make_topic(segments=1)


@pytest.fixture
def ids(raw: RawClient, topic: TopicRecord) -> list[Id]:
    open_producer(raw, name_of(topic))
    ids = send_together(raw, {number: message(number) for number in range(COUNT)})
    assert len({timestamp_us for timestamp_us, _ in ids}) < COUNT, "some messages share a batch"
    return ids


def message(number: int, **fields: Any) -> bytes:
    return single_entry(b"%d" % number, number, **{"partition_key": f"k{number}"} | fields)


def send_together(raw: RawClient, entries: Mapping[int, bytes]) -> list[Id]:
    parts = [frames.encode_head(send_command(number), len(each)) + each for number, each in entries.items()]
    raw.socket.sendall(b"".join(parts))
    receipts = [raw.expect(commands.SendReceipt) for _ in entries]
    assert [each.sequence_id for each in receipts] == list(entries)
    return [(each.message_id.ledger_id, each.message_id.entry_id) for each in receipts]


def ids_of(messages: list[Any]) -> list[Id]:
    assert {each.message_id().batch_index() for each in messages} == {-1}
    return [(each.message_id().ledger_id(), each.message_id().entry_id()) for each in messages]


def subscribe(client: Any, topic: TopicRecord, kind: Any, **options: Any) -> Any:
    return client.subscribe(name_of(topic), "s", kind, initial_position=EARLIEST, **options)


def wait_for_backlog(admin: Admin, topic: TopicRecord, count: int) -> None:
    wait_until(lambda: admin.get_subscription(topic.name, "s")["msgBacklog"] == count)


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("kind", TYPES)
def test_each_message_has_its_receipts_id_and_is_acknowledged_alone(
    client: Any, admin: Admin, topic: TopicRecord, ids: list[Id], kind: Any
) -> None:
    consumer = subscribe(client, topic, kind, receiver_queue_size=7)
    for number in range(COUNT):
        received = receive(consumer, 1)
        assert (numbers(received), ids_of(received)) == ([number], [ids[number]])
        if number % 2 == 0:
            consumer.acknowledge(received[0])
    wait_for_backlog(admin, topic, COUNT // 2)
    consumer.close()

    assert ids_of(receive(subscribe(client, topic, kind), COUNT // 2)) == ids[1::2]


@pytest.mark.sweep(rest="nightly")
@pytest.mark.slow
@pytest.mark.parametrize("kind", [Type.Shared, Type.KeyShared])
def test_negative_acknowledgement_repeats_no_neighbour(
    client: Any, topic: TopicRecord, ids: list[Id], kind: Any
) -> None:
    consumer = subscribe(client, topic, kind, negative_ack_redelivery_delay_ms=100)
    messages = receive(consumer, COUNT)
    for number in (5, 0, 20):
        consumer.negative_acknowledge(messages[number])
        assert ids_of(receive(consumer, 1)) == [ids[number]]


@pytest.mark.nightly
@pytest.mark.parametrize("kind", [Type.Exclusive, Type.Shared])
def test_consumer_without_a_queue_receives_every_message(
    client: Any, topic: TopicRecord, ids: list[Id], kind: Any
) -> None:
    consumer = subscribe(client, topic, kind, receiver_queue_size=0)

    assert ids_of([consumer.receive() for _ in range(10)]) == ids[:10]


@pytest.mark.nightly
def test_cumulative_acknowledgement_ends_at_its_message(
    client: Any, admin: Admin, topic: TopicRecord, ids: list[Id]
) -> None:
    consumer = subscribe(client, topic, Type.Exclusive)
    messages = receive(consumer, COUNT)
    for number in (0, 17):
        consumer.acknowledge_cumulative(messages[number])
        wait_for_backlog(admin, topic, COUNT - 1 - number)


@pytest.mark.nightly
@pytest.mark.parametrize("kind", TYPES)
def test_seek_starts_at_its_message(client: Any, topic: TopicRecord, ids: list[Id], kind: Any) -> None:
    consumer = subscribe(client, topic, kind, start_message_id_inclusive=True)
    messages = receive(consumer, COUNT)

    for first in (17, 20, 25):
        consumer.seek(messages[first - COUNT].message_id())
        messages = receive(consumer, COUNT - first)
        assert ids_of(messages) == ids[first:]


@pytest.mark.nightly
def test_reader_starts_at_its_message(client: Any, topic: TopicRecord, ids: list[Id]) -> None:
    start = partial(
        client.create_reader, name_of(topic), pulsar.MessageId(-1, *ids[17]), receiver_queue_size=5
    )
    for first, reader in ((17, start(start_message_id_inclusive=True)), (18, start())):
        messages = []
        while reader.has_message_available():
            messages += receive(reader, 1)
        assert ids_of(messages) == ids[first:]


@pytest.mark.nightly
def test_messages_keep_their_order_and_times_across_segments(client: Any, raw: RawClient) -> None:
    topic, times_ms = make_topic(segments=2), [1 + number // 9 for number in range(COUNT)]
    open_producer(raw, name_of(topic))
    entries = {
        number: message(number, publish_time=time_ms, partition_key=f"k{number // 3}" if number % 7 else None)
        for number, time_ms in enumerate(times_ms)
    }
    ids = send_together(raw, entries)

    messages = receive(client.create_reader(name_of(topic), pulsar.MessageId.earliest), COUNT)

    assert (numbers(messages), ids_of(messages)) == (list(entries), ids)
    assert [each.publish_timestamp() for each in messages] == times_ms


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("has_policy", [False, True])
def test_resend_from_the_middle_of_a_batch_stores_nothing_twice(
    raw: RawClient, admin: Admin, topic: TopicRecord, has_policy: bool
) -> None:
    admin.set_deduplication("public/default", has_policy)
    name = open_producer(raw, name_of(topic)).producer_name
    send_together(raw, {number: message(number) for number in range(10)})
    open_producer(raw, name_of(topic), producer_name=name, user_provided_producer_name=False)

    send_together(raw, {3: single_entry(b"other", 3)} | {number: message(number) for number in range(4, 12)})

    assert read_all(topic) == [*"0123456789", *([] if has_policy else ["other"]), "10", "11"]


def test_reader_at_the_receipt_of_a_divided_batch_skips_nothing(client: Any, raw: RawClient) -> None:
    topic = make_topic(segments=2)
    open_producer(raw, name_of(topic))
    receipt = send(raw, batch_entry([(f"k{number}", b"%d" % number) for number in range(20)]))
    start = pulsar.MessageId(-1, receipt.ledger_id, receipt.entry_id, 19)

    reader = client.create_reader(name_of(topic), start, start_message_id_inclusive=True)

    assert sorted(numbers(receive(reader, 20))) == list(range(20))
