"""Workloads that race with layout changes."""

from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from threading import Barrier

from django.db import connections

from scalable.domain.errors import SegmentTerminated
from scalable.domain.operations import Outcome
from scalable.services.operations import requests as operation_requests
from scalable.services.topics import lifecycle as topics
from scalable.services.topics.lifecycle import TopicRecord
from tests.support.topology import ACTOR, append, drive, read_layout

ROUNDS = 8


def split_and_merge(topic: TopicRecord, first: int, last: int) -> list[Outcome | None]:
    """Alternately split and merge the hash range [first, last]."""
    outcomes = []
    for turn in range(ROUNDS):
        own = [
            segment.segment_id
            for segment in read_layout(topic).active
            if first <= segment.hash_range.start and segment.hash_range.end <= last
        ]
        if turn % 2:
            operation = operation_requests.request_merge(name=topic.name, segment_ids=own, actor=ACTOR)
        else:
            operation = operation_requests.request_split(name=topic.name, segment_id=own[0], actor=ACTOR)
        outcomes.append(drive(operation).outcome)
    return outcomes


def publish(topic: TopicRecord, hash16: int) -> list[str]:
    """Append to the segment that owns a hash, rerouting when that segment is sealed."""
    accepted = []
    for number in range(4 * ROUNDS):
        value = f"{hash16} {number}"
        for _ in range(1_000):
            segment_id = topics.get_topic(name=topic.name).layout.find_active(hash16).segment_id
            try:
                append(topic, segment_id, value)
            except SegmentTerminated:
                continue
            accepted.append(value)
            break
    return accepted


@contextmanager
def concurrently() -> Iterator[Callable[..., Future[object]]]:
    """Collect calls and start them together on exit, each with its own thread and connection."""
    calls: list[tuple[Future[object], Callable[[], object]]] = []

    def run(function: Callable[..., object], *arguments: object) -> Future[object]:
        future: Future[object] = Future()
        calls.append((future, lambda: function(*arguments)))
        return future

    yield run
    barrier = Barrier(len(calls))

    def begin(call: Callable[[], object]) -> object:
        barrier.wait()
        try:
            return call()
        finally:
            connections.close_all()

    with ThreadPoolExecutor(len(calls)) as pool:
        running = [(future, pool.submit(begin, call)) for future, call in calls]
    for future, done in running:
        future.set_result(done.result())
