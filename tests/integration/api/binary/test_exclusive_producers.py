"""An exclusive producer is the only writer of its keys."""

from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest

from scalable.api.binary.errors import ServerError
from scalable.client import Admin, Producer
from scalable.domain.errors import ProducerFenced, TopicLeased
from scalable.domain.exclusive_access import AccessMode, Applicant
from scalable.domain.operations import OperationKind
from scalable.metadata.topics import TopicRecord
from scalable.pulsar.protocol import commands
from scalable.services import producers
from scalable.services.messages import appends
from scalable.storage.postgres.appends import validate_batches
from scalable.storage.types import AppendRequest
from scalable.wire.records.batch import Record, encode_batch
from tests.support.binary import RawClient
from tests.support.binary_producer import open_producer, producer_command, send, single_entry
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.topology import drive, make_topic, read_all, request

CLASSIC = "persistent://public/default/orders"
PARENT, LEFT = (f"segment://public/default/orders/{each}" for each in ("0000-ffff-0", "0000-7fff-1"))
SHARED, EXCLUSIVE, WAITING, FENCING = AccessMode


@pytest.fixture
def topic(live_node: LiveNode) -> TopicRecord:
    return make_topic("orders", segments=1)


@pytest.fixture
def first(live_node: LiveNode, topic: TopicRecord) -> Iterator[RawClient]:
    with RawClient(live_node.binary_url) as client:
        yield client


@pytest.fixture
def second(live_node: LiveNode) -> Iterator[RawClient]:
    with RawClient(live_node.binary_url) as client:
        yield client


def enter(
    client: RawClient, mode: AccessMode, name: str = CLASSIC, **fields: Any
) -> commands.ProducerSuccess:
    return open_producer(client, name, producer_access_mode=mode, **fields)


def refusal(client: RawClient, mode: AccessMode, name: str = CLASSIC, **fields: Any) -> int:
    return client.request(producer_command(name, producer_access_mode=mode, **fields), commands.Error).error


def close(client: RawClient) -> None:
    client.request(commands.CloseProducer(producer_id=1, request_id=9), commands.Success)


def test_others_are_locked_out_across_a_split_until_it_closes(
    live_node: LiveNode, topic: TopicRecord, first: RawClient, second: RawClient, admin: Admin
) -> None:
    with Producer(live_node.url, "orders", live_node.admin_token) as sdk:
        sdk.send("k", "before")
        assert refusal(first, EXCLUSIVE) == ServerError.PRODUCER_FENCED
        enter(first, FENCING)
        with pytest.raises(TopicLeased):
            sdk.send("k", "parent")
        drive(request(OperationKind.SPLIT, topic))

        with pytest.raises(TopicLeased):
            sdk.send("k", "child")
        with pytest.raises(TopicLeased):
            admin.publish_messages("orders", [{"value": "rest"}])
        assert refusal(second, SHARED) == ServerError.PRODUCER_BUSY
        assert refusal(second, EXCLUSIVE, LEFT) == ServerError.PRODUCER_FENCED
        send(first, single_entry(b"own"))
        close(first)
        sdk.send("k", "after")
        assert refusal(second, EXCLUSIVE) == ServerError.PRODUCER_FENCED

    assert sorted(read_all(topic)) == ["after", "before", "own"]


def test_resumed_producer_yields_only_to_an_earlier_standby(
    topic: TopicRecord, first: RawClient, settings: Any
) -> None:
    def acquire(mode: AccessMode, place: producers.Ticket | None = None) -> producers.Ticket:
        applicant = Applicant(mode, None, "role", "p", "p", None)
        return producers.acquire(incarnation=topic.incarnation, applicant=applicant, place=place)

    settings.SCALABLE_NODE_TIMEOUT_SECONDS = 3_600
    release = partial(producers.release, incarnation=topic.incarnation, segment_id=None)
    enter(first, SHARED)
    release(ticket=acquire(FENCING))
    holder, standby = acquire(EXCLUSIVE), acquire(WAITING)
    release(ticket=holder)
    send(first, single_entry(b"a"))
    holder = acquire(WAITING, standby)
    assert holder.epoch is not None

    release(ticket=holder)
    send(first, single_entry(b"b", 1), 1)
    with pytest.raises(ProducerFenced):
        acquire(EXCLUSIVE)
    assert acquire(WAITING, acquire(WAITING)).epoch is None


def test_lease_of_a_segment_refuses_a_rest_publish(
    topic: TopicRecord, first: RawClient, admin: Admin
) -> None:
    enter(first, SHARED, PARENT)
    for number in range(3):
        send(first, single_entry(b"shared", number), number)
    enter(first, FENCING, PARENT)

    with pytest.raises(TopicLeased):
        admin.publish_messages("orders", [{"value": "rest"}])


@pytest.mark.nightly
def test_waiting_producers_take_over_in_order(first: RawClient, second: RawClient) -> None:
    enter(first, EXCLUSIVE, producer_name="leader")
    for number in (1, 2, 3):
        queued = enter(second, WAITING, producer_name="leader", producer_id=number, request_id=number)
        assert not queued.producer_ready
    second.request(commands.CloseProducer(producer_id=1, request_id=9), commands.Error)
    second.expect(commands.Success)

    first.close()

    ready = second.expect(commands.ProducerSuccess)
    assert (ready.request_id, ready.producer_ready, ready.topic_epoch) == (2, True, 1)
    send(second, single_entry(b"a"), producer_id=2)


@pytest.mark.nightly
def test_fencing_ends_the_waiting_producers(first: RawClient, second: RawClient) -> None:
    enter(first, SHARED)
    assert not enter(second, WAITING).producer_ready
    enter(first, FENCING, producer_id=2)
    assert second.expect(commands.Error).error == ServerError.PRODUCER_FENCED


def test_producer_can_return_until_it_is_replaced(first: RawClient, second: RawClient) -> None:
    same: dict[str, Any] = {"producer_name": "p", "topic_epoch": 0}
    enter(first, EXCLUSIVE, producer_name="p")
    assert enter(second, EXCLUSIVE, **same).topic_epoch == 0
    first.expect(commands.CloseProducer)

    enter(first, FENCING)
    second.expect(commands.CloseProducer)
    close(first)

    for mode in (EXCLUSIVE, WAITING, FENCING):
        assert refusal(second, mode, **same) == ServerError.PRODUCER_FENCED


@pytest.mark.nightly
def test_segments_holder_gets_its_child(topic: TopicRecord, first: RawClient, second: RawClient) -> None:
    enter(first, EXCLUSIVE, PARENT, producer_name="p-seg-0")
    drive(request(OperationKind.SPLIT, topic))

    assert refusal(second, EXCLUSIVE, LEFT, producer_name="rival-seg-1") == ServerError.PRODUCER_FENCED
    enter(second, EXCLUSIVE, LEFT, producer_name="p-seg-1")
    send(second, single_entry(b"a"))


def test_fenced_producer_cannot_take_the_children(topic: TopicRecord, settings: Any) -> None:
    def acquire(name: str, segment_id: int) -> producers.Ticket:
        applicant = Applicant(FENCING, segment_id, "role", name, name, None)
        return producers.acquire(incarnation=topic.incarnation, applicant=applicant)

    settings.SCALABLE_NODE_TIMEOUT_SECONDS = 3_600
    acquire("old", 0)
    parent = acquire("new", 0)
    drive(request(OperationKind.SPLIT, topic))
    producers.release(incarnation=topic.incarnation, segment_id=0, ticket=parent)

    for child in (1, 2):
        with pytest.raises(ProducerFenced):
            acquire("old", child)
        acquire("new", child)


@pytest.mark.core
def test_database_refuses_a_replaced_holder_even_after_its_successor_has_left(topic: TopicRecord) -> None:
    applicant = Applicant(FENCING, None, "role", "p", "p", None)
    old, new = (producers.acquire(incarnation=topic.incarnation, applicant=applicant) for _ in range(2))
    batches = validate_batches(0, [encode_batch([Record("k", b"late")], published_at_ms=1)])
    late = AppendRequest(topic.incarnation, batches, lease_id=old.lease_id)

    with pytest.raises(TopicLeased):
        appends.append(topic.name, late)
    producers.release(incarnation=topic.incarnation, segment_id=None, ticket=new)
    with pytest.raises(TopicLeased):
        appends.append(topic.name, late)


@pytest.mark.nightly
@pytest.mark.slow
def test_waiting_producer_takes_over_from_a_killed_node(processes: ProcessFactory) -> None:
    doomed, survivor = processes.node(), processes.node()
    topic = make_topic("orders", segments=1)
    with RawClient(doomed.binary_url) as holder, RawClient(survivor.binary_url) as standby:
        enter(holder, EXCLUSIVE)
        send(holder, single_entry(b"a"))
        assert not enter(standby, WAITING).producer_ready

        doomed.process.kill_group()

        assert standby.expect(commands.ProducerSuccess).producer_ready
        send(standby, single_entry(b"b"))
    assert read_all(topic) == ["a", "b"]
