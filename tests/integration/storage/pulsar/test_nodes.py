"""Clients of real nodes whose topics store their payloads in Pulsar."""

import asyncio
import os
import re
from collections.abc import Callable
from functools import partial
from typing import Any

import httpx
import pulsar
import pytest
from click.testing import CliRunner, Result

from scalable.cli import root
from scalable.client import (
    Admin,
    AsyncProducer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
    BatchLimits,
    Producer,
    QueueConsumer,
    StoredBatchLost,
    StreamConsumer,
    TransactionClient,
)
from scalable.db.prepared import execute
from scalable.domain.diagnosis.problems import ProblemKind
from scalable.domain.errors import PulsarUnavailable
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.dead_letters import redrive_subscription
from scalable.metadata import topics
from scalable.pulsar.admin import PulsarAdmin
from scalable.services.controller.sessions import list_nodes
from scalable.services.diagnosis.runs import diagnose
from scalable.services.storage import sweep_storage
from scalable.storage.pulsar import catalog
from tests.support.client.proxy import TcpProxy
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.pulsar import PulsarCluster
from tests.support.pulsar_storage import WAIT_SECONDS
from tests.support.services.aged_topics import split
from tests.support.topology import make_topic
from tests.support.waiting import wait_until
from tests.support.ws.peers import run_sync

pytestmark = pytest.mark.slow

TOPIC, OTHER = "public/default/orders", "public/default/other"
MESSAGES = f"/admin/v2/scalable/{TOPIC}/messages"
StartNode = Callable[..., LiveNode]


@pytest.fixture
def start_node(processes: ProcessFactory, pulsar_cluster: PulsarCluster, pulsar_namespace: str) -> StartNode:
    return partial(
        processes.node,
        **pulsar_cluster.environment,
        SCALABLE_PULSAR_NAMESPACE=pulsar_namespace,
        SCALABLE_PULSAR_INLINE_BYTES="0",
        SCALABLE_PULSAR_TIMEOUT_SECONDS=str(WAIT_SECONDS),
    )


def open_topic(admin: Admin, topic: str) -> None:
    """Publish until the node has opened the Pulsar topic."""
    before = admin.get_storage_policy(topic)["pulsarBytes"]

    def is_open() -> bool:
        try:
            admin.publish_messages(topic, [{"value": "warm-up"}])
        except PulsarUnavailable:  # A busy broker can need longer than a test's short timeout to create it.
            return False
        return admin.get_storage_policy(topic)["pulsarBytes"] > before

    wait_until(is_open)


def create_topic(admin: Admin, topic: str) -> None:
    admin.create_topic(topic)
    admin.apply_changes([{"target": topic, "setting": "storageBackend", "new": "pulsar"}])
    open_topic(admin, topic)
    admin.create_subscription(topic, "stream", initial_position="latest")
    admin.create_subscription(topic, "queue", kind="QUEUE", initial_position="latest")


def receive(consumer: Any, count: int) -> list[bytes]:
    return [consumer.receive(timeout_seconds=WAIT_SECONDS).value for _ in range(count)]


def test_every_append_path_and_a_lost_payload(start_node: StartNode) -> None:
    writer = start_node()
    token = writer.admin_token
    with Admin(writer.url, token) as admin:
        create_topic(admin, f"{TOPIC}-queue-DLQ")
        admin.create_subscription(
            f"{TOPIC}-queue-DLQ",
            redrive_subscription(TopicName.resolve(TOPIC), "queue"),
            kind="QUEUE",
            initial_position="latest",
        )
        create_topic(admin, TOPIC)
        inline_bytes = admin.get_storage_policy(TOPIC)["postgresBytes"]
        with Producer(writer.url, TOPIC, token) as producer, TransactionClient(writer.url, token) as client:
            first = producer.send("k", b"socket")
            for value, headers in (("rest", {}), ("idempotent", {"Idempotency-Key": "one"})):
                body = {"key": "k", "value": value}
                httpx.post(
                    writer.url + MESSAGES, json=body, headers=writer.headers | headers, timeout=WAIT_SECONDS
                ).raise_for_status()
            aborted = client.begin()
            producer.send("k", b"aborted", transaction=aborted)
            aborted.abort()
            with client.transaction() as transaction:
                producer.send("k", b"committed", transaction=transaction)
            admin.publish_messages(f"{TOPIC}-queue-DLQ", [{"key": "k", "value": "redriven"}])
            admin.redrive(TOPIC, "queue", all_subscriptions=True)
            assert admin.get_storage_policy(TOPIC)["postgresBytes"] == inline_bytes
            admin.apply_changes([{"target": TOPIC, "setting": "storageBackend", "new": None}])
            producer.send("k", b"inline")
            assert admin.get_storage_policy(TOPIC)["postgresBytes"] > inline_bytes

    # Started earlier, it could be given the producer before it has opened the Pulsar topic.
    reader = start_node()
    writer.process.stop()  # Otherwise, the consumers might follow the topic there.
    expected = [b"socket", b"rest", b"idempotent", b"committed", b"redriven", b"inline"]
    with StreamConsumer(reader.url, TOPIC, "stream", token) as stream:
        assert receive(stream, len(expected)) == expected
    with Admin(reader.url, token) as admin:
        assert len(admin.peek(TOPIC, "stream")) == len(expected)
        assert len(admin.browse_messages(TOPIC, key="k")["messages"]) == len(expected)

    execute("UPDATE segment_batch SET checksum = checksum # 1 WHERE base_offset = %s", [first.offset + 1])
    with StreamConsumer(reader.url, TOPIC, "stream", token) as stream:
        assert receive(stream, 1) == [b"socket"]
        with pytest.raises(StoredBatchLost):
            receive(stream, 1)
    with QueueConsumer(reader.url, TOPIC, "queue", token) as queue:
        assert receive(queue, 1) == [b"socket"]
        with pytest.raises(StoredBatchLost):
            receive(queue, len(expected))
    with Admin(reader.url, token) as admin:
        # The failed consumer has left, so its successor does not wait for the grace period.
        assert admin.get_stats(TOPIC)["subscriptions"]["stream"]["consumers"] == []
        assert admin.skip_corrupt_batch(TOPIC, first.segment_id, first.offset + 1)["count"] == 1
    with StreamConsumer(reader.url, TOPIC, "stream", token) as stream:
        assert receive(stream, len(expected) - 1) == [expected[0], *expected[2:]]


@pytest.mark.nightly
def test_classic_client_writes_and_reads_across_a_split(start_node: StartNode) -> None:
    from tests.support import classic  # needs pulsar-client

    writer, topic = start_node(), make_topic("orders", segments=1)
    sent = 0

    def send_until_uploaded(batch_messages: int) -> None:
        """Batches stay in PostgreSQL until the node has opened their segment's Pulsar topic."""

        def is_uploaded() -> bool:
            nonlocal sent
            before = admin.get_storage_policy(TOPIC)["postgresBytes"]
            classic.send(client, topic, range(sent, sent + 30), batch_messages=batch_messages)
            sent += 30
            return admin.get_storage_policy(TOPIC)["postgresBytes"] == before

        wait_until(is_uploaded)

    with Admin(writer.url, writer.admin_token) as admin, classic.connect(writer) as client:
        admin.apply_changes([{"target": TOPIC, "setting": "storageBackend", "new": "pulsar"}])
        send_until_uploaded(batch_messages=1)
        split(topic, 0)
        send_until_uploaded(batch_messages=10)
        assert admin.get_storage_policy(TOPIC)["pulsarBytes"] > 0
    writer.process.stop()

    # A new node has no payload in its caches.
    with classic.connect(start_node()) as client:
        reader = client.create_reader(classic.name_of(topic), pulsar.MessageId.earliest)
        assert classic.by_key(classic.numbers(classic.receive(reader, sent))) == classic.by_key(range(sent))


def through(binary: TcpProxy, web: TcpProxy) -> dict[str, str]:
    return {"PULSAR_URL": binary.url.replace("http", "pulsar"), "PULSAR_ADMIN_URL": web.url}


@pytest.mark.nightly
async def test_hanging_broker_holds_no_thread_connection_or_delivery_attempt(
    start_node: StartNode, pulsar_cluster: PulsarCluster, caplog: pytest.LogCaptureFixture
) -> None:
    def prepare(**environment: str) -> LiveNode:
        writer = start_node()
        with Admin(writer.url, writer.admin_token) as admin:
            admin.create_topic(OTHER)
            create_topic(admin, TOPIC)
            admin.publish_messages(TOPIC, [{"key": "k", "value": "uncached"}])
        writer.process.stop()
        node = start_node(SCALABLE_EXECUTOR_THREADS="1", SCALABLE_REQUEST_CONNECTIONS="1", **environment)
        with Admin(node.url, node.admin_token) as admin:
            open_topic(admin, TOPIC)
        return node

    async with TcpProxy(pulsar_cluster.service_url) as binary, TcpProxy(pulsar_cluster.admin_url) as web:
        node = await run_sync(prepare, **through(binary, web))
        url, token = node.url, node.admin_token
        binary.pause_responses()
        web.pause_responses()
        async with (
            httpx.AsyncClient(base_url=url, headers=node.headers, timeout=WAIT_SECONDS) as http,
            AsyncProducer(url, TOPIC, token, send_timeout_seconds=None) as producer,
            AsyncProducer(url, OTHER, token) as other,
            AsyncStreamConsumer(url, TOPIC, "stream", token) as stream,
        ):
            calls = [
                asyncio.create_task(http.get(MESSAGES, params={"key": "k"})),
                asyncio.create_task(http.post(MESSAGES, json={"value": "a"})),
                asyncio.create_task(
                    http.post(MESSAGES, json={"value": "b"}, headers={"Idempotency-Key": "b"})
                ),
            ]
            send = asyncio.create_task(producer.send("k", b"c"))
            async with AsyncQueueConsumer(url, TOPIC, "queue", token, ack_timeout_seconds=2):
                await run_sync(wait_until, lambda: "Pulsar is unavailable" in caplog.text)
            await other.send("k", b"unaffected")
            assert (await http.post(MESSAGES.replace(TOPIC, OTHER), json={"value": "d"})).is_success
            assert (await http.get("/readyz")).is_success
            assert not any(task.done() for task in (send, *calls))

            binary.resume_responses()
            web.resume_responses()
            await send
            assert [response.status_code for response in await asyncio.gather(*calls)] == [200] * 3
            assert (await stream.receive(timeout_seconds=WAIT_SECONDS)).value == b"uncached"
            async with AsyncQueueConsumer(url, TOPIC, "queue", token) as queue:
                while (message := await queue.receive(timeout_seconds=WAIT_SECONDS)).value != b"uncached":
                    pass
                assert message.deliveries == 1


@pytest.mark.nightly
async def test_producer_retries_in_order_while_the_broker_is_down(
    start_node: StartNode, pulsar_cluster: PulsarCluster
) -> None:
    def has_reported_fault() -> bool:
        return any(each.usage and each.usage.pulsar_fault for each in list_nodes(limit=10, offset=0).nodes)

    def health() -> Any:
        return next(each for each in admin.get_health()["components"] if each["kind"] == "pulsar")

    values = [b"%d" % number for number in range(30)]
    async with TcpProxy(pulsar_cluster.service_url) as binary, TcpProxy(pulsar_cluster.admin_url) as web:
        node = await run_sync(start_node, SCALABLE_PULSAR_TIMEOUT_SECONDS="2", **through(binary, web))
        url, token = node.url, node.admin_token
        with Admin(url, token, retry_timeout_seconds=WAIT_SECONDS) as admin:
            await run_sync(create_topic, admin, TOPIC)
            async with (
                httpx.AsyncClient(base_url=url, headers=node.headers, timeout=WAIT_SECONDS) as http,
                AsyncProducer(
                    url, TOPIC, token, limits=BatchLimits(max_records=2), send_timeout_seconds=None
                ) as producer,
            ):
                binary.block("")
                sends = [asyncio.create_task(producer.send("k", value)) for value in values[:20]]
                rejected = await http.post(MESSAGES, json={"value": "rejected"})
                assert (rejected.status_code, rejected.json()["code"]) == (503, "pulsar_unavailable")
                await run_sync(wait_until, lambda: "Pulsar is unavailable" in health()["detail"])
                await run_sync(wait_until, has_reported_fault)
                binary.unblock_except()
                await asyncio.gather(*sends, *(producer.send("k", value) for value in values[20:]))
            await run_sync(wait_until, lambda: health()["status"] == "healthy")
            assert len(await run_sync(admin.peek, TOPIC, "stream", count=100)) == len(values)
        async with AsyncStreamConsumer(url, TOPIC, "stream", token) as stream:
            assert [(await stream.receive(timeout_seconds=WAIT_SECONDS)).value for _ in values] == values


@pytest.mark.nightly
async def test_uploads_to_a_hanging_broker_delay_no_other_topic(
    start_node: StartNode, pulsar_cluster: PulsarCluster
) -> None:
    """A role has 0.7 MiB for appends and for bodies, and 2.7 MiB for uploads."""

    async def wait_for_metric(pattern: str) -> None:
        def read_metrics() -> str:
            return httpx.get(f"{url}/metrics", headers=node.headers, timeout=WAIT_SECONDS).text

        await run_sync(wait_until, lambda: re.search(pattern, read_metrics()))

    values = [b"%03d" % number + os.urandom(100_000) for number in range(40)]
    async with TcpProxy(pulsar_cluster.service_url) as binary, TcpProxy(pulsar_cluster.admin_url) as web:
        node = await run_sync(start_node, SCALABLE_TENANT_BUFFER_BYTES=str(2**20), **through(binary, web))
        url, token = node.url, node.admin_token
        with Admin(url, token) as admin:
            await run_sync(admin.create_topic, OTHER)
            await run_sync(create_topic, admin, TOPIC)

        async with (
            httpx.AsyncClient(base_url=url, headers=node.headers, timeout=WAIT_SECONDS) as http,
            AsyncProducer(url, TOPIC, token, send_timeout_seconds=None) as producer,
            AsyncProducer(url, OTHER, token) as other,
        ):
            binary.pause_responses()
            body = {"key": "rest", "value": "x" * 750_000}
            calls = [
                asyncio.create_task(http.post(MESSAGES, json=body, headers=headers))
                for headers in ({}, {"Idempotency-Key": "one"})
            ]
            await wait_for_metric(r'scalable_pool_used\{.*"upload bytes".*\} 1\.5\d*e\+06')
            sends = [await producer.submit("k", value) for value in values]
            await wait_for_metric(r'scalable_pool_refusals_total\{.*"upload bytes"')

            await other.send("k", os.urandom(10_000))
            assert (await http.post(MESSAGES.replace(TOPIC, OTHER), json=body)).is_success
            assert not any(send.done() for send in sends)
            assert not any(call.done() for call in calls)

            binary.resume_responses()
            await asyncio.gather(*sends)
            assert [response.status_code for response in await asyncio.gather(*calls)] == [200] * 2

        async with AsyncStreamConsumer(url, TOPIC, "stream", token) as stream:
            received = [await stream.receive(timeout_seconds=WAIT_SECONDS) for _ in range(len(values) + 2)]
        assert [message.value for message in received if message.key == "k"] == values


def find_problems(admin: Admin, kind: ProblemKind) -> list[Any]:
    diagnose()
    return admin.get_diagnosis(topic=TOPIC, kind=kind)["problems"]


@pytest.mark.nightly
def test_loss_is_reported_and_ends_with_a_skip(
    start_node: StartNode,
    pulsar_cluster: PulsarCluster,
    pulsar_namespace: str,
    admin: PulsarAdmin,
    settings: Any,
) -> None:
    def skip_lost(*options: str, answer: str = "") -> Result:
        arguments = ["--url", node.url, "--token", token, "messages", "skip-lost", TOPIC, *options]
        return CliRunner().invoke(root.command, arguments, input=answer)

    settings.PULSAR_URL, settings.PULSAR_ADMIN_URL = pulsar_cluster.service_url, pulsar_cluster.admin_url
    settings.SCALABLE_PULSAR_NAMESPACE = pulsar_namespace
    writer = start_node()
    with Admin(writer.url, writer.admin_token) as server:
        create_topic(server, TOPIC)
        for value in ("lost", "lost too"):
            server.publish_messages(TOPIC, [{"key": "k", "value": value}] * 2)
        split(topics.read(TopicName.resolve(TOPIC)), 0)
        server.publish_messages(TOPIC, [{"key": "k", "value": "in the child"}])
    writer.process.stop()

    node = start_node()
    token = node.admin_token
    with Admin(node.url, token) as server:
        sweep_storage()
        assert find_problems(server, "loss") == []
        assert server.skip_lost_batches(TOPIC) == {"segments": [], "nextSegmentId": None}

        parent = catalog.list_segment_topics(server.get_topic(TOPIC)["incarnation"], 0, limit=1)[0]
        admin.request("DELETE", f"persistent/{parent}", params={"force": True})
        sweep_storage()
        (problem,) = find_problems(server, "loss")
        assert (problem["severity"], problem["details"]["cause"]) == ("critical", "missing_in_pulsar")
        with StreamConsumer(node.url, TOPIC, "stream", token) as stream, pytest.raises(StoredBatchLost):
            receive(stream, 1)

        # The last warm-up message is lost too.
        assert problem["details"]["messages"] == 5
        assert skip_lost("--dry-run").exit_code == 0
        assert "Drop 5 messages" in skip_lost(answer="n").output
        assert len(find_problems(server, "loss")) == 1
        assert "Messages dropped: 5." in skip_lost(answer="y").output
        assert find_problems(server, "loss") == []

        sweep_storage()
        assert find_problems(server, "loss") == []
        assert "Messages dropped: 0." in skip_lost("--yes").output
        assert server.get_quota(TOPIC)["usage"]["droppedMessages"] == 5
        server.publish_messages(TOPIC, [{"key": "k", "value": "last"}])

    with StreamConsumer(node.url, TOPIC, "stream", token) as stream:
        assert receive(stream, 2) == [b"in the child", b"last"]
    with QueueConsumer(node.url, TOPIC, "queue", token) as queue:
        assert receive(queue, 2) == [b"in the child", b"last"]
