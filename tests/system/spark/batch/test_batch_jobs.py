"""The daily report, compaction and policy replay on synthetic history."""

import csv
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
import pytest
from pyspark.sql import DataFrame, SparkSession

from scalable.replay.studies import replay
from scalable.replay.traces import ReplayConfig, uniform
from spark.batch import compact, daily_report, policy_replay
from spark.batch.report_summary import recommend
from spark.history import SCHEMA, read_history
from tests.system.spark.recorded import DAY, PARTS, Row, minute, record

pytestmark = pytest.mark.spark

HALVES = ((0, 0x7FFF), (0x8000, 0xFFFF))


def two_segments(topic: str, number: int, rates: Sequence[float], **fields: object) -> list[Row]:
    """Build one minute of history for a topic with two segments."""
    return [
        minute(
            topic, segment, number, rate, hash_start=half[0], hash_end=half[1], active_segments=2, **fields
        )
        for segment, (half, rate) in enumerate(zip(HALVES, rates, strict=True))
    ]


@pytest.mark.slow
def test_daily_report_finds_hot_spots_and_excess_capacity(session: SparkSession, tmp_path: Path) -> None:
    hot_part = [0.0] * (PARTS - 1) + [300.0]
    rows = [
        row for number in range(60) for row in two_segments("public/default/a", number, (100.0 + number, 0))
    ]
    sampled_keys = {
        "hot_keys": [{"key": "DL", "count": 60}, {"key": "AA", "count": 10}],
        "keys_seen": 100,
        "keys_error": 5,
    }
    rows += [
        minute("public/default/b", 0, number, 300.0, mean=hot_part, **sampled_keys) for number in range(30)
    ]
    rows += [minute("public/other/c", 0, 0, 9.0)]
    history = record(tmp_path / "history", rows)
    arguments = ["--day", str(DAY), "--namespace", "public/default", "--segment-rate", "200"]
    options = daily_report.parse_options(
        [*arguments, "--history", str(history), "--output", str(tmp_path / "reports")], {}
    )
    result = daily_report.report(session, options)
    output = Path(result["report"]).parent
    first, second = pq.read_table(output / "topics.parquet").to_pylist()
    assert (first["topic"], first["minutes"]) == ("topic://public/default/a", 60)
    assert first["messages_in"] == pytest.approx(60 * sum(range(100, 160)))
    assert first["trend_per_hour"] == pytest.approx(60)
    assert first["skew"] == pytest.approx(2)
    assert (first["segment_hours"], first["needed_hours"], first["waste_hours"]) == pytest.approx((2, 1, 1))
    assert (second["waste_hours"], second["minutes_over_capacity"]) == (pytest.approx(-0.5), 30)
    segments = pq.read_table(output / "segments.parquet").to_pylist()
    assert [segment["peak_rate"] for segment in segments] == [300, 159, 0]
    part = pq.read_table(output / "parts.parquet").to_pylist()[0]
    assert (part["part"], part["part_start"], part["part_end"]) == (31, 65_536 - 2_048, 65_535)
    assert part["share_of_segment"] == pytest.approx(1)
    hottest, other = pq.read_table(output / "keys.parquet").to_pylist()
    assert (hottest["key"], other["key"], hottest["topic"]) == ("DL", "AA", "topic://public/default/b")
    assert (hottest["count"], hottest["error"], hottest["seen"]) == (1_800, 150, 3_000)
    assert (hottest["share_at_least"], hottest["share_at_most"]) == pytest.approx((0.6, 0.65))
    bounds = hottest["messages_at_least"], hottest["messages_at_most"]
    assert bounds == pytest.approx((0.6 * 540_000, 0.65 * 540_000))
    (file,) = (output / "topics.csv").glob("*.csv")
    assert pa.csv.read_csv(file)["topic"].to_pylist() == [first["topic"], second["topic"]]
    assert (result["minutesWithData"], result["minutesOfDay"], result["unreadable"]) == (60, 1_440, [])
    hours = pq.read_table(output / "hours.parquet").to_pylist()
    coverage = [(hour["hour"], hour["minutes_with_data"], hour["topics"]) for hour in hours]
    assert coverage == [(0, 60, 2), *((hour, 0, 0) for hour in range(1, 24))]
    (file,) = (output / "hours.csv").glob("*.csv")
    assert pa.csv.read_csv(file)["minutes_with_data"].to_pylist() == [60] + [0] * 23
    page = (output / "report.html").read_text()
    assert "60 of the day's 1,440 minutes have data." in page
    opening = page.partition("<img")[0]
    for text in (
        "2 topics received 1,006,200 messages.",
        "The busiest was topic://public/default/b, with a peak of 300 messages/s.",
        "1 topic had a segment above the assumed capacity of 200 messages/s.",
        "Its peak of 300 messages/s needed an estimated 2 segments.",
        "It used 2.0 segment-hours, but needed an estimated 1.0.",
    ):
        assert text in opening
    assert "<td>324,000 to 351,000</td><td>60.0% to 65.0%</td>" in page
    assert "topic://public/other/c" not in page
    assert "data:image/png;base64," in page


SPECIAL_KEYS = ['{"a":1,"b":2}', " spaced ", "a,b", "a line\nand another", 'back\\slash\\"', '"', "", "é"]


def test_report_preserves_special_characters_in_keys_and_unreadable_files(
    session: SparkSession, tmp_path: Path
) -> None:
    keys = [{"key": text, "count": 60 + number} for number, text in enumerate(SPECIAL_KEYS)]
    row = minute("public/default/we ird'\"é", 0, 0, 100.0, hot_keys=keys, keys_seen=600, keys_error=0)
    history = record(tmp_path / "history", [row])
    (history / f"day={DAY}" / "<cut>.parquet").write_bytes(b"PAR1")
    arguments = ["--day", str(DAY), "--history", str(history), "--output", str(tmp_path / "out")]
    options = daily_report.parse_options(arguments, {})
    result = daily_report.report(session.newSession(), options)
    (file,) = (Path(result["report"]).parent / "keys.csv").glob("*.csv")
    with file.open(newline="") as lines:
        found = list(csv.DictReader(lines))
    assert sorted(each["key"] for each in found) == sorted(SPECIAL_KEYS)
    assert {each["topic"] for each in found} == {row["topic"]}
    assert (result["topics"], result["unreadable"]) == (1, [f"day={DAY}/<cut>.parquet"])
    note = f"Unreadable files skipped (1): day={DAY}/&lt;cut&gt;.parquet."
    assert note in Path(result["report"]).read_text()


def read_day(session: SparkSession, directory: Path, rows: list[Row]) -> DataFrame:
    """Write the rows and read them back as the report does."""
    return read_history(session, str(record(directory, rows)), first=DAY, last=DAY)


def test_key_shares_are_weighted_by_sampling_rate(session: SparkSession, tmp_path: Path) -> None:
    """Nodes sample every message at night, a tenth by day, and none in some minutes."""
    night = {"hot_keys": [{"key": "X", "count": 60_000}], "keys_seen": 60_000, "keys_error": 0}
    counts = [{"key": "Y", "count": 500_000}, {"key": "X", "count": 40_000}]
    day = {"hot_keys": counts, "keys_seen": 600_000, "keys_error": 30_000}
    unseen: dict[str, object] = {"hot_keys": [], "keys_seen": 0, "keys_error": 0}
    rows = [minute("public/default/a", 0, number, 1_000.0, **night) for number in range(3)]
    rows += [minute("public/default/a", 1, number, 100_000.0, **day) for number in range(3)]
    rows += [minute("public/default/a", 2, 0, 5_000.0, **unseen), minute("public/default/a", 3, 0, 70.0)]
    rows += [minute("public/default/b", 0, 0, 20.0, observed_ms=30_000, **night)]
    y, x, b = daily_report.hot_keys(read_day(session, tmp_path, rows)).collect()
    assert (y["key"], x["key"], b["key"], b["topic"]) == ("Y", "X", "X", "topic://public/default/b")
    messages = 3 * 60 * 101_000
    assert y["messages_at_least"] == pytest.approx(3 * 5_000_000)
    assert x["messages_at_least"] == pytest.approx(3 * (60_000 + 400_000))
    assert (b["messages_at_most"], b["share_at_least"], b["share_at_most"]) == pytest.approx((600, 1, 1))
    for key in (x, y):
        assert key["share_at_least"] == pytest.approx(key["messages_at_least"] / messages)
        assert key["share_at_most"] == pytest.approx((key["messages_at_least"] + 3 * 300_000) / messages)
    assert (y["count"], y["error"], y["seen"]) == (1_500_000, 90_000, 3 * 660_000)


def test_keys_are_ranked_by_their_range(session: SparkSession, tmp_path: Path) -> None:
    """With more equally frequent keys than a sample lists, the lower bounds are close to zero."""
    even = [{"key": f"k{number:02}", "count": 1} for number in range(12)]
    rows = [
        minute("public/default/a", 0, 0, 1_000.0, hot_keys=even, keys_seen=12_000, keys_error=999),
        minute("public/default/b", 0, 0, 1.0, hot_keys=even[:1], keys_seen=1, keys_error=0),
    ]
    keys = daily_report.hot_keys(read_day(session, tmp_path, rows)).collect()
    bounds = [(round(key["messages_at_least"]), round(key["messages_at_most"])) for key in keys]
    assert bounds == [(5, 5_000)] * daily_report.KEYS_PER_TOPIC + [(60, 60)]


def test_each_problem_gets_its_own_recommendation(session: SparkSession, tmp_path: Path) -> None:
    one_key = {"hot_keys": [{"key": "DL", "count": 90}], "keys_seen": 100, "keys_error": 0}
    rows = [
        *two_segments("public/default/key", 0, (200.0, 0.0), **one_key),
        *two_segments("public/default/short", 0, (150.0, 150.0)),
        *two_segments("public/default/uneven", 0, (110.0, 10.0), **one_key),
        *two_segments("public/default/well", 0, (90.0, 90.0)),
        minute("public/default/large", 0, 0, 1.0, active_segments=64),
    ]
    history = read_day(session, tmp_path, rows)
    minutes = daily_report.topic_minutes(history, 100)
    topics = daily_report.summarize_topics(minutes, 100)
    problems = daily_report.find_problems(history, minutes, topics, 100).toArrow().to_pylist()
    found = {each["topic"].rpartition("/")[2]: " ".join(recommend(each, 100)) for each in problems}
    assert list(found) == ["key", "uneven", "short", "large"]
    assert "The key 'DL' alone reached an estimated 180 messages/s" in found["key"]
    assert "autoscale decisions public/default/uneven" in found["uneven"]
    assert "maxSegments allows 3" in found["short"]
    assert "merge segments" in found["large"]


def test_split_in_mid_minute_causes_no_skew(session: SparkSession, tmp_path: Path) -> None:
    half = {"observed_ms": 30_000, "active_segments": 2}
    rows = [
        minute("public/default/a", 0, 0, 1_000.0, active_segments=2),
        minute("public/default/a", 1, 0, 2_000.0, **half),
        minute("public/default/a", 1, 1, 1_000.0, active_segments=2),
        minute("public/default/a", 0, 1, 1_000.0, active_segments=2),
        # A parent and its two children.
        *(minute("public/default/a", segment, 2, 1_000.0, **half) for segment in (2, 3, 4)),
    ]
    history = read_day(session, tmp_path, rows)
    minutes = daily_report.topic_minutes(history, 1_500).orderBy("minute_ms").collect()
    assert [each["skew"] for each in minutes] == pytest.approx([1, 1, None])
    assert [each["hottest"] for each in minutes[:2]] == [2_000, 1_000]  # Rate while observed.
    means = {each["segment_id"]: each["mean_rate"] for each in daily_report.hot_segments(history).collect()}
    assert means == pytest.approx({0: 1_000, 1: (2_000 * 30 + 1_000 * 60) / 90, 2: 1_000, 3: 1_000, 4: 1_000})


def test_jobs_say_that_the_day_has_no_history(session: SparkSession, tmp_path: Path) -> None:
    history = record(tmp_path / "history", [minute("public/default/a", 0, 0, 1.0)])
    arguments = ["--day", str(DAY - timedelta(days=1)), "--history", str(history), "--output", str(tmp_path)]
    result = daily_report.report(session, daily_report.parse_options(arguments, {}))
    page = Path(result["report"]).read_text()
    reason = f"on {DAY - timedelta(days=1)}. The latest day in the history is {DAY}."
    assert result["notice"] == f"No load was recorded {reason}"
    assert result["notice"] in page
    assert "0 of the day's 1,440 minutes have data." in page
    result = policy_replay.run(session, policy_replay.parse_options(arguments, {}))
    assert (result["policies"], result["notice"].endswith(f"recorded load {reason}")) == ([], True)


def test_compaction_preserves_rows(session: SparkSession, tmp_path: Path) -> None:
    rows = [minute("public/default/a", 0, number, float(number)) for number in range(20)]
    cut_short = {**rows[3], "observed_ms": 1_000, "msg_rate_in": 99.0}
    history = record(tmp_path, rows[:7], rows[5:], [cut_short])

    def read() -> pa.Table:
        found = read_history(session, str(history), first=DAY, last=DAY).drop("day")
        return found.orderBy("minute_ms").toArrow().select(SCHEMA.names)

    before = read()
    assert before["msg_rate_in"].to_pylist() == [float(number) for number in range(20)]
    assert compact.compact(session, str(history), before=DAY) == {"days": 0, "files": 0, "unreadable": []}
    tomorrow = DAY + timedelta(days=1)
    assert compact.compact(session, str(history), before=tomorrow) == {
        "days": 1,
        "files": 3,
        "unreadable": [],
    }
    assert read().equals(before)
    assert len(list((history / f"day={DAY}").iterdir())) <= 2  # The data file and Spark's checksum.
    assert compact.compact(session, str(history), before=tomorrow) == {
        "days": 0,
        "files": 0,
        "unreadable": [],
    }


@pytest.mark.slow
def test_spark_replay_matches_local_replay(session: SparkSession, tmp_path: Path) -> None:
    minutes = 120
    rates = [5_000.0 + 500 * number for number in range(minutes)]
    rows = [minute("public/default/grows", 0, number, rate) for number, rate in enumerate(rates)]
    rows += [minute("public/default/calm", 0, number, 10.0) for number in range(minutes)]
    rows += [minute("public/other/c", 0, number, 10.0) for number in range(minutes)]
    history = record(tmp_path / "history", rows)
    arguments = ["--day", str(DAY), "--namespace", "public/default", "--history", str(history)]
    rules = ["pip-483", "pravega"]
    profiles = [f"--profile={rule}" for rule in rules]
    options = policy_replay.parse_options([*arguments, *profiles, "--output", str(tmp_path / "out")], {})
    result = policy_replay.run(session.newSession(), options)
    found = pq.read_table(Path(result["results"]) / "results.parquet").to_pylist()
    assert [(row["topic"].rpartition("/")[2], row["policy"]) for row in found] == [
        (topic, rule) for topic in ("calm", "grows") for rule in rules
    ]
    seconds = np.arange(0.0, minutes * 60, 10.0)
    load = np.interp(seconds, (np.arange(minutes) + 0.5) * 60, rates)
    setup = ReplayConfig(initial_segments=1, warm_up_seconds=0)
    for row in found[2:]:
        expected = replay("grows", load, row["policy"], config=setup, keys=uniform())[0]
        assert row["actions"] == expected.actions > 0
        assert row["violation_percent"] == expected.violation_percent
        assert row["segments_over_clairvoyant"] == expected.segments_over_clairvoyant
    assert {policy["policy"]: policy["topics"] for policy in result["policies"]} == dict.fromkeys(rules, 2)


def test_key_distribution_follows_recorded_parts(session: SparkSession) -> None:
    rows = [
        *two_segments("public/default/a", 0, (32.0, 0.0)),
        minute("public/default/a", 2, 1, 32.0, hash_start=None, hash_end=None),
    ]
    recorded = session.createDataFrame(pa.Table.from_pylist(rows, schema=SCHEMA))
    keys = policy_replay.key_distribution(policy_replay.load_by_range(recorded).toArrow())
    assert keys.below[[0, 0x4000, 0x8000, 0x10000]].tolist() == pytest.approx([0, 0.5, 1, 1])
