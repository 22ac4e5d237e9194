"""The usage history: the files that a worker exports from the database, and the capacity report reads.

Each day has a folder. Beside those folders are the topics and the limits as of the last export.
This module does not import Spark, because the workers use it.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import date

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq

from scalable.domain.reports.capacity import COMPLETE_SHARE, Resource
from scalable.domain.reports.periods import KEPT_DAYS
from scalable.domain.reports.usage_history import DAY_MS, ClusterStep, ExistingTopic, TopicDayUsage
from scalable.locations import delete_tree, list_names, read_bytes, write_bytes

TOPICS_FILE = "topics.parquet"
STEPS_FILE = "steps.parquet"
LIMITS_FILE = "limits.parquet"
_COVERAGE_FILE = "coverage.json"

_TOPIC_FIELDS = [
    ("incarnation", pa.int64()),
    ("tenant", pa.string()),
    ("namespace", pa.string()),
    ("name", pa.string()),
]
TOPIC_SCHEMA = pa.schema([*_TOPIC_FIELDS, ("is_replicated", pa.bool_())])
_SUBSCRIPTION_TYPE = pa.struct(
    [
        ("name", pa.string()),
        ("consumer_hours", pa.float64()),
        ("observed_hours", pa.float64()),
        ("peak_consumers", pa.int64()),
    ]
)
TOPIC_DAY_SCHEMA = pa.schema(
    [
        *_TOPIC_FIELDS,
        ("created_at_ms", pa.int64()),
        ("is_watched", pa.bool_()),
        *((name, pa.int64()) for name in ("messages_in", "bytes_in", "messages_out", "bytes_out")),
        ("segment_hours", pa.float64()),
        ("hourly_storage_bytes", pa.list_(pa.int64())),
        ("is_incomplete", pa.bool_()),
        ("subscriptions", pa.list_(_SUBSCRIPTION_TYPE)),
        ("properties", pa.map_(pa.string(), pa.string())),
    ]
)
STEP_SCHEMA = pa.schema(
    [
        ("start_ms", pa.int64()),
        *((name, pa.float64()) for name in ("node_cpu", "disk", "wal", "commits")),
        ("busiest_node", pa.string()),
        ("busiest_node_ratio", pa.float64()),
    ]
)
LIMIT_SCHEMA = pa.schema(
    [
        ("kind", pa.string()),
        *_TOPIC_FIELDS,
        ("created_at_ms", pa.int64()),
        ("limit", pa.float64()),
        ("nodes", pa.int32()),
    ]
)


class Coverage(msgspec.Struct, frozen=True, kw_only=True):
    """How much of a day its files cover. A day that `is_over` is never exported again."""

    observed_ms: int
    is_over: bool

    @property
    def is_complete(self) -> bool:
        return self.is_over and self.observed_ms >= COMPLETE_SHARE * DAY_MS


def day_location(location: str, day: date) -> str:
    return f"{location}/day={day}"


def write_day(
    location: str,
    day: date,
    *,
    coverage: Coverage,
    topic_pages: Iterable[Sequence[TopicDayUsage]],
    steps: Sequence[ClusterStep],
) -> None:
    """Create or replace a day. Raises OSError, like the functions below."""
    folder = day_location(location, day)
    _write_parquet(f"{folder}/{TOPICS_FILE}", TOPIC_DAY_SCHEMA, topic_pages)
    _write_parquet(f"{folder}/{STEPS_FILE}", STEP_SCHEMA, [steps])
    # This comes last, so that an interrupted export is repeated.
    write_bytes(f"{folder}/{_COVERAGE_FILE}", msgspec.json.encode(coverage))


def write_present(location: str, *, topics: Sequence[ExistingTopic], resources: Sequence[Resource]) -> None:
    """Replace the limits and the list of existing topics."""
    _write_parquet(f"{location}/{TOPICS_FILE}", TOPIC_SCHEMA, [topics])
    _write_parquet(f"{location}/{LIMITS_FILE}", LIMIT_SCHEMA, [resources])


def _write_parquet(location: str, schema: pa.Schema, pages: Iterable[Sequence[object]]) -> None:
    """Write each page as a row group. Only one page and the compressed file are in memory at a time."""
    content = pa.BufferOutputStream()
    with pq.ParquetWriter(content, schema, compression="zstd", write_page_checksum=True) as writer:
        for rows in filter(None, pages):
            columns = {name: [getattr(row, name) for row in rows] for name in schema.names}
            writer.write_table(pa.table(columns, schema=schema))
    write_bytes(location, content.getvalue().to_pybytes())


def read_coverage(location: str, day: date) -> Coverage | None:
    """Return None unless the day has been exported."""
    try:
        content = read_bytes(f"{day_location(location, day)}/{_COVERAGE_FILE}")
        return msgspec.json.decode(content, type=Coverage)
    except FileNotFoundError, msgspec.DecodeError:
        return None


def read_topics(location: str, day: date) -> list[TopicDayUsage] | None:
    """Return a day's topics without their subscriptions, or None if the file is missing or corrupt."""
    try:
        content = read_bytes(f"{day_location(location, day)}/{TOPICS_FILE}")
    except FileNotFoundError:
        return None

    # The content is in memory, so an OSError no longer comes from the storage.
    try:
        file = pq.ParquetFile(pa.BufferReader(content), page_checksum_verification=True)
        columns = [name for name in TOPIC_DAY_SCHEMA.names if name != "subscriptions"]
        return [TopicDayUsage(**row) for row in file.read(columns).to_pylist(maps_as_pydicts="strict")]
    except OSError, TypeError, ValueError, pa.ArrowException:
        return None


def list_days(location: str) -> list[date]:
    """Return the days that have a folder, oldest first."""
    days = []
    for name in list_names(location):
        if name.startswith("day="):
            with suppress(ValueError):  # Not a calendar date.
                days.append(date.fromisoformat(name.removeprefix("day=")))
    return days


def delete_old_days(location: str) -> None:
    """Keep the latest KEPT_DAYS days. Counting them, instead of their age, is safe against a wrong clock."""
    for day in list_days(location)[:-KEPT_DAYS]:
        delete_tree(day_location(location, day))
