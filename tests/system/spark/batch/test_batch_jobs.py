"""The daily report, compaction and policy replay on synthetic history."""

from collections.abc import Iterable, Mapping, Sequence
from datetime import timedelta
from pathlib import Path

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
import pytest
from pyspark.sql import SparkSession

from scalable.domain.load import ThresholdPeriod
from scalable.domain.reports.advice import ExportedTopic, PolicyExport, PolicyGroup, Verdict
from scalable.domain.reports.daily import KeyShare, Point, TopicDay
from scalable.locations import read_bytes
from scalable.replay.studies import replay
from scalable.replay.traces import ReplayConfig, uniform
from spark.batch import compact, daily_report, policy_replay
from spark.batch.runner import Result
from spark.history import SCHEMA, read_history
from tests.system.spark.recorded import DAY, START_MS, Row, minute, record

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


SPECIAL_KEYS = ['{"a":1,"b":2}', " spaced ", "a\0b", "a line\nand another", 'back\\slash\\"', '"', "", "é"]
SPECIAL_NAME = "we ird'\"é"


def sampled(seen: int, error: int, counts: Mapping[str, int]) -> Row:
    keys = [{"key": key, "count": count} for key, count in counts.items()]
    return {"hot_keys": keys, "keys_seen": seen, "keys_error": error}


def report_rows() -> dict[str, list[Row]]:
    """Build the history of one topic for each case, still without its name."""
    half: Row = {"observed_ms": 30_000, "active_segments": 2}
    hot = sampled(100, 5, {"DL": 60, "AA": 10})
    return {
        "growing": [
            *(minute("", 0, number, 150.0) for number in range(30)),
            *(row for number in range(30, 60) for row in two_segments("", number, (75.0, 75.0))),
            *(row for number in range(190, 200) for row in two_segments("", number, (120.0, 120.0))),
        ],
        "unknown": [minute("", 0, 0, 150.0)],
        "changed": [minute("", 0, number, 100.0) for number in range(5)],
        "newborn": [minute("", 0, 0, 20_000.0, observed_ms=30), minute("", 0, 1, 20.0)],
        "extreme": [minute("", 0, 0, 150.0)],
        "fanned-out": [minute("", 0, 0, 10.0, msg_rate_out=1_000.0)],
        "hot-key": [row for number in range(3) for row in two_segments("", number, (200.0, 0.0), **hot)],
        "warm-key": [minute("", 0, number, 110.0, **hot) for number in range(10)],
        "reread": [minute("", 0, number, 10.0, msg_rate_out=2_000.0, **hot) for number in range(10)],
        "many-keys": [minute("", 0, 0, 1.0, **sampled(100, 9, {f"k{number}": 1 for number in range(12)}))],
        # Nodes sample every message at night, a tenth by day, and none in some minutes.
        "sampled": [
            minute("", 0, 0, 1_000.0, **sampled(60_000, 0, {"X": 60_000})),
            minute("", 0, 1, 100_000.0, **sampled(600_000, 30_000, {"Y": 500_000, "X": 40_000})),
            minute("", 0, 2, 5_000.0, **sampled(0, 0, {})),
        ],
        "splitting": [
            minute("", 0, 0, 100.0, active_segments=2),
            minute("", 1, 0, 200.0, **half),
            *(minute("", segment, 1, rate, **half) for segment, rate in enumerate((150.0, 5.0, 5.0))),
        ],
        SPECIAL_NAME: [minute("", 0, 0, 1.0, **sampled(600, 0, dict.fromkeys(SPECIAL_KEYS, 60)))],
    }


def export_policies(ids: Mapping[str, int]) -> PolicyExport:
    """Give most topics low thresholds and no autoscaling. One more topic is large, but has no traffic."""

    def group(names: Iterable[str], thresholds: Sequence[float], **fields: object) -> PolicyGroup:
        policy = {"enabled": False, "mergeMsgRateInThreshold": 1, "mergeMsgRateOutThreshold": 1, **fields}
        for axis, threshold in zip(
            ("MsgRateIn", "BytesRateIn", "MsgRateOut", "BytesRateOut"), thresholds, strict=True
        ):
            policy[f"split{axis}Threshold"] = threshold
        topics = [
            ExportedTopic(
                topic=name, incarnation=ids.get(name, 99), segments=1 if name in ids else 8, created_at_ms=0
            )
            for name in names
        ]
        return PolicyGroup(policy, topics)

    usual = [name for name in ids if name not in ("unknown", "extreme")]
    past = {ids[name]: [ThresholdPeriod(0, (100, 1e9, 500, 1e9))] for name in usual}
    past[ids["extreme"]] = [ThresholdPeriod(0, (5e-324, 1e308, 0, -1))]
    past[ids["changed"]] = [
        ThresholdPeriod(START_MS + 150_000, (40, 1e9, 500, 1e9)),
        ThresholdPeriod(START_MS + 240_000, (1_000, 1e9, 500, 1e9)),
    ]
    return PolicyExport(
        past_thresholds=past,
        groups=(
            group(usual, [100, 1e9, 500, 1e9]),
            group(["extreme"], [5e-324, 1e308, 0, -1]),
            group(["silent"], [100, 1e9, 500, 1e9], enabled=True, minSegments=8),
        ),
    )


@pytest.mark.slow
def test_daily_report_measures_each_topic_against_its_own_thresholds(
    session: SparkSession, tmp_path: Path
) -> None:
    cases = report_rows()
    ids = {name: number for number, name in enumerate(cases)}
    rows = [{**row, "topic": name, "incarnation": ids[name]} for name in cases for row in cases[name]]
    history = record(tmp_path / "history", rows)
    (history / f"day={DAY}" / "cut.parquet").write_bytes(b"PAR1")
    (path := tmp_path / "policies.json").write_bytes(msgspec.json.encode(export_policies(ids)))
    arguments = [f"--day={DAY}", f"--history={history}", f"--into={tmp_path}", f"--policies={path}"]
    result = daily_report.report(session, daily_report.parse_options(arguments, {}))
    days = {
        day.topic: day for day in msgspec.json.Decoder(TopicDay).decode_lines(read_bytes(result["report"]))
    }

    assert days.keys() == cases.keys()
    assert result["messages"] == sum(row["msg_rate_in"] * row["observed_ms"] / 1000 for row in rows)
    assert (result["stepMs"], result["unreadable"]) == (120_000, [f"day={DAY}/cut.parquet"])
    check_load(days)
    check_past_thresholds(days)
    check_keys(days)
    check_advice(result)


def check_load(days: Mapping[str, TopicDay]) -> None:
    growing = days["growing"]
    assert (growing.minutes, growing.messages) == (70, 684_000)
    assert (growing.overloaded_minutes, growing.peak_load) == (40, 1.5)
    assert (len(growing.points), growing.fewest_segments, growing.most_segments) == (35, 1, 2)
    assert growing.points[15] == Point(START_MS + 30 * 60_000, 150, 150, 200, 2, 0.75, 2)
    assert (growing.bytes_in, growing.bytes_out, growing.thresholds_changed) == (68_400_000, 0, False)
    assert (days["newborn"].peak_load, days["newborn"].overloaded_minutes) == (0.2, 0)
    assert (days["fanned-out"].peak_load, days["fanned-out"].points[0].capacity) == (2, 5)
    splitting = days["splitting"]
    assert (splitting.skew, splitting.overloaded_minutes) == (1, 0)


def check_past_thresholds(days: Mapping[str, TopicDay]) -> None:
    changed, unknown = days["changed"], days["unknown"]
    assert (changed.peak_load, changed.overloaded_minutes, changed.unjudged_minutes) == (2.5, 2, 2)
    assert [(point.judged_minutes, point.peak_load) for point in changed.points] == [
        (0, 0),
        (2, 2.5),
        (1, 0.1),
    ]
    assert (changed.thresholds[0], changed.thresholds_changed) == (1_000, True)
    assert (unknown.messages, unknown.peak_load, unknown.unjudged_minutes) == (9_000, 0, 1)


def check_keys(days: Mapping[str, TopicDay]) -> None:
    hot = days["hot-key"]
    assert hot.skew == 2
    assert hot.keys == (KeyShare("DL", 0.6, 0.65), KeyShare("AA", 0.1, 0.15))
    assert len(days["many-keys"].keys) == daily_report.KEYS_PER_TOPIC
    assert days["sampled"].keys == (KeyShare("Y", 500 / 606, 530 / 606), KeyShare("X", 46 / 606, 76 / 606))
    assert [each.key for each in days[SPECIAL_NAME].keys] == sorted(SPECIAL_KEYS)


def check_advice(result: Result) -> None:
    verdicts = msgspec.json.Decoder(Verdict).decode_lines(read_bytes(result["advice"]))
    advice = {verdict.topic: verdict.advice for verdict in verdicts if verdict.advice}

    assert result["replayedFromMs"] == START_MS
    assert (advice["hot-key"].cause, advice["hot-key"].key) == ("hot_key", "DL")
    assert advice["warm-key"].changes == advice["reread"].changes == {"enabled": True}
    assert "silent" not in advice, "shrinking needs a whole week"


@pytest.mark.nightly
def test_jobs_say_that_the_day_has_no_history(session: SparkSession, tmp_path: Path) -> None:
    history = record(tmp_path / "history", [minute("public/default/a", 0, 0, 1.0)])
    arguments = ["--day", str(DAY - timedelta(days=1)), "--history", str(history), "--output", str(tmp_path)]
    result = daily_report.report(session, daily_report.parse_options(arguments, {}))
    reason = f"on {DAY - timedelta(days=1)}. The latest day in the history is {DAY}."
    assert result["notice"] == f"No load was recorded {reason}"
    assert "report" not in result
    result = policy_replay.run(session, policy_replay.parse_options(arguments, {}))
    assert (result["policies"], result["notice"].endswith(f"recorded load {reason}")) == ([], True)


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("file_count", [1, 2])
def test_compaction_preserves_rows(
    session: SparkSession, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file_count: int
) -> None:
    rows = [minute("public/default/a", number, number, float(number)) for number in range(20)]
    cut_short = {**rows[3], "observed_ms": 1_000, "msg_rate_in": 99.0}
    history = record(tmp_path, rows[:7], rows[5:], [cut_short])
    size_bytes = sum(path.stat().st_size for path in history.glob("*/*.parquet"))
    monkeypatch.setattr(compact, "BYTES_PER_FILE", size_bytes // file_count + 1)

    def read() -> pa.Table:
        found = read_history(session, str(history), first=DAY, last=DAY).drop("day")
        return found.orderBy("minute_ms").toArrow().select(SCHEMA.names)

    before = read()
    assert before["msg_rate_in"].to_pylist() == [float(number) for number in range(20)]
    assert compact.compact(session, str(history), before=DAY) == {"days": 0, "files": 0, "unreadable": []}
    tomorrow = DAY + timedelta(days=1)
    assert compact.pending_bytes(str(history), before=tomorrow) == size_bytes
    assert compact.compact(session, str(history), before=tomorrow) == {
        "days": 1,
        "files": 3,
        "unreadable": [],
    }
    assert read().equals(before)
    assert len(list((history / f"day={DAY}").iterdir())) == file_count
    assert compact.pending_bytes(str(history), before=tomorrow) == 0
    assert compact.compact(session, str(history), before=tomorrow) == {
        "days": 0,
        "files": 0,
        "unreadable": [],
    }

    record(tmp_path, rows[:2])  # A late file repeats rows of the compacted one.
    assert read().equals(before)


@pytest.mark.nightly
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


@pytest.mark.nightly
def test_key_distribution_follows_recorded_parts(session: SparkSession) -> None:
    rows = [
        *two_segments("public/default/a", 0, (32.0, 0.0)),
        minute("public/default/a", 2, 1, 32.0, hash_start=None, hash_end=None),
    ]
    recorded = session.createDataFrame(pa.Table.from_pylist(rows, schema=SCHEMA))
    keys = policy_replay.key_distribution(policy_replay.load_by_range(recorded).toArrow())
    assert keys.below[[0, 0x4000, 0x8000, 0x10000]].tolist() == pytest.approx([0, 0.5, 1, 1])
