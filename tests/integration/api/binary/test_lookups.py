"""Lookups and watches of Pulsar's protocol."""

import re
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any
from uuid import uuid4

import pulsar
import pytest
from django.db import connection, transaction

from scalable.api.binary.errors import ServerError
from scalable.client import Admin
from scalable.domain.operations import OperationKind
from scalable.models import Topic
from scalable.pulsar.protocol import commands
from scalable.services import cluster
from tests.support import plain_http
from tests.support.binary import RawClient
from tests.support.binary_producer import producer_command
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.topology import drive, make_topic, request
from tests.support.waiting import TIMEOUT_SECONDS, wait_until

NAMESPACE = "public/default"
CLASSIC = "persistent://public/default/orders"
HTTP_LOOKUP = "/lookup/v2/topic/persistent/public/default/orders"
WATCH = commands.ScalableTopicLookup(session_id=4, topic="topic://public/default/orders")


def test_topics_are_created_only_under_the_policy(live_node: LiveNode) -> None:
    def error(*, create: bool) -> int:
        command = commands.PartitionedMetadata(
            topic=CLASSIC, request_id=1, metadata_auto_creation_enabled=create
        )
        return client.request(command, commands.PartitionedMetadataResponse).error

    with Admin(live_node.url, live_node.admin_token) as admin, RawClient(live_node.binary_url) as client:
        assert (admin.get_auto_creation(NAMESPACE), error(create=True)) == (None, ServerError.TOPIC_NOT_FOUND)
        admin.set_auto_creation(NAMESPACE, True)
        assert (admin.get_auto_creation(NAMESPACE), error(create=False)) == (
            True,
            ServerError.TOPIC_NOT_FOUND,
        )

        assert not error(create=True)

        listing = commands.GetTopicsOfNamespace(request_id=2, namespace=NAMESPACE)
        assert list(client.request(listing, commands.GetTopicsOfNamespaceResponse).topics) == [CLASSIC]


@pytest.mark.nightly
def test_client_with_an_http_url_uses_a_partitioned_topic_as_a_whole(live_node: LiveNode) -> None:
    path = "/admin/v2/persistent/public/default/orders/partitions"
    plain_http.request("PUT", live_node.url + path, headers=live_node.headers, json=3).raise_for_status()
    client = pulsar.Client(live_node.url, pulsar.AuthenticationToken(live_node.admin_token))
    try:
        consumer = client.subscribe(re.compile("persistent://public/default/ord.*"), "s")
        client.create_producer(CLASSIC).send(b"hello")
        message = consumer.receive(TIMEOUT_SECONDS * 1000)
        assert (message.topic_name(), message.data()) == (CLASSIC, b"hello")
    finally:
        client.shutdown()


@pytest.mark.nightly
def test_client_with_an_http_url_creates_a_deleted_topic_again(live_node: LiveNode, admin: Admin) -> None:
    admin.set_auto_creation(NAMESPACE, True)
    admin.delete_topic(make_topic("orders").name)
    client = pulsar.Client(live_node.url, pulsar.AuthenticationToken(live_node.admin_token))
    try:
        client.subscribe(CLASSIC, "s")
        assert len(admin.list_subscriptions("orders")) == 1
    finally:
        client.shutdown()


@pytest.mark.nightly
def test_listener_name_is_refused(live_node: LiveNode) -> None:
    make_topic("orders")
    lookup = commands.Lookup(topic=CLASSIC, request_id=1, advertised_listener_name="inside")
    with RawClient(live_node.binary_url) as client:
        assert client.request(lookup, commands.LookupResponse).error == ServerError.NOT_ALLOWED
    url = f"{live_node.url}{HTTP_LOOKUP}?listenerName=inside"
    assert "named listeners" in plain_http.request("GET", url, headers=live_node.headers).json()["reason"]


@pytest.mark.slow
def test_only_a_new_client_creates_a_deleted_topic(live_node: LiveNode, admin: Admin, client: Any) -> None:
    admin.set_auto_creation(NAMESPACE, True)
    subscribe = commands.Subscribe(topic=CLASSIC, subscription="s", sub_type=0, consumer_id=1, request_id=1)
    poll = commands.PartitionedMetadata(topic=CLASSIC, request_id=2)
    with RawClient(live_node.binary_url) as old:
        old.request(subscribe, commands.Success)
        old.send(commands.Flow(consumer_id=1, message_permits=1))
        admin.delete_topic("orders", force=True)
        old.expect(commands.CloseConsumer)
        old.request(poll, commands.PartitionedMetadataResponse)
        for _ in range(2):
            subscribe.request_id += 2
            for retry in (subscribe, producer_command(CLASSIC, epoch=1)):
                assert old.request(retry, commands.Error).error == ServerError.TOPIC_NOT_FOUND
            assert not old.request(poll, commands.PartitionedMetadataResponse).failed
    for create in (client.create_producer, lambda topic: client.subscribe(topic, "s")):
        assert not admin.list_topics(NAMESPACE)
        create(CLASSIC).close()
        admin.delete_topic("orders")
    with RawClient(live_node.binary_url) as v5:
        assert v5.request(WATCH, commands.ScalableTopicUpdate).dag.segments


@pytest.mark.nightly
@pytest.mark.parametrize(("name", "request_id"), [("other", 9), ("fixed", 1), ("fixed", 2**61)])
def test_reconnected_consumer_is_told_from_a_restarted_one(
    live_node: LiveNode, admin: Admin, name: str, request_id: int
) -> None:
    def subscribe(name: str, request_id: int, reply: type[Any]) -> Any:
        poll = commands.PartitionedMetadata(topic=CLASSIC, request_id=0)
        command = commands.Subscribe(
            topic=CLASSIC,
            subscription="s",
            sub_type=1,
            consumer_id=0,
            consumer_name=name,
            request_id=request_id,
        )
        with RawClient(live_node.binary_url) as client:
            client.request(poll, commands.PartitionedMetadataResponse)
            return client.request(command, reply)

    admin.set_auto_creation(NAMESPACE, True)
    subscribe("fixed", 1, commands.Success)
    admin.delete_topic("orders", force=True)
    assert subscribe("fixed", 5, commands.Error).error == ServerError.TOPIC_NOT_FOUND
    subscribe(name, request_id, commands.Success)


OLD_V5, NEW_V5 = 2**61, 2**60
"""The first request ids of two clients."""


def watch_as(client: RawClient, request_id: int, session_id: int) -> bool:
    """Start a watch as Apache's V5 client does. Return whether the topic exists."""
    client.request(commands.Lookup(topic=WATCH.topic, request_id=request_id), commands.LookupResponse)
    watch = commands.ScalableTopicLookup(session_id=session_id, topic=WATCH.topic)
    return bool(client.request(watch, commands.ScalableTopicUpdate).dag.segments)


@pytest.mark.nightly
@pytest.mark.parametrize(("request_id", "session_id"), [(OLD_V5 + 9, 2), (NEW_V5, 1)])
def test_reconnected_v5_watch_does_not_create_a_deleted_topic(
    live_node: LiveNode, admin: Admin, request_id: int, session_id: int
) -> None:
    admin.set_auto_creation(NAMESPACE, True)
    with RawClient(live_node.binary_url) as client:
        assert watch_as(client, OLD_V5, 1)
    admin.delete_topic("orders", force=True)
    with RawClient(live_node.binary_url) as client:
        assert not watch_as(client, OLD_V5 + 1, 1)
        assert watch_as(client, request_id, session_id)


@pytest.mark.nightly
@pytest.mark.parametrize("is_closed", [False, True])
def test_v5_client_creates_a_deleted_topic_only_after_closing_its_consumer(
    live_node: LiveNode, admin: Admin, is_closed: bool
) -> None:
    admin.set_auto_creation(NAMESPACE, True)
    admin.create_topic("orders")
    admin.create_subscription("orders", "s")
    join = commands.ScalableTopicSubscribe(
        request_id=OLD_V5,
        topic=WATCH.topic,
        subscription="s",
        consumer_name="a",
        consumer_id=7,
        consumer_type=commands.ConsumerType.STREAM,
    )
    with RawClient(live_node.binary_url) as member, RawClient(live_node.binary_url) as client:
        member.request(join, commands.ScalableTopicSubscribeResponse)
        admin.delete_topic("orders", force=True)
        assert not watch_as(client, OLD_V5 + 1, 2)
        if is_closed:
            leave = commands.ScalableTopicUnsubscribe(request_id=OLD_V5 + 2, consumer_id=7)
            member.request(leave, commands.Success)
        assert watch_as(client, OLD_V5 + 3, 3) == is_closed
        assert watch_as(client, NEW_V5, 1)


def watch_pattern(pattern: str) -> commands.WatchTopicList:
    return commands.WatchTopicList(request_id=1, watcher_id=7, namespace=NAMESPACE, topics_pattern=pattern)


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(
    "pattern",
    [
        f"{CLASSIC}(-+)*(eu)?",
        rf"\Q{CLASSIC}\E(-eu)?",
        rf"\Q{CLASSIC}\E(?!--|-eur)(?<rest>[^/]*)\z",
        f"{CLASSIC}(-eu|{'x' * 300})?",
    ],
)
def test_pattern_watch_reports_only_matching_topics(live_node: LiveNode, admin: Admin, pattern: str) -> None:
    for name in ("orders", f"orders{'-' * 200}backtracking"):
        admin.create_topic(name)
    with RawClient(live_node.binary_url) as client:
        lookup = commands.Lookup(topic=pattern.removeprefix(r"\Q"), request_id=3)
        assert client.request(lookup, commands.LookupResponse).broker_service_url == live_node.binary_url
        assert list(client.request(watch_pattern(pattern), commands.WatchTopicListSuccess).topics) == [
            CLASSIC
        ]
        for name in ("orders-europe", "orders-eu"):
            admin.create_topic(name)
        assert list(client.expect(commands.WatchTopicUpdate).new_topics) == [f"{CLASSIC}-eu"]
        for name in ("orders-europe", "orders"):
            admin.delete_topic(name)
        assert list(client.expect(commands.WatchTopicUpdate).deleted_topics) == [CLASSIC]
        client.request(commands.WatchTopicListClose(request_id=2, watcher_id=7), commands.Success)


def test_pattern_gets_only_the_dead_letter_topics_that_it_asks_for(live_node, admin):
    prefix = f"persistent://{NAMESPACE}/"
    for name in ("orders", "orders-billing-DLQ"):
        admin.create_topic(name)
    admin.create_topic("orders-failed", properties={"dead-letter-topic": "true"})
    expected = {
        ".*": {"orders"},
        "(orders.*|audit-DLQ)": {"orders"},
        "(?!other).*-DLQ": {"orders-billing-DLQ"},
        "(orders|orders-failed)": {"orders", "orders-failed"},
    }

    def shorten(topics):
        return {topic.removeprefix(prefix) for topic in topics}

    def list_topics(**fields):
        listing = commands.GetTopicsOfNamespace(request_id=2, namespace=NAMESPACE, **fields)
        return shorten(client.request(listing, commands.GetTopicsOfNamespaceResponse).topics)

    with RawClient(live_node.binary_url) as client:
        assert list_topics() == {"orders"}
        for pattern, names in expected.items():
            watch = watch_pattern(prefix + pattern)
            assert shorten(client.request(watch, commands.WatchTopicListSuccess).topics) == names
            assert list_topics(topics_pattern=prefix + pattern) == names | {"orders"}

        client.request(watch_pattern(f"{prefix}.*"), commands.WatchTopicListSuccess)
        for name in ("orders-audit-DLQ", "parcels"):
            admin.create_topic(name)
        assert shorten(client.expect(commands.WatchTopicUpdate).new_topics) == {"parcels"}

    path = f"{live_node.url}/admin/v2/namespaces/{NAMESPACE}/topics"
    for query, count in (("?mode=PERSISTENT", 2), ("?mode=ALL&includeSystemTopic=false", 5), ("", 5)):
        assert len(plain_http.request("GET", path + query, headers=live_node.headers).json()) == count


@pytest.mark.nightly
@pytest.mark.parametrize("pattern", ["(?!a)(.*)*!", "(", "a" * 1_025], ids=["slow", "invalid", "long"])
def test_unusable_pattern_is_refused(live_node: LiveNode, admin: Admin, pattern: str) -> None:
    admin.create_topic("a" * 100)
    with RawClient(live_node.binary_url) as client:
        assert client.request(watch_pattern(pattern), commands.Error).error == ServerError.NOT_ALLOWED


def test_pattern_watch_needs_access_to_the_namespace(live_node: LiveNode, admin: Admin) -> None:
    admin.grant_on_namespace(NAMESPACE, "reader", ["consume"])
    with RawClient(live_node.binary_url, "stranger") as client:
        assert client.request(watch_pattern(".*"), commands.Error).error == ServerError.AUTHORIZATION
    with RawClient(live_node.binary_url, "reader") as client:
        client.request(watch_pattern(".*"), commands.WatchTopicListSuccess)
        admin.revoke_on_namespace(NAMESPACE, "reader")
        assert not client.read_to_end()


@pytest.mark.nightly
def test_refusal_is_logged_with_its_reason(live_node: LiveNode) -> None:
    role = uuid4().hex
    with RawClient(live_node.binary_url, role) as client:
        reason = client.request(producer_command(CLASSIC), commands.Error).message
    lines = wait_until(lambda: re.findall(f"Refusing Producer .*{role}.*", live_node.process.log.tail(100)))
    assert CLASSIC in lines[0]
    assert reason in lines[0]


def test_dag_watch_follows_a_split_and_the_deletion(live_node: LiveNode) -> None:
    topic = make_topic("orders", segments=1)
    with Admin(live_node.url, live_node.admin_token) as admin, RawClient(live_node.binary_url) as client:
        first = client.request(WATCH, commands.ScalableTopicUpdate)
        drive(request(OperationKind.SPLIT, topic))
        dag = client.expect(commands.ScalableTopicUpdate).dag
        admin.delete_topic(topic.name)

        assert client.expect(commands.ScalableTopicUpdate).error == ServerError.TOPIC_NOT_FOUND

    assert (first.session_id, first.resolved_topic_name, len(first.dag.segments)) == (4, WATCH.topic, 1)
    children = {each.segment_id: (each.sealed, list(each.child_ids)) for each in dag.segments}
    assert children == {0: (True, [1, 2]), 1: (False, []), 2: (False, [])}
    assert {each.segment_id: each.broker_url for each in dag.segment_brokers} == dict.fromkeys(
        (1, 2), live_node.binary_url
    )


@pytest.mark.nightly
def test_dag_watch_that_cannot_reach_the_database_makes_its_client_reconnect(live_node: LiveNode) -> None:
    make_topic("orders")
    with RawClient(live_node.binary_url) as client, transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(f"LOCK TABLE {Topic._meta.db_table}")
        client.send(WATCH)
        with ThreadPoolExecutor(1) as pool:
            reply = pool.submit(client.receive)
            while not wait([reply], timeout=0.05).done:
                cursor.execute(
                    "SELECT pg_terminate_backend(pid) FROM pg_locks"
                    " WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid))"
                )
        assert isinstance(reply.exception(), ConnectionError), reply.result()


def test_namespace_watch_reports_matching_topics(live_node: LiveNode) -> None:
    make_topic("a", team="x")
    filters = [commands.KeyValue(key="team", value="x")]
    with RawClient(live_node.binary_url) as client:
        watch = commands.WatchScalableTopics(watch_id=1, namespace=NAMESPACE, property_filters=filters)
        snapshot = client.request(watch, commands.WatchScalableTopicsUpdate).snapshot
        make_topic("b", team="y")
        make_topic("c", team="x")

        diff = client.expect(commands.WatchScalableTopicsUpdate).diff

    assert [*snapshot.topics, *diff.added] == [f"topic://{NAMESPACE}/a", f"topic://{NAMESPACE}/c"]


def test_watches_need_their_grant_throughout(live_node: LiveNode) -> None:
    make_topic("orders")
    names = commands.WatchScalableTopics(watch_id=1, namespace=NAMESPACE)
    with (
        Admin(live_node.url, live_node.admin_token) as admin,
        RawClient(live_node.binary_url, "bob") as client,
    ):
        assert client.request(WATCH, commands.ScalableTopicUpdate).error == ServerError.AUTHORIZATION
        assert client.request(names, commands.WatchScalableTopicsUpdate).error == ServerError.AUTHORIZATION
        admin.grant_on_namespace(NAMESPACE, "bob", ["consume"])
        assert client.request(WATCH, commands.ScalableTopicUpdate).HasField("dag")

        admin.revoke_on_namespace(NAMESPACE, "bob")

        assert client.read_to_end() == []


@pytest.mark.nightly
def test_every_node_names_the_same_leader_and_placement(processes: ProcessFactory) -> None:
    nodes = [processes.node(SCALABLE_NODE_TIMEOUT_SECONDS="120") for _ in range(2)]
    make_topic("orders", segments=8)
    answers = []
    for node in nodes:
        with RawClient(node.binary_url) as client:
            leader = client.request(commands.Lookup(topic=CLASSIC, request_id=1), commands.LookupResponse)
            dag = client.request(WATCH, commands.ScalableTopicUpdate).dag
            placement = {each.segment_id: each.broker_url for each in dag.segment_brokers}
            lookup = commands.Lookup(topic="segment://public/default/orders/0000-1fff-0", request_id=2)
            assert client.request(lookup, commands.LookupResponse).broker_service_url == placement[0]
            over_http = plain_http.request("GET", node.url + HTTP_LOOKUP, headers=node.headers).json()
            assert over_http["brokerUrl"] == leader.broker_service_url
            answers.append((leader.broker_service_url, dag.controller_broker_url, placement))

    assert answers[0] == answers[1]
    assert answers[0][0] == answers[0][1]
    assert set(answers[0][2].values()) == {node.binary_url for node in nodes}

    crashed, healthy = nodes
    cluster.record_restart("node", crashed.url, error="Killed")
    make_topic("later", segments=8)
    with RawClient(crashed.binary_url) as client:
        watch = commands.ScalableTopicLookup(session_id=4, topic="topic://public/default/later")
        dag = client.request(watch, commands.ScalableTopicUpdate).dag
    assert {each.broker_url for each in dag.segment_brokers} == {healthy.binary_url}
