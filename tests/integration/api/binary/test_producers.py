"""Producers of Pulsar's protocol: routing, deduplication, refusals and failures."""

import uuid
from collections.abc import Iterator
from typing import Any

import pytest
from django.db import connection
from django.db.transaction import atomic

from scalable.api.binary.deduplication import apply_mark
from scalable.api.binary.errors import ServerError
from scalable.api.binary.records import Route, to_batches
from scalable.client import Admin
from scalable.db import prepared
from scalable.domain.access import Subject
from scalable.domain.entries import EntryId
from scalable.domain.operations import OperationKind
from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.metadata.topics import TopicRecord
from scalable.pulsar.protocol import commands
from scalable.pulsar.protocol.records import split_entry
from scalable.services import transactions
from scalable.services.messages import appends
from scalable.services.subscriptions.lifecycle import list_subscriptions
from scalable.storage.types import AppendRequest
from tests.support import plain_http
from tests.support.binary import CPP, GO, JAVA, NODE_JS, ONLY_A_VERSION, RawClient
from tests.support.binary_producer import (
    batch_entry,
    open_producer,
    producer_command,
    send,
    send_command,
    single_entry,
)
from tests.support.processes import LiveNode
from tests.support.services.transactional_writes import list_writers
from tests.support.topology import drive, make_topic, read_all, request
from tests.support.waiting import TIMEOUT_SECONDS, wait_until

NAMESPACE = "public/default"
CLASSIC = "persistent://public/default/orders"
SEGMENT = "segment://public/default/orders/0000-ffff-0"


@pytest.fixture
def topic(live_node: LiveNode) -> TopicRecord:
    return make_topic("orders", segments=1)


@pytest.fixture
def client(live_node: LiveNode) -> Iterator[RawClient]:
    with RawClient(live_node.binary_url, version=JAVA) as client:
        yield client


def keyed(first: int, count: int = 20) -> bytes:
    return batch_entry([(f"k{number % 7}", b"%d" % number) for number in range(first, first + count)], first)


def close(client: RawClient) -> None:
    client.request(commands.CloseProducer(producer_id=1, request_id=9), commands.Success)


def refusal(client: RawClient, name: str, **fields: Any) -> commands.Error:
    return client.request(producer_command(name, **fields), commands.Error)


def test_classic_producer_follows_a_split_unnoticed(client: RawClient, topic: TopicRecord) -> None:
    open_producer(client, CLASSIC)
    first = send(client, keyed(0))
    drive(request(OperationKind.SPLIT, topic))

    for start in (20, 40, 60):
        client.send(send_command(start), keyed(start))
    receipts = [client.expect(commands.SendReceipt) for _ in range(3)]

    assert [each.sequence_id for each in receipts] == [20, 40, 60]
    timestamps_us = [first.ledger_id, *(each.message_id.ledger_id for each in receipts)]
    assert 0 < timestamps_us[0] < timestamps_us[1] < timestamps_us[2] < timestamps_us[3]
    stored = list(map(int, read_all(topic)))
    assert stored != sorted(stored) == list(range(80))
    assert all((own := [each for each in stored if each % 7 == key]) == sorted(own) for key in range(7))


def test_segment_producer_is_told_of_the_seal(client: RawClient, topic: TopicRecord) -> None:
    open_producer(client, SEGMENT)
    send(client, keyed(0))
    second = send(client, keyed(20), 20)
    drive(request(OperationKind.SPLIT, topic))

    error = client.request(send_command(40), commands.SendError, keyed(40))

    assert (second.ledger_id, second.entry_id) == EntryId.of(0, 0, 20)
    assert error.error == refusal(client, SEGMENT, producer_id=2).error == ServerError.TOPIC_TERMINATED
    assert len(read_all(topic)) == 40


@pytest.mark.nightly
@pytest.mark.parametrize("end", ["closed", "sealed", "disconnected", "named"])
def test_watermarks_wait_unless_the_producer_is_known_to_have_finished(
    live_node: LiveNode, admin: Admin, topic: TopicRecord, end: str
) -> None:
    def are_closed() -> bool:
        return admin.find_oldest_unread("orders", Checkpoint.earliest(topic.incarnation))["producersClosed"]

    with RawClient(live_node.binary_url, version=JAVA) as client:
        open_producer(client, SEGMENT, producer_name="loader" if end == "named" else "")
        send(client, keyed(0))
        assert not are_closed()
        if end == "sealed":
            drive(request(OperationKind.SPLIT, topic))
        if end != "disconnected":
            close(client)
    assert are_closed() == (end == "closed")


def test_keyed_and_keyless_messages_keep_their_order(client: RawClient, topic: TopicRecord) -> None:
    open_producer(client, SEGMENT)

    send(client, batch_entry([("a", b"0"), (None, b"1"), ("", b"2"), (None, b"3")]))

    assert read_all(topic) == ["0", "1", "2", "3"]


def test_all_batches_of_a_repeated_entry_are_duplicates(topic: TopicRecord) -> None:
    """Two connections of one producer can race, so the database must decide."""
    entry = split_entry(batch_entry([("a", b"0"), (None, b"1"), ("b", b"2")]))
    batches = apply_mark(to_batches(entry, Route(topic.layout, 0, "p"), None), 2)

    for _ in range(2):
        appends.append(topic.name, AppendRequest(topic.incarnation, [each.batch for each in batches], "p"))

    assert read_all(topic) == ["0", "1", "2"]


def test_unnamed_producer_drops_only_what_it_sends_again(live_node: LiveNode, topic: TopicRecord) -> None:
    with RawClient(live_node.binary_url) as first, RawClient(live_node.binary_url) as second:
        name = open_producer(first, CLASSIC).producer_name
        send(first, single_entry(b"a", 5), 5)
        send(first, single_entry(b"b", 5), 5)
        send(first, single_entry(b"c", 9), 9)
        drive(request(OperationKind.SPLIT, topic))
        open_producer(second, CLASSIC, producer_name=name, user_provided_producer_name=False)

        send(second, single_entry(b"d", 3), 3)
        send(second, single_entry(b"c", 9), 9)
        send(second, single_entry(b"e", 9), 9)

        first.expect(commands.CloseProducer)
    assert read_all(topic) == list("abcde")


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(("enabled", "last_id", "stored"), [(True, 7, "ac"), (False, -1, "abbc")])
def test_policy_deduplicates_named_producers(
    client: RawClient, admin: Admin, topic: TopicRecord, enabled: bool, last_id: int, stored: str
) -> None:
    admin.set_deduplication(NAMESPACE, enabled)
    open_producer(client, CLASSIC, producer_name="p")
    send(client, single_entry(b"a", 7), 7)
    send(client, single_entry(b"b", 6), 6)
    close(client)

    assert open_producer(client, CLASSIC, producer_name="p").last_sequence_id == last_id
    send(client, single_entry(b"b", 7), 7)
    send(client, single_entry(b"c", 8), 8)

    assert read_all(topic) == list(stored)
    assert admin.get_deduplication(NAMESPACE) is enabled


def test_aborted_sequence_id_is_not_confirmed(client: RawClient, admin: Admin, topic: TopicRecord) -> None:
    admin.set_deduplication(NAMESPACE, True)
    subject = Subject("admin", superuser=True)
    begun = transactions.begin(subject=subject).transaction_id
    most, least = (int.from_bytes(half, signed=True) for half in (begun.bytes[:8], begun.bytes[8:]))
    open_producer(client, SEGMENT, producer_name="p")
    send(client, single_entry(b"a"), txnid_most_bits=most, txnid_least_bits=least)
    transactions.abort(subject=subject, transaction_id=begun)

    repeated = client.request(send_command(), commands.SendError, single_entry(b"a"))
    late = send_command(1, txnid_most_bits=most, txnid_least_bits=least)
    assert "aborted" in client.request(late, commands.SendError, single_entry(b"b", 1)).message
    send(client, single_entry(b"c", 2), 2)

    assert repeated.error == ServerError.NOT_ALLOWED
    assert read_all(topic) == ["c"]


def test_concurrent_transactions_share_commits_but_no_sequence_id(
    client: RawClient, admin: Admin, topic: TopicRecord
) -> None:
    admin.set_deduplication(NAMESPACE, True)
    open_producer(client, SEGMENT, producer_name="p")
    *ids, rival_id = [
        transactions.begin(subject=Subject("admin", superuser=True)).transaction_id for _ in range(9)
    ]

    def submit(sequence_id: int, transaction_id: uuid.UUID | None) -> None:
        halves = (transaction_id or uuid.UUID(int=0)).bytes
        most, least = (int.from_bytes(half, signed=True) for half in (halves[:8], halves[8:]))
        command = send_command(sequence_id, txnid_most_bits=most, txnid_least_bits=least)
        client.send(command, single_entry(b"a", sequence_id))

    senders = [None, ids[0], None, *ids[1:]]
    with atomic():  # The first append waits, and the others queue up behind it.
        prepared.execute("SELECT FROM segment_log WHERE incarnation = %s FOR UPDATE", [topic.incarnation])
        for sequence_id, transaction_id in enumerate(senders):
            submit(sequence_id, transaction_id)
        submit(len(senders) - 1, rival_id)
        client.request(commands.Ping(), commands.Pong)

    assert [client.expect(commands.SendReceipt).sequence_id for _ in senders] == list(range(len(senders)))
    assert client.expect(commands.SendError).error == ServerError.NOT_ALLOWED
    rows = list_writers(topic)
    assert [transaction_id for transaction_id, _ in rows] == senders
    assert len({database_transaction for _, database_transaction in rows}) <= 2


@pytest.mark.nightly
def test_unsupported_producers_are_refused_with_a_reason(client: RawClient, topic: TopicRecord) -> None:
    for name, fields, reason in (
        ("non-persistent://public/default/orders", {}, "non-persistent"),
        (f"{CLASSIC}-partition-0", {}, "partitions"),
        (CLASSIC, {"producer_access_mode": 9}, "access mode"),
    ):
        error = refusal(client, name, **fields)
        assert (error.error, reason in error.message) == (ServerError.NOT_ALLOWED, True)
    assert refusal(client, f"{CLASSIC}2").error == ServerError.TOPIC_NOT_FOUND
    open_producer(client, CLASSIC, producer_name="p")
    assert refusal(client, CLASSIC, producer_name="p", producer_id=2).error == ServerError.PRODUCER_BUSY


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(
    ("version", "code"),
    [(JAVA, ServerError.NOT_ALLOWED), (CPP, ServerError.CHECKSUM), (NODE_JS, ServerError.CHECKSUM)],
)
def test_bad_entry_fails_only_its_send(
    live_node: LiveNode, topic: TopicRecord, version: str, code: int
) -> None:
    bad = [
        single_entry(b"x", num_chunks_from_msg=2),
        single_entry(b"x", replicate_to=["east"]),
        single_entry(b"x")[:-1] + b"y",
        single_entry(bytes(5 * 1024 * 1024 + 1), compression=commands.Compression.LZ4),
    ]
    with RawClient(live_node.binary_url, version=version) as client:
        open_producer(client, CLASSIC)
        for number, entry in enumerate([single_entry(b"a"), *bad, single_entry(b"b")]):
            client.send(send_command(number), entry)

        client.expect(commands.SendReceipt)
        errors = [client.expect(commands.SendError) for _ in bad]
        client.expect(commands.SendReceipt)

    assert [(each.sequence_id, each.error) for each in errors] == [(number, code) for number in (1, 2, 3, 4)]
    assert "chunked" in errors[0].message
    assert read_all(topic) == ["a", "b"]


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("version", [GO, ONLY_A_VERSION])
def test_other_clients_are_fenced_after_a_bad_entry(
    live_node: LiveNode, topic: TopicRecord, version: str
) -> None:
    with RawClient(live_node.binary_url, version=version) as client:
        open_producer(client, CLASSIC)
        client.send(send_command(), single_entry(b"x", num_chunks_from_msg=2))
        client.request(send_command(1), commands.CloseProducer, single_entry(b"y"))

        error = refusal(client, CLASSIC)

    assert (error.error, "chunked" in error.message) == (ServerError.PRODUCER_FENCED, True)
    assert read_all(topic) == []


@pytest.mark.nightly
def test_paused_producer_gets_its_lost_receipts_before_it_waits(
    live_node: LiveNode, client: RawClient, admin: Admin, topic: TopicRecord
) -> None:
    name = open_producer(client, CLASSIC).producer_name
    send(client, single_entry(b"stored", 0), 0)
    admin.pause_writes(topic.name)

    returning = {"producer_name": name, "user_provided_producer_name": False, "epoch": 1}
    with RawClient(live_node.binary_url) as second:
        open_producer(second, CLASSIC, **returning)
        second.send(send_command(0), single_entry(b"stored", 0))
        second.send(send_command(1), single_entry(b"new", 1))

        assert second.expect(commands.SendReceipt).sequence_id == 0
        second.expect(commands.CloseProducer)
        assert not open_producer(second, CLASSIC, **returning).producer_ready
        assert refusal(second, CLASSIC, producer_id=2).error == ServerError.PRODUCER_BLOCKED

        admin.resume_writes(topic.name)
        assert second.expect(commands.ProducerSuccess).producer_ready
        send(second, single_entry(b"new", 1), 1)

    assert read_all(topic) == ["stored", "new"]


@pytest.mark.core
def test_producer_that_sends_while_it_should_wait_must_send_everything_again(client, admin, topic):
    """Otherwise its next entry would be stored first, and the earlier one dropped as a duplicate."""
    admin.set_deduplication(NAMESPACE, True)
    open_producer(client, CLASSIC, producer_name="p")
    admin.pause_writes(topic.name)
    client.request(send_command(0), commands.CloseProducer, single_entry(b"first", 0))

    assert not open_producer(client, CLASSIC, producer_name="p", epoch=1).producer_ready
    client.send(send_command(0), single_entry(b"first", 0))
    client.request(commands.Ping(), commands.Pong)
    admin.resume_writes(topic.name)
    client.expect(commands.ProducerSuccess)
    client.request(send_command(1), commands.CloseProducer, single_entry(b"second", 1))

    open_producer(client, CLASSIC, producer_name="p", epoch=2)
    send(client, single_entry(b"first", 0), 0)
    send(client, single_entry(b"second", 1), 1)
    assert read_all(topic) == ["first", "second"]


def test_full_quota_closes_the_producer_and_refuses_it(
    client: RawClient, admin: Admin, topic: TopicRecord
) -> None:
    admin.set_quota(topic.name, storage_bytes=10)
    open_producer(client, CLASSIC)

    def is_closed() -> bool:
        client.send(send_command(), single_entry(bytes(100)))
        return isinstance(client.receive()[0], commands.CloseProducer)

    wait_until(is_closed)
    assert refusal(client, CLASSIC).error == ServerError.QUOTA_EXCEEDED


@pytest.mark.nightly
@pytest.mark.slow
def test_rate_limit_delays_entries_but_not_closing(
    live_node: LiveNode, client: RawClient, admin: Admin, topic: TopicRecord
) -> None:
    def count_waits() -> str:
        metrics = plain_http.get(
            f"{live_node.url}/metrics", headers=live_node.headers, timeout=TIMEOUT_SECONDS
        ).text
        return "".join(
            line for line in metrics.splitlines() if "publishMessagesPerSecond" in line and "_total" in line
        )

    admin.set_limits(NAMESPACE, {"publishMessagesPerSecond": 20})
    open_producer(client, CLASSIC)
    before, sent = count_waits(), list[int]()

    def has_waited() -> bool:
        for _ in range(3):
            sent.append(len(sent) * 20)
            client.send(send_command(sent[-1]), keyed(sent[-1]))
        assert [client.expect(commands.SendReceipt).sequence_id for _ in range(3)] == sent[-3:]
        return count_waits() != before

    wait_until(has_waited)
    assert list(map(int, read_all(topic))) == list(range(len(sent) * 20))

    # These entries need a minute, but the Java client waits only 30 seconds for the producer to close.
    for first in range(len(sent) * 20, (len(sent) + 60) * 20, 20):
        client.send(send_command(first), keyed(first))
    client.send(commands.CloseProducer(producer_id=1, request_id=9))

    receipts = 0
    while isinstance(reply := client.receive()[0], commands.SendReceipt):
        receipts += 1
    assert isinstance(reply, commands.Success)
    assert 0 < receipts < 30


@pytest.mark.nightly
@pytest.mark.slow
def test_closing_succeeds_although_the_database_fails(client: RawClient, topic: TopicRecord) -> None:
    open_producer(client, SEGMENT)
    send(client, single_entry(b"a"))

    with atomic(), connection.cursor() as cursor:
        cursor.execute("LOCK TABLE segment_producer")
        close(client)

    open_producer(client, SEGMENT)
    send(client, single_entry(b"b"))
    assert read_all(topic) == ["a", "b"]


def test_producer_needs_its_grant_throughout(live_node: LiveNode, admin: Admin, topic: TopicRecord) -> None:
    role = f"writer-{uuid.uuid4().hex}"
    with RawClient(live_node.binary_url, role) as client:
        assert refusal(client, CLASSIC).error == ServerError.AUTHORIZATION
        admin.grant_on_namespace(NAMESPACE, role, ["produce"])
        assert refusal(client, CLASSIC, initial_subscription_name="s").error == ServerError.AUTHORIZATION
        open_producer(client, CLASSIC)
        send(client, single_entry(b"a"))

        admin.revoke_on_namespace(NAMESPACE, role)

        client.expect(commands.CloseProducer)
        client.send(send_command(1), single_entry(b"b"))
        assert refusal(client, CLASSIC).error == ServerError.AUTHORIZATION
    assert read_all(topic) == ["a"]


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["QUEUE", "STREAM"])
def test_initial_subscription_may_belong_to_another_role(
    live_node: LiveNode, admin: Admin, topic: TopicRecord, kind: Any
) -> None:
    role = f"worker-{uuid.uuid4().hex}"
    admin.grant_on_namespace(NAMESPACE, role, ["produce", "consume"])
    admin.create_subscription(topic.name, "inspect", kind=kind, roles=["inspector"])
    with RawClient(live_node.binary_url, role) as client:
        open_producer(client, CLASSIC, initial_subscription_name="inspect")
        open_producer(client, CLASSIC, producer_id=2, initial_subscription_name="new")
    found = {each.name: each.roles for each in list_subscriptions(name=topic.name)}
    assert found == {"inspect": ("inspector",), "new": (role,)}


@pytest.mark.nightly
def test_initial_subscription_is_created_at_the_limit(
    client: RawClient, admin: Admin, topic: TopicRecord
) -> None:
    admin.create_subscription(topic.name, "queue", kind="QUEUE")
    admin.set_limits(NAMESPACE, {"subscriptions": 1})
    open_producer(client, CLASSIC, initial_subscription_name="inspect")
    assert (
        "subscriptions" in refusal(client, CLASSIC, producer_id=2, initial_subscription_name="more").message
    )
    assert [each.name for each in list_subscriptions(name=topic.name)] == ["inspect", "queue"]


@pytest.mark.nightly
def test_statistics_list_the_producer_until_it_disconnects(
    client: RawClient, admin: Admin, topic: TopicRecord
) -> None:
    open_producer(client, CLASSIC, producer_name="p")

    (listed,) = admin.get_stats(topic.name)["connectedProducers"]

    assert (listed["producerName"], listed["clientVersion"]) == ("p", JAVA)
    assert listed["address"] == f"127.0.0.1:{client.socket.getsockname()[1]}"
    client.close()
    wait_until(lambda: not admin.get_stats(topic.name)["connectedProducers"])


def test_schemas_are_registered_and_returned(client: RawClient, topic: TopicRecord) -> None:
    first, second = (commands.Schema(name="", type=2, schema_data=data) for data in (b'"bytes"', b'"string"'))
    missing = client.request(commands.GetSchema(request_id=1, topic=CLASSIC), commands.GetSchemaResponse)

    version = open_producer(client, SEGMENT, schema=first).schema_version
    register = commands.GetOrCreateSchema(request_id=2, topic=CLASSIC, schema=second)
    added = client.request(register, commands.GetOrCreateSchemaResponse)
    get = commands.GetSchema(request_id=3, topic=SEGMENT, schema_version=version)

    assert missing.error == ServerError.TOPIC_NOT_FOUND
    assert (version, added.schema_version) == (bytes(8), (1).to_bytes(8))
    assert client.request(get, commands.GetSchemaResponse).schema.schema_data == first.schema_data
    text = commands.Schema(name="", type=1, schema_data=b"")
    assert refusal(client, CLASSIC, producer_id=2, schema=text).error == ServerError.INCOMPATIBLE_SCHEMA
