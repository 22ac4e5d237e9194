"""End-to-end latency on two nodes, compared with an installation that has one.

The blocking client sends one message of 100 bytes at a time, 2 ms apart. With two nodes, the producer is
given only the URL of the node that does not serve the segment, which is the worse case.
"""

from collections.abc import Iterator
from functools import partial

from scalable.client import Admin
from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.bench.side_by_side.rounds import latencies_ms, medians
from tools.bench.side_by_side.sdk import BlockingSide
from tools.sandbox import LiveNode


class AcrossNodes(BlockingSide):
    def __init__(self, first: LiveNode, second: LiveNode) -> None:
        super().__init__(first)
        self._urls = {first.url, second.url}

    def producer_url(self, topic: str) -> str:
        with Admin(self._url, self._token) as admin:
            serving = admin.get_segment_stats(topic, 0)["nodeUrl"]
        (other,) = self._urls - {serving}
        return other


def run(bench: Bench) -> Iterator[Comparison]:
    sides = BlockingSide(bench.node(**bench.second_installation())), AcrossNodes(bench.node(), bench.node())
    count = bench.size(500, quick=30)
    one, two = bench.interleave("latency", *(partial(latencies_ms, side, count) for side in sides))
    yield Comparison(
        label="End-to-end latency, median",
        unit="ms",
        sides=("1 node", "2 nodes"),
        required="<= 1.3",
        goal="<= 1",
        baseline=medians(one, "End-to-end"),
        product=medians(two, "End-to-end"),
    )
