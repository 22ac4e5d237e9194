"""Listing 50 of 100,000 topics through REST, with each sort order and filter.

This checks how the list scales. The baseline is a page of the same size from a namespace with only 50 topics.
"""

from collections.abc import Callable, Iterator
from functools import partial
from time import perf_counter

import httpx
from django.db import connection, transaction

from scalable.domain.names import TopicName
from scalable.services.topics import lifecycle as topics
from tools.bench.harness import Bench
from tools.bench.results import Comparison

TOPICS = 100_000
REQUESTS_PER_ROUND = 10
PAGE = 50
NAME = TopicName("public", "default", "first-of-many")
SMALL_NAMESPACE = "public/small"
COLLECTION = f"/admin/v2/scalable-topics/{NAME.tenant}/{NAME.namespace}"
VARIANTS = {
    "by name": "sort=name",
    "by creation time": "sort=created&descending=true",
    "by segments": "sort=segments&descending=true",
    "by rate": "sort=rate&descending=true",
    "property matching a tenth": "property=tenth=3&sort=rate",
    "property matching a thousandth": "property=thousandth=3&sort=created",
    "name search matching about ten": "search=order-7777&sort=segments",
    "name search matching all": "search=order&sort=rate&descending=true",
    "steady topics, by rate": "state=STEADY&sort=rate",
    "page 1,000": f"offset={PAGE * 1_000}",
}
ALL_NAMESPACES = "/admin/v2/scalable-topics"
ALL_NAMESPACES_VARIANTS = {
    "by name": "sort=name",
    "by rate": "sort=published&descending=true",
    "by lag": "sort=lag&descending=true",
}

_TOPICS = """
INSERT INTO scalable_topic
       (name, namespace_id, epoch, revision, next_segment_id, properties, created_at,
        active_segments, msg_rate_in)
SELECT 'order-' || n, namespace_id, 0, 1, 1,
       jsonb_build_object('tenth', (n % 10)::text, 'thousandth', (n % 1000)::text),
       created_at + n * interval '1 second', n * 31 % 64 + 1, n * 7919 % 100003
  FROM scalable_topic, generate_series(1, {count}) AS n
 WHERE name = '{name}'
"""
_SEGMENTS = """
INSERT INTO scalable_segment
       (topic_id, segment_id, hash_start, hash_end, state, parent_ids, child_ids, entry_bucket_splits,
        created_epoch, sealed_epoch, created_at)
SELECT id, 0, 0, 65535, 'ACTIVE', '{{}}', '{{}}', '{{}}', 0, 0, created_at
  FROM scalable_topic WHERE name LIKE 'order-%'
"""


def fill(count: int) -> None:
    """Insert topics. Layout triggers are disabled for speed."""
    topics.create_topic(name=NAME, actor="bench")
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SET LOCAL session_replication_role = replica")
        cursor.execute(_TOPICS.format(count=count, name=NAME.name))
        cursor.execute(_SEGMENTS.format())
    with connection.cursor() as cursor:
        cursor.execute("VACUUM ANALYZE scalable_topic, scalable_segment")


def request_timer(client: httpx.Client, path: str) -> Callable[[], float]:
    """Return a function that measures the mean latency of a GET request in milliseconds."""

    def milliseconds() -> float:
        started_at = perf_counter()
        for _ in range(REQUESTS_PER_ROUND):
            client.get(path).raise_for_status()
        return (perf_counter() - started_at) * 1000 / REQUESTS_PER_ROUND

    return milliseconds


def run(bench: Bench) -> Iterator[Comparison]:
    count = bench.size(TOPICS, quick=1_000)
    fill(count)
    node = bench.node(SCALABLE_TENANT_LIMITS="topics=unlimited,segments=unlimited")
    with httpx.Client(base_url=node.url, headers=node.headers, timeout=60, trust_env=False) as client:
        client.put(f"/admin/v2/namespaces/{SMALL_NAMESPACE}").raise_for_status()
        for number in range(PAGE):
            client.put(f"/admin/v2/scalable/{SMALL_NAMESPACE}/topic-{number}").raise_for_status()
        compare = partial(
            bench.compare,
            unit="ms",
            required="<= 3",
            sides=(f"{PAGE} topics", f"{count:,} topics"),
            baseline=request_timer(client, f"{ALL_NAMESPACES}/{SMALL_NAMESPACE}?limit={PAGE}"),
        )
        for label, query in VARIANTS.items():
            yield compare(
                label.capitalize(), product=request_timer(client, f"{COLLECTION}?{query}&limit={PAGE}")
            )
        for label, query in ALL_NAMESPACES_VARIANTS.items():
            path = f"{ALL_NAMESPACES}?{query}&limit={PAGE}"
            page = client.get(path).raise_for_status().json()
            if (len(page["topics"]), page["nextOffset"]) != (PAGE, PAGE):
                raise RuntimeError(f"{path} did not return one page of {PAGE} topics")
            yield compare(f"All namespaces, {label}", product=request_timer(client, path))
