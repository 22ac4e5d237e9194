"""Throughput, latency and REST requests, side by side with an Apache Pulsar standalone.

One Python client uses one segment, or one persistent topic on Pulsar. The client is often the limit, so these
numbers do not show what a Pulsar cluster or its Java client can do. Both systems sync to disk before they
confirm a message. Scalable Topics also authenticates and deduplicates; Pulsar does neither here.

* **Clients.** Each row names our client, which has default settings. Pulsar's is always its blocking one.
* **Produce.** Batching is turned on for Pulsar, with our size limits. "Per message" compares `submit` with
  `send_async` and a callback. "Batch" compares `submit_batch` with `send_async` without a callback.
* **Consume.** The client connects, reads a backlog and acknowledges once per 1,000 messages. "Batch" compares
  `receive_batch` with `batch_receive`, for which Pulsar's receiver queue is raised to 10,000 messages.
* **Latency.** The client sends and acknowledges one message at a time. Pulsar does not batch, and its 10 ms
  delay before it checks for new entries is turned off.
* **REST.** Both systems get the same requests for a scalable topic. Our splits and merges run on Celery.
"""

from collections.abc import Iterator
from functools import partial
from statistics import median

from launch.embedded.pulsar import embedded_pulsar
from tools.bench.harness import Bench
from tools.bench.results import MIN_P99_SAMPLES, Comparison, p99
from tools.bench.side_by_side import sdk
from tools.bench.side_by_side.pulsar import PulsarSide
from tools.bench.side_by_side.sdk import AsyncioSide, BlockingSide, RestApi
from tools.bench.traffic import CLIENTS

PULSAR_SETTINGS = {"managedLedgerNewEntriesCheckDelayInMillis": "0"}
# Name, size in bytes, messages per round and the required produce ratio.
SIZES = (("100 B", 100, 100_000, ">= 2"), ("1 kB", 1_000, 25_000, ">= 1.5"))
LATENCY_GOALS = {"Publish": "<= 0.5", "End-to-end": "<= 0.25"}
REST_LIMITS = {
    "get": ("<= 1.5", "<= 0.8"),
    "stats": ("<= 2", "<= 0.8"),
    "split": ("<= 1.5", "<= 0.8"),
    "merge": ("<= 1.5", "<= 0.8"),
    "create": ("<= 1", "<= 0.5"),
    "subscribe": ("", ""),
    "delete": ("<= 1", "<= 0.5"),
}


def run(bench: Bench) -> Iterator[Comparison]:
    pulsar = embedded_pulsar(
        directory=bench.directory / "pulsar", report=bench.report, settings=PULSAR_SETTINGS
    )
    bench.report("  starting Apache Pulsar")
    bench.processes.run(pulsar.spec)
    node = bench.node()
    bench.processes.worker()
    pulsar_api, our_api = RestApi(pulsar.admin_url, {}), RestApi(node.url, node.headers)
    version = pulsar_api.call("GET", "brokers/version").decode().strip('"')
    row = partial(Comparison, sides=(f"Pulsar {version}", "Scalable Topics"))
    sides: list[sdk.Side] = [
        PulsarSide(pulsar.service_url, pulsar_api),
        BlockingSide(node),
        AsyncioSide(node),
    ]
    yield from throughput(bench, sides, row)
    yield from latency(bench, sides, row)
    yield from rest(bench, [pulsar_api, our_api], row)


def throughput(bench: Bench, sides: list[sdk.Side], row: partial[Comparison]) -> Iterator[Comparison]:
    for size, size_bytes, count, required_produce in SIZES:
        measure = partial(sdk.throughput, size_bytes=size_bytes, count=bench.size(count, quick=3_000))
        theirs, *ours = bench.interleave(f"throughput, {size}", *(partial(measure, side) for side in sides))
        for action, batched, required, goal in (
            ("Produce", False, required_produce, ""),
            ("Produce", True, required_produce, ">= 5"),
            ("Consume", False, "", ">= 2"),
            ("Consume", True, ">= 1", ">= 2"),
        ):
            for client, rates in zip(CLIENTS, ours, strict=True):
                yield row(
                    label=f"{action} {size}, {'batch' if batched else 'per message'} ({client})",
                    unit="msg/s",
                    required=required,
                    goal=goal,
                    baseline=[each[action, batched] for each in theirs],
                    product=[each[action, batched] for each in rates],
                )


def latency(bench: Bench, sides: list[sdk.Side], row: partial[Comparison]) -> Iterator[Comparison]:
    measure = partial(sdk.latencies_ms, count=bench.size(MIN_P99_SAMPLES, quick=30))
    theirs, *ours = bench.interleave("latency", *(partial(measure, side) for side in sides), warm_up_rounds=2)
    for kind, goal in LATENCY_GOALS.items():
        for client, samples in zip(CLIENTS, ours, strict=True):
            yield row(
                label=f"{kind} latency, median ({client})",
                unit="ms",
                required="<= 1",
                goal=goal,
                baseline=[median(each[kind]) for each in theirs],
                product=[median(each[kind]) for each in samples],
            )
            if not bench.quick:
                yield row(
                    label=f"{kind} latency, p99 ({client})",
                    unit="ms",
                    baseline=[p99(each[kind]) for each in theirs],
                    product=[p99(each[kind]) for each in samples],
                )


def rest(bench: Bench, apis: list[RestApi], row: partial[Comparison]) -> Iterator[Comparison]:
    for api in apis:
        api.call("POST", "namespaces/public/default/scalableTopicAutoScalePolicy", {"enabled": False})
    sides = (partial(api.time_life_cycles, bench.size(15, quick=3)) for api in apis)
    # The JVM needs many requests to compile these paths.
    theirs, ours = bench.interleave("REST", *sides, warm_up_rounds=7)
    for step, (required, goal) in REST_LIMITS.items():
        yield row(
            label=f"REST {step}",
            unit="ms",
            required=required,
            goal=goal,
            baseline=[each[step] for each in theirs],
            product=[each[step] for each in ours],
        )
