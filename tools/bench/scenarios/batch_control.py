"""Throughput in batches beside the last release, to tell a regression from a slower machine.

The rounds are those of `throughput`, but take two seconds in each direction. Each version has its own SDK,
node, periodic tasks and PostgreSQL server. They take turns.
"""

from collections.abc import Iterator
from functools import partial

from tools.bench.harness import Bench
from tools.bench.last_release import SIDES, start_versions
from tools.bench.results import Comparison
from tools.bench.side_by_side.rounds import SIZES, measure_rates
from tools.bench.side_by_side.sdk import BlockingSide
from tools.sandbox import LiveNode


def run(bench: Bench) -> Iterator[Comparison]:
    with start_versions(bench) as versions:
        for size, size_bytes in SIZES.items():
            before, now = versions.interleave(f"throughput, {size}", partial(measure, size_bytes))
            for action in now[0]:
                yield Comparison(
                    label=f"{action} {size} in batches",
                    unit="msg/s",
                    sides=SIDES,
                    required=">= 0.9",
                    baseline=[each[action] for each in before],
                    product=[each[action] for each in now],
                )


def measure(size_bytes: int, bench: Bench, node: LiveNode) -> dict[str, float]:
    return measure_rates(bench, BlockingSide(node), size_bytes, bench.size(2, quick=bench.round_seconds))
