"""Batch jobs with corrupt history files, invalid directories and write failures."""

import csv
import errno
import os
from datetime import timedelta
from pathlib import Path
from random import Random

import pyarrow.compute as pc
import pyarrow.parquet as pq
import pytest
from py4j.protocol import Py4JJavaError
from pyspark.sql import SparkSession

from scalable.locations import read_bytes
from spark.batch import compact, daily_report, policy_replay
from spark.errors import summarize_error
from spark.history import DAY_MS, RecordedFiles, read_recorded, recorded_files
from tests.system.spark.recorded import DAY, Row, minute, record

pytestmark = pytest.mark.spark

MINUTES = 400
TOMORROW = DAY + timedelta(days=1)
DAMAGED = f"day={DAY}/1.parquet"


def random_minutes(topic: str, seed: int) -> list[Row]:
    """Build random rows, which compress poorly and so make a large file."""
    random = Random(seed)
    return [
        minute(topic, 0, number, random.random(), mean=[random.random() for _ in range(32)])
        for number in range(MINUTES)
    ]


@pytest.fixture
def history(tmp_path: Path) -> Path:
    """Three files for one day. The second has corrupt data but a valid footer."""
    topics = ("public/default/a", "public/default/b", "public/default/c")
    written = record(
        tmp_path / "history", *(random_minutes(topic, seed) for seed, topic in enumerate(topics))
    )
    with (written / DAMAGED).open("r+b") as file:
        file.seek(4_000)
        file.write(Random(1).randbytes(26_000))
    found = recorded_files(str(written), first=DAY, last=DAY)
    assert (len(found.readable), found.unreadable) == (3, ())
    return written


def next_day(history: Path) -> Path:
    """Add two valid files for the following day."""
    later = history / f"day={TOMORROW}"
    later.mkdir()
    for number in (0, 2):
        rows = pq.read_table(history / f"day={DAY}/{number}.parquet", partitioning=None)
        column = rows.schema.get_field_index("minute_ms")
        moved = rows.set_column(column, "minute_ms", pc.add(rows["minute_ms"], DAY_MS))
        pq.write_table(moved, later / f"{number}.parquet")
    return later


@pytest.mark.nightly
def test_daily_report_skips_corrupt_file(session: SparkSession, history: Path, tmp_path: Path) -> None:
    arguments = ["--day", str(DAY), "--history", str(history), "--output", str(tmp_path)]
    result = daily_report.report(session, daily_report.parse_options(arguments, {}))
    assert (result["topics"], result["minutes"], result["unreadable"]) == (2, 2 * MINUTES, [DAMAGED])


@pytest.mark.nightly
@pytest.mark.slow
def test_replay_skips_corrupt_file(session: SparkSession, history: Path, tmp_path: Path) -> None:
    arguments = ["--day", str(DAY), "--history", str(history), "--output", str(tmp_path)]
    options = policy_replay.parse_options([*arguments, "--profile", "pip-483"], {})
    result = policy_replay.run(session.newSession(), options)
    assert [policy["topics"] for policy in result["policies"]] == [2]
    assert result["unreadable"] == [DAMAGED]
    rows = csv.DictReader(read_bytes(f"{result['results']}/results.csv").decode("utf-8-sig").splitlines())
    assert {row["unreadable_files"] for row in rows} == {"1"}


def test_compaction_leaves_corrupt_file_in_place(session: SparkSession, history: Path) -> None:
    later = next_day(history)
    summary = compact.compact(session, str(history), before=TOMORROW + timedelta(days=1))
    assert summary == {"days": 2, "files": 4, "unreadable": [DAMAGED]}
    assert (history / DAMAGED).exists()
    assert len(list((history / f"day={DAY}").glob("*.parquet"))) == 2
    (written,) = later.glob("*.parquet")
    assert pq.read_table(written, partitioning=None).num_rows == 2 * MINUTES


@pytest.mark.nightly
def test_compaction_continues_after_failed_day(
    session: SparkSession, history: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    later = next_day(history)
    merge = compact._merge

    def on_a_full_disk(
        session: SparkSession, files: object, location: str, path: str, recorded: RecordedFiles
    ) -> RecordedFiles:
        if path.endswith(str(DAY)):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return merge(session, files, location, path, recorded)

    monkeypatch.setattr(compact, "_merge", on_a_full_disk)
    with pytest.raises(OSError, match=f"Could not compact {DAY}.*No space left on device"):
        compact.compact(session, str(history), before=TOMORROW + timedelta(days=1))
    assert len(list((history / f"day={DAY}").glob("*.parquet"))) == 3
    assert len(list(later.glob("*.parquet"))) == 1


@pytest.mark.nightly
def test_invalid_day_directories_are_ignored(session: SparkSession, history: Path) -> None:
    (history / "day=2026-13-45").mkdir()
    (history / "day=0000-01-01").mkdir()
    (history / "day=2026-01-01").write_text("no directory")
    assert len(recorded_files(str(history), first=DAY, last=DAY).readable) == 3
    assert compact.compact(session, str(history), before=TOMORROW)["days"] == 1


@pytest.mark.nightly
def test_error_summary_includes_root_cause(session: SparkSession, history: Path) -> None:
    damaged = RecordedFiles((DAMAGED,), ())
    with pytest.raises(Py4JJavaError) as failed:
        read_recorded(session, str(history), damaged).collect()
    message = summarize_error(failed.value)
    cause = failed.value.java_exception
    while cause.getCause() is not None:
        cause = cause.getCause()
    assert "FAILED_READ_FILE" in message
    assert message.endswith(cause.getMessage())
    assert "\tat " not in message


@pytest.mark.nightly
def test_error_summary_reports_full_disk_once() -> None:
    message = (
        "An error occurred.\n: org.apache.spark.SparkException: [TASK_WRITE_FAILED] Task failed\n\tat a.b(c)"
        "\nCaused by: org.apache.parquet.CloseException: Unable to close resource\n\tat a.b(c:1)"
        "\nCaused by: org.apache.hadoop.fs.FSError: java.io.IOException: No space left on device\n\t... 9"
        "\nCaused by: java.io.IOException: No space left on device\n\tat a.b(c:1)\n\t... 9 more\n"
    )
    summary = "An error occurred.\n: org.apache.spark.SparkException: [TASK_WRITE_FAILED] Task failed"
    assert summarize_error(OSError(message)) == f"{summary}: No space left on device"
    assert (
        summarize_error(OSError(f"{summary}: No space left on device\n\tat a.b(c:1)\n{message}")).count(
            "space"
        )
        == 1
    )
    assert summarize_error(ValueError("no stack")) == "no stack"
