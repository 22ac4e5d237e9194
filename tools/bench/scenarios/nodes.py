"""How evenly three nodes share the stream reads of one topic with 16 segments.

The asyncio consumer is given one node's URL. The kernel counts the bytes that it receives from each node.
Every round uses a new topic. The best possible share is 6 of 16 segments, or 0.375.
"""

from collections.abc import Iterator

from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.bench.traffic import Driver, Workload


def run(bench: Bench) -> Iterator[Comparison]:
    workload = Workload(
        segments=16, chunk_messages=1_000, max_messages=bench.size(20_000, quick=4_000), duration_seconds=60
    )
    with Driver(bench, nodes=3) as driver:
        (rounds,) = driver.interleave("reads", workload)
    yield Comparison(
        label="Stream bytes served",
        unit="kB",
        sides=("All 3 nodes", "Busiest node"),
        required="<= 0.45",
        goal="<= 0.35",
        baseline=[sum(each.bytes_by_node) / 1000 for each in rounds],
        product=[max(each.bytes_by_node) / 1000 for each in rounds],
    )
