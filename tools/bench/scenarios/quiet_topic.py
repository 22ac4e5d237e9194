"""Latency of a topic with one message per second, compared with a busy one.

The blocking client sends one message of 100 bytes at a time, one second or 2 ms after the previous one has
arrived. Nothing else uses the node. A round has 9 messages on the quiet topic, and 500 on the busy one.
"""

from collections.abc import Iterator
from functools import partial

from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.bench.side_by_side.rounds import latencies_ms, medians
from tools.bench.side_by_side.sdk import BlockingSide


def run(bench: Bench) -> Iterator[Comparison]:
    side = BlockingSide(bench.node())
    busy, quiet = bench.interleave(
        "latency",
        partial(latencies_ms, side, bench.size(500, quick=30)),
        partial(latencies_ms, side, bench.size(9, quick=2), gap_seconds=1, skip=1),
        warm_up_rounds=0,
    )
    for kind in busy[0]:
        yield Comparison(
            label=f"{kind} latency, median",
            unit="ms",
            sides=("Busy topic", "Quiet topic"),
            required="<= 2",
            goal="<= 1.2",
            baseline=medians(busy, kind),
            product=medians(quiet, kind),
        )
