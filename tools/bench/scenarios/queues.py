"""Network traffic of four queue consumers, compared with one stream consumer.

The producer sends batches of 1,000 messages of 100 bytes, so the queue has to divide each batch among its
consumers. The kernel counts the bytes, including all protocol overhead. All clients use asyncio.
"""

from collections.abc import Iterator
from dataclasses import replace

from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.bench.traffic import Driver, Workload

SIDES = ("1 stream consumer", "4 queue consumers")


def run(bench: Bench) -> Iterator[Comparison]:
    messages = bench.size(20_000, quick=4_000)
    workload = Workload(
        method="submit_batch", chunk_messages=1_000, max_messages=messages, duration_seconds=60
    )
    with Driver(bench) as driver:
        stream, queue = driver.interleave("delivery", workload, replace(workload, kind="QUEUE", consumers=4))
    yield Comparison(
        label="Bytes received per message",
        unit="B",
        sides=SIDES,
        required="<= 1.5",
        goal="<= 1.1",
        baseline=[sum(each.bytes_by_node) / messages for each in stream],
        product=[sum(each.bytes_by_node) / messages for each in queue],
    )
    yield Comparison(
        label="Throughput",
        unit="msg/s",
        sides=SIDES,
        baseline=[each.rate_per_second for each in stream],
        product=[each.rate_per_second for each in queue],
        note="The four consumers share one process and acknowledge each message.",
    )
