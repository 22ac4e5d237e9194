"""Options are validated before Spark starts."""

from pathlib import Path
from types import ModuleType

import pytest

from scalable.spark.options import source_options
from spark.batch import compact, daily_report, policy_replay

pytestmark = pytest.mark.core


@pytest.mark.parametrize("option", ["--capacity", "--max-segments", "--warm-up-seconds"])
@pytest.mark.parametrize("value", ["-1", "nan", "1e999"])
def test_out_of_range_number_is_usage_error(
    option: str, value: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as caught:
        policy_replay.parse_options([option, value], {})
    assert caught.value.code == 2
    assert option.strip("-").replace("-", "_") in capsys.readouterr().err.replace("-", "_")


@pytest.mark.parametrize(
    ("job", "option"),
    [(daily_report, "--day"), (policy_replay, "--day"), (policy_replay, "--last-day"), (compact, "--before")],
)
@pytest.mark.parametrize("value", ["20261127", "2026-W48-5", "0001-01-01", "tomorrow"])
def test_invalid_date_is_usage_error(
    job: ModuleType, option: str, value: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as caught:
        job.parse_options([option, value], {})
    assert caught.value.code == 2
    assert f"argument {option}: {value!r} is not a valid date" in capsys.readouterr().err


@pytest.mark.parametrize("text", ["{", "[" * 60_000, '{"maxSegments": ' + "[" * 500 + "]" * 500 + "}"])
def test_malformed_policy_is_usage_error(
    text: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    policy = tmp_path / "policy.json"
    policy.write_text(text)
    with pytest.raises(SystemExit) as caught:
        policy_replay.parse_options(["--policy", str(policy)], {})
    assert caught.value.code == 2
    assert "--policy: " in capsys.readouterr().err


@pytest.mark.parametrize("option", ["starting", "ending"])
@pytest.mark.parametrize(
    "text", ["{", '{"positions": ' + "[" * 60_000, '{"incarnation": ' + "9" * 5_000 + "}"]
)
def test_malformed_checkpoint_error_names_option(option: str, text: str) -> None:
    options = {
        "topic": "topic://public/default/none",
        "url": "http://127.0.0.1:1",
        "token": "x",
        option: text,
    }
    with pytest.raises(ValueError, match=f"{option} is not a checkpoint"):
        source_options(options)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"startingOffset": "latest"}, "no option startingoffset. Did you mean startingOffsets"),
        ({"kafka.bootstrap.servers": "a:9092"}, "Set url"),
        ({"subscribePattern": "a.*"}, "List the topics in subscribe"),
        ({"minOffsetsPerTrigger": "5"}, "Use a trigger interval"),
        ({"orderBy": "key"}, "no option orderby. Its options are url, "),
        ({"topic": "a"}, "only one of topic and subscribe"),
        ({"starting": "latest", "STARTINGTIMESTAMP": "1"}, "only one of starting and startingTimestamp"),
        ({"startingTimestamp": "2026-11-27T08:00"}, "a time with a zone"),
        ({"startingTimestamp": "2", "endingTimestamp": "1"}, "before startingTimestamp"),
        ({"endingOffsets": "earliest"}, "must be latest or a checkpoint"),
        ({"startingOffsets": '{"a": {"0": 1}}'}, "one entry for each of"),
        ({"startingOffsets": '{"a": {"0": -3}, "b": {}}'}, "startingOffsets is not a checkpoint"),
        ({"minPartitions": "0"}, "at least 1"),
    ],
)
def test_unknown_and_conflicting_reader_options_are_rejected(options: dict[str, str], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        source_options({"url": "http://127.0.0.1:1", "token": "x", "subscribe": "a,b", **options})
