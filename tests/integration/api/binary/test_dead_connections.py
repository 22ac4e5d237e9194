"""A client takes the place of its own dead connection, but never that of a living one."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from scalable.api.binary.errors import ServerError
from scalable.domain.exclusive_access import AccessMode
from scalable.pulsar.protocol import commands
from tests.support.binary import GO, RawClient
from tests.support.binary_producer import open_producer, producer_command, send, single_entry
from tests.support.topology import make_topic, read_all
from tests.support.v5_consumers import V5Client

ORDERS = "persistent://public/default/orders"
SUBSCRIBE = commands.Subscribe(
    topic=ORDERS, subscription="billing", sub_type=commands.SubType.EXCLUSIVE, consumer_id=1, request_id=1
)


@pytest.mark.core
def test_client_that_answers_pings_keeps_its_place(live_node):
    make_topic("orders", segments=1)
    with RawClient(live_node.binary_url) as holder, RawClient(live_node.binary_url) as rival:
        holder.request(SUBSCRIBE, commands.Success)
        open_producer(holder, ORDERS, producer_name="p")

        with holder.answering_pings():
            assert rival.request(SUBSCRIBE, commands.Error).error == ServerError.CONSUMER_BUSY
            refusal = rival.request(producer_command(ORDERS, producer_name="p"), commands.Error)
            assert refusal.error == ServerError.PRODUCER_BUSY
        send(holder, single_entry(b"still here"))


@pytest.mark.nightly
def test_each_kind_of_client_replaces_its_silent_connection(live_node):
    """They run side by side, because each waits five seconds for the answer to a ping."""
    topic, url = make_topic("orders", segments=1), live_node.binary_url
    make_topic("leased", segments=1)
    exclusive = {"producer_name": "p", "producer_access_mode": AccessMode.EXCLUSIVE}

    def join_as_member(client):
        assert client.join(commands.ConsumerType.CHECKPOINT, "group").assignment.segments

    openers = [
        lambda client: client.request(SUBSCRIBE, commands.Success),
        lambda client: open_producer(client, ORDERS, producer_name="p"),
        lambda client: open_producer(client, "persistent://public/default/leased", **exclusive),
        lambda client: client.subscribe(),
        join_as_member,
    ]

    with ExitStack() as stack, ThreadPoolExecutor(len(openers)) as pool:
        dead = [stack.enter_context(V5Client(url, topic)) for _ in openers]
        for client, opener in zip(dead, openers, strict=True):
            opener(client)

        # Only this thread may use the test's database connection.
        returning = [stack.enter_context(V5Client(url, topic)) for _ in openers]
        attempts = [pool.submit(openers[index], returning[index]) for index in (0, 1, 2, 4)]
        returning[3].subscribe()
        for attempt in attempts:
            attempt.result()

        for client in dead:
            client.read_to_end()


@pytest.mark.nightly
def test_deduplicated_producer_replaces_its_silent_connection_to_another_node(live_node, processes, admin):
    topic, other_node = make_topic("orders", segments=1), processes.node()
    admin.set_deduplication("public/default", True)

    with RawClient(live_node.binary_url, version=GO) as dead, RawClient(other_node.binary_url) as returning:
        open_producer(dead, ORDERS, producer_name="p")
        send(dead, single_entry(b"first", 0), 0)

        # As Pulsar's clients do, try again if the other node was too slow.
        reply = None
        for epoch in range(1, 4):
            if not isinstance(reply, commands.ProducerSuccess):
                returning.send(producer_command(ORDERS, producer_name="p", epoch=epoch))
                reply, _ = returning.receive()

        assert reply.last_sequence_id == 0
        send(returning, single_entry(b"second", 1), 1)

    assert read_all(topic) == ["first", "second"]
