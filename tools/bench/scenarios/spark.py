"""The CPU time of Spark's jobs, beside the last release and the least that Spark needs.

Each figure covers the job's whole process tree, on generated load. A night is the compaction and the report
of a whole day. One topic in 50 is overloaded at noon, and so is replayed for advice. The plain query computes
the report's main figures from the compacted day, without validation, advice or the capacity report.
"""

from collections.abc import Iterator
from pathlib import Path

from tools.bench.harness import Bench
from tools.bench.last_release import COMMIT, ROOT, VERSION, check_out
from tools.bench.results import Comparison
from tools.bench.spark_costs.history import DAY_MINUTES, write_storage
from tools.bench.spark_costs.jobs import run_floor, run_night, run_report
from tools.bench.spark_costs.reporter import measure_reporter

SMALL_ROUNDS = 3
RELEASES = (VERSION, "This version")
FLOORS = ("Plain Spark", "This version")


def run(bench: Bench) -> Iterator[Comparison]:
    release = bench.directory / COMMIT
    check_out(COMMIT, release)

    yield from compare_small_reports(bench, release)
    yield from compare_nights(bench, release)
    yield compare_reporters(bench, release)


def compare_small_reports(bench: Bench, release: Path) -> Iterator[Comparison]:
    storage = bench.directory / "small"
    write_storage(storage, topics=4, segments_per_topic=1, minutes=5)

    bench.rounds = min(bench.rounds, SMALL_ROUNDS)
    before, now, empty = bench.interleave(
        "a small report",
        lambda: run_report(release, storage).cpu_seconds,
        lambda: run_report(ROOT, storage).cpu_seconds,
        lambda: run_floor(storage).cpu_seconds,
    )

    label = "Daily report of 4 topics"
    yield Comparison(label=label, unit="s", sides=RELEASES, baseline=before, product=now, required="<= 0.75")
    yield Comparison(
        label=f"{label}, beside one empty job",
        unit="s",
        sides=FLOORS,
        baseline=empty,
        product=now,
        goal="<= 1.5",
    )


def compare_nights(bench: Bench, release: Path) -> Iterator[Comparison]:
    bench.begin("a night")
    storage = bench.directory / "day"
    write_storage(
        storage,
        topics=bench.size(250, quick=2),
        segments_per_topic=4,
        minutes=bench.size(DAY_MINUTES, quick=5),
    )

    before = run_night(release, storage)
    now = run_night(ROOT, storage, with_floor=True)
    assert now.floor is not None

    label = "A night of 1,000 segments"
    yield Comparison(
        label=label,
        unit="s",
        sides=RELEASES,
        baseline=[before.cpu_seconds],
        product=[now.cpu_seconds],
        required="<= 0.65",
        note=f"Compaction takes {now.compaction.cpu_seconds:.0f} s of it.",
    )
    yield Comparison(
        label=f"{label}, beside one query",
        unit="s",
        sides=FLOORS,
        baseline=[now.floor.cpu_seconds],
        product=[now.cpu_seconds],
        goal="<= 1.5",
    )


def compare_reporters(bench: Bench, release: Path) -> Comparison:
    bench.begin("the load reporter")
    node = bench.node()
    before, now = (
        measure_reporter(bench, node, checkout, segments=bench.size(1_000, quick=4))
        for checkout in (release, ROOT)
    )
    return Comparison(
        label="A minute of the load reporter, with 1,000 segments",
        unit="s",
        sides=RELEASES,
        baseline=[before],
        product=[now],
        required="<= 1",
        goal="<= 0.5",
    )
