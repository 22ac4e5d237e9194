"""Throughput of 50 producers that wait for each send, compared with 50 tasks that share one producer.

A shared producer puts the messages of its tasks into one batch. Separate producers cannot, so they depend on
the node's group commit. All are in one process. A stream consumer in another process receives the messages as
they are sent. A round takes ten seconds.
"""

from collections.abc import Iterator
from dataclasses import replace

from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.bench.traffic import Client, Driver, Workload

PRODUCERS = 50


def run(bench: Bench) -> Iterator[Comparison]:
    with Driver(bench) as driver:
        yield throughput(driver, "asyncio")


def throughput(driver: Driver, client: Client) -> Comparison:
    label = f"Throughput of {PRODUCERS} senders ({client})"
    workload = Workload(client=client, method="send", producers=PRODUCERS)
    shared, separate = driver.rates(label, replace(workload, shared_producer=True), workload)
    return Comparison(
        label=label,
        unit="msg/s",
        sides=("1 shared producer", f"{PRODUCERS} producers"),
        required=">= 0.5",
        goal=">= 0.9",
        baseline=shared,
        product=separate,
    )
