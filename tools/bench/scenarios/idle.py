"""The CPU use of a whole instance without traffic, compared with a stored value.

`./run up --no-demo` starts a node, a worker, beat, a replicator, Spark, PostgreSQL and Valkey. After 40
seconds, the CPU time of all processes is measured in five consecutive rounds of 20 seconds.

The baseline is not measured in this run. It was recorded on a machine with two cores, before the instance
skipped the work of unused features. The ratio is meaningful only on a similar machine.
"""

import sys
import time
from collections.abc import Iterator
from statistics import mean

import psutil

from launch.ports import HOST, free_port
from launch.processes.process import ProcessSpec
from launch.services import is_healthy
from tools.bench.harness import Bench, cpu_seconds
from tools.bench.results import Comparison

STORED_PERCENT = 27.0


def run(bench: Bench) -> Iterator[Comparison]:
    port, seconds = free_port(), bench.size(20, quick=1)
    options = ("--no-demo", "--data-dir", str(bench.directory / "idle"), "--port", str(port))
    spec = ProcessSpec(
        name="instance",
        argv=(sys.executable, "-m", "launch", "up", *options),
        excluded_env=tuple(bench.environment),
        ready=lambda: is_healthy(f"http://{HOST}:{port}/livez"),
        stop_timeout_seconds=30,
    )
    bench.report("  starting an instance")
    instance = psutil.Process(bench.processes.run(spec).pid)

    def cpu_percent() -> float:
        before = cpu_seconds(instance)
        time.sleep(seconds)
        return (cpu_seconds(instance) - before) / seconds * 100

    (rounds,) = bench.interleave("idle", cpu_percent, warm_up_rounds=2)
    processes = 1 + len(instance.children(recursive=True))
    yield Comparison(
        label="CPU of an idle instance",
        unit="% of a core",
        sides=("Stored baseline", "Result"),
        required="<= 0.6",
        goal="<= 0.2",
        baseline=[STORED_PERCENT],
        product=rounds,
        note=f"The mean of all rounds was {mean(rounds):.1f} %, in {processes} processes.",
    )
