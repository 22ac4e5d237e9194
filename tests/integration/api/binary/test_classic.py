"""The ids, acknowledgements and refusals of readers and classic consumers, command by command."""

from base64 import b64encode
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest
from django.db.models import F

from scalable.api.binary.errors import ServerError
from scalable.client import Admin
from scalable.domain.entries import EntryId
from scalable.metadata import resubscriptions
from scalable.models import Resubscription
from scalable.pulsar.protocol import commands
from scalable.pulsar.protocol.commands import MessageId, SubType
from scalable.pulsar.protocol.records import RecordReader, split_entry
from scalable.services.messages import streams
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.records import reserved
from scalable.wire.records.batch import Record, encode_batch
from tests.support.binary import GO, GO_NAMES, JAVA, RawClient
from tests.support.processes import LiveNode
from tests.support.services.aged_topics import split
from tests.support.topology import make_topic

PLAIN = Record("k", b"plain")
_ENCRYPTION = commands.Encryption(
    num_messages_in_batch=3, encryption_keys=[commands.EncryptionKey(key="k", value=b"v")]
)
ENCRYPTED = Record(
    "k", b"three", properties={reserved.ENCRYPTION: b64encode(_ENCRYPTION.SerializeToString()).decode()}
)


@pytest.fixture
def topic(live_node: LiveNode) -> TopicRecord:
    return make_topic(segments=1)


@pytest.fixture
def client(live_node: LiveNode) -> Iterator[RawClient]:
    with RawClient(live_node.binary_url, version=JAVA) as client:
        yield client


def store(topic: TopicRecord, *batches: list[Record]) -> None:
    encoded = [encode_batch(records, published_at_ms=0) for records in batches]
    streams.append(
        name=topic.name, incarnation=topic.incarnation, segment_id=0, batches=encoded, producer=None
    )


def build_subscribe(record: TopicRecord, **fields: Any) -> commands.Subscribe:
    defaults: dict[str, Any] = {
        "topic": f"persistent://{record.name.path}",
        "subscription": "s",
        "sub_type": SubType.EXCLUSIVE,
        "consumer_id": 1,
        "request_id": 1,
        "initial_position": commands.InitialPosition.EARLIEST,
    }
    return commands.Subscribe(**defaults | fields)


def subscribe(client: RawClient, record: TopicRecord, permits: int = 100, **fields: Any) -> None:
    command = build_subscribe(record, **fields)
    client.request(command, commands.Success)
    client.send(commands.Flow(consumer_id=command.consumer_id, message_permits=permits))


def receive(client: RawClient, count: int) -> list[commands.Deliver]:
    return [client.expect(commands.Deliver) for _ in range(count)]


def describe(deliveries: list[commands.Deliver]) -> list[tuple[int, list[int]]]:
    """Return the first offset and the ack set of each entry."""
    return [(EntryId(0, each.message_id.entry_id).offset, list(each.ack_set)) for each in deliveries]


def id_of(delivery: commands.Deliver, *ack_set: int, shift: int = 0) -> MessageId:
    found = delivery.message_id
    return MessageId(ledger_id=found.ledger_id, entry_id=found.entry_id + shift, ack_set=ack_set)


def acknowledge(client: RawClient, *ids: MessageId, cumulative: bool = False) -> None:
    command = commands.Ack(consumer_id=1, cumulative=cumulative, message_ids=ids, request_id=2)
    assert not client.request(command, commands.AckResponse).HasField("error")


def close(client: RawClient, consumer_id: int = 1) -> None:
    client.request(commands.CloseConsumer(consumer_id=consumer_id, request_id=3), commands.Success)


def seek(client: RawClient, target: MessageId) -> None:
    client.request(commands.Seek(consumer_id=1, request_id=4, message_id=target), commands.CloseConsumer)
    client.expect(commands.Success)


@pytest.mark.slow
@pytest.mark.parametrize("reconnects", [False, True])
def test_acknowledgement_covers_only_its_own_entry_of_a_divided_batch(
    client: RawClient, topic: TopicRecord, reconnects: bool
) -> None:
    store(topic, [PLAIN, PLAIN, ENCRYPTED, PLAIN, PLAIN, ENCRYPTED, PLAIN], [PLAIN])
    subscribe(client, topic)
    entries = receive(client, 6)
    assert describe(entries) == [(0, []), (2, []), (3, []), (5, []), (6, []), (7, [])]
    if reconnects:
        close(client)
        subscribe(client, topic, permits=0)
    acknowledge(client, id_of(entries[1], shift=-1), cumulative=True)
    acknowledge(client, id_of(entries[1], 0b110), id_of(entries[2], 0b10), id_of(entries[3]))
    close(client)
    subscribe(client, topic)
    assert describe(receive(client, 4)) == [(2, []), (3, [0b10]), (6, []), (7, [])]


def receive_remainder(client: RawClient, topic: TopicRecord) -> commands.Deliver:
    subscribe(client, topic)
    delivery, entry = client.receive()
    assert isinstance(delivery, commands.Deliver)
    values = [each.value for each in RecordReader(routes=False).read(split_entry(entry))]
    assert (values, list(delivery.ack_set)) == ([b"0", b"2", b"3"], [])
    return delivery


@pytest.mark.nightly
@pytest.mark.parametrize("reconnects", [False, True])
def test_replicated_subscription_gets_the_remainder_of_an_entry(
    live_node: LiveNode, topic: TopicRecord, reconnects: bool
) -> None:
    store(topic, [Record("k", b"%d" % number) for number in range(5)])
    with RawClient(live_node.binary_url) as client:
        subscribe(client, topic, permits=0, replicate_subscription_state=True)
        close(client)
        key = SegmentKey(topic.incarnation, 0)
        get_storage().acknowledge_ranges(key, subscription="s", generation=None, ranges=[(1, 2), (4, 5)])
        backlog = partial(get_storage().count_unacknowledged, key, subscription="s", before=5)
        remainder = receive_remainder(client, topic)
        if reconnects:
            close(client)
            subscribe(client, topic, permits=0)
        acknowledge(client, id_of(remainder, shift=-1), cumulative=True)
        acknowledge(client, id_of(remainder, 0b110), cumulative=True)
        assert backlog() == 3
        acknowledge(client, id_of(remainder))
        assert backlog() == 0

        for command in (  # The Go client sends these, without a batch index.
            commands.Seek(consumer_id=1, request_id=4, message_id=id_of(remainder)),
            build_subscribe(topic, consumer_id=2, durable=False, start_message_id=id_of(remainder)),
        ):
            assert "partly acknowledged batch" in client.request(command, commands.Error).message


def test_reader_starts_within_a_divided_batch(client: RawClient, topic: TopicRecord) -> None:
    store(topic, [PLAIN, PLAIN, PLAIN, ENCRYPTED])
    subscribe(client, topic, durable=False)
    last = receive(client, 2)[1]
    close(client)
    subscribe(client, topic, durable=False, start_message_id=id_of(last, shift=-1))
    assert receive(client, 1) == [last]
    found = client.request(
        commands.GetLastMessageId(consumer_id=1, request_id=5), commands.GetLastMessageIdResponse
    )
    assert (found.last_message_id.entry_id, found.last_message_id.batch_index) == (3, 2)


def test_seek_past_an_entry_never_skips_the_rest_of_a_batch(client: RawClient, topic: TopicRecord) -> None:
    store(topic, [PLAIN] * 4, [PLAIN], [PLAIN])
    subscribe(client, topic)
    first, second, _ = receive(client, 3)
    seek(client, id_of(first, 0b1100))
    subscribe(client, topic)
    assert describe(receive(client, 3)) == [(0, [0b1100]), (4, []), (5, [])]
    seek(client, id_of(first, shift=1))
    subscribe(client, topic)
    assert describe(receive(client, 3)) == [(0, []), (4, []), (5, [])]
    seek(client, id_of(second, shift=1))
    subscribe(client, topic)
    assert describe(receive(client, 1)) == [(5, [])]


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(
    ("version", "kind"), [(GO, SubType.SHARED), *((name, SubType.KEY_SHARED) for name in GO_NAMES)]
)
def test_ids_that_would_skip_or_repeat_are_refused(
    live_node: LiveNode, topic: TopicRecord, version: str, kind: int
) -> None:
    with RawClient(live_node.binary_url, version=version) as client:
        from_pulsar = build_subscribe(
            topic, durable=False, start_message_id=MessageId(ledger_id=17, entry_id=3)
        )
        assert "from Apache Pulsar" in client.request(from_pulsar, commands.Error).message

        store(topic, [PLAIN] * 2)
        subscribe(client, topic, sub_type=kind)
        entries = receive(client, 1 if kind == SubType.SHARED else 2)
        command = commands.Seek(consumer_id=1, request_id=4, message_id=id_of(entries[0]))
        assert "Go client" in client.request(command, commands.Error).message


@pytest.mark.parametrize("has_expired", [False, True])
def test_sought_position_serves_its_reader_once_on_any_connection(
    live_node: LiveNode, client: RawClient, topic: TopicRecord, has_expired: bool
) -> None:
    def find_first_offset(role: str = "admin", **fields: Any) -> int:
        with RawClient(live_node.binary_url, role) as other_client:
            subscribe(other_client, topic, durable=False, **fields)
            [(offset, _)] = describe(receive(other_client, 1))
        return offset

    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.grant_on_namespace("public/default", "reader", ["consume"])
    store(topic, [PLAIN], [PLAIN])
    subscribe(client, topic, durable=False)
    seek(client, id_of(receive(client, 2)[1]))
    if has_expired:
        Resubscription.objects.update(closed_at=F("closed_at") - resubscriptions.LIFETIME)

    assert find_first_offset("reader") == find_first_offset(subscription="other") == 0
    assert [find_first_offset(), find_first_offset()] == [0 if has_expired else 1, 0]


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("first_ms", [1_000, 4_000_000_000_000], ids=["behind", "ahead"])
def test_seek_by_time_follows_the_producers_clock(
    client: RawClient, topic: TopicRecord, first_ms: int, durable: bool
) -> None:
    batches = [encode_batch([PLAIN] * 2, published_at_ms=first_ms + number) for number in range(100)]
    streams.append(
        name=topic.name, incarnation=topic.incarnation, segment_id=0, batches=batches, producer=None
    )
    subscribe(client, topic, permits=0, durable=durable)
    for number in (0, 3, 90):
        command = commands.Seek(consumer_id=1, request_id=4, message_publish_time=first_ms + number)
        client.request(command, commands.CloseConsumer)
        client.expect(commands.Success)
        subscribe(client, topic, permits=1, durable=durable)
        assert describe(receive(client, 1)) == [(2 * number, [])]


@pytest.mark.parametrize("kind", [SubType.SHARED, SubType.KEY_SHARED])
def test_id_of_a_part_of_a_batch_skips_nothing_and_repeats_no_other_batch(
    client: RawClient, topic: TopicRecord, kind: SubType
) -> None:
    store(topic, [PLAIN], [PLAIN] * 2)
    subscribe(client, topic, permits=2, sub_type=kind)
    receive(client, 2)
    client.send(commands.Flow(consumer_id=1, message_permits=1))
    (rest,) = receive(client, 1)
    subscribe(client, topic, consumer_id=2, durable=False, start_message_id=id_of(rest))
    assert describe([rest, *receive(client, 1)]) == [(2, []), (1, [])]
    seek(client, id_of(rest))
    subscribe(client, topic, sub_type=kind)
    assert id_of(receive(client, 1)[0]) == id_of(rest)


def test_redelivery_follows_the_acknowledgements_under_the_new_epoch(
    client: RawClient, topic: TopicRecord
) -> None:
    store(topic, [PLAIN], [PLAIN], [PLAIN])
    subscribe(client, topic, consumer_epoch=0)
    client.send(commands.Ack(consumer_id=1, cumulative=False, message_ids=[id_of(receive(client, 3)[1])]))
    client.send(commands.Redeliver(consumer_id=1, consumer_epoch=1))
    again = receive(client, 2)
    assert (describe(again), [each.consumer_epoch for each in again]) == ([(0, []), (2, [])], [1, 1])


def test_go_client_must_force_the_deletion_of_a_dead_letter_subscription(live_node):
    topic = make_topic("orders-billing-DLQ", segments=1)
    with RawClient(live_node.binary_url, version=GO) as client:
        subscribe(client, topic)

        refusal = client.request(commands.Unsubscribe(consumer_id=1, request_id=6), commands.Error)

        assert "UnsubscribeForce" in refusal.message
        client.request(commands.Unsubscribe(consumer_id=1, request_id=7, force=True), commands.Success)


@pytest.mark.nightly
def test_failover_consumers_learn_who_is_active(
    client: RawClient, live_node: LiveNode, topic: TopicRecord
) -> None:
    with RawClient(live_node.binary_url) as first:
        subscribe(first, topic, sub_type=SubType.FAILOVER)
        subscribe(client, topic, sub_type=SubType.FAILOVER)
        assert first.expect(commands.ActiveConsumerChange).is_active
        assert not client.expect(commands.ActiveConsumerChange).is_active
        refusal = first.request(commands.Unsubscribe(consumer_id=1, request_id=6), commands.Error)
        assert refusal.error == ServerError.CONSUMER_BUSY
    assert client.expect(commands.ActiveConsumerChange).is_active


@pytest.mark.nightly
def test_reader_of_a_segment_reaches_its_end_and_starts_no_timestamps(
    client: RawClient, topic: TopicRecord
) -> None:
    segment = f"segment://{topic.name.path}/0000-ffff-0"
    store(topic, [PLAIN] * 2, [PLAIN])
    subscribe(
        client, topic, topic=segment, durable=False, start_message_id=MessageId(ledger_id=0, entry_id=2)
    )
    assert receive(client, 1)[0].message_id == MessageId(ledger_id=0, entry_id=2)
    split(topic, 0)
    client.expect(commands.ReachedEndOfTopic)
    assert not get_storage().has_commit_timestamps(incarnation=topic.incarnation)


@pytest.mark.core
def test_reader_needs_only_the_read_permission_and_loses_it_at_once(
    live_node: LiveNode, topic: TopicRecord
) -> None:
    with (
        Admin(live_node.url, live_node.admin_token) as admin,
        RawClient(live_node.binary_url, "auditor") as client,
    ):
        admin.grant_on_topic(topic.name, "auditor", ["read"])
        assert client.request(build_subscribe(topic), commands.Error).error == ServerError.AUTHORIZATION
        subscribe(client, topic, durable=False)
        admin.revoke_on_topic(topic.name, "auditor")
        client.expect(commands.CloseConsumer)


@pytest.mark.nightly
def test_unsupported_consumers_are_refused_with_a_reason(client: RawClient, topic: TopicRecord) -> None:
    def refusal(**fields: Any) -> str:
        error = client.request(build_subscribe(topic, **fields), commands.Error)
        assert error.error == ServerError.NOT_ALLOWED
        return error.message

    sticky = commands.KeySharedMeta(
        key_shared_mode=commands.KeySharedMode.STICKY, hash_ranges=[commands.IntRange(start=0, end=9)]
    )
    assert "sticky" in refusal(sub_type=SubType.KEY_SHARED, key_shared_meta=sticky)
    assert "readers that share" in refusal(durable=False, key_shared_meta=sticky)
    assert "readers that share" in refusal(durable=False, sub_type=SubType.SHARED)


def test_shared_consumer_cannot_unsubscribe_beside_its_namesake(client, topic):
    for consumer_id in (1, 2):
        subscribe(client, topic, sub_type=SubType.SHARED, consumer_name="worker", consumer_id=consumer_id)

    unsubscribe = commands.Unsubscribe(consumer_id=1, request_id=6)
    assert client.request(unsubscribe, commands.Error).error == ServerError.CONSUMER_BUSY
    client.request(commands.CloseConsumer(consumer_id=2, request_id=7), commands.Success)
    client.request(unsubscribe, commands.Success)
