"""Builders for synthetic load history."""

from collections.abc import Sequence
from datetime import UTC, date, datetime, time, timedelta
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from spark.history import SCHEMA

DAY = datetime.now(UTC).date() - timedelta(days=7)
"""Far enough in the past that tests can run across midnight."""
START_MS = int(datetime.combine(DAY, time(), UTC).timestamp() * 1000)
PARTS = 32
Row = dict[str, Any]


def minute(topic: str, segment_id: int, number: int, rate: float, **fields: Any) -> Row:
    """Build a history row with evenly spread load. Keyword arguments override columns."""
    row = {
        "topic": f"topic://{topic}",
        "incarnation": sum(topic.encode()),
        "segment_id": segment_id,
        "minute_ms": START_MS + number * 60_000,
        "observed_ms": 60_000,
        "msg_rate_in": rate,
        "bytes_rate_in": rate * 100,
        "msg_rate_out": 0.0,
        "bytes_rate_out": 0.0,
        "mean": [rate / PARTS] * PARTS,
        "max": [rate / PARTS] * PARTS,
        "hash_start": 0,
        "hash_end": 65_535,
        "active_segments": 1,
    }
    return {**row, **fields}


def record(directory: Path, *files: Sequence[Row], day: date = DAY) -> Path:
    """Write each sequence of rows as one history file."""
    (directory / f"day={day}").mkdir(parents=True, exist_ok=True)
    for number, rows in enumerate(files):
        table = pa.Table.from_pylist(list(rows), schema=SCHEMA)
        pq.write_table(table, directory / f"day={day}" / f"{number}.parquet", compression="zstd")
    return directory


def slow_replay_rows() -> list[Row]:
    """Build a day that takes minutes to replay, leaving time to cancel the job on any machine."""
    return [
        minute(f"public/default/t{topic}", 0, number, 20_000.0 + 50_000 * (number % 40 > 20))
        for topic in range(40)
        for number in range(1_440)
    ]
