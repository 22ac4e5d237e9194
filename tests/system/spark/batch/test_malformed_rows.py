"""History with invalid rows or with glob characters in its paths."""

import math
from datetime import timedelta
from pathlib import Path

import pytest
from pyspark.sql import SparkSession

from spark.batch import compact, daily_report, policy_replay
from spark.history import DAY_MS, escape_glob, read_history, read_recorded, recorded_files
from tests.system.spark.recorded import DAY, START_MS, Row, minute, record

pytestmark = pytest.mark.spark

INVALID: dict[str, Row] = {
    "the day before": {"minute_ms": START_MS - DAY_MS},
    "the day after": {"minute_ms": START_MS + 2 * DAY_MS - 60_000},
    "far future": {"minute_ms": START_MS + 365_000 * DAY_MS},
    "far past": {"minute_ms": -(2**62)},
    "NaN rate": {"msg_rate_in": math.nan},
    "infinite rate": {"bytes_rate_out": math.inf},
    "negative rate": {"msg_rate_out": -1.0},
    "null rate": {"bytes_rate_in": None},
    "null incarnation": {"incarnation": None},
    "null minute": {"minute_ms": None},
    "range outside the hash space": {"hash_end": 65_536},
    "reversed range": {"hash_start": 9, "hash_end": 8},
    "negative observed time": {"observed_ms": -1},
    "negative segment count": {"active_segments": -5},
    "null part": {"mean": [None] * 32},
    "infinite part": {"mean": [math.inf] * 32},
    "NaN part": {"max": [math.nan] * 32},
    "negative part": {"mean": [-1.0] * 32},
    "huge key count": {"hot_keys": [{"key": "k", "count": 2**62}]},
    "negative key count": {"keys_seen": -1},
}


def valid_rows(topic: str = "public/default/sound") -> list[Row]:
    """Build valid rows, including the day's last minute, null optional columns and hot keys."""
    numbers = (0, 1, 2, 3, 1_439)
    rows = [minute(topic, 0, number, 20.0) for number in numbers]
    unknown = dict.fromkeys(("hash_start", "hash_end", "active_segments", "mean", "max"))
    keys = {"hot_keys": [{"key": "k", "count": 3}], "keys_seen": 9, "keys_error": 0}
    return [*rows, minute(topic, 1, 4, 20.0, **unknown), minute(topic, 2, 5, 1.0, observed_ms=1, **keys)]


@pytest.mark.nightly
def test_invalid_rows_are_dropped(session: SparkSession, tmp_path: Path) -> None:
    invalid = [
        minute(f"public/default/{number}", 0, 1, 5.0, **fields)
        for number, fields in enumerate(INVALID.values())
    ]
    history = record(tmp_path / "history", valid_rows(), invalid)
    found = read_history(session, str(history), first=DAY, last=DAY).collect()
    assert {row["topic"] for row in found} == {"topic://public/default/sound"}
    assert len(found) == len(valid_rows())

    # A job that does not need the parts neither reads nor checks them.
    files = recorded_files(str(history), first=DAY, last=DAY)
    found = read_recorded(session, str(history), files, columns=["hot_keys"]).collect()
    assert len(found) == len(valid_rows()) + sum(case.endswith(" part") for case in INVALID)


@pytest.mark.nightly
def test_compaction_keeps_valid_rows(session: SparkSession, tmp_path: Path) -> None:
    """An invalid row must not win deduplication, because the file with the valid row is deleted."""
    invalid = [minute("public/default/sound", 0, 1, 5.0, **fields) for fields in INVALID.values()]
    history = record(tmp_path / "history", valid_rows(), invalid)
    before = read_history(session, str(history), first=DAY, last=DAY).collect()
    summary = compact.compact(session, str(history), before=DAY + timedelta(days=1))
    assert summary == {"days": 1, "files": 2, "unreadable": []}
    after = read_history(session, str(history), first=DAY, last=DAY).collect()
    assert len(before) == len(valid_rows())
    assert sorted(map(str, after)) == sorted(map(str, before))


@pytest.mark.nightly
@pytest.mark.slow
def test_stray_timestamp_does_not_extend_replay(session: SparkSession, tmp_path: Path) -> None:
    far = minute("public/default/sound", 0, 1, 5.0, **INVALID["far future"])
    history = record(tmp_path / "history", [*valid_rows(), far])
    arguments = ["--day", str(DAY), "--history", str(history), "--output", str(tmp_path)]
    options = policy_replay.parse_options([*arguments, "--profile", "pip-483"], {})
    policy_replay.run(session.newSession(), options)
    (results,) = tmp_path.glob("all/*/results.parquet")
    (row,) = session.read.parquet(str(results)).collect()
    assert row["minutes"] == 1_440


@pytest.mark.nightly
def test_glob_characters_in_paths_are_literal(session: SparkSession, tmp_path: Path) -> None:
    history = record(tmp_path / "a[1]{b,c}*? \\x", valid_rows(), valid_rows("public/default/b"))
    day = history / f"day={DAY}"
    (day / "1.parquet").rename(day / "[0-9]{1}*.parquet")
    arguments = ["--day", str(DAY), "--history", str(history), "--output", str(tmp_path / "out")]
    result = daily_report.report(session, daily_report.parse_options(arguments, {}))
    assert (result["topics"], result["minutes"]) == (2, 2 * len(valid_rows()))
    summary = compact.compact(session, str(history), before=DAY + timedelta(days=1))
    assert summary == {"days": 1, "files": 2, "unreadable": []}
    assert read_history(session, str(history), first=DAY, last=DAY).count() == 2 * len(valid_rows())


def test_plain_paths_are_not_escaped() -> None:
    for path in ("/data/history", "s3a://bucket/a b/ü", "hdfs://node:8020/day=2026-01-01/1-ab.parquet"):
        assert escape_glob(path) == path


def test_last_day_before_first_is_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    days = ["--day", str(DAY), "--last-day", str(DAY - timedelta(days=1))]
    with pytest.raises(SystemExit):
        policy_replay.parse_options(days, {})
    assert f"--last-day ({DAY - timedelta(days=1)}) is before --day ({DAY})" in capsys.readouterr().err
