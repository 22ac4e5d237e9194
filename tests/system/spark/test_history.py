"""Writing and reading the load history."""

from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from random import Random
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.dataset as ds
import pyarrow.parquet as pq
import pytest
from pyspark.sql import SparkSession

from scalable.client import Admin
from scalable.domain.errors import TopicNotFound
from scalable.domain.load.rates import SegmentRates
from spark.batch.compact import compact
from spark.history import LAYOUT_AGE_MS, LAYOUT_IDLE_MS, History, LayoutCache, read_history, recorded_files
from spark.streaming.load_report import LoadReport
from spark.streaming.state import LoadState, LoadUpdate, StateFiles
from tests.system.spark.streaming.oracle import MINUTE_MS, SLOT_MS, Message, Oracle, make_messages, to_rows

START_MS = 1_795_823_940_000
"""One minute before midnight."""
NOW_MS = START_MS + 300_000
TOPIC = "topic://public/default/flights"
REFS = [(TOPIC, 7, segment_id) for segment_id in range(2)]


class FakeAdmin(Admin):
    """Returns a fixed layout for one topic."""

    def __init__(self) -> None:
        """Skip creating an HTTP client."""

    def get_topic(self, topic: Any) -> Any:
        if str(topic) != TOPIC:
            raise TopicNotFound(topic=str(topic))
        segments = {
            str(number): {"hashRange": {"start": start, "end": start + 0x7FFF}, "state": "ACTIVE"}
            for number, start in enumerate((0, 0x8000))
        }
        return {"incarnation": 7, "segments": segments}


def make_history(directory: Path, *, kept_days: int = 30) -> History:
    return History(str(directory), layouts=LayoutCache(FakeAdmin()), kept_days=kept_days)


def read_rows(directory: Path) -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = ds.dataset(directory, partitioning="hive").to_table().to_pylist()
    return rows


def write_all(history: History, messages: list[Message], *, repeat: bool) -> None:
    """Write the history in micro-batches of 20 messages. With `repeat`, write each one twice."""
    state = LoadState()
    for start in range(0, len(messages), 20):
        update = state.step(to_rows(messages[start : start + 20], start), now_ms=NOW_MS)
        for _ in range(2 if repeat else 1):
            history.write(update.minutes, now_ms=NOW_MS)


@pytest.mark.parametrize("repeat", [False, True])
def test_each_minute_is_written_once_and_matches_oracle(tmp_path: Path, repeat: bool) -> None:
    messages = make_messages(Random(1), refs=REFS, start_ms=START_MS, seconds=200)
    write_all(make_history(tmp_path), messages, repeat=repeat)
    rows = read_rows(tmp_path)
    keys = [(row["segment_id"], row["minute_ms"]) for row in rows]
    assert len(set(keys)) == len(keys) == 2 * 3
    for row in rows:
        oracle = Oracle(messages, (7, row["segment_id"]))
        start = max(row["minute_ms"], oracle.born_ms)
        end = row["minute_ms"] + MINUTE_MS
        span = oracle.counts[(start - oracle.start_ms) // SLOT_MS : (end - oracle.start_ms) // SLOT_MS]
        expected = SegmentRates(*(span.sum(axis=0) * 1000 / (end - start)).tolist())
        found = [row[name] for name in ("msg_rate_in", "bytes_rate_in", "msg_rate_out", "bytes_rate_out")]
        np.testing.assert_allclose(found, expected.values)
        assert row["observed_ms"] == end - start
        assert sum(row["mean"]) == pytest.approx(row["msg_rate_in"], rel=1e-5)
        assert row["hash_start"] == row["segment_id"] * 0x8000
        assert row["active_segments"] == 2


def test_days_are_utc_and_expire(tmp_path: Path) -> None:
    messages = make_messages(Random(2), refs=REFS, start_ms=START_MS, seconds=200)
    (tmp_path / "day=2026-11-01").mkdir(parents=True)
    write_all(make_history(tmp_path, kept_days=3), messages, repeat=False)
    for row in read_rows(tmp_path):
        assert date.fromisoformat(row["day"]) == datetime.fromtimestamp(row["minute_ms"] / 1000, UTC).date()
    assert sorted(each.name for each in tmp_path.iterdir()) == ["day=2026-11-27", "day=2026-11-28"]


def measured(minute_ms: int, *, topic: str = TOPIC, **fields: Any) -> dict[str, Any]:
    """Build a row as `LoadState.step` returns it. Keyword arguments override fields."""
    identity = {
        "topic": topic,
        "incarnation": 7,
        "segmentId": 0,
        "minuteMs": minute_ms,
        "observedMs": MINUTE_MS,
    }
    rates = dict.fromkeys(("msgRateIn", "bytesRateIn", "msgRateOut", "bytesRateOut"), 1.0)
    parts = {"mean": [1.0] * 32, "max": [1.0] * 32, "hotKeys": [], "keysSeen": 0, "keysError": 0}
    return {**identity, **rates, **parts, **fields}


def test_segment_count_is_recorded_only_for_recent_minutes(tmp_path: Path) -> None:
    ages = range(0, 60 * MINUTE_MS, MINUTE_MS)
    make_history(tmp_path).write([measured(NOW_MS - age_ms) for age_ms in ages], now_ms=NOW_MS)
    for row in read_rows(tmp_path):
        assert (row["hash_start"], row["hash_end"]) == (0, 0x7FFF)
        assert (row["active_segments"] is None) == (NOW_MS - row["minute_ms"] > LAYOUT_AGE_MS)


def test_unused_layouts_are_evicted(tmp_path: Path) -> None:
    class AnyTopicAdmin(FakeAdmin):
        """Returns the same layout for every topic."""

        def get_topic(self, topic: Any) -> Any:
            return super().get_topic(TOPIC)

    layouts = LayoutCache(AnyTopicAdmin())
    history = History(str(tmp_path), layouts=layouts)
    for step in range(24):
        now_ms = NOW_MS + step * LAYOUT_IDLE_MS // 6
        topics = [TOPIC, *(f"topic://public/default/of-{step}-{number}" for number in range(5))]
        history.write([measured(now_ms, topic=topic) for topic in topics], now_ms=now_ms)
        assert len(layouts.known) <= 1 + 7 * 5
        assert TOPIC in layouts.known


@pytest.mark.parametrize("topic", ["flights", "topic://public/default", "topic://a//b", "", "topic://a/../b"])
def test_invalid_topic_name_has_no_layout(tmp_path: Path, topic: str) -> None:
    make_history(tmp_path).write([measured(NOW_MS, topic=topic), measured(NOW_MS)], now_ms=NOW_MS)
    found = {row["topic"]: row["active_segments"] for row in read_rows(tmp_path)}
    assert found == {topic: None, TOPIC: 2}


INVALID_FIELDS: Sequence[Any] = [
    {"minuteMs": 10**30},
    {"minuteMs": 2**63 - 1},
    {"observedMs": 2**40},
    {"msgRateIn": "fast"},
    {"mean": 1.0},
    {"hotKeys": [1]},
    {"topic": "topic://public/default/\ud800"},
    {"keysSeen": 2**63},
]


@pytest.mark.parametrize("invalid", INVALID_FIELDS, ids=str)
def test_unwritable_row_does_not_stop_load_report(
    tmp_path: Path, invalid: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    """A gap in the history is better than a crash loop."""
    report = LoadReport(
        admin=FakeAdmin(),
        reporter="test",
        files=StateFiles(str(tmp_path / "state")),
        status=tmp_path / "status.json",
        history=make_history(tmp_path / "history"),
    )
    report._keep(LoadUpdate(watermark_ms=NOW_MS, minutes=[measured(NOW_MS, **invalid)]))
    assert "1 minutes are missing in the history" in caplog.text
    assert caplog.text.encode()  # The log contains no lone surrogates.
    report._keep(LoadUpdate(watermark_ms=NOW_MS, minutes=[measured(NOW_MS)]))
    assert [row["topic"] for row in read_rows(tmp_path / "history")] == [TOPIC]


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


@pytest.mark.spark
def test_unreadable_files_are_skipped_and_listed(session: SparkSession, tmp_path: Path) -> None:
    make_history(tmp_path).write([measured(START_MS)], now_ms=NOW_MS)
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
    assert (row["topic"], row["minute_ms"], row["day"]) == (TOPIC, START_MS, day)
    before = {path.name for path in directory.iterdir()}
    results = compact(session, str(tmp_path), before=day + timedelta(days=1))
    assert (results["files"], set(results["unreadable"])) == (3, set(found.unreadable))
    assert before & {path.name for path in directory.iterdir()} == {f"{name}.parquet" for name in invalid}
    (again,) = read_history(session, str(tmp_path), first=day, last=day).collect()
    assert again == row


@pytest.mark.spark
def test_deduplication_prefers_longest_observation_then_highest_rate(
    session: SparkSession, tmp_path: Path
) -> None:
    results = [(30_000, 9.0), (60_000, 2.0), (60_000, 5.0), (60_000, 3.0), (59_999, 99.0)]
    for number, (observed_ms, rate) in enumerate(results):
        row = measured(
            START_MS, observedMs=observed_ms, msgRateIn=rate, hotKeys=[{"key": str(number), "count": 1}]
        )
        make_history(tmp_path).write([row], now_ms=NOW_MS)
    day = datetime.fromtimestamp(START_MS / 1000, UTC).date()
    (found,) = read_history(session, str(tmp_path), first=day, last=day).collect()
    assert (found["observed_ms"], found["msg_rate_in"], found["hot_keys"][0]["key"]) == (60_000, 5.0, "2")


def test_deleted_topic_has_no_layout(tmp_path: Path) -> None:
    gone = [("topic://public/default/gone", 9, 0)]
    messages = make_messages(Random(3), refs=gone, start_ms=START_MS, seconds=100)
    write_all(make_history(tmp_path), messages, repeat=False)
    assert {row["hash_start"] for row in read_rows(tmp_path)} == {None}
