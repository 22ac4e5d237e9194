"""The costs of single messages and of full batches, from which the capacity guide extrapolates.

* **Single messages** have 100 bytes, and each is a batch of its own on a topic with 16 segments. One producer
  or 50 wait for each receipt, or one pipelines its batches. The 50 are asyncio tasks, which share a socket.
* **Alone, end to end.** One message at a time is published, delivered and acknowledged, 100 times a second.
* **Full batches** have 256 messages of 1 kB. They are written and read as in `pulsar-storage`.

No periodic tasks run, and the tables are small.
"""

from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

from launch.embedded.pulsar import embedded_pulsar
from scalable.client import AsyncStreamConsumer, BatchLimits, Producer
from tools.bench.fleet import Fleet, cost_rows, paced
from tools.bench.harness import Bench, CostMeter
from tools.bench.messages import MessageSource, verify
from tools.bench.results import Comparison
from tools.bench.scenarios.pulsar_storage import NODE_SETTINGS, Backend
from tools.bench.traffic import SUBSCRIPTION, Target, Workload, produce, temporary_topic

SEGMENTS = 16


def run(bench: Bench) -> Iterator[Comparison]:
    for measure in (single_messages, full_batches):
        yield from (row for row in measure(bench) if not row.label.startswith("Node memory"))


def single_messages(bench: Bench) -> Iterator[Comparison]:
    node = bench.node()
    meter = CostMeter(node=node.process.pid)
    with temporary_topic(node, segments=SEGMENTS) as unread, temporary_topic(node) as read, Fleet() as fleet:
        fleet.join([AsyncStreamConsumer(read.url, read.topic, SUBSCRIPTION, read.token)])
        sides = {
            "1 waiting producer": partial(send, meter, unread, producers=1, per_producer=400),
            "50 waiting producers": partial(send, meter, unread, producers=50, per_producer=150),
            "1 pipelining producer": partial(pipeline, meter, unread, count=10_000),
            "alone, end to end": partial(deliver, meter, read, fleet, count=200),
        }
        for name, rounds in zip(sides, bench.interleave("single messages", *sides.values()), strict=True):
            yield from cost_rows("message", name, rounds)
    node.process.stop()


def send(meter: CostMeter, target: Target, *, producers: int, per_producer: int) -> dict[str, float]:
    workload = Workload(
        method="send", producers=producers, max_messages=per_producer, duration_seconds=float("inf")
    )
    with meter.measure(producers * per_producer) as costs:
        produce(target, workload)
    return costs


def pipeline(meter: CostMeter, target: Target, *, count: int) -> dict[str, float]:
    messages = MessageSource().take(count)
    with Producer(*target, limits=BatchLimits(max_records=1)) as producer, meter.measure(count) as costs:
        producer.submit_batch(messages)
        producer.flush()
    return costs


def deliver(meter: CostMeter, target: Target, fleet: Fleet, *, count: int) -> dict[str, float]:
    with Producer(*target) as producer, meter.measure(count) as costs:
        for key, value in paced(MessageSource().take(count), per_second=100):
            producer.send(key, value)
        (received,) = fleet.wait_for(count)
    verify(received, [count])
    return costs


def full_batches(bench: Bench) -> Iterator[Comparison]:
    pulsar = embedded_pulsar(directory=bench.directory / "pulsar", report=bench.report)
    bench.processes.run(pulsar.spec)
    node = bench.node(PULSAR_URL=pulsar.service_url, PULSAR_ADMIN_URL=pulsar.admin_url, **NODE_SETTINGS)
    with ExitStack() as stack:
        backends = {
            "PostgreSQL storage": Backend(stack, node, "postgres", message_bytes=1_000),
            "Pulsar storage": Backend(stack, node, "pulsar", message_bytes=1_000),
        }
        sides = (
            partial(backend.measure, batches=bench.size(250, quick=80), appends=1)
            for backend in backends.values()
        )
        for name, rounds in zip(backends, bench.interleave("full batches", *sides), strict=True):
            for work in ("MB written", "MB read"):
                yield from cost_rows(work, name, [costs[work] for costs in rounds])
