"""Active segments that the load pipeline sustains, its driver's memory, and the CPU of an idle instance.

Two simulated nodes publish a sample with eight hot keys for every segment, every ten seconds. The Spark job,
the receiving node and PostgreSQL share one machine. No Celery worker runs, so the autoscaler and
the ten-minute and hourly rollups are not included. A job that falls behind is credited with the share of the
load that it handled in real time.

The previous job computed everything in the driver, and the node updated the coarser rollups in its requests.
Its values were recorded with the same generator. They are comparable only on the same machine.
Each value comes from one run.
"""

from collections.abc import Iterator
from pathlib import Path

import msgspec

from tools.bench.harness import Bench
from tools.bench.load_generator import LoadGenerator, idle_cpu_percent
from tools.bench.results import Comparison

BASELINE_FILE = Path(__file__).with_name("load_pipeline_baseline.json")
SIDES = ("Previous job", "Current job")


class Baseline(msgspec.Struct, frozen=True):
    """The recorded values of the previous job."""

    sustained_segments: float
    idle_cpu_percent: float


def run(bench: Bench) -> Iterator[Comparison]:
    small, large, offered = bench.size((1_000, 50_000, 64_000), quick=(100, 200, 200))
    seconds = bench.size(20, quick=1)
    idle = idle_cpu_percent(
        bench.processes, bench.directory / "idle", settle_seconds=seconds, seconds=seconds
    )
    generator = LoadGenerator(bench.processes, bench.directory, max_segments=offered, report=bench.report)
    small_mb = generator.warm_up(small, intervals=bench.size(6, quick=1))
    large_mb = generator.warm_up(large, intervals=3)
    sustained = generator.sustained_segments(offered, intervals=bench.size(9, quick=1))
    generator.verify(offered)
    bench.report(f"  {sustained:,.0f} of {offered:,} segments sustained; idle CPU {idle:.1f}% of a core")
    yield Comparison(
        label="Peak memory of the Python driver",
        unit="MB",
        baseline=[small_mb],
        product=[large_mb],
        required="<= 1.5",
        goal="<= 1",
        sides=(f"{small:,} segments", f"{large:,} segments"),
    )
    if bench.quick:  # The recorded values are from a full run.
        return
    baseline = msgspec.json.decode(BASELINE_FILE.read_bytes(), type=Baseline)
    yield Comparison(
        label="Active segments sustained at 10 s samples",
        unit="segments",
        baseline=[baseline.sustained_segments],
        product=[sustained],
        required=">= 3",
        goal=">= 8",
        sides=SIDES,
        note=f"The result is at most the offered {offered:,} segments.",
    )
    yield Comparison(
        label="CPU of an idle instance",
        unit="% of a core",
        baseline=[baseline.idle_cpu_percent],
        product=[idle],
        required="<= 3",
        sides=SIDES,
    )
