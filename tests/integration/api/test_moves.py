"""A move does no harm to any kind of client. These tests use two real nodes."""

import asyncio
from typing import Any, NamedTuple

import pulsar
import pytest
from django.db import connection, transaction
from pytest_django import Settings

from scalable.client import Admin, AsyncProducer, AsyncStreamConsumer, AsyncTransactionClient
from scalable.domain.errors import MoveRefused
from scalable.domain.exclusive_access import AccessMode
from scalable.domain.segments import home_node
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata.topics import TopicRecord
from scalable.models import Assignment, ClientConnection, ConsumerRegistration
from scalable.pulsar.protocol import commands
from scalable.services.messages import streams
from scalable.services.subscriptions.lifecycle import create_subscription
from scalable.wire.records.batch import Record, encode_batch
from tests.support import classic
from tests.support.binary import GO, JAVA, RawClient
from tests.support.binary_producer import open_producer, send, send_command, single_entry
from tests.support.client.streams import fill, read
from tests.support.leaders import make_leader, move_to, settle_nodes
from tests.support.locks import wait_for_lock_waiters
from tests.support.metrics import read_metric
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.topology import make_topic, read_all
from tests.support.v5_consumers import SUBSCRIPTION, V5Client
from tests.support.waiting import eventually, wait_until
from tests.support.ws.peers import run_sync

pytestmark = pytest.mark.slow
CLASSIC = "persistent://public/default/orders"
EARLIEST_ID = commands.MessageId(ledger_id=-1, entry_id=-1)
CONTROLLERS = 'scalable_sockets{socket="controller"}'
# With these, a client that had to wait for a timeout would fail its test.
NO_TIMEOUTS = {"SCALABLE_SESSION_GRACE_SECONDS": "3600", "SCALABLE_NODE_TIMEOUT_SECONDS": "3600"}


class Cluster(NamedTuple):
    """The topic `orders` is on `old`, and its home is `new`."""

    topic: TopicRecord
    old: LiveNode
    new: LiveNode


def start_cluster(processes: ProcessFactory, settings: dict[str, str]) -> Cluster:
    started = [processes.node(**settings) for _ in range(2)]
    nodes = {node.url: node for node in started}
    topic = make_topic("orders", segments=1)
    new = nodes.pop(home_node(nodes, seed=topic.incarnation))
    (old,) = nodes.values()
    make_leader(old.url)
    return Cluster(topic, old, new)


@pytest.fixture(autouse=True)
def accept_late_heartbeats(settings: Settings) -> None:
    settings.SCALABLE_NODE_TIMEOUT_SECONDS = 3_600


@pytest.fixture
def cluster(processes: ProcessFactory) -> Cluster:
    return start_cluster(processes, NO_TIMEOUTS | {"SCALABLE_AUTO_MOVE_TOPICS": "false"})


def count_clients(node: LiveNode) -> int:
    return ClientConnection.objects.filter(node__url=node.url).count()


def subscribe_reader(**fields: Any) -> commands.Subscribe:
    return commands.Subscribe(
        topic=CLASSIC,
        subscription="reader",
        sub_type=commands.SubType.EXCLUSIVE,
        durable=False,
        consumer_id=1,
        request_id=1,
        **fields,
    )


def list_owners() -> list[tuple[object, ...]]:
    return list(Assignment.objects.values_list("segment_id", "owner", "generation"))


async def test_sdk_keeps_its_keys_and_its_transaction(cluster: Cluster) -> None:
    _, old, new = cluster
    async with (
        AsyncStreamConsumer(old.url, "orders", "s", old.admin_token) as consumer,
        AsyncProducer(old.url, "orders", old.admin_token) as producer,
        AsyncTransactionClient(old.url, old.admin_token) as transactions,
    ):
        await producer.send("key", b"0")
        received = await read(consumer, 1, acknowledge=False)
        owners = await run_sync(list_owners)
        open_transaction = await transactions.begin()
        await producer.send("key", b"1", transaction=open_transaction)

        for number in range(2, 200):
            await producer.submit("key", b"%d" % number)
            if number in (50, 100, 150):
                await run_sync(move_to, None)
        await eventually(lambda: read_metric(new, CONTROLLERS) == 1, "the consumer to follow")
        await open_transaction.commit()

        received += await read(consumer, 199)
        assert [int(message.value) for message in received] == list(range(200))
        assert await run_sync(list_owners) == owners

    with Admin(new.url, new.admin_token) as admin:
        annotations = admin.list_annotations("orders")["annotations"]
    texts = [annotation["text"] for annotation in annotations if annotation["kind"] == "MOVE"]
    assert texts[-1] == f"Moved from {old.url} to {new.url} by an operator"


@pytest.mark.nightly
def test_classic_clients_follow_a_hand_back(processes: ProcessFactory) -> None:
    topic, old, new = start_cluster(processes, NO_TIMEOUTS)
    kinds = [getattr(pulsar.ConsumerType, name) for name in ("Exclusive", "Failover", "Shared", "KeyShared")]

    with classic.connect(old) as client:
        consumers = [client.subscribe(CLASSIC, kind.name, kind) for kind in kinds]
        reader = client.create_reader(CLASSIC, pulsar.MessageId.earliest)
        producer = client.create_producer(CLASSIC, "named", send_timeout_millis=0, block_if_queue_full=True)
        producer.send(b"0", partition_key="key")
        classic.receive(reader, 1)
        sent = [0]

        def send_until_moved() -> bool:
            for number in range(len(sent), len(sent) + 5):
                producer.send_async(b"%d" % number, lambda *_: None, partition_key="key")
                sent.append(number)
            return count_clients(new) == len(consumers) + 2

        settle_nodes()
        wait_until(send_until_moved)
        producer.flush()

        assert read_all(topic) == [str(number) for number in sent]
        assert classic.numbers(classic.receive(reader, len(sent) - 1)) == sent[1:]
        for consumer in consumers:
            assert sorted(classic.process([consumer], len(sent))) == sent


@pytest.mark.nightly
def test_readers_keep_their_positions_and_their_seeks(cluster: Cluster) -> None:
    topic, old, new = cluster
    batches = [encode_batch([Record("key", b"%d" % number)], published_at_ms=number) for number in range(6)]

    with classic.connect(old) as client, RawClient(old.binary_url, version=GO) as go_client:
        starts = pulsar.MessageId.earliest, pulsar.MessageId.latest
        readers = [client.create_reader(CLASSIC, start) for start in starts]
        witness = client.subscribe(CLASSIC, "witness")
        streams.append(
            name=topic.name, incarnation=topic.incarnation, segment_id=0, batches=batches, producer=None
        )

        # Go would not name its position if it had to subscribe again.
        go_client.request(
            subscribe_reader(initial_position=commands.InitialPosition.EARLIEST), commands.Success
        )
        first = go_client.request(commands.Flow(consumer_id=1, message_permits=1), commands.Deliver)
        ack = commands.Ack(consumer_id=1, cumulative=True, message_ids=[first.message_id], request_id=2)
        go_client.request(ack, commands.AckResponse)

        move_to(new.url)
        wait_until(lambda: count_clients(new) == 1 and witness.is_connected(), "the consumer to follow")

        for reader in readers:
            reader.seek(3)
            assert classic.numbers(classic.receive(reader, 3)) == [3, 4, 5]
        assert count_clients(new) == 3

        second = go_client.request(commands.Flow(consumer_id=1, message_permits=1), commands.Deliver)
        assert second.message_id.entry_id == first.message_id.entry_id + 1


def test_acknowledged_part_of_a_batch_is_not_repeated(cluster: Cluster) -> None:
    topic, old, new = cluster
    batch = encode_batch([Record("key", b"%d" % number) for number in range(4)], published_at_ms=0)

    with classic.connect(old) as client:
        consumer = client.subscribe(CLASSIC, "s", batch_index_ack_enabled=True)
        streams.append(
            name=topic.name, incarnation=topic.incarnation, segment_id=0, batches=[batch], producer=None
        )
        for message in classic.receive(consumer, 4)[:2]:
            consumer.acknowledge(message)
        with Admin(old.url, old.admin_token) as admin:
            classic.wait_for_backlog(admin, topic, 2)

        move_to(new.url)
        assert classic.numbers(classic.receive(consumer, 2)) == [2, 3]


def test_seek_that_a_move_overtakes_fails(cluster: Cluster) -> None:
    _, old, new = cluster
    with RawClient(old.binary_url, version=JAVA) as client:
        client.request(subscribe_reader(), commands.Success)
        ack = commands.Ack(consumer_id=1, cumulative=True, message_ids=[EARLIEST_ID], request_id=2)
        client.request(ack, commands.AckResponse)

        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("LOCK TABLE segment_log")
            client.send(commands.Seek(consumer_id=1, request_id=3, message_publish_time=0))
            wait_for_lock_waiters()
            asyncio.run(run_sync(move_to, new.url))
            client.expect(commands.CloseConsumer)

        assert client.expect(commands.Error).request_id == 3


def test_only_the_topics_sessions_close_and_receipts_come_first(cluster: Cluster) -> None:
    topic, old, new = cluster
    make_leader(old.url, make_topic("stays", segments=1).name)

    with RawClient(old.binary_url) as client, RawClient(new.binary_url) as standby:
        opened = open_producer(client, CLASSIC, producer_access_mode=AccessMode.EXCLUSIVE)
        open_producer(client, "persistent://public/default/stays", producer_id=2)
        open_producer(standby, CLASSIC, producer_access_mode=AccessMode.WAIT_FOR_EXCLUSIVE)

        subscribe = commands.Subscribe(
            topic=CLASSIC, subscription="s", sub_type=commands.SubType.SHARED, consumer_id=1, request_id=1
        )
        client.request(subscribe, commands.Success)
        subscribe.consumer_id, subscribe.subscription, subscribe.durable = 2, "reader", False
        subscribe.sub_type = commands.SubType.EXCLUSIVE
        client.request(subscribe, commands.Success)  # This reader has no position yet, so it must stay.

        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute(
                "SELECT FROM segment_log WHERE incarnation = %s FOR NO KEY UPDATE", [topic.incarnation]
            )
            client.send(send_command(), single_entry(b"a"))
            wait_for_lock_waiters()
            asyncio.run(run_sync(move_to, new.url))
            assert client.expect(commands.CloseConsumer).consumer_id == 1

        client.expect(commands.SendReceipt)
        assert client.expect(commands.CloseProducer).producer_id == 1
        assert not ClientConnection.objects.filter(name=opened.producer_name).exists()
        send(client, single_entry(b"other"), producer_id=2)

        with RawClient(new.binary_url) as moved:
            reopened = open_producer(
                moved,
                CLASSIC,
                producer_access_mode=AccessMode.EXCLUSIVE,
                producer_name=opened.producer_name,
                topic_epoch=opened.topic_epoch,
            )
            assert reopened.topic_epoch == opened.topic_epoch
            send(moved, single_entry(b"b", 1), 1)
    assert read_all(topic) == ["a", "b"]


@pytest.mark.nightly
def test_classic_member_leaves_and_v5_producer_follows_but_v5_member_prevents_a_move(
    cluster: Cluster,
) -> None:
    topic, old, new = cluster
    with RawClient(old.binary_url) as classic_client, RawClient(old.binary_url) as v5_client:
        subscribe = commands.Subscribe(
            topic=CLASSIC,
            subscription="keys",
            sub_type=commands.SubType.KEY_SHARED,
            consumer_id=1,
            request_id=1,
        )
        classic_client.request(subscribe, commands.Success)
        open_producer(v5_client, "segment://public/default/orders/0000-ffff-0")

        move_to(new.url)

        v5_client.expect(commands.CloseProducer)
        classic_client.expect(commands.CloseConsumer)
        assert not ConsumerRegistration.objects.exists()

    create_subscription(name=topic.name, subscription=SUBSCRIPTION, kind=SubscriptionType.STREAM)
    with V5Client(new.binary_url, topic) as member:
        member.join()
        with pytest.raises(MoveRefused, match="V5"):
            move_to(old.url)


@pytest.mark.nightly
@pytest.mark.parametrize("victim", ["old", "new"])
@pytest.mark.parametrize("step", ["before it notices", "after the consumer has followed"])
async def test_either_node_may_die(processes: ProcessFactory, victim: str, step: str) -> None:
    _, old, new = await run_sync(start_cluster, processes, {"SCALABLE_AUTO_MOVE_TOPICS": "false"})
    doomed, survivor = (old, new) if victim == "old" else (new, old)

    async with AsyncStreamConsumer([old.url, new.url], "orders", "s", old.admin_token) as consumer:
        await fill(old, "orders", 0, 10, keys=1)
        received = await read(consumer, 5)
        owners = await run_sync(list_owners)

        if step == "before it notices":
            doomed.process.kill_group()
            await run_sync(move_to, new.url)
        else:
            await run_sync(move_to, new.url)
            await eventually(lambda: read_metric(new, CONTROLLERS) == 1, "the consumer to follow")
            doomed.process.kill_group()

        await fill(survivor, "orders", 10, 20, keys=1)
        received += await read(consumer, 15)
        assert [int(message.value) for message in received] == list(range(20))

        await eventually(
            lambda: read_metric(survivor, "scalable_node_led_topics") == 1, "the survivor to lead"
        )
        assert await run_sync(list_owners) == owners
