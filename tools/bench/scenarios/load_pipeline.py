"""Active segments that the load pipeline sustains, and its driver's memory.

Two simulated nodes publish a sample with eight hot keys for every segment, every ten seconds. The Spark job,
the receiving node and PostgreSQL share one machine. No Celery worker runs, so the autoscaler and
the ten-minute and hourly rollups are not included. A job that falls behind is credited with the share of the
load that it handled in real time.

The previous job computed everything in the driver, and the node updated the coarser rollups in its requests.
Its value was recorded with the same generator. It is comparable only on the same machine.
Each value comes from one run.
"""

from collections.abc import Iterator

from tools.bench.harness import Bench
from tools.bench.load_generator import LoadGenerator
from tools.bench.results import Comparison

PREVIOUS_SEGMENTS = 7_034
SIDES = ("Previous job", "Current job")


def run(bench: Bench) -> Iterator[Comparison]:
    small, large, offered = bench.size((1_000, 50_000, 64_000), quick=(100, 200, 200))
    generator = LoadGenerator(bench.processes, bench.directory, max_segments=offered, report=bench.report)
    small_mb = generator.warm_up(small, intervals=bench.size(6, quick=1))
    large_mb = generator.warm_up(large, intervals=3)
    sustained = generator.sustained_segments(offered, intervals=bench.size(9, quick=1))
    generator.verify(offered)
    bench.report(f"  {sustained:,.0f} of {offered:,} segments sustained")
    yield Comparison(
        label="Peak memory of the Python driver",
        unit="MB",
        baseline=[small_mb],
        product=[large_mb],
        required="<= 1.5",
        goal="<= 1",
        sides=(f"{small:,} segments", f"{large:,} segments"),
    )
    if bench.quick:  # The recorded value is from a full run.
        return
    yield Comparison(
        label="Active segments sustained at 10 s samples",
        unit="segments",
        baseline=[PREVIOUS_SEGMENTS],
        product=[sustained],
        required=">= 3",
        goal=">= 8",
        sides=SIDES,
        note=f"The result is at most the offered {offered:,} segments.",
    )
