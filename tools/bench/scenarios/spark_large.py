"""How the nightly Spark jobs grow from 1,000 to 10,000 busy segments.

The load and the jobs are those of the scenario `spark`, with the default memory. It needs 10 GB of disk.
"""

from collections.abc import Iterator

from tools.bench.harness import Bench
from tools.bench.last_release import ROOT
from tools.bench.results import Comparison
from tools.bench.spark_costs.history import DAY_MINUTES, write_storage
from tools.bench.spark_costs.jobs import Night, run_night

SIDES = ("1,000 segments", "10,000 segments")


def run(bench: Bench) -> Iterator[Comparison]:
    def measure(topics: int) -> Night:
        bench.begin(f"{topics} topics")
        storage = bench.directory / f"topics-{topics}"
        write_storage(storage, topics=topics, segments_per_topic=4, minutes=bench.size(DAY_MINUTES, quick=5))
        return run_night(ROOT, storage)

    topics = bench.size(250, quick=1)
    small, large = measure(topics), measure(10 * topics)

    yield Comparison(
        label="CPU time of a night",
        unit="s",
        sides=SIDES,
        baseline=[small.cpu_seconds],
        product=[large.cpu_seconds],
        required="<= 10",
    )
    yield Comparison(
        label="Peak memory",
        unit="MB",
        sides=SIDES,
        baseline=[small.peak_mb],
        product=[large.peak_mb],
        required="<= 1.5",
    )
