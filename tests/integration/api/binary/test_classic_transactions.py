"""The transactions of classic clients, command by command, with a role that may use only one topic."""

from collections.abc import Iterator
from functools import partial
from uuid import UUID

import pytest
from django.db.transaction import atomic

from scalable.api.binary.errors import ServerError
from scalable.client import Admin
from scalable.domain.entries import EntryId
from scalable.domain.subscriptions.key_ranges import message_hash
from scalable.metadata.subscriptions import ownerships
from scalable.metadata.topics import TopicRecord
from scalable.models import Subscription
from scalable.pulsar.protocol import commands
from scalable.pulsar.protocol.commands import SubType
from scalable.services.subscriptions.key_ranges import list_divided
from scalable.storage.registry import get_storage
from tests.support.binary_producer import open_producer, send, single_entry
from tests.support.delays import pass_an_hour, send_mixed, wait_until_pending
from tests.support.processes import LiveNode
from tests.support.services import transactional_writes
from tests.support.services.aged_topics import split
from tests.support.topology import make_topic
from tests.support.v5_consumers import SUBSCRIPTION, V5Client, publish
from tests.support.waiting import wait_until

COORDINATORS = "persistent://pulsar/system/transaction_coordinator_assign"
FLINK_TIMEOUT_MS = 3 * 3_600_000
CONFLICT = ServerError.TRANSACTION_CONFLICT


class Client(V5Client):
    def consume(self, sub_type: int = SubType.EXCLUSIVE, *, durable: bool = True) -> None:
        self.call(
            commands.Subscribe,
            commands.Success,
            topic=f"persistent://{self.topic.name.path}",
            subscription=SUBSCRIPTION,
            sub_type=sub_type,
            consumer_id=0,
            durable=durable,
            initial_position=commands.InitialPosition.EARLIEST,
        )
        self.send(commands.Flow(consumer_id=0, message_permits=1_000))

    def take_entries(self, count: int) -> list[commands.Deliver]:
        return [self.take(commands.Deliver) for _ in range(count)]

    def hold(self, *entries: commands.Deliver, kept: int = 0, cumulative: bool = False) -> int:
        """Acknowledge in a new transaction, and return it."""
        transaction = self.begin()
        for entry in entries:
            response = self.acknowledge(entry, kept=kept, cumulative=cumulative, transaction=transaction)
            assert not response.HasField("error"), response.message
        return transaction


@pytest.fixture
def topic(admin: Admin) -> TopicRecord:
    record = make_topic(segments=1)
    admin.grant_on_topic(record.name, "worker", ["consume"])
    return record


@pytest.fixture
def client(live_node: LiveNode, topic: TopicRecord) -> Iterator[Client]:
    with Client(live_node.binary_url, topic, role="worker") as connected:
        yield connected


def offsets(entries: list[commands.Deliver]) -> list[int]:
    return [EntryId(0, each.message_id.entry_id).offset for each in entries]


def count_owners(topic: TopicRecord) -> int:
    subscription = Subscription.objects.get(topic_id=topic.incarnation)
    return len({each.owner for each in ownerships(subscription.pk).owned.values()})


def backlog(admin: Admin, topic: TopicRecord) -> int:
    return admin.get_subscription(topic.name, SUBSCRIPTION)["msgBacklog"]


def test_another_connection_of_the_role_commits_sends_that_span_a_split(
    live_node: LiveNode, client: Client, topic: TopicRecord, admin: Admin
) -> None:
    admin.grant_on_topic(topic.name, "sink", ["produce"])
    client.consume()
    with Client(live_node.binary_url, topic, role="sink") as writer:
        found = writer.call(
            commands.PartitionedMetadata, commands.PartitionedMetadataResponse, topic=COORDINATORS
        )
        located = writer.call(commands.Lookup, commands.LookupResponse, topic=f"{COORDINATORS}-partition-0")
        assert (found.partitions, located.broker_service_url) == (1, live_node.binary_url)
        assert not writer.call(commands.TcClientConnect, commands.TcClientConnectResponse, tc_id=0).HasField(
            "error"
        )
        begun = writer.call(commands.NewTxn, commands.NewTxnResponse, txn_ttl_millis=FLINK_TIMEOUT_MS)
        kept, dropped = begun.txnid_least_bits, writer.begin()
        open_producer(writer, f"persistent://{topic.name.path}")
        first = send(writer, single_entry(b"a"), txnid_least_bits=kept)
        send(writer, single_entry(b"b", 1), 1, txnid_least_bits=dropped)
        split(topic, 0)
        last = send(writer, single_entry(b"c", 2), 2, txnid_least_bits=kept)

    foreign = client.call(commands.EndTxn, commands.EndTxnResponse, txnid_least_bits=kept)
    assert (foreign.error, backlog(admin, topic)) == (ServerError.TRANSACTION_NOT_FOUND, 0)
    with Client(live_node.binary_url, topic, role="sink") as committer:
        committer.end(dropped, abort=True)
        committer.end(kept)
        committer.end(kept)
    assert [each.message_id.entry_id for each in client.take_entries(2)] == [first.entry_id, last.entry_id]


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(
    "sub_type", [SubType.EXCLUSIVE, SubType.FAILOVER, SubType.SHARED, SubType.KEY_SHARED]
)
def test_message_returns_after_an_abort_and_is_committed_once(
    client: Client, topic: TopicRecord, admin: Admin, sub_type: int
) -> None:
    publish(topic, 1, 1)
    client.consume(sub_type)
    first, second = client.take_entries(2)
    kept, aborted = client.hold(first), client.hold(second)
    for transaction in (kept, aborted):
        assert client.acknowledge(first, transaction=transaction).error == CONFLICT

    client.end(aborted, abort=True)
    again = client.take_entries(1)
    assert offsets(again) == offsets([second])
    assert backlog(admin, topic) == 2
    client.end(client.hold(*again))
    client.end(kept)
    assert backlog(admin, topic) == 0
    assert client.acknowledge(second, transaction=client.begin()).error == CONFLICT


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("sub_type", [SubType.EXCLUSIVE, SubType.KEY_SHARED])
@pytest.mark.parametrize("aborts", [False, True])
def test_next_consumer_waits_for_the_outcome(
    client: Client, topic: TopicRecord, sub_type: int, aborts: bool
) -> None:
    publish(topic, 1, 1)
    client.consume(sub_type)
    transaction = client.hold(client.take_entries(2)[0])
    client.close_consumer()
    client.consume(sub_type)
    client.end(transaction, abort=aborts)
    assert offsets(client.take_entries(1)) == [0 if aborts else 1]


@pytest.mark.nightly
def test_cumulative_acknowledgement_covers_earlier_segments_and_part_of_a_batch(
    client: Client, topic: TopicRecord, admin: Admin
) -> None:
    publish(topic, 2)
    transactional_writes.abort(transactional_writes.send_open(topic, range(3)))
    publish(topic, 2, 2)
    split(topic, 0)
    publish(topic, 3, segment_id=1)
    client.consume()
    _, second, third, last = client.take_entries(4)
    client.acknowledge(second)
    aborted = client.hold(third, cumulative=True)
    assert client.acknowledge(last, cumulative=True, transaction=client.begin()).error == CONFLICT
    client.end(aborted, abort=True)

    client.send(commands.Redeliver(consumer_id=0))
    assert offsets(client.take_entries(3)) == [0, 7, 0]
    transaction = client.hold(third, cumulative=True)
    acknowledge = partial(client.acknowledge, last, kept=0b100, cumulative=True)
    assert not acknowledge(transaction=transaction).HasField("error")
    client.end(transaction)
    assert backlog(admin, topic) == 1
    assert acknowledge(transaction=client.begin()).error == CONFLICT


@pytest.mark.nightly
@pytest.mark.parametrize("sub_type", [SubType.EXCLUSIVE, SubType.SHARED])
@pytest.mark.parametrize("ack_sets", [(0b110, 0b101, 0b011), (0b110, 0b100, 0)], ids=["java", "go"])
def test_transactions_share_a_batch(
    client: Client, topic: TopicRecord, admin: Admin, sub_type: int, ack_sets: tuple[int, ...]
) -> None:
    publish(topic, 3)
    client.consume(sub_type)
    (entry,) = client.take_entries(1)
    transactions = [client.hold(entry, kept=each) for each in ack_sets]
    while transactions:
        client.end(transactions.pop())
        assert backlog(admin, topic) == len(transactions)


def test_key_shared_consumer_retries_at_once_and_continues_after_a_split(
    client: Client, topic: TopicRecord
) -> None:
    publish(topic, 1)
    client.consume(SubType.KEY_SHARED)
    (entry,) = client.take_entries(1)
    split(topic, 0)
    publish(topic, 1, segment_id=1)
    client.end(client.hold(entry), abort=True)
    client.end(client.hold(entry))
    while (following := client.take(commands.Deliver).message_id) == entry.message_id:
        pass
    assert EntryId(0, following.entry_id).segment_id == 1


@pytest.mark.nightly
@pytest.mark.parametrize("aborts", [False, True])
def test_key_shared_transaction_spans_a_split(
    client: Client, topic: TopicRecord, admin: Admin, aborts: bool
) -> None:
    publish(topic, 2)
    client.consume(SubType.KEY_SHARED)
    first, second = client.take_entries(2)
    transaction = client.hold(first)
    split(topic, 0)
    publish(topic, 1, segment_id=1)
    for entry in (*client.take_entries(1), second):
        assert not client.acknowledge(entry, transaction=transaction).HasField("error")
    client.end(transaction, abort=aborts)
    if aborts:
        again = client.take_entries(3)
        assert offsets(again) == [0, 1, 0]
        client.end(client.hold(*again))
    assert backlog(admin, topic) == 0


@pytest.mark.nightly
def test_key_shared_consumer_fills_its_transaction_before_it_shares_the_segment(
    live_node: LiveNode, client: Client, topic: TopicRecord, admin: Admin
) -> None:
    publish(topic, 1)
    client.consume(SubType.KEY_SHARED)
    transaction = client.hold(*client.take_entries(1))
    with Client(live_node.binary_url, topic, role="worker") as other:
        other.consume(SubType.KEY_SHARED)
        publish(topic, 20)
        for entry in client.take_entries(20):
            assert not client.acknowledge(entry, transaction=transaction).HasField("error")
        client.end(transaction)
        assert backlog(admin, topic) == 0
        wait_until(lambda: count_owners(topic) == 2, "the handover")
        publish(topic, 20)
        assert offsets(other.take_entries(1))[0] > 20


@pytest.mark.nightly
@pytest.mark.parametrize("aborts", [False, True])
def test_overlapping_transactions_get_more_messages_during_a_division(
    live_node: LiveNode, client: Client, topic: TopicRecord, admin: Admin, aborts: bool
) -> None:
    def send_to(*keys: str) -> None:
        admin.publish_messages(topic.name, [{"key": key, "value": ""} for key in keys])

    kept, *_, moved = sorted(map(str, range(50)), key=partial(message_hash, offset=0))
    client.consume(SubType.KEY_SHARED)
    send_to(kept, moved)
    first = client.hold(*client.take_entries(2))
    with Client(live_node.binary_url, topic, role="worker") as other:
        other.consume(SubType.KEY_SHARED)
        later = []
        for _ in range(3):
            send_to(kept)
            later.append(client.hold(*client.take_entries(1)))
        client.end(first, abort=aborts)
        for transaction in later:
            client.end(transaction)
        if not aborts:
            send_to(kept, moved)
        for consumer, offset in zip((client, other), (0, 1) if aborts else (5, 6), strict=True):
            entries = consumer.take_entries(1)
            assert offsets(entries) == [offset]
            consumer.end(consumer.hold(*entries))
        wait_until(lambda: backlog(admin, topic) == 0, "an empty backlog")


def test_seek_fails_the_commit(client: Client, topic: TopicRecord, admin: Admin) -> None:
    publish(topic, 1)
    client.consume()
    transaction = client.hold(*client.take_entries(1))
    client.call(commands.Seek, commands.Success, consumer_id=0, message_publish_time=1)
    refusal = client.call(commands.EndTxn, commands.EndTxnResponse, txnid_least_bits=transaction)
    assert (refusal.error, backlog(admin, topic)) == (CONFLICT, 1)


@pytest.mark.nightly
@pytest.mark.slow
def test_commit_that_the_database_delays_gets_the_error_that_java_retries(client: Client) -> None:
    transaction = client.begin()
    with atomic():
        get_storage().lock_transaction(UUID(int=transaction))
        refusal = client.call(commands.EndTxn, commands.EndTxnResponse, txnid_least_bits=transaction)
    assert refusal.error == ServerError.COORDINATOR_NOT_FOUND
    client.end(transaction)


def test_reader_cannot_acknowledge_in_a_transaction(client: Client, topic: TopicRecord) -> None:
    publish(topic, 1)
    client.consume(durable=False)
    refusal = client.acknowledge(client.take(commands.Deliver), transaction=client.begin())
    assert refusal.error == ServerError.NOT_ALLOWED


@pytest.mark.nightly
def test_delayed_messages_are_committed_across_a_division(
    live_node: LiveNode, client: Client, topic: TopicRecord, admin: Admin
) -> None:
    client.consume(SubType.KEY_SHARED)
    send_mixed(topic, range(1, 5))
    wait_until_pending(topic, 4)
    client.call(commands.CloseConsumer, commands.Success, consumer_id=0)
    pass_an_hour(topic)
    client.consume(SubType.KEY_SHARED)
    *first, last = client.take_entries(4)
    transaction = client.hold(*first)
    with Client(live_node.binary_url, topic, role="worker") as other:
        other.consume(SubType.KEY_SHARED)
        assert list_divided(Subscription.objects.get(topic_id=topic.incarnation).pk)
        assert not client.acknowledge(last, transaction=transaction).HasField("error")
        client.end(transaction)
        assert backlog(admin, topic) == 0
