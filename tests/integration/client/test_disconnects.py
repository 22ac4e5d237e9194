"""An operator disconnects a consumer: its messages move, and its late acknowledgements do not count."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

import pulsar
import pytest
from pytest_django.fixtures import Settings

from scalable.client import (
    Admin,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
    CheckpointConsumer,
    QueueConsumer,
    StreamConsumer,
    TransactionClient,
    Worker,
)
from scalable.client.consumer import base
from scalable.domain.errors import ConsumerNotFound, ConsumerStalled, InvalidParameter, TransactionConflict
from scalable.metadata.topics import TopicRecord
from scalable.models import ClientConnection
from scalable.pulsar.protocol import commands
from scalable.services.messages.publish import NewMessage, publish
from scalable.wire.records.batch import Record
from tests.support import classic, v5_consumers
from tests.support.cli import Command, command, offline_command
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.services.aged_topics import split
from tests.support.topology import make_topic
from tests.support.v5_consumers import V5Client
from tests.support.waiting import TIMEOUT_SECONDS, wait_until

__all__ = ["command", "offline_command"]

pytestmark = pytest.mark.slow

SDK_CONSUMERS = {"stream": StreamConsumer, "queue": QueueConsumer}
CLASSIC_TYPES = {
    "key-shared": pulsar.ConsumerType.KeyShared,
    "shared": pulsar.ConsumerType.Shared,
    "failover": pulsar.ConsumerType.Failover,
}
KINDS = [*SDK_CONSUMERS, *CLASSIC_TYPES]
UNORDERED = {"queue", "shared"}


class Application(NamedTuple):
    receive: Callable[[float], tuple[int, Any]]
    acknowledge: Callable[[Any], object]


@contextmanager
def connect(kind: str, node: LiveNode, topic: TopicRecord, name: str) -> Iterator[Application]:
    """Join the subscription that has the name of the kind."""
    if kind in SDK_CONSUMERS:
        with SDK_CONSUMERS[kind](node.url, topic.name, kind, node.admin_token, name=name) as consumer:

            def receive(seconds: float) -> tuple[int, Any]:
                message = consumer.receive(timeout_seconds=seconds)
                return int(message.value), message

            yield Application(receive, consumer.acknowledge)
        return

    with classic.connect(node) as client:
        options = {"initial_position": classic.EARLIEST, "consumer_name": name}
        subscriber = client.subscribe(classic.name_of(topic), kind, CLASSIC_TYPES[kind], **options)

        def receive_classic(seconds: float) -> tuple[int, Any]:
            message = subscriber.receive(int(seconds * 1_000))
            return int(message.data()), message

        yield Application(receive_classic, subscriber.acknowledge)
        subscriber.close()


def store(topic: TopicRecord, numbers: range) -> None:
    records = [Record(f"key-{number % classic.KEYS}", b"%d" % number) for number in numbers]
    publish(name=topic.name, messages=list(map(NewMessage, records)))


def list_sessions(admin: Admin, topic: TopicRecord, subscription: str) -> dict[str, int]:
    consumers = admin.get_subscription(topic.name, subscription)["consumers"]
    return {consumer["consumerName"]: consumer["registeredAtMs"] for consumer in consumers}


def work(application: Application, processed: list[int], stop: threading.Event) -> None:
    while not stop.is_set():
        with suppress(TimeoutError, pulsar.Timeout):
            number, message = application.receive(0.1)
            processed.append(number)
            application.acknowledge(message)


@pytest.mark.nightly
def test_hung_consumers_messages_move_in_order_on_two_nodes_through_a_split(
    processes: ProcessFactory,
) -> None:
    first, second = processes.node(), processes.node()
    topic, stop = make_topic(segments=1), threading.Event()
    processed: dict[str, list[int]] = {kind: [] for kind in KINDS}
    store(topic, range(50))

    with ExitStack() as stack, Admin(second.url, second.admin_token) as admin:
        hung = {kind: stack.enter_context(connect(kind, first, topic, "hung")) for kind in KINDS}
        stuck = {kind: hung[kind].receive(TIMEOUT_SECONDS) for kind in KINDS}
        healthy = {kind: stack.enter_context(connect(kind, second, topic, "healthy")) for kind in KINDS}

        pool = stack.enter_context(ThreadPoolExecutor(2 * len(KINDS)))
        stack.callback(stop.set)
        workers = [pool.submit(work, healthy[kind], processed[kind], stop) for kind in KINDS]
        store(topic, range(50, 100))
        split(topic, 0)

        for index, kind in enumerate(KINDS):
            store(topic, range(100 + 20 * index, 120 + 20 * index))
            assert stuck[kind][0] not in processed[kind]
            session_ms = list_sessions(admin, topic, kind)["hung"]
            admin.disconnect_consumer(topic.name, kind, "hung", registered_at_ms=session_ms)

        # The SDK stays away while its application hangs. Pulsar's client subscribes again at once.
        wait_until(lambda: all(len(set(processed[kind])) == 200 for kind in SDK_CONSUMERS))
        assert [list(list_sessions(admin, topic, kind)) for kind in SDK_CONSUMERS] == [["healthy"]] * 2
        wait_until(
            lambda: all("hung" in list_sessions(admin, topic, kind) for kind in ("key-shared", "shared"))
        )
        wait_until(lambda: len(processed["failover"]) == 200)

        workers += [pool.submit(work, hung[kind], processed[kind], stop) for kind in KINDS]
        wait_until(lambda: all(len(list_sessions(admin, topic, kind)) == 2 for kind in SDK_CONSUMERS))
        store(topic, range(200, 300))
        wait_until(lambda: all(len(set(numbers)) == 300 for numbers in processed.values()))
        wait_until(lambda: not any(admin.get_subscription(topic.name, kind)["msgBacklog"] for kind in KINDS))

        stop.set()
        for worker in workers:
            worker.result()

    for kind in KINDS:
        assert sorted(processed[kind]) == list(range(300)), kind
        if kind not in UNORDERED:
            assert classic.by_key(processed[kind]) == classic.by_key(range(300)), kind


@pytest.mark.nightly
def test_late_acknowledgements_are_fenced_without_notifications(
    processes: ProcessFactory, settings: Settings
) -> None:
    """Each consumer is alone, and acknowledges before its node can know of the disconnect."""
    settings.SCALABLE_PUBSUB_ENABLED = False
    rest, topic, node = Rest(), make_topic("orders", segments=1), processes.node()
    store(topic, range(1))

    def disconnect(kind: str, session_ms: int) -> int:
        query = f"consumer=hung&registeredAtMs={session_ms}"
        return int(
            rest.call("POST", f"{NAMESPACE}/orders/subscriptions/{kind}/disconnect?{query}").status_code
        )

    with ExitStack() as stack, Admin(node.url, node.admin_token) as admin:
        applications = {kind: stack.enter_context(connect(kind, node, topic, "hung")) for kind in KINDS}
        sessions_ms = {kind: list_sessions(admin, topic, kind)["hung"] for kind in KINDS}
        for kind, application in applications.items():
            _, message = application.receive(TIMEOUT_SECONDS)
            assert disconnect(kind, sessions_ms[kind]) == 204
            application.acknowledge(message)

        def finish_in_new_session(kind: str) -> None:
            received = []

            def has_rejoined() -> bool:
                with suppress(TimeoutError, pulsar.Timeout):
                    received.append(applications[kind].receive(0.1)[1])
                return "hung" in list_sessions(admin, topic, kind)

            wait_until(has_rejoined)
            assert admin.get_subscription(topic.name, kind)["msgBacklog"] == 1, kind

            def is_finished() -> bool:
                has_rejoined()
                if received:
                    applications[kind].acknowledge(received.pop())
                return not admin.get_subscription(topic.name, kind)["msgBacklog"]

            wait_until(is_finished, kind)

        with ThreadPoolExecutor(len(KINDS)) as pool:
            list(pool.map(finish_in_new_session, KINDS))

        # A repeat of the request leaves the new sessions alone.
        assert {disconnect(kind, sessions_ms[kind]) for kind in KINDS} == {404}
        assert all(list_sessions(admin, topic, kind)["hung"] != sessions_ms[kind] for kind in KINDS)


@pytest.mark.parametrize("kind", sorted(UNORDERED))
def test_disconnect_ends_only_one_of_two_namesakes(live_node, admin, command, kind):
    topic = make_topic(segments=1)
    store(topic, range(1))

    def list_consumers():
        return admin.get_subscription(topic.name, kind)["consumers"]

    with connect(kind, live_node, topic, "worker") as hung:
        hung.receive(TIMEOUT_SECONDS)
        with connect(kind, live_node, topic, "worker") as healthy:
            first, second = list_consumers()
            assert admin.get_stats_summary(topic.name)["subscriptions"][0]["consumerCount"] == 2
            (traced,) = admin.trace_key(topic.name, "key-0")["messages"]
            assert traced["subscriptions"][kind]["consumer"] == "worker"

            # On different nodes, namesakes can join in the same millisecond.
            ClientConnection.objects.update(connected_at_ms=1)
            disconnect = partial(admin.disconnect_consumer, topic.name, kind, "worker", registered_at_ms=1)
            with pytest.raises(InvalidParameter, match="clientId"):
                disconnect()
            arguments = ("subscriptions", "disconnect", topic.name.path, "-s", kind, "--consumer", "worker")
            assert f"--client-id {second['clientId']}" in command(*arguments, "--yes").err

            previews = [disconnect(client_id=row["clientId"], preview=True) for row in (first, second)]
            assert [(each["unackedMessages"], each["otherConsumers"]) for each in previews] == [
                (1, 1),
                (0, 1),
            ]

            disconnect(client_id=first["clientId"])
            assert [row["clientId"] for row in list_consumers() if row["registeredAtMs"] == 1] == [
                second["clientId"]
            ]
            if kind == "queue":  # Pulsar's client returns at once, and may get its message again.
                _, message = healthy.receive(TIMEOUT_SECONDS)
                healthy.acknowledge(message)
                wait_until(lambda: not admin.get_subscription(topic.name, kind)["msgBacklog"])


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("kind", SDK_CONSUMERS)
def test_late_transaction_cannot_commit(live_node: LiveNode, admin: Admin, kind: str) -> None:
    topic, url, token = make_topic(segments=1), live_node.url, live_node.admin_token
    store(topic, range(1))

    with (
        SDK_CONSUMERS[kind](url, topic.name, kind, token, name="hung") as consumer,
        TransactionClient(url, token) as transactions,
    ):
        message = consumer.receive(timeout_seconds=TIMEOUT_SECONDS)
        session_ms = list_sessions(admin, topic, kind)["hung"]
        admin.disconnect_consumer(topic.name, kind, "hung", registered_at_ms=session_ms)

        with pytest.raises(TransactionConflict), transactions.transaction() as transaction:
            consumer.acknowledge(message, transaction=transaction)
        assert admin.get_subscription(topic.name, kind)["msgBacklog"] == 1


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("sub_type", ["EXCLUSIVE", "FAILOVER", "SHARED", "KEY_SHARED"])
def test_late_transaction_of_a_pulsar_client_cannot_commit(
    live_node: LiveNode, admin: Admin, settings: Settings, sub_type: str
) -> None:
    """The node is not notified, so the consumer is still open when it acknowledges."""
    settings.SCALABLE_PUBSUB_ENABLED = False
    topic, subscription = make_topic("orders", segments=1), v5_consumers.SUBSCRIPTION
    store(topic, range(1))

    with V5Client(live_node.binary_url, topic) as client:
        client.call(
            commands.Subscribe,
            commands.Success,
            topic=classic.name_of(topic),
            subscription=subscription,
            sub_type=commands.SubType[sub_type],
            consumer_id=0,
            consumer_name="hung",
            initial_position=commands.InitialPosition.EARLIEST,
        )
        client.grant(1)
        entry, transaction = client.take(commands.Deliver), client.begin()

        query = f"consumer=hung&registeredAtMs={list_sessions(admin, topic, subscription)['hung']}"
        path = f"{NAMESPACE}/orders/subscriptions/{subscription}/disconnect?{query}"
        assert Rest().call("POST", path).status_code == 204

        assert client.acknowledge(entry, transaction=transaction).HasField("error")
        client.call(commands.EndTxn, commands.EndTxnResponse, txnid_least_bits=transaction)
        assert admin.get_subscription(topic.name, subscription)["msgBacklog"] == 1


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(
    ("consumer_class", "concurrency"),
    [(AsyncStreamConsumer, 1), (AsyncStreamConsumer, 4), (AsyncQueueConsumer, 1)],
)
def test_worker_with_a_hung_handler_holds_up_no_more_messages(
    live_node: LiveNode, admin: Admin, monkeypatch: pytest.MonkeyPatch, consumer_class: Any, concurrency: int
) -> None:
    monkeypatch.setattr(base, "REJOIN_SECONDS", 0.1)
    topic = make_topic(segments=2)
    hangs, ends = threading.Event(), threading.Event()
    processed: list[int] = []

    def process(message: Any) -> None:
        processed.append(int(message.value))

    def hang_once(message: Any) -> None:
        if hangs.is_set():
            process(message)
        else:
            hangs.set()
            ends.wait()

    def make_worker(name: str, handler: Callable[[Any], None]) -> Worker:
        consumer = consumer_class(live_node.url, topic.name, "billing", live_node.admin_token, name=name)
        return Worker(consumer, handler, concurrency=concurrency)

    def send_and_finish(numbers: range) -> None:
        store(topic, numbers)
        wait_until(lambda: len(set(processed)) == numbers.stop)
        wait_until(lambda: not admin.get_subscription(topic.name, "billing")["msgBacklog"])

    store(topic, range(1))
    with ExitStack() as stack:
        stack.enter_context(make_worker("hung", hang_once))
        stack.callback(ends.set)
        assert hangs.wait(TIMEOUT_SECONDS)
        stack.enter_context(make_worker("healthy", process))

        session_ms = list_sessions(admin, topic, "billing")["hung"]
        admin.disconnect_consumer(topic.name, "billing", "hung", registered_at_ms=session_ms)
        for first in (1, 51, 101):
            send_and_finish(range(first, first + 50))
        if consumer_class is AsyncStreamConsumer:
            assert list(list_sessions(admin, topic, "billing")) == ["healthy"]

        ends.set()
        wait_until(lambda: "hung" in list_sessions(admin, topic, "billing"))
        send_and_finish(range(151, 200))

    assert sorted(processed) == list(range(200))
    if consumer_class is AsyncStreamConsumer:
        assert classic.by_key(processed) == classic.by_key(range(200))


def test_checkpoint_member_hands_over_and_cannot_commit(live_node: LiveNode, admin: Admin) -> None:
    topic = make_topic(segments=1)
    store(topic, range(2))

    def join(name: str) -> Any:
        return CheckpointConsumer(
            live_node.url, topic.name, token=live_node.admin_token, group="g", name=name
        )

    with join("hung") as hung:
        hung.receive(timeout_seconds=TIMEOUT_SECONDS)
        checkpoint = hung.checkpoint()
        session_ms = list_sessions(admin, topic, "g")["hung"]
        admin.disconnect_consumer(topic.name, "g", "hung", registered_at_ms=session_ms)

        with pytest.raises(ConsumerStalled, match="operator"):
            hung.commit(checkpoint)
        with join("healthy") as healthy:
            assert healthy.receive(timeout_seconds=TIMEOUT_SECONDS).value == b"0"


@pytest.mark.nightly
def test_v5_stream_consumer_is_dropped_and_can_join_again(live_node: LiveNode, admin: Admin) -> None:
    topic, subscription = make_topic(segments=1), v5_consumers.SUBSCRIPTION
    admin.create_subscription(topic.name, subscription)
    store(topic, range(1))

    def receive_first(client: V5Client) -> int:
        assert client.join().assignment.segments
        client.subscribe()
        client.take(commands.Deliver)
        return list_sessions(admin, topic, subscription)["a"]

    with V5Client(live_node.binary_url, topic) as client:
        session_ms = receive_first(client)
        admin.disconnect_consumer(topic.name, subscription, "a", registered_at_ms=session_ms)
        client.read_to_end()
    assert list_sessions(admin, topic, subscription) == {}

    with V5Client(live_node.binary_url, topic) as client:
        session_ms = receive_first(client)

    def is_in_grace_period() -> bool:
        preview = admin.disconnect_consumer(
            topic.name, subscription, "a", registered_at_ms=session_ms, preview=True
        )
        return preview is not None and "cannot be told" in preview["warnings"][-1]

    # A consumer in its grace period is removed too. The next one with its name is not affected.
    wait_until(is_in_grace_period)
    admin.disconnect_consumer(topic.name, subscription, "a", registered_at_ms=session_ms)
    with V5Client(live_node.binary_url, topic) as client:
        assert receive_first(client) != session_ms


@pytest.mark.nightly
def test_v5_queue_consumer_is_closed_and_its_messages_move(live_node: LiveNode, admin: Admin) -> None:
    topic, subscription = make_topic(segments=1), v5_consumers.SUBSCRIPTION
    store(topic, range(3))

    with V5Client(live_node.binary_url, topic) as hung, V5Client(live_node.binary_url, topic, "b") as healthy:
        hung.subscribe(sub_type=commands.SubType.SHARED)
        hung.take(commands.Deliver)
        healthy.subscribe(sub_type=commands.SubType.SHARED)
        session_ms = list_sessions(admin, topic, subscription)["a"]

        preview = admin.disconnect_consumer(
            topic.name, subscription, "a", registered_at_ms=session_ms, preview=True
        )
        assert preview is not None
        assert (preview["unackedMessages"], preview["otherConsumers"]) == (3, 1)
        with pytest.raises(ConsumerNotFound):
            admin.disconnect_consumer(topic.name, subscription, "typo", registered_at_ms=session_ms)

        admin.disconnect_consumer(topic.name, subscription, "a", registered_at_ms=session_ms)
        hung.take(commands.CloseConsumer)
        healthy.take(commands.Deliver)


@pytest.mark.nightly
def test_command_line_disconnects_and_starts_a_successor(
    live_node: LiveNode, admin: Admin, command: Command
) -> None:
    topic = make_topic(segments=1)
    store(topic, range(3))
    name = topic.name.path

    with connect("queue", live_node, topic, "hung") as application:
        application.receive(TIMEOUT_SECONDS)
        application.acknowledge(application.receive(TIMEOUT_SECONDS)[1])
        wait_until(lambda: admin.get_subscription(name, "queue")["msgBacklog"] == 2)

        disconnect = ("subscriptions", "disconnect", name, "-s", "queue", "--consumer", "hung", "--yes")
        assert "No other consumer" in command(*disconnect).err
        assert "consumer_not_found" in command(*disconnect).err
        assert "queue" in command("stats", "subscriptions", "--without-consumers").out

    copy = (name, "-s", "green", "--position-of", "queue")
    assert command("subscriptions", "create", *copy).status == 0
    assert "keeps its position" in command("subscriptions", "create", *copy).err
    assert command("subscriptions", "seek", *copy, "--yes").status == 0
    assert [message["offset"] for message in admin.peek(name, "green")] == [0, 2]
