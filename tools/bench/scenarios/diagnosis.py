"""The diagnosis of 10,000 topics, each with a lagging subscription, and a tenth of them overloaded.

The run reads stored stats, which this scenario inserts. The baseline of its duration is the interval between
two runs. Requests are measured while another process diagnoses without a pause and rewrites every problem.
"""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from time import perf_counter

import httpx
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from scalable.domain.stats import STEP_MS
from scalable.metadata.clock import database_now, milliseconds
from scalable.models import Problem
from scalable.services.diagnosis.runs import diagnose
from scalable.services.load import advance_watermark
from tools.bench.harness import Bench, execute
from tools.bench.results import MIN_P99_SAMPLES, Comparison, p99
from tools.bench.scenarios.topic_list import NAME, fill, request_timer

TOPICS = 10_000
FEW_TOPICS = 100

_TROUBLE = """
WITH chosen AS (
    SELECT id FROM scalable_topic t WHERE name LIKE 'order-%%'
       AND NOT EXISTS (SELECT FROM scalable_subscription WHERE topic_id = t.id) ORDER BY id LIMIT %s
), capped AS (
    UPDATE scalable_topic SET auto_scale_policy = '{"maxSegments": 1}'
     WHERE id IN (SELECT id FROM chosen) AND id %% 10 = 0
), loads AS (
    INSERT INTO scalable_segmentload
           (topic_id, segment_id, msg_rate_in, bytes_rate_in, msg_rate_out, bytes_rate_out, modified_at)
    SELECT id, 0, CASE WHEN id %% 10 = 0 THEN 1e6 ELSE 10 END, 0, 0, 0, now() FROM chosen
), subscriptions AS (
    INSERT INTO scalable_subscription (topic_id, name, type, exclusive, holds_pruning, restored_generation,
                                       assignment_generation, created_at)
    SELECT id, 'billing', 'STREAM', false, true, 0, 0, now() FROM chosen RETURNING id
)
INSERT INTO scalable_subscriptionstats (subscription_id, backlog, lag_ms, ack_rate, acknowledged)
SELECT id, 1000, 60000, 0, '{}' FROM subscriptions
"""
_CHANGE = "UPDATE scalable_subscriptionstats SET backlog = backlog + 1"
_LOOP = f"from {__name__} import diagnose_forever; diagnose_forever()"


def add_trouble(count: int) -> None:
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SET LOCAL session_replication_role = replica")
        cursor.execute(_TROUBLE, [count])
    time_run()
    execute("ANALYZE")


def time_run(*, changed: bool = False) -> float:
    """Return the milliseconds of one run. With `changed`, every lag problem needs a new sentence."""
    advance_watermark(reporter="bench", watermark_ms=milliseconds(database_now()))
    if changed:
        execute(_CHANGE)
    started_at = perf_counter()
    diagnose()
    return (perf_counter() - started_at) * 1000


def count_reads() -> float:
    with CaptureQueriesContext(connection) as queries:
        diagnose()
    return sum(query["sql"].lstrip().startswith("SELECT") for query in queries)


def diagnose_forever() -> None:
    sys.stdout.write("ready\n")
    sys.stdout.flush()
    while True:
        time_run(changed=True)


@contextmanager
def diagnosing() -> Iterator[None]:
    command = [sys.executable, "-m", "scalable", "shell", "--verbosity=0", "--command", _LOOP]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            if process.stdout is None or process.stdout.readline() != "ready\n":
                raise RuntimeError("The process that diagnoses did not start")
            yield
            if process.poll() is not None:
                raise RuntimeError("The process that diagnoses has failed")
        finally:
            process.kill()


def time_requests(client: httpx.Client) -> float:
    """Publish to a topic and read its metadata in turn. Return the 99th percentile in milliseconds."""
    requests = [
        partial(client.post, f"/admin/v2/scalable/{NAME.path}/messages", json={"value": "v"}),
        partial(client.get, f"/admin/v2/scalable/{NAME.path}"),
    ]
    times_ms: list[float] = []
    while len(times_ms) < MIN_P99_SAMPLES:
        for request in requests:
            started_at = perf_counter()
            request().raise_for_status()
            times_ms.append((perf_counter() - started_at) * 1000)
    return p99(times_ms)


def time_requests_while_diagnosing(client: httpx.Client) -> float:
    with diagnosing():
        return time_requests(client)


def run(bench: Bench) -> Iterator[Comparison]:
    count = bench.size(TOPICS, quick=3 * FEW_TOPICS)
    fill(count)
    add_trouble(FEW_TOPICS)
    few_reads = count_reads()
    add_trouble(count)
    if (found := Problem.objects.exclude(kind="service").count()) != count + count // 10:
        raise RuntimeError(f"The diagnosis found {found} problems in {count} topics")
    yield Comparison(
        label="Queries of one run",
        unit="queries",
        sides=(f"{FEW_TOPICS} lagging topics", f"{count:,} lagging topics"),
        baseline=[few_reads],
        product=[count_reads()],
        required="<= 1.5",
        correctness=True,
    )
    for label, changed in (("no problem changed", False), ("every problem changed", True)):
        yield bench.compare(
            f"One run, {label}",
            unit="ms",
            sides=("Interval", "Run"),
            baseline=lambda: STEP_MS,
            product=partial(time_run, changed=changed),
            required="<= 0.5",
        )
    node = bench.node(SCALABLE_TENANT_LIMITS="topics=unlimited,segments=unlimited")
    with httpx.Client(base_url=node.url, headers=node.headers, timeout=60, trust_env=False) as client:
        yield bench.compare(
            "Other requests, p99",
            unit="ms",
            sides=("Alone", "During the diagnosis"),
            baseline=partial(time_requests, client),
            product=partial(time_requests_while_diagnosing, client),
            warm_up_rounds=0,
            required="<= 3",
        )
        yield bench.compare(
            "The first 50 problems",
            unit="ms",
            sides=("A page of topics", "A page of problems"),
            baseline=request_timer(client, "/admin/v2/scalable-topics?limit=50"),
            product=request_timer(client, "/admin/v2/scalable-problems?limit=50"),
        )
