"""Throughput with one call per message, side by side with an Apache Pulsar standalone.

The rounds and servers are those of `throughput`. Each row names our client. Pulsar's is always its blocking
one. `submit` is compared with `send_async`, and both run an empty Python callback for every receipt. Both
consumers call `receive`, and acknowledge once per 1,000 messages.
"""

from collections.abc import Iterator

from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.bench.side_by_side.pulsar import PulsarSide
from tools.bench.side_by_side.rounds import PRODUCT, SIZES, Side, throughput
from tools.bench.side_by_side.sdk import AsyncioSide, BlockingSide
from tools.bench.traffic import CLIENTS


def run(bench: Bench) -> Iterator[Comparison]:
    pulsar, node = PulsarSide(bench, batched=False), bench.node()
    bench.start_background_tasks()
    sides: list[Side] = [pulsar, BlockingSide(node, batched=False), AsyncioSide(node, batched=False)]
    for size in SIZES:
        theirs, *ours = throughput(bench, sides, size)
        for action in theirs:
            for client, rates in zip(CLIENTS, ours, strict=True):
                yield Comparison(
                    label=f"{action} {size}, per message ({client})",
                    unit="msg/s",
                    sides=(pulsar.name, PRODUCT),
                    goal=">= 2",
                    baseline=theirs[action],
                    product=rates[action],
                )
