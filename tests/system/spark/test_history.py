"""Writing and reading the load history."""

import socket
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyarrow import fs
from pyspark.sql import DataFrame, SparkSession

from scalable.domain.jobs import history_zone
from scalable.locations import CHECKPOINT, HISTORY, STAGING
from spark.batch.compact import compact
from spark.history import SCHEMA, History, check_files, read_history, recorded_files
from tests.system.spark.recorded import DAY, START_MS, minute, record

TOPIC = "public/default/flights"


def append(history: History, rows: DataFrame) -> None:
    history.stage(rows)
    history.publish()


@pytest.mark.spark
def test_days_are_utc_and_expire(session: SparkSession, tmp_path: Path) -> None:
    (tmp_path / f"day={DAY - timedelta(days=30)}").mkdir()
    rows = pa.Table.from_pylist([minute(TOPIC, 0, number, 1.0) for number in (-1, 0)], schema=SCHEMA)
    append(History(str(tmp_path)), session.createDataFrame(rows))
    assert {path.name for path in tmp_path.iterdir()} == {f"day={DAY - timedelta(days=1)}", f"day={DAY}"}
    assert pq.read_table(tmp_path / f"day={DAY}")["minute_ms"].to_pylist() == [START_MS]


@pytest.mark.nightly
@pytest.mark.spark
def test_days_follow_the_utc_offset(session: SparkSession, tmp_path: Path) -> None:
    rows = pa.Table.from_pylist([minute(TOPIC, 0, number, 1.0) for number in (-331, -330, 0)], schema=SCHEMA)
    zone = history_zone({"SCALABLE_UTC_OFFSET": "+05:30"})
    append(History(str(tmp_path), zone=zone), session.createDataFrame(rows))
    found = read_history(session, str(tmp_path), first=DAY, last=DAY).collect()
    assert sorted(row["minute_ms"] for row in found) == [START_MS - 330 * 60_000, START_MS]


UNREADABLE: Mapping[str, Callable[[bytes], bytes]] = {
    "empty": lambda intact: b"",
    "cut off": lambda intact: intact[: len(intact) // 2],
    "without its last byte": lambda intact: intact[:-1],
    "no Parquet": lambda intact: b"PAR1" * 100,
}


def add_corrupt_file(directory: Path, name: str) -> None:
    """Add a corrupted copy of a valid file."""
    intact = next(directory.glob("*.parquet")).read_bytes()
    (directory / f"{name}.parquet").write_bytes(UNREADABLE[name](intact))


def add_file(directory: Path, name: str, table: pa.Table) -> None:
    pq.write_table(table, directory / f"{name}.parquet")


def test_store_error_is_not_taken_for_a_malformed_file() -> None:
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        files = fs.S3FileSystem(
            endpoint_override=f"http://127.0.0.1:{refusing.getsockname()[1]}",
            region="us-east-1",
            anonymous=True,
            retry_strategy=fs.AwsStandardS3RetryStrategy(max_attempts=1),
        )
        with pytest.raises(OSError, match="NETWORK_CONNECTION"):
            check_files(files, [f"bucket/day={DAY}/0.parquet"])


def test_day_stays_incomplete_after_waiting_files_were_dropped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("spark.history.MAX_STAGED_FILES", 1)
    rows = pa.Table.from_pylist([minute(TOPIC, 0, 0, 1.0)], schema=SCHEMA)
    (staged := tmp_path / STAGING / f"day={DAY}").mkdir(parents=True)
    for name in "xyz":
        add_file(staged, name, rows)
    (location := tmp_path / "history").touch()  # Nothing can be moved there.
    history = History(str(location), staging=str(staged.parent))
    for _ in range(3):
        history.publish()
    location.unlink()
    history.publish()
    found = recorded_files(str(location), first=DAY, last=DAY)
    assert (found.readable, found.unreadable) == ((f"day={DAY}/z.parquet",), (f"day={DAY}/dropped.parquet",))


def test_day_is_incomplete_until_the_reporter_has_moved_its_files(tmp_path: Path) -> None:
    history = str(tmp_path / HISTORY)
    staging = record(tmp_path / CHECKPOINT / "generation-1" / STAGING, [minute(TOPIC, 0, 0, 1.0)])
    (waiting,) = recorded_files(history, first=DAY, last=DAY).unreadable
    History(history, staging=str(staging)).publish()
    found = recorded_files(history, first=DAY, last=DAY)
    assert (found.readable, found.unreadable) == ((waiting,), ())


@pytest.mark.nightly
@pytest.mark.spark
def test_unreadable_files_are_skipped_and_listed(session: SparkSession, tmp_path: Path) -> None:
    record(tmp_path, [minute(TOPIC, 0, 0, 1.0)])
    (directory,) = tmp_path.iterdir()
    intact = pq.read_table(next(directory.glob("*.parquet")), partitioning=None)
    for name in UNREADABLE:
        add_corrupt_file(directory, name)
    add_file(directory, "other types", intact.set_column(3, "minute_ms", pa.array(["now"])))
    add_file(directory, "other lists", intact.set_column(9, "mean", pa.array([1.0])))
    add_file(directory, "other elements", intact.set_column(9, "mean", pa.array([["fast"]])))
    add_file(directory, "other columns", intact.select(["topic", "minute_ms"]))
    add_file(directory, "no optional columns", intact.drop_columns(["hot_keys", "keys_seen", "keys_error"]))
    add_file(directory, "no rows", intact.slice(0, 0))
    day = datetime.fromtimestamp(START_MS / 1000, UTC).date()
    found = recorded_files(str(tmp_path), first=day, last=day)
    invalid = {*UNREADABLE, "other types", "other lists", "other elements", "other columns"}
    assert set(found.unreadable) == {f"{directory.name}/{name}.parquet" for name in invalid}
    (row,) = read_history(session, str(tmp_path), first=day, last=day).collect()
    assert (row["topic"], row["minute_ms"], row["day"]) == (f"topic://{TOPIC}", START_MS, day)
    before = {path.name for path in directory.iterdir()}
    results = compact(session, str(tmp_path), before=day + timedelta(days=1))
    assert (results["files"], set(results["unreadable"])) == (3, set(found.unreadable))
    assert before & {path.name for path in directory.iterdir()} == {f"{name}.parquet" for name in invalid}
    (again,) = read_history(session, str(tmp_path), first=day, last=day).collect()
    assert again == row


@pytest.mark.nightly
@pytest.mark.spark
def test_deduplication_prefers_longest_observation_then_highest_rate(
    session: SparkSession, tmp_path: Path
) -> None:
    results = [(30_000, 9.0), (60_000, 2.0), (60_000, 5.0), (60_000, 3.0), (59_999, 99.0)]
    rows = [
        minute(TOPIC, 0, 0, rate, observed_ms=observed_ms, hot_keys=[{"key": str(number), "count": 1}])
        for number, (observed_ms, rate) in enumerate(results)
    ]
    record(tmp_path, rows)
    day = datetime.fromtimestamp(START_MS / 1000, UTC).date()
    (found,) = read_history(session, str(tmp_path), first=day, last=day).collect()
    assert (found["observed_ms"], found["msg_rate_in"], found["hot_keys"][0]["key"]) == (60_000, 5.0, "2")
