"""The throughput rows of `segments` and `producers`, with the other client and with `submit_batch`.

With the blocking client, the 50 senders are threads.
"""

from collections.abc import Iterator

from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.bench.scenarios import producers, segments
from tools.bench.traffic import Driver, Workload


def run(bench: Bench) -> Iterator[Comparison]:
    bench.start_background_tasks()
    with Driver(bench) as driver:
        yield segments.throughput(driver, Workload(client="asyncio", chunk_messages=1_000))
        yield segments.throughput(
            driver, Workload(client="blocking", method="submit_batch", chunk_messages=1_000)
        )
        yield producers.throughput(driver, "blocking")
