"""The CPU time until the load reporter has fresh rates after three hours of outage, beside a plain restart.

Two simulated nodes sample 1,000 segments every ten seconds, so the outage leaves a million samples. A plain
restart misses 30 seconds of them. Each round starts the reporter with its default options on its checkpoint,
and ends when the rates have reached the newest sample. The time is that of the reporter, the node and
PostgreSQL. The history catches up afterwards, and is not included.
"""

import time
from collections.abc import Iterator

from tools.bench.harness import Bench
from tools.bench.load_generator import INTERVAL_MS, LoadGenerator
from tools.bench.results import Comparison

WARM_UP_INTERVALS = 7
RESTART_INTERVALS = 3


def run(bench: Bench) -> Iterator[Comparison]:
    segments, outage_intervals = bench.size((1_000, 3 * 3_600_000 // INTERVAL_MS), quick=(100, 90))
    bench.rounds = bench.size(3, quick=1)
    # The samples of all rounds must lie in the past.
    intervals = WARM_UP_INTERVALS + bench.rounds * (RESTART_INTERVALS + outage_intervals)
    generator = LoadGenerator(
        bench.processes,
        bench.directory,
        max_segments=segments,
        report=bench.report,
        start_ms=(int(time.time()) * 1000 // INTERVAL_MS - intervals - 1) * INTERVAL_MS,
    )
    generator.warm_up(segments, intervals=WARM_UP_INTERVALS)

    yield bench.compare(
        "CPU time until fresh rates",
        unit="s",
        baseline=lambda: generator.measure_restart(segments, missed_intervals=RESTART_INTERVALS),
        product=lambda: generator.measure_restart(segments, missed_intervals=outage_intervals),
        required="<= 2",
        goal="<= 1",
        sides=("Plain restart", "After the outage"),
        warm_up_rounds=0,
    )

    # The server ignores the warm-up's rollups, which are older than the two hours that it keeps.
    generator.verify(segments, with_rollups=False)
