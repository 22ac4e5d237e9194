"""Measure the memory, descriptors, tables and files of instances, and judge their growth."""

import os
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
import psycopg
from psycopg.sql import SQL, Identifier

from launch.instance import Instance
from launch.processes.logs import MAX_LOG_BYTES

MAX_GROWTH_PERCENT = 10
MIB = 2**20
Sizes = dict[str, Counter[str]]
"""The size of each part of each resource, such as `sizes["memory_bytes"]["worker"]`."""


@dataclass(frozen=True, slots=True)
class Bound:
    """What stops the growth of a part. `limit` is absent if a run is too short to get near it."""

    description: str
    limit: int | None = None


_TABLES = {
    "scalable_auditevent": Bound("365 days of events"),
    "scalable_decision": Bound("1,000 rows per topic"),
    "scalable_idempotentrequest": Bound("24 hours of requests"),
    "scalable_loadrollup": Bound("2 hours of minutes, 2 days of 10 minutes and 30 days of hours"),
    "scalable_operation": Bound("1,000 finished operations per topic"),
    "scalable_originprogress": Bound("10,000 rows per replicated subscription"),
    "scalable_prunedsegment": Bound("10,000 rows per topic"),
    "scalable_servicetoken": Bound("30 days after a token expires, and 100,000 rows"),
    "scalable_sparkjob": Bound("100 finished jobs"),
    "scalable_subscriptiondelta": Bound("1 hour of samples, 1 day of 5 minutes and 7 days of hours"),
    "scalable_topicchange": Bound("1 hour of changes"),
    "scalable_topicdelta": Bound("1 hour of samples, 1 day of 5 minutes and 7 days of hours"),
}
_FILES = {
    "logs": Bound(f"two files of {MAX_LOG_BYTES // MIB} MiB per process"),
    "spark/jobs": Bound("the log and status of the last job of each kind"),
    "spark/load-report/history": Bound("a file per minute of the current day, and one per day for 30 days"),
    "spark/results": Bound("the output of 100 jobs"),
    "valkey": Bound("Valkey rewrites its append-only file at 64 MiB"),
}
_SPARK_STATE = ("spark/load-report/checkpoint", "spark/load-report/temporary")
_SPARK_CLEAN_UP = "Spark deletes old state and shuffle files periodically"
BOUNDS: Mapping[str, Mapping[str, Bound]] = {
    "memory_bytes": {
        "spark-jvm": Bound("a heap of 1 GiB, and 768 MiB for code, threads and RocksDB", 1_792 * MIB),
        "postgres": Bound("per server, 128 MiB of shared buffers and 384 MiB for its sessions", 1_024 * MIB),
    },
    "descriptors": {
        "postgres": Bound("each session keeps up to 1,000 table files open (max_files_per_process)"),
    },
    # The next parts swing with the load and with the timing of their clean-up.
    "table_rows": {**_TABLES, "segment_batch": Bound("a minute of messages, and a sweep", 3_000)},
    "table_bytes": {
        **_TABLES,
        "segment_batch": Bound("a minute of messages, a sweep and a vacuum", 32 * MIB),
    },
    "files": {**_FILES, **dict.fromkeys(_SPARK_STATE, Bound(_SPARK_CLEAN_UP, 1_000))},
    "file_bytes": {**_FILES, **dict.fromkeys(_SPARK_STATE, Bound(_SPARK_CLEAN_UP, 128 * MIB))},
}


def measure(*instances: Instance) -> Sizes:
    """Add up the sizes of the instances."""
    sizes: Sizes = {resource: Counter() for resource in BOUNDS}
    for instance in instances:
        for name, process in _processes(instance):
            with suppress(psutil.NoSuchProcess):
                sizes["memory_bytes"][name] += _memory_bytes(name, process)
                sizes["descriptors"][name] += process.num_fds()
        for table, rows, size in _tables(instance.database_url):
            sizes["table_rows"][table] += rows
            sizes["table_bytes"][table] += size
        for part, size in _files(instance.running.data_directory):
            sizes["files"][part] += 1
            sizes["file_bytes"][part] += size
    return sizes


def _memory_bytes(name: str, process: psutil.Process) -> int:
    """Return the resident size. For PostgreSQL, avoid counting the shared buffers once per session."""
    if name != "postgres":
        return int(process.memory_info().rss)
    memory = process.memory_full_info()
    return int(getattr(memory, "pss", memory.uss))


def _processes(instance: Instance) -> Iterator[tuple[str, psutil.Process]]:
    """Yield each service with its descendants, except for a worker's batch job, which ends by itself."""
    for name, pid in instance.process_ids().items():
        with suppress(psutil.NoSuchProcess):
            process = psutil.Process(pid)
            yield name, process
            for child in [] if name in instance.workers else process.children(recursive=True):
                with suppress(psutil.NoSuchProcess):
                    yield f"{name}-jvm" if child.name() == "java" else name, child


def _tables(database_url: str) -> Iterator[tuple[str, int, int]]:
    with psycopg.connect(database_url, autocommit=True) as connection:
        tables = connection.execute("SELECT relname, pg_total_relation_size(relid) FROM pg_stat_user_tables")
        for table, size in tables.fetchall():
            count = SQL("SELECT count(*) FROM {}").format(Identifier(table))
            yield table, connection.execute(count).fetchall()[0][0], size


def _files(root: Path) -> Iterator[tuple[str, int]]:
    """Yield each file's part and size. PostgreSQL's files are measured as tables."""
    for directory, subdirectories, names in os.walk(root):
        subdirectories[:] = [name for name in subdirectories if name != "postgres"]
        parts = Path(directory).relative_to(root).parts
        depth = 3 if parts[:2] == ("spark", "load-report") else 2 if parts[:1] == ("spark",) else 1
        for name in names:
            with suppress(FileNotFoundError):
                yield "/".join(parts[:depth]) or ".", Path(directory, name).lstat().st_size


class Window:
    """The mean sizes over a period. A mean does not depend on when a sawtooth happens to be sampled."""

    def __init__(self, *, end_seconds: float, seconds: float) -> None:
        self._start_seconds, self._end_seconds = end_seconds - seconds, end_seconds
        self._totals: Sizes = defaultdict(Counter)
        self._samples = 0

    def add(self, elapsed_seconds: float, sizes: Sizes) -> None:
        """Count a measurement, unless it is outside the period."""
        if self._start_seconds <= elapsed_seconds < self._end_seconds:
            self._samples += 1
            for resource, parts in sizes.items():
                self._totals[resource].update(parts)

    def means(self, resource: str) -> Counter[str]:
        return Counter({part: round(total / self._samples) for part, total in self._totals[resource].items()})


def judge(before: Window, after: Window) -> tuple[dict[str, Any], list[str]]:
    """Return the growth of each resource and the failed checks.

    The parts without a stated bound must together grow by less than MAX_GROWTH_PERCENT. They are judged
    apart from the bounded parts, so that a large and steady JVM cannot hide a leak in a node.
    """
    growth, problems = {}, []
    for resource, bounds in BOUNDS.items():
        first, last = before.means(resource), after.means(resource)
        others = sorted(
            (first.keys() | last.keys()) - bounds.keys(), key=lambda part: first[part] - last[part]
        )
        percent = _percent(sum(first[part] for part in others), sum(last[part] for part in others))
        growing = {part: [first[part], last[part]] for part in others[:3] if last[part] > first[part]}
        growth[resource] = {
            "percent": percent,
            "percent_with_bounded": _percent(first.total(), last.total()),
            "total": [first.total(), last.total()],
            "fastest_growing": growing,
            "bounded": {
                part: {"size": [first[part], last[part]], "bound": bound.description, "limit": bound.limit}
                for part, bound in bounds.items()
                if last[part]
            },
        }
        if percent >= MAX_GROWTH_PERCENT:
            problems.append(
                f"{resource} grew by {percent} %, expected less than {MAX_GROWTH_PERCENT}: {growing}"
            )
        problems += [
            f"{resource} of {part} is {last[part]:,}, above its bound of {bound.limit:,}"
            for part, bound in bounds.items()
            if bound.limit is not None and last[part] > bound.limit
        ]
    return growth, problems


def _percent(first: int, last: int) -> float:
    return round(100 * (last - first) / max(1, first), 1)
