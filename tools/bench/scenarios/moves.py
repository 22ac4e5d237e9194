"""How long a move delays a topic's messages, and how evenly topics spread after a rolling restart.

Each of three nodes may use a fifth of a core. All clients get the URLs of all nodes, in the same order.

* **Longest wait.** A producer of the SDK and one of Apache's classic client each send ten messages a second
  to one topic. A stream and a queue consumer time the SDK's messages, and a classic consumer times the
  others, from the send to the first delivery. A round moves the topic, or stops its leader with SIGTERM.
* **Share.** Sixty topics each have a classic producer, and sixty others a queue consumer. Three minutes
  after each of three rolling restarts, the nodes report their message rates and their queue connections.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from threading import Event
from typing import Any

import pulsar
from prometheus_client.parser import text_string_to_metric_families

from scalable.client import Admin, AsyncQueueConsumer, Producer, QueueConsumer, StreamConsumer
from tools.bench.cpu_limits import limited_node
from tools.bench.fleet import Fleet
from tools.bench.harness import Bench
from tools.bench.messages import DeliveryError
from tools.bench.results import Comparison

NODES, NODE_CORES = 3, 0.2
TOPIC = "public/default/moving"
SEND_INTERVAL_SECONDS = 0.1
SETTLE_SECONDS = 3.0
DELIVERY_LIMIT_SECONDS = 60.0
TOPICS = 60
RESTARTS = 3
SPREAD_SECONDS = 180


class Cluster:
    def __init__(self, bench: Bench, stack: ExitStack) -> None:
        self._bench = bench
        self._stack = stack
        self.nodes = [stack.enter_context(limited_node(bench, cores=NODE_CORES)) for _ in range(NODES)]

        self.urls = [node.url for node in self.nodes]
        self.token = self.nodes[0].admin_token
        self.admin = stack.enter_context(Admin(self.urls, self.token))

    def restart(self, index: int) -> None:
        restarted = limited_node(self._bench, cores=NODE_CORES, replaces=self.nodes[index])
        self.nodes[index] = self._stack.enter_context(restarted)

    def connect_classic(self) -> Any:
        hosts = ",".join(node.binary_url.removeprefix("pulsar://") for node in self.nodes)
        logger = pulsar.FileLogger(pulsar.LoggerLevel.Info, str(self._bench.directory / "classic.txt"))
        return pulsar.Client(f"pulsar://{hosts}", pulsar.AuthenticationToken(self.token), logger=logger)


@contextmanager
def repeating(step: Callable[[], None], pause_seconds: float = 0) -> Iterator[None]:
    """Call `step` again and again in a thread. Raise its error, if any, after the block."""
    is_over = Event()

    def repeat() -> None:
        while not is_over.wait(pause_seconds):
            step()

    with ThreadPoolExecutor(1) as thread:
        outcome = thread.submit(repeat)
        try:
            yield
        finally:
            is_over.set()
            outcome.result()


# The longest wait


class TimedTraffic:
    """The clients of `TOPIC`. A message's value is the time at which it was sent."""

    def __init__(self, cluster: Cluster, stack: ExitStack) -> None:
        self._send_times: list[float] = []
        self._arrivals: dict[str, dict[float, float]] = {"stream": {}, "queue": {}, "classic": {}}
        """When each consumer first got each message, by the message's send time."""

        stream = stack.enter_context(StreamConsumer(cluster.urls, TOPIC, "stream", cluster.token))
        queue = stack.enter_context(QueueConsumer(cluster.urls, TOPIC, "queue", cluster.token))
        self._producer = stack.enter_context(Producer(cluster.urls, TOPIC, cluster.token))

        client = stack.enter_context(closing(cluster.connect_classic()))
        self._classic_consumer = client.subscribe(f"persistent://{TOPIC}", "classic")
        self._classic_producer = client.create_producer(f"persistent://{TOPIC}")

        stack.enter_context(repeating(partial(self._receive, "stream", stream)))
        stack.enter_context(repeating(partial(self._receive, "queue", queue)))
        stack.enter_context(repeating(self._receive_classic))
        stack.enter_context(repeating(self._send, SEND_INTERVAL_SECONDS))

    def measure_waits_ms(self, event: Callable[[], object]) -> dict[str, float]:
        """Return each consumer's longest wait for a message that is sent during an event, or soon after."""
        first_index = len(self._send_times) - 1
        event()
        time.sleep(SETTLE_SECONDS)
        send_times = self._send_times[first_index:]

        deadline = time.monotonic() + DELIVERY_LIMIT_SECONDS
        waits_ms = {}
        for name, arrivals in self._arrivals.items():
            while not all(sent_at in arrivals for sent_at in send_times):
                if time.monotonic() > deadline:
                    raise DeliveryError(f"The {name} consumer missed a message.")
                time.sleep(SEND_INTERVAL_SECONDS)
            waits_ms[name] = 1_000 * max(arrivals[sent_at] - sent_at for sent_at in send_times)
        return waits_ms

    def _send(self) -> None:
        now = time.monotonic()
        self._send_times.append(now)
        self._producer.submit("sdk", str(now))
        self._classic_producer.send_async(str(now).encode(), lambda *_: None, partition_key="classic")

    def _receive(self, name: str, consumer: Any) -> None:
        with suppress(TimeoutError):
            message = consumer.receive(timeout_seconds=1)
            if message.key == "sdk":
                self._arrivals[name].setdefault(float(message.value), time.monotonic())
            consumer.acknowledge(message)

    def _receive_classic(self) -> None:
        with suppress(pulsar.Timeout):
            message = self._classic_consumer.receive(timeout_millis=1_000)
            if message.partition_key() == "classic":
                self._arrivals["classic"].setdefault(float(message.data()), time.monotonic())
            self._classic_consumer.acknowledge(message)


def compare_waits(bench: Bench, cluster: Cluster) -> Iterator[Comparison]:
    def time_event(event: Callable[[], object]) -> dict[str, float]:
        # A stop of the first node would also end the connections that have nothing to do with the leader.
        cluster.admin.move_topic(TOPIC, cluster.urls[-1])
        time.sleep(SETTLE_SECONDS)
        waits_ms = traffic.measure_waits_ms(event)
        return {"any": max(waits_ms.values()), **waits_ms}

    def time_stop() -> dict[str, float]:
        waits_ms = time_event(cluster.nodes[-1].process.stop)
        cluster.restart(-1)
        return waits_ms

    def time_move() -> dict[str, float]:
        return time_event(partial(cluster.admin.move_topic, TOPIC))

    cluster.admin.create_topic(TOPIC)
    with ExitStack() as stack:
        traffic = TimedTraffic(cluster, stack)
        stops, moves = bench.interleave("longest wait", time_stop, time_move)

    for name in moves[0]:
        yield Comparison(
            label=f"Longest wait of a message, {name} consumer",
            unit="ms",
            baseline=[waits_ms[name] for waits_ms in stops],
            product=[waits_ms[name] for waits_ms in moves],
            sides=("Leader stops", "Topic moves"),
            required="<= 1" if name == "any" else "",
        )


# The busiest node's share


def count_queue_sockets(url: str, token: str) -> float:
    with Admin(url, token) as admin:
        families = text_string_to_metric_families(admin.get_metrics())
    sockets = next(family for family in families if family.name == "scalable_sockets")
    return sum(sample.value for sample in sockets.samples if sample.labels["socket"] == "queue")


def find_largest_percent(topics_by_node: Sequence[float]) -> float:
    total = sum(topics_by_node)
    if total < 0.8 * TOPICS:  # A rate is not exact.
        raise DeliveryError(f"The nodes serve only about {total:.0f} of {TOPICS} topics.")
    return 100 * max(topics_by_node) / total


def measure_shares(bench: Bench, cluster: Cluster) -> Iterator[Comparison]:
    classic_topics = [f"public/default/classic-{number}" for number in range(TOPICS)]
    queue_topics = [f"public/default/queue-{number}" for number in range(TOPICS)]
    for topic in (*classic_topics, *queue_topics):
        cluster.admin.create_topic(topic)

    def send_to_all() -> None:
        """Send one message a second to each topic, so that a node's rate is its number of topics."""
        for producer in producers:
            producer.send_async(b"x", lambda *_: None)
            time.sleep(1 / TOPICS)

    shares: dict[str, list[float]] = {"classic clients": [], "queue consumers": []}
    with closing(cluster.connect_classic()) as client, Fleet() as fleet:
        producers = [client.create_producer(f"persistent://{topic}") for topic in classic_topics]
        fleet.join([AsyncQueueConsumer(cluster.urls, topic, "jobs", cluster.token) for topic in queue_topics])

        with repeating(send_to_all):
            for _ in range(bench.size(RESTARTS, quick=1)):
                for index in range(NODES):
                    cluster.restart(index)
                time.sleep(bench.size(SPREAD_SECONDS, quick=SPREAD_SECONDS // 2))

                usages = [node["usage"] for node in cluster.admin.list_nodes()]
                rates = [round(usage["msgRateIn"]) for usage in usages if usage]
                sockets = [count_queue_sockets(url, cluster.token) for url in cluster.urls]
                bench.report(f"  After a rolling restart: classic {rates}, queues {sockets}")
                shares["classic clients"].append(find_largest_percent(rates))
                shares["queue consumers"].append(find_largest_percent(sockets))

    for clients, percents in shares.items():
        yield Comparison(
            label=f"Busiest node's share after a rolling restart, {clients}",
            unit="%",
            product=percents,
            required="<= 55",
            correctness=True,
            goal="<= 35",
        )


def run(bench: Bench) -> Iterator[Comparison]:
    with ExitStack() as stack:
        cluster = Cluster(bench, stack)
        yield from compare_waits(bench, cluster)
        yield from measure_shares(bench, cluster)
