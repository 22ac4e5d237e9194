"""Rows 2, 4 and 5: latency, CPU cost and size of topology updates sent to watchers."""

import asyncio
import statistics
import threading
import time
import urllib.request
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Self, TypeVar

import psutil
from django.db import transaction

from bench.harness import Bench, Comparison, bench_row
from bench.listeners import ListenerGroup
from bench.notify_baseline import CommitAndNotify
from launch.ports import HOST, free_port
from launch.processes.process import ManagedProcess, ProcessSpec
from launch.sandbox import LiveNode
from launch.services import is_healthy, server_argv
from scalable import events
from scalable.domain.names import TopicName
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.topics import topics as metadata
from scalable.services.topics import lifecycle as topics
from scalable.wire.frames import PROTOCOL_VERSION, Hello, encode

T = TypeVar("T")

ACTOR = "bench"
WATCHERS = 1_000
WATCHER_COUNTS = (1_000, 5_000)
PUSHES_PER_ROUND = 20
LARGE_TOPIC_SEGMENTS = 1_000
LIMIT_SECONDS = 120.0
HELLO = encode(Hello(protocol=PROTOCOL_VERSION, session_id="bench"))


class Loop:
    """Runs the clients' event loop in a background thread."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(LIMIT_SECONDS)


def commit_split(name: TopicName) -> None:
    """Commit the layout change for a split of the widest segment, skipping the operation's other steps."""
    with transaction.atomic():
        topic = metadata.lock(name)
        widest = max(topic.layout.active, key=lambda segment: segment.hash_range.size)
        plan = topic.layout.plan_split(widest.segment_id)
        layout = topic.layout.reserve(plan).apply(plan, now_ms=milliseconds(database_now()))
        revision = metadata.write_layout(topic, layout)
        events.publish(events.TopicChanged(topic.incarnation, str(name), revision))


def watch_url(node: LiveNode, name: TopicName) -> str:
    return f"{node.socket_url}/ws/v2/scalable/lookup/{name.path}"


def cpu_seconds(pid: int) -> float:
    times = psutil.Process(pid).cpu_times()
    return float(times.user + times.system)


def cost_per_frame(
    pid: int, listeners: ListenerGroup, size: int, push: Callable[[], None], loop: Loop
) -> float:
    """Return the server's CPU microseconds per delivered frame for one round."""
    before = cpu_seconds(pid)
    for _ in range(PUSHES_PER_ROUND):
        listeners.expect(size)
        push()
        loop.run(listeners.wait())
    return (cpu_seconds(pid) - before) * 1e6 / (PUSHES_PER_ROUND * size)


def post(url: str) -> None:
    with urllib.request.urlopen(urllib.request.Request(url, method="POST"), timeout=LIMIT_SECONDS):
        pass


@bench_row(
    number=2,
    title="notify 1,000 watchers of a split vs. a commit, a pub/sub message and a raw broadcast",
    unit="s",
    goal="<= 1.5",
)
def watch_latency(bench: Bench) -> Iterator[Comparison]:
    """Measure from the start of the transaction until the last watcher has the delta."""
    commit = CommitAndNotify(bench)
    with fan_out_setup(bench, TopicName("public", "default", "watched"), WATCHERS) as setup:

        def baseline() -> None:
            commit.once()
            setup.broadcast()

        yield bench.compare(
            f"{setup.frame_bytes} bytes per frame",
            baseline=partial(time_delivery, setup.baseline, baseline, setup.loop),
            product=partial(time_delivery, setup.watchers, setup.split, setup.loop),
            note="The commit takes a dozen statements. The node then reads the topic and builds the frame.",
        )
    commit.close()


def time_delivery(listeners: ListenerGroup, push: Callable[[], None], loop: Loop) -> float:
    """Return the median seconds from the start of a push until all listeners have received it."""
    times = []
    for _ in range(PUSHES_PER_ROUND):
        listeners.expect(WATCHERS)
        started = time.perf_counter()
        push()
        loop.run(listeners.wait())
        times.append(time.perf_counter() - started)
    return statistics.median(times)


@bench_row(
    number=4,
    title="fan-out: server CPU time per delivered frame vs. a plain send loop",
    unit="microseconds",
    goal="<= 1.25",
)
def fan_out(bench: Bench) -> Iterator[Comparison]:
    for count in WATCHER_COUNTS:
        yield _fan_out_to(bench, count)


def _fan_out_to(bench: Bench, size: int) -> Comparison:
    with fan_out_setup(bench, TopicName("public", "default", f"fan-out-{size}"), size) as setup:
        node, server = setup.node.process.pid, setup.server.pid
        return bench.compare(
            f"{size:,} sockets, {setup.frame_bytes} bytes per frame",
            baseline=lambda: cost_per_frame(server, setup.baseline, size, setup.broadcast, setup.loop),
            product=lambda: cost_per_frame(node, setup.watchers, size, setup.split, setup.loop),
            note="The result includes reading the topic after each split, heartbeats and periodic sweeps.",
        )


@dataclass(frozen=True)
class FanOutSetup:
    """A node and a baseline server with equal numbers of listeners and equal frame sizes."""

    name: TopicName
    loop: Loop
    node: LiveNode
    server: ManagedProcess
    server_url: str
    watchers: ListenerGroup
    baseline: ListenerGroup
    frame_bytes: int

    def split(self) -> None:
        commit_split(self.name)

    def broadcast(self) -> None:
        """Make the baseline server send its frame to all listeners."""
        post(f"{self.server_url}/push")


@contextmanager
def fan_out_setup(bench: Bench, name: TopicName, size: int) -> Iterator[FanOutSetup]:
    """Start both servers and connect `size` listeners to each."""
    topics.create_topic(name=name, actor=ACTOR)
    node, port = bench.node(), free_port()
    server_url = f"http://{HOST}:{port}"
    with Loop() as loop:
        watchers, baseline = ListenerGroup(), ListenerGroup()
        loop.run(watchers.open(size, watch_url(node, name), token=node.admin_token, hello=HELLO, greetings=2))
        frame_bytes = split_and_wait(name, watchers, size, loop)
        server = bench.processes.run(
            ProcessSpec(
                name="broadcast",
                argv=server_argv("bench.broadcast_baseline:application", port=port),
                environment={"BROADCAST_FRAME_BYTES": str(frame_bytes)},
                ready=lambda: is_healthy(f"{server_url}/livez"),
            )
        )
        loop.run(baseline.open(size, server_url.replace("http", "ws", 1), token="", hello=None, greetings=0))
        yield FanOutSetup(name, loop, node, server, server_url, watchers, baseline, frame_bytes)
        loop.run(watchers.close())
        loop.run(baseline.close())


def split_and_wait(name: TopicName, listeners: ListenerGroup, size: int, loop: Loop) -> int:
    """Commit a split, wait for all watchers and return the frame size in bytes."""
    listeners.expect(size)
    commit_split(name)
    return loop.run(listeners.wait())


@bench_row(
    number=5,
    title="bytes pushed per split of a topic with 1,000 segments vs. the full DAG",
    unit="bytes",
    goal="<= 0.02",
)
def pushed_bytes(bench: Bench) -> Iterator[Comparison]:
    """Compare the delta for one split with the snapshot that a new watcher receives."""
    name = TopicName("public", "default", "large")
    topics.create_topic(name=name, initial_segments=LARGE_TOPIC_SEGMENTS, actor=ACTOR)
    node = bench.node()

    async def joined() -> ListenerGroup:
        listeners = ListenerGroup()
        await listeners.open(1, watch_url(node, name), token=node.admin_token, hello=HELLO, greetings=2)
        return listeners

    with Loop() as loop:
        watcher = loop.run(joined())

        def full_dag() -> float:
            newcomer = loop.run(joined())
            loop.run(newcomer.close())
            return float(newcomer.last_bytes)

        yield bench.compare(
            "one split, one watcher",
            baseline=full_dag,
            product=lambda: float(split_and_wait(name, watcher, 1, loop)),
        )
        loop.run(watcher.close())
