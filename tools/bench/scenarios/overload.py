"""Peak memory of a node that is offered ten times the load that it can handle.

A first run finds the capacity for 64 kB messages, which clients can create faster than a node can store them.
Then one asyncio producer offers that rate, and then ten do so at once. Backpressure holds them back, and the
consumer must still receive every accepted message. The rounds are not interleaved, because a process keeps
memory that it has used.
"""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.bench.traffic import Driver, Workload

OVERLOAD = 10


def run(bench: Bench) -> Iterator[Comparison]:
    workload = Workload(size_bytes=64_000, segments=4, duration_seconds=bench.size(1.0, quick=0.2))
    with Driver(bench) as driver:
        capacity = driver.run(workload).rate_per_second

        def peak_after(producers: int) -> float:
            driver.run(replace(workload, producers=producers, rate_per_second=capacity))
            return peak_memory_mb(driver.node.process.pid)

        (normal,) = bench.interleave("at capacity", lambda: peak_after(1), warm_up_rounds=0)
        (overloaded,) = bench.interleave("overloaded", lambda: peak_after(OVERLOAD), warm_up_rounds=0)
    yield Comparison(
        label="Peak resident memory",
        unit="MB",
        sides=("At capacity", f"{OVERLOAD}x overload"),
        required="<= 2",
        baseline=normal,
        product=overloaded,
        note=f"The capacity was {capacity * workload.size_bytes / 1e6:.0f} MB/s. The peak was "
        f"{overloaded[0]:.0f} MB after the first overload and {overloaded[-1]:.0f} MB after the last.",
    )


def peak_memory_mb(pid: int) -> float:
    status = Path(f"/proc/{pid}/status").read_text().split()
    return int(status[status.index("VmHWM:") + 1]) * 1024 / 1e6
