"""Compact each finished day of the load history into one Parquet file, or into several if the day is large.

The job is safe to kill or rerun. It writes the new files before it deletes the old ones, and readers ignore
duplicate rows.
"""

import argparse
import logging
import math
import os
import sys
from collections.abc import Mapping, Sequence
from datetime import date
from functools import partial

from py4j.protocol import Py4JJavaError
from pyarrow import fs
from pyspark.errors import PySparkException
from pyspark.sql import SparkSession

from scalable.locations import resolve_location
from spark.batch.runner import Result, day_argument, days_ago, job_parser, run_job
from spark.batch.sizing import SMALL_BYTES, count_cores, fitted
from spark.errors import summarize_error
from spark.history import (
    RecordedFiles,
    check_files,
    deduplicate,
    is_one_compaction,
    list_days,
    parquet_files,
    parquet_sizes,
    read_recorded,
    skip_corrupt_files,
)

logger = logging.getLogger("spark.batch.compact")

BYTES_PER_FILE = 512 * 1024 * 1024
"""One task sorts and writes at most this much of the input, which is a few million rows."""
LARGE_BYTES = 200_000_000
"""The optimizing compiler added an eighth to the CPU time for 120 MB, and saved a quarter for 430 MB."""
_SCRATCH = "_compacting"
_PARQUET_OPTIONS = {
    "compression": "zstd",
    # Measured rates hardly repeat, so a dictionary of them would be built and then thrown away.
    **{f"parquet.enable.dictionary#{name}.list.element": "false" for name in ("mean", "max")},
}


def compact(session: SparkSession, location: str, *, before: date) -> Result:
    """Compact every day earlier than `before` and return the number of days and files merged.

    Corrupt files are left in place. If a day fails, the remaining days are still compacted and OSError is
    raised at the end.
    """
    files, directory = resolve_location(location)

    days_done: list[RecordedFiles] = []
    failures: dict[date, str] = {}
    for day, path in sorted(list_days(files, directory)):
        if day >= before:
            continue

        try:
            days_done.append(_compact_day(session, files, location, path))
        except (PySparkException, Py4JJavaError, OSError) as error:
            failures[day] = summarize_error(error)
            logger.error("Could not compact %s: %s", day, failures[day])

    if failures:
        days = ", ".join(map(str, failures))
        reason = next(iter(failures.values()))
        raise OSError(f"Could not compact {days}. First error: {reason}")

    merged_file_counts = [
        len(recorded.readable) for recorded in days_done if not _is_compact(recorded.readable)
    ]
    unreadable = [name for recorded in days_done for name in recorded.unreadable]
    return {"days": len(merged_file_counts), "files": sum(merged_file_counts), "unreadable": unreadable}


def _is_compact(paths: Sequence[str]) -> bool:
    """Return whether a day has at most one file, or only the files of one compaction."""
    return len(paths) < 2 or is_one_compaction(paths)


def _compact_day(session: SparkSession, files: fs.FileSystem, location: str, path: str) -> RecordedFiles:
    paths = parquet_files(files, path)
    if _is_compact(paths):
        return RecordedFiles((), ())
    return skip_corrupt_files(
        location, check_files(files, paths), partial(_merge, session, files, location, path)
    )


def _merge(
    session: SparkSession, files: fs.FileSystem, location: str, path: str, recorded: RecordedFiles
) -> RecordedFiles:
    if _is_compact(recorded.readable):
        return recorded

    sources = [f"{path}/{name.rpartition('/')[2]}" for name in recorded.readable]
    sizes = parquet_sizes(files, path)
    size_bytes = sum(sizes.get(source, 0) for source in sources)
    file_count = _count_files(size_bytes, cores=count_cores(session))

    rows = read_recorded(session, location, recorded, keep_duplicates=True).drop("day")
    divided = (
        rows.repartition(file_count, "incarnation", "segment_id") if file_count > 1 else rows.coalesce(1)
    )
    scratch = f"{path.rpartition('/')[2]}/{_SCRATCH}"
    with fitted(session, is_small=size_bytes <= SMALL_BYTES):
        writer = deduplicate(divided).write.mode("overwrite").options(**_PARQUET_OPTIONS)
        writer.parquet(f"{location}/{scratch}")

    for compacted in parquet_files(files, f"{path}/{_SCRATCH}"):
        files.move(compacted, f"{path}/compacted-{compacted.rpartition('/')[2]}")
    for source in sources:
        files.delete_file(source)
    files.delete_dir(f"{path}/{_SCRATCH}")
    return recorded


def _count_files(size_bytes: int, *, cores: int) -> int:
    """Give each core the same number of files to sort and write, unless the day is small."""
    busy_cores = min(cores, math.ceil(size_bytes / SMALL_BYTES))
    return busy_cores * math.ceil(size_bytes / busy_cores / BYTES_PER_FILE)


def pending_bytes(location: str, *, before: date) -> int:
    """Return the size of the days that `compact` would merge."""
    files, directory = resolve_location(location)
    days = [parquet_sizes(files, path) for day, path in list_days(files, directory) if day < before]
    return sum(sum(sizes.values()) for sizes in days if not _is_compact(list(sizes)))


def parse_options(arguments: Sequence[str], environment: Mapping[str, str]) -> argparse.Namespace:
    parser = job_parser("compact", __doc__, environment)
    parser.add_argument(
        "--before",
        type=day_argument,
        default=days_ago(parser, 0),
        help="compact days before this date (default: today)",
    )
    return parser.parse_args(arguments)


def main() -> int:
    options = parse_options(sys.argv[1:], os.environ)
    return run_job(
        "compact",
        options,
        lambda session: compact(session, options.history, before=options.before),
        is_large=lambda: pending_bytes(options.history, before=options.before) > LARGE_BYTES,
    )


if __name__ == "__main__":
    sys.exit(main())
