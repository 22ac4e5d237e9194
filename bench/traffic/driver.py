"""Run a workload on a new topic and verify its delivery."""

import multiprocessing
import os
import socket
import struct
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Literal, Self
from urllib.parse import urlsplit
from uuid import uuid4

import psutil

from bench.harness import Bench
from bench.messages import STAMP, verify
from bench.traffic.consumers import SUBSCRIPTION, Recorder
from bench.traffic.producers import produce
from bench.traffic.workload import Target, Workload
from launch.sandbox import LiveNode
from scalable.client import Admin

WAIT_SECONDS = 120
TCP_BYTES_RECEIVED = struct.Struct("128xQ")
"""The field `tcpi_bytes_received` of Linux's `struct tcp_info`."""


@dataclass(frozen=True)
class Outcome:
    """The measurements of one round.

    Attributes:
        rate_per_second: The messages, divided by the time from the first send to the last delivery.
        latencies_ms: The time from send to delivery of each message.
        bytes_by_node: What the consumers' TCP connections received from each node.
    """

    rate_per_second: float
    latencies_ms: list[float]
    bytes_by_node: list[int]


@contextmanager
def temporary_topic(
    node: LiveNode,
    *,
    segments: int = 1,
    subscriptions: Sequence[str] = (SUBSCRIPTION,),
    kind: Literal["STREAM", "QUEUE"] = "STREAM",
) -> Iterator[Target]:
    """Create a topic that the autoscaler leaves alone, and delete it afterwards."""
    target = Target(node.url, f"bench-{uuid4().hex[:12]}", node.admin_token)
    with Admin(target.url, target.token) as admin:
        admin.create_topic(target.topic, initial_segments=segments)
        admin.set_policy(target.topic, {"enabled": False})
        for subscription in subscriptions:
            admin.create_subscription(target.topic, subscription, kind=kind)
    yield target
    with Admin(target.url, target.token) as admin:
        admin.delete_topic(target.topic, force=True)


class Driver:
    """Starts nodes, then runs consumers in this process and producers in another."""

    def __init__(self, bench: Bench, *, nodes: int = 1) -> None:
        self._bench = bench
        self.nodes = [bench.node() for _ in range(nodes)]
        self._producers = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._producers.shutdown()

    def interleave(self, label: str, *workloads: Workload, warm_up_rounds: int = 1) -> list[list[Outcome]]:
        sides = (partial(self.run, workload) for workload in workloads)
        return self._bench.interleave(label, *sides, warm_up_rounds=warm_up_rounds)

    def run(self, workload: Workload) -> Outcome:
        stop = threading.Event()
        with (
            temporary_topic(self.nodes[0], segments=workload.segments, kind=workload.kind) as target,
            ThreadPoolExecutor(workload.consumers) as threads,
        ):
            recorders = [Recorder(target, workload, stop) for _ in range(workload.consumers)]
            running = [threads.submit(recorder.run) for recorder in recorders]
            try:
                _wait_until(lambda: all(each.idle.is_set() for each in recorders), running, "connect")
                sent = self._producers.submit(produce, target, workload).result()
                _wait_until(
                    lambda: sum(len(each.stamps) for each in recorders) >= sum(sent),
                    running,
                    "receive every message",
                )
                bytes_by_node = self._received_bytes()
            finally:
                stop.set()
            for consumer in running:
                consumer.result()
        stamps = [stamp for recorder in recorders for stamp in recorder.stamps]
        verify(stamps, sent, ordered=workload.kind == "STREAM")
        sends = [STAMP.unpack(stamp)[-1] for stamp in stamps]
        arrivals = [arrival for recorder in recorders for arrival in recorder.arrivals]
        latencies_ms = [(arrival - send) * 1000 for send, arrival in zip(sends, arrivals, strict=True)]
        return Outcome(len(stamps) / (max(arrivals) - min(sends)), latencies_ms, bytes_by_node)

    def _received_bytes(self) -> list[int]:
        """Ask the kernel, so that the result does not depend on what the nodes choose to count."""
        ports = [urlsplit(node.url).port for node in self.nodes]
        received: Counter[int | None] = Counter()
        for connection in psutil.Process().net_connections("tcp"):
            if connection.raddr and connection.raddr.port in ports:
                with socket.socket(fileno=os.dup(connection.fd)) as duplicate:
                    info = duplicate.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_BYTES_RECEIVED.size)
                received[connection.raddr.port] += TCP_BYTES_RECEIVED.unpack(info)[0]
        return [received[port] for port in ports]


def _wait_until(condition: Callable[[], bool], consumers: Sequence[Future[None]], action: str) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        for failed in wait(consumers, timeout=0.02).done:
            failed.result()
        if time.monotonic() > deadline:
            raise TimeoutError(f"The consumers did not {action} within {WAIT_SECONDS} s.")
