"""The queue and stream consumers of Apache's V5 client, command by command."""

from collections.abc import Iterator
from functools import partial

import pytest

from scalable.api.binary.errors import ServerError
from scalable.client import Admin
from scalable.domain.entries import EntryId
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.key_ranges import message_hash
from scalable.metadata.topics import TopicRecord
from scalable.pulsar.protocol import commands
from scalable.pulsar.protocol.commands import ConsumerType, InitialPosition, SubType
from scalable.services.subscriptions.lifecycle import create_subscription
from tests.support.leaders import make_leader
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.services.subscriptions import divide
from tests.support.topology import make_topic
from tests.support.v5_consumers import MEMBER_ID, SUBSCRIPTION, V5Client, publish
from tests.support.waiting import wait_until
from tests.support.ws.peers import keys_in
from tests.support.ws.queue_members import split

pytestmark = pytest.mark.core


@pytest.fixture
def topic(live_node: LiveNode) -> TopicRecord:
    return make_topic("orders", segments=1)


@pytest.fixture
def client(live_node: LiveNode, topic: TopicRecord) -> Iterator[V5Client]:
    with V5Client(live_node.binary_url, topic) as connected:
        yield connected


def offset(entry: commands.Deliver) -> int:
    return EntryId(0, entry.message_id.entry_id).offset


def backlog(admin: Admin, topic: TopicRecord) -> int:
    return admin.get_subscription(topic.name, SUBSCRIPTION)["msgBacklog"]


def create_stream(topic: TopicRecord) -> None:
    create_subscription(name=topic.name, subscription=SUBSCRIPTION, kind=SubscriptionType.STREAM)


# Queues


def test_queue_claims_only_its_permits_and_redelivers_the_rest_of_an_entry(
    client: V5Client, topic: TopicRecord, admin: Admin
) -> None:
    publish(topic, 10)
    client.subscribe(0, SubType.SHARED, permits=4)
    entry = client.take(commands.Deliver)
    client.acknowledge(entry, kept=0b1100)
    stats = admin.get_subscription(topic.name, SUBSCRIPTION)
    assert (stats["msgBacklog"], stats["unackedMessages"]) == (8, 2)
    (consumer,) = stats["consumers"]
    assert (consumer["consumerName"], consumer["clientVersion"], consumer["segmentIds"]) == (
        "a",
        "raw-1.0",
        [0],
    )
    assert consumer["address"] == "{}:{}".format(*client.socket.getsockname())
    assert consumer["role"] == "admin"

    client.send(commands.Redeliver(consumer_id=0, message_ids=[entry.message_id]))
    client.send(commands.Flow(consumer_id=0, message_permits=100))
    entries = [client.take(commands.Deliver) for _ in range(2)]
    assert {offset(each): each.redelivery_count for each in entries} == {2: 1, 4: 0}


def test_closing_a_queue_consumer_does_not_count_as_a_redelivery(
    client: V5Client, topic: TopicRecord
) -> None:
    publish(topic, 1)
    for _ in range(2):
        client.subscribe(0, SubType.SHARED)
        assert client.take(commands.Deliver).redelivery_count == 0
        client.close_consumer()


def test_aborted_part_of_a_queue_entry_returns_under_another_id(
    client: V5Client, topic: TopicRecord, admin: Admin
) -> None:
    publish(topic, 3)
    client.subscribe(0, SubType.SHARED)
    entry, transaction = client.take(commands.Deliver), client.begin()
    assert not client.acknowledge(entry, kept=0b110, transaction=transaction).HasField("error")
    rival = client.acknowledge(entry, kept=0b110, transaction=client.begin())
    assert rival.error == ServerError.TRANSACTION_CONFLICT
    client.end(transaction, abort=True)

    client.acknowledge(client.take(commands.Deliver))
    assert backlog(admin, topic) == 2


def test_revocation_closes_the_consumer_and_refuses_the_next(
    live_node: LiveNode, topic: TopicRecord, admin: Admin
) -> None:
    admin.grant_on_topic(topic.name, "worker", ["consume"])
    with V5Client(live_node.binary_url, topic, role="worker") as client:
        client.subscribe(0, SubType.SHARED)
        admin.revoke_on_topic(topic.name, "worker")
        client.take(commands.CloseConsumer)

        assert client.subscribe(0, SubType.SHARED, reply=commands.Error).error == ServerError.AUTHORIZATION
        assert client.join().error == ServerError.AUTHORIZATION


# Streams


def test_first_segment_sets_the_start_of_a_new_stream(client: V5Client, topic: TopicRecord) -> None:
    publish(topic, 5)
    assert [each.segment_id for each in client.join().assignment.segments] == [0]
    client.subscribe(initial_position=InitialPosition.LATEST)
    publish(topic, 1)

    assert offset(client.take(commands.Deliver)) == 5


def test_stream_resumes_in_the_middle_of_a_batch(client: V5Client, topic: TopicRecord) -> None:
    publish(topic, 2, 4)
    client.join()
    client.subscribe()
    entry = [client.take(commands.Deliver) for _ in range(2)][-1]
    client.acknowledge(entry, kept=0b1000, cumulative=True)
    client.close_consumer()

    client.subscribe()
    again = client.take(commands.Deliver)
    assert (again.message_id, list(again.ack_set)) == (entry.message_id, [0b1000])


def test_acknowledgement_from_before_a_reconnect_drains_the_parent(
    client: V5Client, topic: TopicRecord
) -> None:
    """The client drops the entries below its last acknowledgement, and never acknowledges them again."""
    create_stream(topic)
    publish(topic, 2, 4)
    split(topic)
    client.join()
    client.subscribe()
    last = [client.take(commands.Deliver) for _ in range(2)][-1]
    client.close_consumer()

    client.subscribe(permits=0)
    client.acknowledge(last, cumulative=True)
    client.send(commands.Flow(consumer_id=0, message_permits=100))
    assert client.wait_for_segments(2) == [1, 2]


def test_seek_restarts_the_consumer_and_fences_earlier_ids(
    client: V5Client, topic: TopicRecord, admin: Admin
) -> None:
    publish(topic, 3)
    client.join()
    client.subscribe()
    before = client.take(commands.Deliver)
    admin.seek(topic.name, SUBSCRIPTION, 0)
    client.take(commands.CloseConsumer)

    client.subscribe()
    after = client.take(commands.Deliver)
    assert after.message_id.ledger_id > before.message_id.ledger_id
    client.acknowledge(before, cumulative=True)
    assert backlog(admin, topic) == 3


@pytest.mark.slow
def test_stream_transaction_cannot_take_a_delivery_from_before_an_abort(
    client: V5Client, topic: TopicRecord, admin: Admin
) -> None:
    publish(topic, 1, 1)
    client.join()
    client.subscribe()
    first, stale = (client.take(commands.Deliver) for _ in range(2))
    aborted = client.begin()
    client.acknowledge(first, cumulative=True, transaction=aborted)
    client.end(aborted, abort=True)
    client.take(commands.CloseConsumer)

    client.subscribe()
    refused = client.acknowledge(stale, cumulative=True, transaction=client.begin())
    assert refused.error == ServerError.TRANSACTION_CONFLICT
    client.follow_reset(0)
    repeated, last = (client.take(commands.Deliver) for _ in range(2))
    assert repeated.consumer_id == 1  # The outdated consumer got nothing new.
    for _ in range(2):  # The client repeats the last id of an idle segment.
        transaction = client.begin()
        assert not client.acknowledge(last, cumulative=True, transaction=transaction).HasField("error")
        client.end(transaction)
    assert backlog(admin, topic) == 0


@pytest.mark.slow
def test_stream_transaction_cannot_take_a_message_that_was_delivered_twice(
    client: V5Client, topic: TopicRecord, admin: Admin
) -> None:
    def receive_all() -> list[commands.Deliver]:
        return [client.take(commands.Deliver) for _ in range(backlog(admin, topic))]

    def commit(entry: commands.Deliver) -> bool:
        transaction = client.begin()
        response = client.acknowledge(entry, cumulative=True, transaction=transaction)
        is_refused = response.error == ServerError.TRANSACTION_CONFLICT
        client.end(transaction, abort=is_refused)
        return not is_refused

    create_stream(topic)
    publish(topic, 1, 1)
    client.join()
    client.subscribe()
    stale = receive_all()
    client.close_consumer()  # Like a crash, this stores nothing about the deliveries.
    client.subscribe()
    receive_all()
    assert not commit(stale[0])
    client.follow_reset(0)
    stale = receive_all()
    assert commit(stale[0])

    # From now on, a reconnect resets the client before it repeats anything.
    client.close_consumer(1)
    client.subscribe(consumer_id=1)
    client.follow_reset(1)
    (fresh,) = receive_all()
    assert fresh.consumer_id == 2
    assert commit(fresh)
    assert backlog(admin, topic) == 0


def read_share(client: V5Client) -> None:
    """Drop what was received, wait until the member has a part of the segment, and subscribe to that."""
    client.subscribe(permits=0)
    update = partial(client.take, commands.ScalableTopicAssignmentUpdate)
    while not any(each.bucket_ranges for each in update().assignment.segments):
        pass
    client.subscribe(0, SubType.KEY_SHARED)


def count_lower_half(topic: TopicRecord, offsets: range) -> int:
    """Count the messages of the first batch that its first consumer keeps when a second joins."""
    keys = keys_in(topic.layout.get(0).hash_range, offsets.stop)
    return sum(message_hash(keys[each], each) < 0x8000 for each in offsets)


@pytest.mark.slow
def test_segment_is_shared_and_rejoined_without_repeats_and_with_ascending_ids(
    live_node: LiveNode, client: V5Client, topic: TopicRecord, admin: Admin
) -> None:
    create_stream(topic)
    publish(topic, 20)
    client.join()
    client.subscribe()
    whole, kept = client.take(commands.Deliver), count_lower_half(topic, range(4, 20))
    with V5Client(live_node.binary_url, topic, "b") as other:
        assert not other.join().assignment.segments
        client.acknowledge(whole, kept=0xFFFF0, cumulative=True)
        read_share(client)
        read_share(other)
        shared = [client.take(commands.Deliver) for _ in range(kept)]
        for _ in range(16 - kept):
            other.acknowledge(other.take(commands.Deliver))
        assert backlog(admin, topic) == kept
        other.call(commands.ScalableTopicUnsubscribe, commands.Success, consumer_id=MEMBER_ID)
        other.close_consumer()

    client.close_consumer()
    client.subscribe()  # It cannot read the parts, but must release them.
    admin.set_subscription_exclusive(topic.name, SUBSCRIPTION, exclusive=True)
    rest = client.take(commands.Deliver)
    assert (offset(rest), rest.ack_set[0].bit_count()) == (0, kept)
    ids = [(each.message_id.ledger_id, each.message_id.entry_id) for each in (whole, *shared, rest)]
    assert ids == sorted(set(ids))
    client.acknowledge(rest, cumulative=True)
    assert backlog(admin, topic) == 0


@pytest.mark.slow
def test_division_does_not_repeat_the_messages_of_an_open_transaction(
    live_node: LiveNode, client: V5Client, topic: TopicRecord, admin: Admin
) -> None:
    create_stream(topic)
    publish(topic, 20)
    client.join()
    client.subscribe()
    transaction, kept = client.begin(), count_lower_half(topic, range(10, 20))
    client.acknowledge(client.take(commands.Deliver), kept=0xFFC00, cumulative=True, transaction=transaction)
    with V5Client(live_node.binary_url, topic, "b") as other:
        other.join()
        read_share(client)
        read_share(other)
        client.end(transaction)
        for member, count in ((client, kept), (other, 10 - kept)):
            transaction = member.begin()
            for _ in range(count):
                response = member.acknowledge(member.take(commands.Deliver), transaction=transaction)
                assert not response.HasField("error")
            member.end(transaction)
    assert backlog(admin, topic) == 0


def test_exclusive_consumer_is_refused_while_ranges_cannot_be_joined(
    client: V5Client, topic: TopicRecord, admin: Admin
) -> None:
    create_stream(topic)
    publish(topic, 20)
    divide(topic, SUBSCRIPTION, [0x8000])
    client.join()
    client.subscribe(0, SubType.KEY_SHARED)
    transaction = client.begin()
    client.acknowledge(client.take(commands.Deliver), transaction=transaction)
    client.close_consumer()
    client.call(commands.ScalableTopicUnsubscribe, commands.Success, consumer_id=MEMBER_ID)
    wait_until(lambda: not admin.get_assignments(topic.name, SUBSCRIPTION)["consumers"], "the leave")

    fields = {
        "topic": f"persistent://{topic.name.path}",
        "subscription": SUBSCRIPTION,
        "sub_type": SubType.EXCLUSIVE,
        "consumer_id": 1,
    }
    refusal = client.call(commands.Subscribe, commands.Error, **fields)
    assert (refusal.error, "cannot be joined" in refusal.message) == (ServerError.NOT_ALLOWED, True)
    client.end(transaction)
    client.call(commands.Subscribe, commands.Success, **fields)
    assert backlog(admin, topic) == 19


def test_second_member_with_the_same_name_is_refused(
    live_node: LiveNode, client: V5Client, topic: TopicRecord
) -> None:
    client.join()
    with V5Client(live_node.binary_url, topic) as twin, client.answering_pings():
        assert twin.join().error == ServerError.CONSUMER_BUSY


def test_checkpoint_group_divides_all_retained_segments(
    live_node: LiveNode, client: V5Client, topic: TopicRecord, admin: Admin
) -> None:
    split(topic)
    assert len(client.join(ConsumerType.CHECKPOINT).assignment.segments) == 3
    with V5Client(live_node.binary_url, topic, "b") as other:
        (moved,) = other.join(ConsumerType.CHECKPOINT).assignment.segments
        assert moved.segment_id not in client.wait_for_segments(2)

        def members() -> int:
            group = admin.get_stats(topic.name)["subscriptions"].get(SUBSCRIPTION)
            return len(group["consumers"]) if group and not group["durable"] else 0

        wait_until(lambda: members() == 2, "both members in the statistics")
        consumers = admin.get_stats(topic.name)["subscriptions"][SUBSCRIPTION]["consumers"]
        assert {consumer["role"] for consumer in consumers} == {"admin"}
        other.call(commands.ScalableTopicUnsubscribe, commands.Success, consumer_id=MEMBER_ID)
    assert client.wait_for_segments(3) == [0, 1, 2]


def test_disconnected_group_members_lose_their_segments_after_the_grace_period(
    live_node: LiveNode, client: V5Client, topic: TopicRecord, admin: Admin
) -> None:
    admin.set_session_grace(topic.name, 1)
    split(topic)
    client.join(ConsumerType.CHECKPOINT)
    with V5Client(live_node.binary_url, topic, "b") as b, V5Client(live_node.binary_url, topic, "c") as c:
        b.join(ConsumerType.CHECKPOINT)
        c.join(ConsumerType.CHECKPOINT)
        client.wait_for_segments(1)

    assert client.wait_for_segments(3) == [0, 1, 2]


def test_handover_waits_for_a_segment_consumer_on_another_node(processes: ProcessFactory) -> None:
    leader, other = (processes.node(SCALABLE_NODE_TIMEOUT_SECONDS="600") for _ in range(2))
    topic = make_topic("orders", segments=2)
    make_leader(leader.url)
    create_stream(topic)
    for segment_id in (0, 1):
        publish(topic, 1, 1, segment_id=segment_id)
    with (
        V5Client(leader.binary_url, topic) as a,
        V5Client(other.binary_url, topic) as a_segments,
        V5Client(leader.binary_url, topic, "b") as b,
    ):
        for client in (a, a_segments):
            client.send(commands.ScalableTopicLookup(session_id=1, topic=str(topic.name)))
            assert client.take(commands.ScalableTopicUpdate).dag.controller_broker_url == leader.binary_url
        a.join()
        firsts = {}
        for segment_id in (0, 1):
            a_segments.subscribe(segment_id)
            firsts[segment_id], _ = (a_segments.take(commands.Deliver) for _ in range(2))
        assert not b.join().assignment.segments
        with Admin(leader.url, leader.admin_token) as admin:
            ranges = admin.get_subscription(topic.name, SUBSCRIPTION)["keyRanges"]
        (kept,) = (each["segmentId"] for each in ranges if not each["nextOwner"])
        a_segments.acknowledge(firsts[1 - kept], cumulative=True)
        a_segments.subscribe(1 - kept, permits=0)
        assert b.wait_for_segments(1) == [1 - kept]
        a_segments.close_consumer(1 - kept)

        a.call(commands.ScalableTopicUnsubscribe, commands.Success, consumer_id=MEMBER_ID)
        assert not a_segments.acknowledge(firsts[kept], cumulative=True).HasField("error")
        a_segments.close_consumer(kept)
        b.wait_for_segments(2)
        for segment_id in (0, 1):
            b.subscribe(segment_id)
            assert offset(b.take(commands.Deliver)) == 1
