"""Throughput of 50 producers that wait for each send, compared with one.

The clients cannot batch, so any gain comes from the node's group commit. The producers are threads or asyncio
tasks of one process, each with its own connection. A stream consumer receives the messages as they are sent.
"""

from collections.abc import Iterator
from dataclasses import replace

from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.bench.traffic import CLIENTS, Driver, Workload

PRODUCERS = 50


def run(bench: Bench) -> Iterator[Comparison]:
    with Driver(bench) as driver:
        for client in CLIENTS:
            label, workload = f"Throughput with send ({client})", Workload(client=client, method="send")
            one, many = driver.interleave(label, workload, replace(workload, producers=PRODUCERS))
            yield Comparison(
                label=label,
                unit="msg/s",
                sides=("1 producer", f"{PRODUCERS} producers"),
                required=">= 6",
                goal=">= 15",
                baseline=[each.rate_per_second for each in one],
                product=[each.rate_per_second for each in many],
            )
