"""Each delivery stage applies to each kind of consumer."""

from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from scalable.client import Admin
from scalable.domain.names import TopicName
from scalable.metadata import topics
from scalable.metadata.topics import TopicRecord
from scalable.services import limits
from scalable.services.messages.publish import NewMessage, publish
from scalable.services.replication import subscriptions
from scalable.services.topics.lifecycle import create_topic
from scalable.services.topics.namespaces import create_namespace
from scalable.storage.registry import get_storage
from scalable.wire.records.batch import Record
from tests.support.consumer_kinds import KINDS, LAST, consume
from tests.support.metrics import count_hits, read_metric
from tests.support.processes import LiveNode, ProcessFactory, token
from tests.support.pulsar import PulsarCluster
from tests.support.replication import TOPIC, Link, Site
from tests.support.services.aged_topics import acknowledge
from tests.support.topology import ACTOR, make_topic
from tests.support.waiting import wait_until

VALUES = [b"%d" % number for number in range(400)]
"""At one message or byte per second, these take longer than any wait in a test."""


def store(topic: TopicRecord, *batches: Sequence[bytes]) -> None:
    for values in batches:
        publish(name=topic.name, messages=[NewMessage(Record("key", value)) for value in values])


def consume_all(kinds: Iterable[str], node: LiveNode, topic: TopicRecord) -> dict[str, list[bytes]]:
    with ThreadPoolExecutor(len(KINDS)) as pool:
        reads = {kind: pool.submit(list[bytes], consume(kind, node, topic)) for kind in kinds}
    return {kind: read.result() for kind, read in reads.items()}


@pytest.mark.nightly
@pytest.mark.parametrize("kind", KINDS)
def test_deliveries_are_counted(live_node: LiveNode, kind: str) -> None:
    def measure() -> list[float]:
        return [read_metric(live_node, f"scalable_{unit}_out_total") for unit in ("messages", "bytes")]

    store(topic := make_topic(segments=1), VALUES[:5], [LAST])
    stored_bytes = get_storage().segment_stats(incarnation=topic.incarnation)[0].bytes_stored
    messages, size_bytes = measure()
    assert list(consume(kind, live_node, topic)) == [*VALUES[:5], LAST]
    assert measure() == [messages + 6, size_bytes + stored_bytes]


@pytest.mark.nightly
def test_published_and_redriven_messages_are_counted(live_node: LiveNode) -> None:
    count = partial(read_metric, live_node, "scalable_messages_in_total")
    topic, letters = make_topic("orders").name, make_topic("orders-jobs-DLQ", segments=1).name
    before = count()
    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.create_subscription(topic, "jobs", kind="QUEUE")
        admin.publish_messages(letters, [{"key": "key", "value": "failed"}] * 3)
        assert count() == before + 3
        admin.redrive_selected(topic, "jobs", [{"segmentId": 0, "offset": 1}])
        assert count() == before + 4
        admin.redrive(topic, "jobs")
        assert count() == before + 6


def test_redrive_reaches_only_its_subscription(live_node: LiveNode) -> None:
    topic = make_topic(segments=1)

    def redrive(target: str) -> None:
        publish(name=topic.name, messages=[NewMessage(Record("key", target.encode()))], target=target)

    kinds = {name: kind.subscription for name, kind in KINDS.items() if kind.subscription}
    redrive("mail")
    store(topic, [b"first"])
    for name in kinds:
        redrive(name)
    store(topic, [LAST])

    for_readers = [b"first", LAST]
    expected = {name: [b"first", name.encode(), LAST] if name in kinds else for_readers for name in KINDS}
    assert consume_all(KINDS, live_node, topic) == expected

    redrive("mail")
    with Admin(live_node.url, live_node.admin_token) as admin:
        backlogs = {name: admin.get_subscription(topic.name, name)["msgBacklog"] for name in kinds}
    assert backlogs == dict.fromkeys(kinds, 0)


@pytest.mark.nightly
@pytest.mark.parametrize(
    "limit", ["deliveryMessagesPerSecond", pytest.param("deliveryBytesPerSecond", marks=pytest.mark.slow)]
)
def test_rate_limit_slows_consumers_and_loses_nothing(processes: ProcessFactory, limit: str) -> None:
    """A first batch can pass although it is larger than the limit. The second waits for that excess."""
    by_kind = {}
    for kind in KINDS:  # Each has a namespace, so that it must use up its own limit.
        create_namespace(tenant="public", namespace=kind)
        create_topic(name=(name := TopicName("public", kind, "orders")), initial_segments=1, actor=ACTOR)
        by_kind[kind] = topics.read(name)
        store(by_kind[kind], VALUES, [LAST])
        limits.set_limits(tenant="public", namespace=kind, changes={limit: 1})
    node, received = processes.node(), {kind: list[bytes]() for kind in KINDS}

    def collect(kind: str) -> None:
        for value in consume(kind, node, by_kind[kind]):
            received[kind].append(value)

    with Admin(node.url, node.admin_token) as admin, ThreadPoolExecutor(len(KINDS)) as pool:
        reads = pool.map(collect, KINDS)
        try:
            wait_until(lambda: all(received.values()) and count_hits(node, limit) >= len(KINDS))
            assert [kind for kind in KINDS if LAST in received[kind]] == []
        finally:
            for kind in KINDS:
                admin.remove_limits(f"public/{kind}")
        list(reads)
    assert received == {kind: [*VALUES, LAST] for kind in KINDS}


@pytest.mark.nightly
@pytest.mark.parametrize(
    "local",
    [
        pytest.param([b"local"], id="cursor-waits-for-a-local-message"),
        pytest.param([], id="cursor-is-within-a-batch", marks=pytest.mark.slow),
    ],
)
def test_failover_repeats_nothing_and_leaves_no_backlog(
    east: Site, west: Site, link: Link, local: list[bytes]
) -> None:
    kinds = {name: kind.subscription for name, kind in KINDS.items() if kind.subscription}
    replica = west.create_topic()
    with west:
        store(replica, *([value] for value in local))
    with east, Admin(east.url, token("admin")) as admin:
        for name, options in kinds.items():
            admin.create_subscription(TOPIC, name, replicated=True, **options)
        store(topic := east.topic, VALUES[:4], VALUES[4:9], [LAST])
        for name in kinds:
            for row in get_storage().backlogs(incarnation=topic.incarnation, subscription=name):
                acknowledge(topic, 6, cursor=row.subscription, segment_id=0)
    link.drain()
    assert [each.value for each in west.messages()] == [*local, *VALUES[:9], LAST]
    with west:
        subscriptions.sweep(seconds=60)
    node = west.processes.node()
    assert consume_all(kinds, node, replica) == {name: [*local, *VALUES[6:9], LAST] for name in kinds}
    with Admin(node.url, node.admin_token) as admin:
        backlogs = {name: admin.get_subscription(TOPIC, name)["msgBacklog"] for name in kinds}
    assert backlogs == dict.fromkeys(kinds, 0)


@pytest.mark.nightly
def test_payloads_are_loaded_from_pulsar(
    processes: ProcessFactory, pulsar_cluster: PulsarCluster, pulsar_namespace: str
) -> None:
    start_node = partial(
        processes.node,
        **pulsar_cluster.environment,
        SCALABLE_STORAGE_BACKEND="pulsar",
        SCALABLE_PULSAR_NAMESPACE=pulsar_namespace,
        SCALABLE_PULSAR_INLINE_BYTES="0",
    )
    writer, topic, sent = start_node(), make_topic(segments=1), list[bytes]()
    with Admin(writer.url, writer.admin_token) as admin:

        def send(*values: bytes) -> bool:
            """Return whether Pulsar has payloads. The first batches of a segment stay in PostgreSQL."""
            sent.extend(values)
            admin.publish_messages(topic.name, [{"key": "key", "value": each.decode()} for each in values])
            return admin.get_storage_policy(topic.name)["pulsarBytes"] > 0

        wait_until(lambda: send(b"first"))
        send(*VALUES, LAST)
        for name, kind in KINDS.items():  # With a filter, the stages continue on another thread.
            if kind.subscription and name.startswith("classic"):
                admin.create_subscription(topic.name, name, replicated=True, **kind.subscription)
    writer.process.stop()  # A new node has no payload in its caches.
    assert consume_all(KINDS, start_node(), topic) == dict.fromkeys(KINDS, sent)
