"""Row 19: listing 50 of 100,000 topics through REST, with each sort order and filter."""

import logging
from collections.abc import Callable, Iterator
from time import perf_counter

import httpx
from django.db import connection, transaction

from bench.harness import Bench, Comparison, bench_row
from scalable.domain.errors import TopicExists
from scalable.domain.names import TopicName
from scalable.services.topics import lifecycle as topics

TOPICS = 100_000
REQUESTS_PER_ROUND = 20
PAGE = 50
NAME = TopicName("public", "default", "first-of-many")
ONE = f"/admin/v2/scalable/{NAME.path}"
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


def fill() -> None:
    """Insert `TOPICS` topics. Layout triggers are disabled for speed."""
    try:
        topics.create_topic(name=NAME, actor="bench")
    except TopicExists:
        return
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SET LOCAL session_replication_role = replica")
        cursor.execute(_TOPICS.format(count=TOPICS, name=NAME.name))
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


@bench_row(
    number=19,
    title=f"list {PAGE} of {TOPICS:,} topics vs. get one topic, both through REST",
    unit="ms",
    goal="<= 5",
    higher_is_better=False,
)
def topic_list(bench: Bench) -> Iterator[Comparison]:
    logging.getLogger("httpx").setLevel(logging.WARNING)  # httpx logs every request at INFO.
    fill()
    node = bench.node()
    with httpx.Client(base_url=node.url, headers=node.headers, timeout=60, trust_env=False) as client:
        one = request_timer(client, ONE)
        for label, query in VARIANTS.items():
            yield bench.compare(
                label, baseline=one, product=request_timer(client, f"{COLLECTION}?{query}&limit={PAGE}")
            )
        for label, query in ALL_NAMESPACES_VARIANTS.items():
            path = f"{ALL_NAMESPACES}?{query}&limit={PAGE}"
            page = client.get(path).raise_for_status().json()
            if (len(page["topics"]), page["nextOffset"]) != (PAGE, PAGE):
                raise RuntimeError(f"{path} did not return one page of {PAGE} topics")
            yield bench.compare(
                f"all namespaces, {label}",
                baseline=one,
                product=request_timer(client, path),
                note="The sort indexes are per namespace, so this list sorts all visible topics.",
            )
