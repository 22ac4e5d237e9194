"""The load history: one row per segment and minute, stored as Parquet and partitioned by day.

The streaming job writes it and the batch jobs read it. Late samples, restarts and interrupted compactions
can leave several rows for the same minute, so readers apply `deduplicate`.
"""

import logging
import os
import re
import shutil
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from functools import reduce
from itertools import compress
from operator import and_
from tempfile import TemporaryFile
from typing import IO, TypeVar
from uuid import uuid4

import pyarrow as pa
import pyarrow.parquet as pq
from py4j.protocol import Py4JJavaError
from pyarrow import fs
from pyspark.errors import PySparkException
from pyspark.sql import Column, DataFrame, SparkSession, Window
from pyspark.sql import functions as sf

from scalable.domain.jobs import MAX_UTC_OFFSET, history_zone
from scalable.domain.keyspace import KEYSPACE_SIZE
from scalable.locations import (
    CHECKPOINT,
    HISTORY,
    STAGING,
    delete_tree,
    list_names,
    make_parent,
    resolve_location,
)

logger = logging.getLogger("spark.history")

KEPT_DAYS = 30
MAX_STAGED_FILES = 5_000
DROPPED_FILE = "dropped.parquet"
"""An empty file that stands for a day's deleted files. Jobs list it as unreadable."""
DAY_MS = 86_400_000
MAX_MEASUREMENT = 1e15
"""Larger rates and counts are treated as corrupt."""
_DAY = re.compile(r"day=(\d{4}-\d{2}-\d{2})")
RATE_COLUMNS = ("msg_rate_in", "bytes_rate_in", "msg_rate_out", "bytes_rate_out")
_PARTS = pa.list_(pa.float32())
SCHEMA = pa.schema(
    [
        ("topic", pa.string()),
        ("incarnation", pa.int64()),
        ("segment_id", pa.int64()),
        ("minute_ms", pa.int64()),
        ("observed_ms", pa.int32()),
        *((name, pa.float64()) for name in RATE_COLUMNS),
        ("mean", _PARTS),
        ("max", _PARTS),
        ("hash_start", pa.int32()),
        ("hash_end", pa.int32()),
        ("active_segments", pa.int32()),
        ("hot_keys", pa.list_(pa.struct([("key", pa.string()), ("count", pa.int64())]))),
        ("keys_seen", pa.int64()),
        ("keys_error", pa.int64()),
    ]
)
READ_SCHEMA = (
    "topic string, incarnation bigint, segment_id bigint, minute_ms bigint, observed_ms int,"
    " msg_rate_in double, bytes_rate_in double, msg_rate_out double, bytes_rate_out double,"
    " mean array<float>, max array<float>, hash_start int, hash_end int, active_segments int,"
    " hot_keys array<struct<key string, count bigint>>, keys_seen bigint, keys_error bigint, day date"
)
REQUIRED_COLUMNS = frozenset(
    {"topic", "incarnation", "segment_id", "minute_ms", "observed_ms", *RATE_COLUMNS}
)
"""A file that lacks one of these columns is skipped."""
ARRAY_COLUMNS = {"mean": "mean", "max": "max", "hot_keys": "hot_keys.count"}
"""The columns that take most of the time to read, each with the path to its numbers."""
_COMPACTED = re.compile(r"compacted-part-\d+-(?P<run>[0-9a-f-]{36})")
"""Spark gives all files of one write the same UUID."""
CHECK_THREADS = 8
COPY_CHUNK_BYTES = 8 * 1024 * 1024
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class RecordedFiles:
    """History files, as paths relative to the history root."""

    readable: tuple[str, ...]
    unreadable: tuple[str, ...]


def _move_files(paths: list[str], source: str, destination: str) -> None:
    files, source_directory = resolve_location(source)
    _, destination_directory = resolve_location(destination)
    for path in paths:
        target = destination_directory + path.removeprefix(source_directory)
        make_parent(files, target)
        files.move(path, target)


class History:
    """Adds to the history at a path or URI, and deletes days older than `kept_days`.

    Spark jobs that append to one directory delete each other's unfinished files. Each writer therefore needs
    its own `staging` directory on the same file system, from which it moves whole files to the history.
    """

    def __init__(
        self, location: str, *, staging: str | None = None, kept_days: int = KEPT_DAYS, zone: timezone = UTC
    ) -> None:
        self._zone = zone
        self._location = location
        self._staging = staging or f"{location}/_staging"
        self._kept_days = kept_days
        self._trimmed_on: date | None = None

    def stage(self, rows: DataFrame) -> None:
        """Write rows of SCHEMA from the executors. Raises PySparkException, Py4JJavaError or OSError."""
        day = sf.date_from_unix_date(sf.floor(local_minute_ms(self._zone) / DAY_MS).cast("int"))
        writer = rows.withColumn("day", day).write.partitionBy("day")
        writer.option("mapreduce.fileoutputcommitter.marksuccessfuljobs", "false")

        # Each attempt has a new folder, because an earlier one's unfinished upload can block a write.
        attempt = f"{self._staging}/_{uuid4().hex}"
        writer.parquet(attempt, compression="zstd")

        files, directory = resolve_location(attempt)
        for _, written in list_days(files, directory):
            _move_files(parquet_files(files, written), attempt, self._staging)
        delete_tree(attempt)

    def publish(self) -> None:
        """Move the staged files to the history. After a failure, which is only logged, they stay staged."""
        try:
            self._trim(datetime.now(self._zone).date())
            self._move_staged()
        except (OSError, pa.ArrowException) as error:
            logger.warning("Could not write the load history. The next micro-batch tries again: %s", error)

    def _move_staged(self) -> None:
        files, _ = resolve_location(self._staging)
        staged = _list_files(self._staging, date.min, date.max)

        data_files = [path for path in staged if not path.endswith(DROPPED_FILE)]
        excess = data_files[:-MAX_STAGED_FILES]
        for path in excess:
            logger.warning("Too many files wait for the load history. Deleting %s", path)
            files.open_output_stream(f"{path.rpartition('/')[0]}/{DROPPED_FILE}").close()
            files.delete_file(path)
        if excess:
            staged = _list_files(self._staging, date.min, date.max)

        _move_files(staged, self._staging, self._location)
        if staged:
            delete_tree(self._staging)

    def _trim(self, today: date) -> None:
        if self._trimmed_on == today:
            return
        self._trimmed_on = today

        files, directory = resolve_location(self._location)
        for day, path in list_days(files, directory):
            if day < today - timedelta(days=self._kept_days):
                files.delete_dir(path)


def local_minute_ms(zone: timezone) -> Column:
    """Shift `minute_ms` so that the zone's days start at multiples of DAY_MS."""
    return sf.col("minute_ms") + zone.utcoffset(None) // timedelta(milliseconds=1)


def list_days(files: fs.FileSystem, directory: str) -> Iterator[tuple[date, str]]:
    """Yield the date and path of each `day=YYYY-MM-DD` directory."""
    for info in files.get_file_info(fs.FileSelector(directory, allow_not_found=True)):
        match = _DAY.fullmatch(info.base_name)
        if match and info.type == fs.FileType.Directory:
            with suppress(ValueError):  # Not a calendar date.
                yield date.fromisoformat(match[1]), info.path


def describe_last_day(location: str) -> str:
    """Return a sentence for the user of a job that found nothing on the chosen days."""
    last = max((day for day, _ in list_days(*resolve_location(location))), default=None)
    return f"The latest day in the history is {last}." if last else "The history is empty."


def recorded_files(location: str, *, first: date, last: date) -> RecordedFiles:
    """List the files from day `first` to day `last` inclusive and check their footers.

    A past day's files that the reporter has yet to move to the history count as unreadable.
    """
    yesterday = datetime.now(history_zone(os.environ)).date() - timedelta(days=1)
    # List these first, so that a file that moves meanwhile is in at least one list.
    staged = _list_staged(location, first, min(last, yesterday))
    files, _ = resolve_location(location)
    checked = check_files(files, _list_files(location, first, last))

    unreadable = {*checked.unreadable, *staged} - set(checked.readable)
    return RecordedFiles(checked.readable, tuple(sorted(unreadable)))


def recorded_bytes(location: str, *, first: date, last: date) -> int:
    """Return the size of the files from day `first` to day `last` inclusive."""
    files, directory = resolve_location(location)
    days = [path for day, path in list_days(files, directory) if first <= day <= last]
    return sum(size for path in days for size in parquet_sizes(files, path).values())


def _list_files(location: str, first: date, last: date) -> list[str]:
    files, directory = resolve_location(location)
    days = [path for day, path in sorted(list_days(files, directory)) if first <= day <= last]
    return [path for day_directory in days for path in parquet_files(files, day_directory)]


def _list_staged(location: str, first: date, last: date) -> list[str]:
    if not location.endswith(HISTORY):  # No reporter writes to this history.
        return []

    checkpoint = location.removesuffix(HISTORY) + CHECKPOINT
    paths: list[str] = []
    for generation in list_names(checkpoint):
        with suppress(FileNotFoundError, NotADirectoryError):  # The reporter deletes an emptied folder.
            paths += _list_files(f"{checkpoint}/{generation}/{STAGING}", first, last)
    return list(map(_relative_name, paths))


def _relative_name(path: str) -> str:
    return "/".join(path.split("/")[-2:])  # day=.../file.parquet


def skip_corrupt_files(location: str, recorded: RecordedFiles, work: Callable[[RecordedFiles], T]) -> T:
    """Call `work`, and retry once without the corrupt files if Spark fails.

    Decoding every file is expensive, so the full check only runs after a failure.
    """
    try:
        return work(recorded)
    except PySparkException, Py4JJavaError:
        files, directory = resolve_location(location)
        checked = check_files(files, [f"{directory}/{name}" for name in recorded.readable], decodes)
        if not checked.unreadable:
            raise
        return work(RecordedFiles(checked.readable, (*recorded.unreadable, *checked.unreadable)))


def check_files(
    files: fs.FileSystem, paths: Sequence[str], check: Callable[[pq.ParquetFile], bool] | None = None
) -> RecordedFiles:
    """Sort files into readable and unreadable. The default check reads only the footer.

    Only a malformed file is unreadable. Raises OSError if the store fails.
    """
    with ThreadPoolExecutor(CHECK_THREADS) as pool:
        results = list(pool.map(lambda path: _passes(files, path, check or _has_valid_schema), paths))

    names = list(map(_relative_name, paths))
    unreadable = tuple(name for name, passed in zip(names, results, strict=True) if not passed)
    if unreadable:
        logger.warning("Skipping %d unreadable history files: %s", len(unreadable), ", ".join(unreadable))
    return RecordedFiles(tuple(compress(names, results)), unreadable)


def parquet_files(files: fs.FileSystem, directory: str) -> list[str]:
    """List a directory's Parquet files, excluding temporary and hidden ones."""
    return sorted(parquet_sizes(files, directory))


def parquet_sizes(files: fs.FileSystem, directory: str) -> dict[str, int]:
    """Return the bytes of each of the `parquet_files`."""
    infos = files.get_file_info(fs.FileSelector(directory))
    visible = (info for info in infos if info.is_file and not info.base_name.startswith(("_", ".")))
    return {info.path: info.size for info in visible if info.base_name.endswith(".parquet")}


def _passes(files: fs.FileSystem, path: str, check: Callable[[pq.ParquetFile], bool]) -> bool:
    with suppress(OSError), files.open_input_file(path) as stream:
        if _parses(stream, check):
            return True

    # Arrow raises OSError both for malformed content and for a failed request. To tell them apart, copy the
    # file, which can only fail for the second reason, and judge the copy.
    with files.open_input_stream(path) as stream, TemporaryFile() as copy:
        shutil.copyfileobj(stream, copy, COPY_CHUNK_BYTES)
        return _parses(copy, check)


def _parses(stream: IO[bytes], check: Callable[[pq.ParquetFile], bool]) -> bool:
    try:
        with pq.ParquetFile(stream, page_checksum_verification=True) as file:
            return check(file)
    except MemoryError:  # Arrow's is also an ArrowException, but says nothing about the file.
        raise
    except OSError, ValueError, pa.ArrowException:
        return False


def _has_valid_schema(file: pq.ParquetFile) -> bool:
    """Return whether the file has the required columns with the expected types.

    The comparison ignores the names of list elements, which differ between Spark and Arrow.
    """
    types = {column.name: column.type for column in file.schema_arrow if column.name in SCHEMA.names}
    has_required_columns = types.keys() >= REQUIRED_COLUMNS
    return has_required_columns and all(
        column_type == SCHEMA.field(name).type for name, column_type in types.items()
    )


def decodes(file: pq.ParquetFile) -> bool:
    """Decode the entire file. Raises ArrowException or OSError if it is corrupt."""
    for batch in file.iter_batches():
        batch.validate(full=True)
    return True


def read_recorded(
    session: SparkSession,
    location: str,
    recorded: RecordedFiles,
    *,
    columns: Collection[str] = ARRAY_COLUMNS,
    incarnations: Sequence[int] | None = None,
    keep_duplicates: bool = False,
) -> DataFrame:
    """Load the readable files, dropping invalid and duplicate rows.

    Those of the ARRAY_COLUMNS that are not in `columns` are neither read nor checked. `incarnations` selects
    rows before the costly search for duplicates. In a compacted day, Spark can skip the other topics' pages.
    """
    unused = [name for name in ARRAY_COLUMNS if name not in columns]
    if not recorded.readable:
        return session.createDataFrame([], READ_SCHEMA).drop(*unused)

    # A cluster's defaults could otherwise make Spark skip a file silently, even after a failed request.
    reader = session.read.schema(READ_SCHEMA).options(
        basePath=location, ignoreCorruptFiles=False, ignoreMissingFiles=False
    )
    is_valid = _is_valid_row([path for name, path in ARRAY_COLUMNS.items() if name in columns])

    def read(names: Sequence[str]) -> DataFrame:
        rows = reader.parquet(*(escape_glob(f"{location}/{name}") for name in names))
        if incarnations is not None:
            rows = rows.where(sf.col("incarnation").isin(list(incarnations)))
        return rows.drop(*unused).where(is_valid)

    compacted, others = _separate_compacted(recorded.readable)
    if keep_duplicates or not others:
        return read(recorded.readable)
    deduplicated = deduplicate(read(others))
    return deduplicated.unionByName(read(compacted)) if compacted else deduplicated


def _separate_compacted(names: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the files of the days that are compacted, and those of the other days."""
    by_day = defaultdict(list)
    for name in names:
        by_day[name.partition("/")[0]].append(name)

    compacted: list[str] = []
    others: list[str] = []
    for day_names in by_day.values():
        if is_one_compaction(day_names):
            compacted += day_names
        else:
            others += day_names
    return compacted, others


def is_one_compaction(paths: Sequence[str]) -> bool:
    """Return whether one compaction wrote all these files, so that they have no duplicate rows."""
    matches = [_COMPACTED.match(path.rpartition("/")[2]) for path in paths]
    runs = {match["run"] if match else None for match in matches}
    return len(runs) == 1 and None not in runs


def escape_glob(path: str) -> str:
    """Escape the characters that Spark would interpret as a glob pattern."""
    return re.sub(r"([\\*?{}\[\]])", r"\\\1", path)


def _is_valid_row(arrays: Sequence[str]) -> Column:
    """Match rows that have plausible values and a timestamp within their day in some time zone.

    A single stray timestamp would otherwise stretch a replay over the entire gap. The current zone does not
    decide, because the operator may have changed it since the row was written.
    """
    has_identity = [sf.col(name).isNotNull() for name in ("topic", "incarnation", "segment_id")]

    minute = sf.col("minute_ms")
    first_ms = sf.unix_date(sf.col("day")).cast("bigint") * DAY_MS
    margin_ms = MAX_UTC_OFFSET // timedelta(milliseconds=1)
    is_in_day = (minute >= first_ms - margin_ms) & (minute < first_ms + DAY_MS + margin_ms)

    start, end = sf.col("hash_start"), sf.col("hash_end")
    has_valid_range = start.isNull() | end.isNull() | ((start >= 0) & (start <= end) & (end < KEYSPACE_SIZE))

    valid_rates = [_in_range(sf.col(name)) for name in ("observed_ms", *RATE_COLUMNS)]
    valid_counts = [
        _null_or(sf.col(name), _in_range) for name in ("active_segments", "keys_seen", "keys_error")
    ]
    valid_arrays = [_null_or(sf.col(name), _all_in_range) for name in arrays]
    return reduce(
        and_, [*has_identity, is_in_day, has_valid_range, *valid_rates, *valid_counts, *valid_arrays]
    )


def _in_range(number: Column) -> Column:
    return number.between(0, MAX_MEASUREMENT)  # Also rejects NaN, which Spark sorts last.


def _all_in_range(numbers: Column) -> Column:
    # Spark generates no code for `forall`. `array_contains` is null if it finds only a null.
    has_no_null = ~sf.array_contains(numbers, -1)
    is_bounded = (sf.array_min(numbers) >= 0) & (sf.array_max(numbers) <= MAX_MEASUREMENT)
    return (sf.size(numbers) == 0) | (is_bounded & has_no_null)


def _null_or(column: Column, check: Callable[[Column], Column]) -> Column:
    return column.isNull() | check(column)


def read_history(session: SparkSession, location: str, *, first: date, last: date) -> DataFrame:
    """Load the valid, deduplicated rows from day `first` to day `last` inclusive."""
    return read_recorded(session, location, recorded_files(location, first=first, last=last))


def in_namespace(rows: DataFrame, namespace: str) -> DataFrame:
    """Filter rows by `tenant/namespace`. An empty string matches all rows."""
    return rows.where(sf.col("topic").startswith(f"topic://{namespace}/")) if namespace else rows


def deduplicate(rows: DataFrame) -> DataFrame:
    """Keep one row per segment and minute: the longest observed, then the one with the highest rates.

    This sorts each partition by topic and time. Rows that are partitioned by segment need no shuffle for it.
    """
    # Spark sorts by the first column alone as far as it can, and compares whole rows only for equal values.
    minute = sf.pmod(sf.floor(sf.col("minute_ms") / 60_000), 2**12)
    order = sf.shiftleft("incarnation", 12) + minute

    same_minute = Window.partitionBy("order", "incarnation", "segment_id", "minute_ms")
    best_first = same_minute.orderBy(*map(sf.desc, ("observed_ms", "msg_rate_in", "msg_rate_out")))
    ranked = rows.withColumn("order", order).withColumn("rank", sf.row_number().over(best_first))
    return ranked.where(sf.col("rank") == 1).drop("order", "rank")
