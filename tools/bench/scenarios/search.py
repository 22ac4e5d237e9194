"""Searching a million messages through REST, and the latency of other requests meanwhile.

The topic has four segments of JSON orders, and one message matches. The baseline for a search reads and
decodes the same batches without a server. The other requests use the same node and the same role, so neither
the fair queues nor CPU throttling protect them.
"""

import json
import statistics
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from time import perf_counter, sleep
from typing import Any

from scalable.client import Admin
from scalable.domain.names import TopicName
from scalable.services.messages.publish import NewMessage, publish
from scalable.services.topics.lifecycle import create_topic
from scalable.storage.registry import get_storage
from scalable.wire.records.batch import Record, decode_batch
from tools.bench.harness import Bench
from tools.bench.messages import DeliveryError
from tools.bench.results import Comparison

MESSAGES = 1_000_000
PER_REQUEST = 1_000
IDLE_REQUESTS = 100
PAUSE_SECONDS = 0.01
NAME, OTHER = TopicName("public", "default", "orders"), TopicName("public", "default", "other")
WANTED = Record("wanted", b'{"customer": {"id": -1}, "item": "Gramophone"}', properties={"region": "moon"})
SEARCHES: dict[str, dict[str, Any]] = {
    "key": {"key": "wanted"},
    "property": {"properties": {"region": "moon"}},
    "text": {"text": "gramophone"},
    "JSON field": {"fields": {"customer.id": "-1"}},
}


def fill(count: int) -> int:
    """Store the messages, and return the topic's incarnation."""
    topic = create_topic(name=NAME, initial_segments=4, actor="bench")
    publish(name=NAME, messages=[NewMessage(WANTED)])
    for first in range(1, count, PER_REQUEST):
        numbers = range(first, min(first + PER_REQUEST, count))
        publish(name=NAME, messages=[NewMessage(make_order(number)) for number in numbers])
    return topic.incarnation


def make_order(number: int) -> Record:
    order = {"order": number, "customer": {"id": number % 10_007}, "item": "lamp", "status": "paid"}
    return Record(f"customer-{number % 10_007}", json.dumps(order).encode(), properties={"region": "eu"})


def time_decoding(incarnation: int) -> float:
    started_at, storage = perf_counter(), get_storage()
    for store in storage.keys(incarnation=incarnation):
        offset = 0
        while (page := storage.read(store, offset=offset, max_bytes=2**20, max_batches=1_000)).batches:
            for batch in page.batches:
                decode_batch(batch.payload)
            offset = page.next_offset
    return perf_counter() - started_at


def time_search(admin: Admin, count: int, filters: dict[str, Any]) -> float:
    started_at = perf_counter()
    pages = [admin.browse_messages(NAME, order="newest", **filters)]
    while pages[-1]["hasMore"]:
        pages.append(admin.browse_messages(NAME, cursor=pages[-1]["cursor"], **filters))
    keys = [message["key"] for page in pages for message in page["messages"]]
    if keys != [WANTED.key] or ("key" not in filters and sum(page["scanned"] for page in pages) != count):
        raise DeliveryError(f"The search for {filters} found {keys}, or did not scan every message.")
    return perf_counter() - started_at


def time_request(admin: Admin) -> float:
    """Publish a message to another topic, and return the latency in milliseconds."""
    sleep(PAUSE_SECONDS)
    started_at = perf_counter()
    admin.publish_messages(OTHER, [{"key": "k", "value": "v"}])
    return (perf_counter() - started_at) * 1000


def time_requests_during(search: Callable[[], float], admin: Admin) -> tuple[float, list[float]]:
    """Return the duration of the search and the latencies of the requests, all in milliseconds."""
    with ThreadPoolExecutor(1) as pool:
        running, latencies = pool.submit(search), [time_request(admin)]
        while not running.done():
            latencies.append(time_request(admin))
    return running.result() * 1000, latencies


def run(bench: Bench) -> Iterator[Comparison]:
    count = bench.size(MESSAGES, quick=100_000)
    incarnation, node = fill(count), bench.node()
    with Admin(node.url, node.admin_token) as searcher, Admin(node.url, node.admin_token) as other:
        other.create_topic(OTHER)
        searches = {label: partial(time_search, searcher, count, query) for label, query in SEARCHES.items()}
        decoding, *searching = bench.interleave(
            "Searches", partial(time_decoding, incarnation), *searches.values(), warm_up_rounds=0
        )
        for label, seconds in zip(searches, searching, strict=True):
            yield Comparison(
                label=f"Search by {label}",
                unit="s",
                sides=("Decoding only", "Search"),
                baseline=decoding,
                product=seconds,
                required="<= 4",
            )
        idle, busy = bench.interleave(
            "Other requests",
            lambda: (0.0, [time_request(other) for _ in range(IDLE_REQUESTS)]),
            partial(time_requests_during, searches["text"], other),
            warm_up_rounds=0,
        )
    yield Comparison(
        label="Median REST publish",
        unit="ms",
        sides=("Idle node", "During a search"),
        baseline=[statistics.median(latencies) for _, latencies in idle],
        product=[statistics.median(latencies) for _, latencies in busy],
        required="<= 3",
    )
    yield Comparison(
        label="Longest wait for a search",
        unit="ms",
        sides=("Whole search", "Slowest REST publish"),
        baseline=[duration for duration, _ in busy],
        product=[max(latencies) for _, latencies in busy],
        required="<= 0.1",
    )
