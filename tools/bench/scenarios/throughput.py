"""Throughput in batches, side by side with an Apache Pulsar standalone.

One blocking Python client uses one segment, or one persistent topic on Pulsar. The client is often the limit,
so these numbers do not show what a Pulsar cluster or its Java client can do. Both systems sync to disk before
they confirm a message. Scalable Topics also authenticates and deduplicates; Pulsar does neither here.

* **Produce.** For ten seconds, `submit_batch` gets 1,000 messages at a time. Pulsar has no such call, so it
  gets `send_async`, with batching turned on and our size limits. Neither has a callback.
* **Consume.** The client connects, reads that backlog with `receive_batch` or `batch_receive`, and
  acknowledges each batch. New subscriptions repeat this until ten seconds are over. Pulsar's receiver queue
  is raised to 10,000 messages.
* **Servers.** Our periodic tasks run. Pulsar's journal has its default wait of 1 ms.
"""

from collections.abc import Iterator

from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.bench.side_by_side.pulsar import PulsarSide
from tools.bench.side_by_side.rounds import PRODUCT, throughput
from tools.bench.side_by_side.sdk import BlockingSide

TARGETS = {
    "100 B": {"Produce": (">= 2.5", ">= 4"), "Consume": (">= 1.2", ">= 2")},
    "1 kB": {"Produce": (">= 1", ">= 1.5"), "Consume": (">= 1.1", ">= 2")},
}


def run(bench: Bench) -> Iterator[Comparison]:
    pulsar, product = PulsarSide(bench), BlockingSide(bench.node())
    bench.start_background_tasks()
    for size, targets in TARGETS.items():
        theirs, ours = throughput(bench, [pulsar, product], size)
        for action, (required, goal) in targets.items():
            yield Comparison(
                label=f"{action} {size}, batch (blocking)",
                unit="msg/s",
                sides=(pulsar.name, PRODUCT),
                required=required,
                goal=goal,
                baseline=theirs[action],
                product=ours[action],
            )
