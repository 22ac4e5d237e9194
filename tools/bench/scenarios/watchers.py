"""The time and CPU that a node needs to tell thousands of watchers about a split.

The baseline is a bare ASGI server that sends a frame of the same size to as many sockets. For latency, it is
preceded by one durable commit and one pub/sub message.
"""

import statistics
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

import psutil

from launch.ports import HOST, free_port
from launch.processes.process import ManagedProcess, ProcessSpec
from launch.services import is_healthy, server_argv
from scalable.domain.names import TopicName
from scalable.services.topics import lifecycle as topics
from tools.bench.harness import Bench
from tools.bench.listeners import (
    ACTOR,
    HELLO,
    LIMIT_SECONDS,
    ListenerGroup,
    Loop,
    commit_split,
    split_and_wait,
    watch_url,
)
from tools.bench.notify_baseline import CommitAndNotify
from tools.bench.results import Comparison
from tools.sandbox import LiveNode

WATCHERS = 1_000
WATCHER_COUNTS = [1_000, 5_000]
SIDES = ("Raw broadcast", "Node")
PUSHES_PER_ROUND = 20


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


def watch_latency(bench: Bench) -> Iterator[Comparison]:
    """Measure from the start of the transaction until the last watcher has the delta."""
    commit = CommitAndNotify(bench)
    with fan_out_setup(bench, TopicName("public", "default", "watched"), WATCHERS) as setup:

        def baseline() -> None:
            commit.once()
            setup.broadcast()

        yield bench.compare(
            f"A split reaches {WATCHERS:,} watchers",
            unit="s",
            required="<= 3",
            goal="<= 1.5",
            sides=SIDES,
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


def run(bench: Bench) -> Iterator[Comparison]:
    yield from watch_latency(bench)
    for count in bench.size(WATCHER_COUNTS, quick=[100]):
        yield _fan_out_to(bench, count)


def _fan_out_to(bench: Bench, size: int) -> Comparison:
    with fan_out_setup(bench, TopicName("public", "default", f"fan-out-{size}"), size) as setup:
        node, server = setup.node.process.pid, setup.server.pid
        return bench.compare(
            f"CPU time per frame, {size:,} watchers",
            unit="µs",
            goal="<= 1.25",
            sides=SIDES,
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
                argv=server_argv("tools.bench.broadcast_baseline:application", port=port),
                environment={"BROADCAST_FRAME_BYTES": str(frame_bytes)},
                ready=lambda: is_healthy(f"{server_url}/livez"),
            )
        )
        loop.run(baseline.open(size, server_url.replace("http", "ws", 1), token="", hello=None, greetings=0))
        yield FanOutSetup(name, loop, node, server, server_url, watchers, baseline)
        loop.run(watchers.close())
        loop.run(baseline.close())
