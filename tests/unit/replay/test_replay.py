"""The replay simulation and its command line."""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from scalable.domain.keyspace import HashRange, key_hash, segment_hash
from scalable.replay import command, synthetic, traces
from scalable.replay.profile import ProfileRules, resolve_policy
from scalable.replay.simulation import measure, simulate
from scalable.replay.studies import RULES, load_named
from scalable.replay.studies import replay as run_replay
from scalable.replay.topic import History
from scalable.replay.traces import InvalidTrace, KeyDistribution, ReplayConfig

SHORT = ReplayConfig(points=300, coarse_points=100)
JSON_KEYS = {
    "profile",
    "violation_percent",
    "over_capacity_percent",
    "segments_over_clairvoyant",
    "actions",
    "splits",
    "merges",
}


@pytest.mark.nightly
@pytest.mark.slow
def test_replay_reproduces_reference_results() -> None:
    load = load_named("Twitter_volume_AMZN", ReplayConfig())
    for rule, violation, segments, actions in (("pip-483", 0.34, 4.07, 77), ("pravega", 1.36, 1.78, 1888)):
        result, _ = run_replay("AMZN", load, rule, config=ReplayConfig(), keys=traces.uniform())
        assert result.violation_percent == pytest.approx(violation, abs=0.01)
        assert result.segments_over_clairvoyant == pytest.approx(segments, abs=0.01)
        assert result.actions == actions


@pytest.mark.parametrize("name", ["Twitter_volume_AMZN", "elb_request_count_8c0756", "nyc_taxi"])
def test_traces_are_scaled_capped_and_interpolated_by_time(name: str) -> None:
    trace, config = traces.read(traces.find(name)), ReplayConfig()
    load = load_named(name, config)
    count = config.coarse_points if name == "nyc_taxi" else config.points
    scale = config.scale_rate / np.percentile(trace.values[:count], config.scale_percentile)
    assert load.max() <= config.cap_rate
    assert len(load) == pytest.approx(trace.seconds[count - 1] / config.step_seconds, abs=1)
    for point in (0, 7, 50):
        step = trace.seconds[point] / config.step_seconds
        assert load[int(step)] == pytest.approx(min(config.cap_rate, trace.values[point] * scale), rel=0.2)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("rule", RULES)
def test_a_replay_is_deterministic_and_within_bounds(rule: str) -> None:
    load = load_named("elb_request_count_8c0756", SHORT)
    results = [run_replay("elb", load, rule, config=SHORT, keys=traces.uniform()) for _ in range(2)]
    assert results[0][0] == results[1][0]
    outcome = results[0][1]
    outcome.layout.check()
    assert outcome.segments.max() <= SHORT.max_segments
    assert outcome.segments.min() >= 1


@pytest.mark.parametrize("profile", ["pip-483", "recommended"])
@pytest.mark.parametrize(
    "spread",
    [
        pytest.param(traces.uniform(), marks=pytest.mark.nightly),
        pytest.param(traces.dominant(0.6), marks=pytest.mark.nightly),
        traces.zipf(0.8),
    ],
    ids=lambda each: each.name,
)
@pytest.mark.nightly
def test_skipping_idle_evaluations_does_not_change_outcome(profile: str, spread: KeyDistribution) -> None:
    config = replace(SHORT, points=16, scale_rate=120_000, max_segments=16)
    busy = load_named("elb_request_count_8c0756", config)
    history = History(np.r_[busy, np.full(100, 50.0), busy[:60], np.full(200, 9_000.0)], config)
    policy = resolve_policy(profile, {}, config.max_segments)
    outcomes = [
        simulate(history.load, ProfileRules(history, policy, screened=screened), history, spread)
        for screened in (False, True)
    ]
    assert outcomes[0].layout == outcomes[1].layout
    assert outcomes[0].splits == outcomes[1].splits
    assert outcomes[0].merges == outcomes[1].merges != []


def test_recommended_releases_segments_soon_after_a_short_burst() -> None:
    load = np.tile(np.r_[np.full(12, 200_000.0), np.full(168, 300.0)], 3)
    config = ReplayConfig(initial_segments=1)
    _, outcome = run_replay("bursts", load, "recommended", config=config, keys=traces.uniform())
    for cycle in outcome.segments.reshape(3, -1):
        assert cycle.max() >= 16
        assert (cycle[48:] == 1).all()


@pytest.mark.parametrize(
    ("field", "opening"),
    [("schedules", {"cron": "30 9 * * *"}), ("oneTimeSchedules", {"startsAt": "2027-01-15T09:30"})],
)
def test_schedule_raises_the_minimum_during_its_window(field: str, opening: dict[str, str]) -> None:
    override = {field: [{**opening, "durationSeconds": 1_200, "minSegments": 6}]}
    config = ReplayConfig(initial_segments=1, start_seconds=1_800_003_600)  # 2027-01-15T09:00Z
    _, outcome = run_replay(
        "idle", np.zeros(360), "recommended", config=config, keys=traces.uniform(), override=override
    )
    assert outcome.segments.tolist() == [1] * 180 + [6] * 120 + [1] * 60


@pytest.mark.parametrize(("retention_seconds", "segments"), [(0, 1), (86_400, 2)])
def test_retained_segments_count_towards_max_dag_depth(retention_seconds: int, segments: int) -> None:
    config = ReplayConfig(initial_segments=4, retention_seconds=retention_seconds)
    _, outcome = run_replay(
        "idle", np.zeros(360), "pip-483", config=config, keys=traces.uniform(), override={"maxDagDepth": 1}
    )
    assert outcome.segments[-1] == segments


def test_recommended_converges_faster_than_pip_483_after_load_step() -> None:
    config = ReplayConfig(initial_segments=1)
    load = load_named("step", config)
    result, outcome = run_replay("step", load, "recommended", config=config, keys=traces.uniform())
    assert result.converged_after_step_seconds is not None
    assert result.converged_after_step_seconds <= 30
    after = [step for step, _ in outcome.splits if step * config.step_seconds >= 3_600]
    assert len(set(after)) <= 2
    pip_483, _ = run_replay("step", load, "pip-483", config=config, keys=traces.uniform())
    assert pip_483.converged_after_step_seconds is not None
    assert pip_483.converged_after_step_seconds >= 14 * 60


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("profile", ["pip-483", "pulsar-5.0", "recommended"])
@pytest.mark.parametrize("segments", [1, 4, 8])
@pytest.mark.parametrize("period_seconds", [240, 3_600])
def test_sine_wave_around_threshold_does_not_flap(profile: str, segments: int, period_seconds: float) -> None:
    """Allow four operations, or one per segment if all segments cross the split threshold."""
    policy = resolve_policy(profile, {}, 64)
    swing = 1 + 0.2 * np.sin(2 * np.pi * np.arange(720) * 10 / period_seconds)
    config = ReplayConfig(initial_segments=segments, warm_up_seconds=0)
    fits = policy.merge_target_share * policy.split_msg_rate_in_threshold / policy.min_merge_segments
    for threshold in (policy.split_msg_rate_in_threshold, fits or policy.merge_msg_rate_in_threshold):
        load = segments * threshold * swing
        result, _ = run_replay("about", load, profile, config=config, keys=traces.uniform())
        assert result.actions <= max(4, segments)
        assert result.splits <= 4 or result.merges == 0


@pytest.mark.nightly
@pytest.mark.parametrize("profile", ["pip-483", "pulsar-5.0", "recommended"])
@pytest.mark.parametrize("minutes", [27, 30, 40, 50, 60, 70, 90])
@pytest.mark.parametrize("share", [0.2, 0.35, 0.5, 0.8])
@pytest.mark.slow
def test_square_wave_around_threshold_does_not_flap(profile: str, minutes: int, share: float) -> None:
    """This includes low periods that are long enough to allow a merge."""
    policy = resolve_policy(profile, {}, 64)
    config = ReplayConfig(initial_segments=1, warm_up_seconds=0)
    for phase in (0.0, 0.1, 0.25, 0.5, 0.75):
        high = (np.arange(720) / (6 * minutes) + phase) % 1 < share
        load = policy.split_msg_rate_in_threshold * np.where(high, 1.2, 0.8)
        result, _ = run_replay("jumps", load, profile, config=config, keys=traces.uniform())
        assert result.actions <= 4, phase


@pytest.mark.nightly
@pytest.mark.parametrize(
    "trace", [pytest.param("elb_request_count_8c0756", marks=pytest.mark.nightly), "nyc_taxi"]
)
def test_recommended_meets_its_documented_targets(trace: str) -> None:
    """A shortened run of the comparison in docs/concepts/autoscaling.md."""
    config = ReplayConfig(points=400, coarse_points=100)
    load = load_named(trace, config)
    recommended, pip_483, pravega = (
        run_replay(trace, load, rule, config=config, keys=traces.uniform())[0]
        for rule in ("recommended", "pip-483", "pravega")
    )
    assert recommended.violation_percent <= min(pip_483.violation_percent, pravega.violation_percent)
    assert recommended.segments_over_clairvoyant < pip_483.segments_over_clairvoyant
    assert recommended.actions < pravega.actions


@pytest.mark.parametrize(("segments", "rate"), [(1, 30_000), (4, 14_000), (8, 400_000), (16, 60_000)])
def test_dominant_key_is_isolated_within_three_splits(segments: int, rate: float) -> None:
    """A decision splits a segment at most once, so counting decisions is an upper bound."""
    config = ReplayConfig(initial_segments=segments, warm_up_seconds=0)
    load = np.full(40, float(rate))
    _, outcome = run_replay("flat", load, "recommended", config=config, keys=traces.dominant(0.6))
    hash16 = segment_hash(key_hash(traces.DOMINANT_KEY))
    rate_of_other_keys = 0.4 * rate * outcome.layout.find_active(hash16).hash_range.size / 65_536
    assert rate_of_other_keys < 1_150
    assert len({step for step, _ in outcome.splits}) <= 3


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("spread", "segments", "rate"),
    [
        ("uniform", 8, 100_000),
        pytest.param("zipf:1", 1, 250_000, marks=pytest.mark.nightly),
        ("zipf:1", 16, 700_000),
        pytest.param("dominant:0.3", 8, 700_000, marks=pytest.mark.nightly),
        ("dominant:0.6", 2, 14_000),
        ("dominant:0.95", 1, 60_000),
    ],
)
@pytest.mark.slow
def test_constant_load_converges(spread: str, segments: int, rate: float) -> None:
    """This includes loads that exceed the capacity of maxSegments."""
    config = ReplayConfig(initial_segments=segments, warm_up_seconds=3_600)
    load = np.full(720, float(rate))
    result, outcome = run_replay("flat", load, "recommended", config=config, keys=traces.parse_keys(spread))
    assert outcome.splits, "the load must trigger at least one split"
    assert result.actions == 0


def test_initial_segments_cannot_exceed_max_segments() -> None:
    assert ReplayConfig(initial_segments=4, max_segments=4).initial_segments == 4
    with pytest.raises(ValueError, match=r"initial_segments is 5: it must not be above max_segments \(4\)"):
        ReplayConfig(initial_segments=5, max_segments=4)


def test_zipf_keys_and_heat_add_up() -> None:
    spread = traces.parse_keys("zipf:1.2")
    assert spread.below[-1] == pytest.approx(1)
    full_range = HashRange(0, 65_535)
    assert spread.heat(full_range, 32).sum() == pytest.approx(1)
    assert spread.heat(HashRange(5, 9), 32).sum() == pytest.approx(spread.share(HashRange(5, 9)))


@pytest.mark.parametrize("text", ["zipf", "zipf:0", "zipf:1_0", "zipf:nan", "dominant:1", "even", "zipf:x"])
def test_invalid_key_distribution_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"."):
        traces.parse_keys(text)


@pytest.mark.parametrize(
    "content",
    ["", "time,a,b\n1,2,3\n2,3,4\n", "timestamp,value\n1,2\n", "timestamp,value\n1,2\n1,3\n",
     "timestamp,value\n1,2\n2,nan\n", "timestamp,value\n1,2\n2,-3\n", "timestamp,value\n1,2\nnow,3\n",
     "timestamp,value\n1,2,5\n2,3,5\n", "timestamp,value\n1,2\ninf,3\n", "timestamp,value\n1,2\n1e300,3\n",
     "timestamp,value\n1,2\n1e13,3\n", f"timestamp,value\n1,{'1' * 200_000}\n2,3\n",
     "timestamp,value\n1,\"2\n2,3\n", "a,b\n1,2\n2,3\n", "[[1, 2], [2, 3]]"],
)  # fmt: skip
def test_invalid_trace_is_rejected(content: str, tmp_path: Path) -> None:
    file = tmp_path / "bad.csv"
    file.write_text(content)
    with pytest.raises(InvalidTrace, match=r"bad"):
        load_named(str(file), ReplayConfig())
    assert command.main(["--trace", str(file), "--profile", "ydb"]) == 2


@pytest.mark.parametrize("encoding", ["utf-16", "latin-1"])
def test_non_utf8_trace_is_rejected(encoding: str, tmp_path: Path) -> None:
    file = tmp_path / "bad.csv"
    file.write_bytes("timestamp,value\n1,2\n\xe9,3\n".encode(encoding))
    with pytest.raises(InvalidTrace, match=r"bad\.csv is not valid UTF-8 CSV"):
        traces.read(file)


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_spreadsheet_csv_is_accepted(end: str, tmp_path: Path) -> None:
    """Covers byte order marks, line endings and blank lines, which count in reported line numbers."""
    file, lines = tmp_path / "sheet.csv", ["timestamp,value", "1,2", "", "2,3", ""]
    file.write_bytes(end.join(lines).encode("utf-8-sig"))
    result = traces.read(file)
    assert (result.seconds.tolist(), result.values.tolist()) == ([0, 1], [2, 3])
    file.write_bytes(end.join([*lines, "2,3"]).encode("utf-8-sig"))
    with pytest.raises(InvalidTrace, match=r"line 6"):
        traces.read(file)


@pytest.mark.parametrize(
    "content",
    [
        "Timestamp,Value,Errors\n0,5,0\n60,7,0\n120,6,1",
        '"Time","rate{a=""x;y""}"\n1767225600000,5\n1767225630000,\n1767225660000,7\n1767225720000,6',
        "host;requests;start\na;6;2026/01/01 00:02\na;7;2026/01/01 00:01\na;5;2026/01/01 00:00",
        "0\t5\n60\t7\n120\t6",
        "requests\n5\n7\n6",
        "5\n7\n6\n",
        "5 7 6",
        "[\n  5,\n  7,\n  6\n]\n",
        pytest.param(",".join(f"{value:.50000f}" for value in (5, 7, 6)), id="long line"),
    ],
)
def test_exports_and_lists_are_read(content: str, tmp_path: Path) -> None:
    (file := tmp_path / "export").write_text(content)
    trace = traces.read(file)
    assert (trace.seconds.tolist(), trace.values.tolist()) == ([0, 60, 120], [5, 7, 6])


@pytest.mark.parametrize("times", ["--time-column=AT", "--interval-seconds=30"])
def test_options_choose_among_columns(times: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (file := tmp_path / "export.csv").write_text("at,errors,requests\n0,0,4\n30,0,4")
    arguments = [f"--trace={file}", "--profile=fixed", times]
    assert command.main(arguments) == 2
    assert "at, errors, requests; choose the load with --value-column" in capsys.readouterr().err
    assert command.main([*arguments, "--value-column=requests"]) == 0
    assert "Assumes that each segment handles 12,500" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("keys", "segments", "violation_percent"),
    [("uniform", 4, 0), ("dominant:0.2", 8, 0), ("dominant:0.6", 64, 50)],
)
def test_fixed_baseline_is_sized_for_the_peak(keys: str, segments: int, violation_percent: int) -> None:
    load = np.array([100.0, 40_000.0])
    result, _ = run_replay("peak", load, "fixed", config=SHORT, keys=traces.parse_keys(keys))
    assert (result.mean_segments, result.violation_percent) == (segments, violation_percent)


def test_trace_can_cross_a_clock_change(tmp_path: Path) -> None:
    file = tmp_path / "local.csv"
    file.write_text("timestamp,value\n2025-10-26T02:55+02:00,1\n2025-10-26T02:00+01:00,1\n2025-10-26 01:05,1")
    assert traces.read(file).seconds.tolist() == [0, 300, 600]


def test_command_warns_if_it_skips_part_of_a_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "own.csv"
    file.write_text("timestamp,value\n0,1\n60,1\n120,9")
    for points in (2, 3):
        assert command.main(["--trace", str(file), "--profile=pip-483", f"--points={points}"]) == 0
        assert ("use --points 3 for all" in capsys.readouterr().err) == (points == 2)


@pytest.mark.parametrize(
    ("day", "options", "splits"),
    [("2026-12-07", [], 1), ("2026-12-06", [], 0), ("2026-12-07", ["--start-seconds=0"], 0)],
    ids=["monday", "sunday", "explicit start"],
)
def test_schedule_follows_the_timestamps_of_a_trace(
    day: str, options: list[str], splits: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file, policy = tmp_path / "own.csv", tmp_path / "policy.json"
    file.write_text(f"timestamp,value\n{day}T07:00:07+01:00,1\n{day}T09:00+01:00,1")
    schedule = {"cron": "45 7 * * MON", "timeZone": "Europe/Berlin", "durationSeconds": 600, "minSegments": 4}
    policy.write_text(json.dumps({"profile": "recommended", "schedules": [schedule]}))
    arguments = [f"--trace={file}", f"--policy={policy}", "--scale-rate=1", "--initial-segments=1", "--json"]
    assert command.main([*arguments, *options]) == 0
    assert json.loads(capsys.readouterr().out)["splits"] == splits


def test_table_is_not_truncated(capsys: pytest.CaptureFixture[str]) -> None:
    arguments = ["--trace", "step", "--trace", "nyc_taxi", "--profile", "recommended", "--coarse-points", "9"]
    assert command.main(arguments) == 0
    printed = capsys.readouterr().out
    assert "…" not in printed
    for word in ("nyc_taxi", "recommended", "violation", "clairvoyant", "converged"):
        assert word in printed


@pytest.mark.nightly
def test_command_writes_json_and_plot(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    policy, picture = tmp_path / "policy.json", tmp_path / "picture.png"
    policy.write_text('{"maxSegments": 12}')
    arguments = ["--trace", "step", "--profile", "recommended", "--profile", "pravega", "--json"]
    assert command.main([*arguments, "--policy", str(policy), "--picture", str(picture)]) == 0
    results = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [each["profile"] for each in results] == ["recommended", "pravega"]
    assert set(results[0]) > JSON_KEYS
    assert picture.read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize(
    "arguments",
    [
        ["--trace", "nowhere.csv"],
        ["--step-seconds", "0"],
        ["--capacity", "nan"],
        ["--keys", "even"],
        ["--step-seconds", "1e-5", "--trace", "step"],
        ["--report-delay-seconds", "-50"],
        ["--warm-up-seconds", "nan"],
        ["--material-change", "-1"],
        ["--scale-percentile", "101"],
        ["--study", "ablation"],
        ["--study", "comparison", "--json"],
    ],
    ids=str,
)
def test_command_rejects_invalid_arguments(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["--profile", "ydb", *arguments]) == 2
    assert "error: " in capsys.readouterr().err


@pytest.mark.parametrize(
    "arguments",
    [["--rollup-interval-seconds", "1e9"], ["--report-delay-seconds", "1e9"], ["--warm-up-seconds", "1e9"]],
    ids=str,
)
def test_durations_can_exceed_trace_length(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["--trace", "step", "--profile", "recommended", "--json", *arguments]) == 0
    assert json.loads(capsys.readouterr().out)["mean_segments"] >= 1


def test_peak_window_affects_merges_and_is_limited_to_one_hour(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    load = np.tile(np.r_[np.full(60, 200_000.0), np.full(660, 20_000.0)], 4)
    result = {}
    for seconds in (1_200, 3_600):
        override = {"mergePeakSeconds": seconds}
        outcome = run_replay(
            "bursts", load, "recommended", config=ReplayConfig(), keys=traces.uniform(), override=override
        )
        result[seconds] = outcome[0]
    assert result[1_200] != result[3_600]
    policy = tmp_path / "policy.json"
    for seconds, status in ((3_600, 0), (3_601, 2)):
        policy.write_text(json.dumps({"profile": "recommended", "mergePeakSeconds": seconds}))
        assert command.main(["--trace", "step", "--policy", str(policy), "--json"]) == status
    assert "mergePeakSeconds (3601) is above 3600" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("content", "arguments", "rules"),
    [('{"profile": "recommended", "maxSegments": 12}', [], ["recommended"]),
     ('{"profile": "recommended", "maxSegments": 12}', ["--profile", "ydb"], ["ydb"]),
     ('{"maxSegments": 12}', [], [*RULES, "fixed"])],
)  # fmt: skip
def test_policy_file_selects_profile(
    content: str, arguments: list[str], rules: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    policy = tmp_path / "policy.json"
    policy.write_text(content, encoding="utf-8-sig")
    assert command.main(["--trace", "step", "--policy", str(policy), "--json", *arguments]) == 0
    assert [json.loads(line)["profile"] for line in capsys.readouterr().out.splitlines()] == rules


@pytest.mark.parametrize(
    "content", [b"{", b"\xff\xfe", b"[" * 60_000, b'{"maxSegments": ' + b"9" * 5_000 + b"}"]
)
def test_malformed_policy_error_names_the_file(
    content: bytes, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    policy = tmp_path / "mine.json"
    policy.write_bytes(content)
    assert command.main(["--trace", "step", "--policy", str(policy)]) == 2
    assert "mine.json is not valid UTF-8 JSON" in capsys.readouterr().err


def test_duplicate_policy_key_is_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    policy = tmp_path / "mine.json"
    policy.write_text('{"maxSegments": 8, "minSegments": 1, "maxSegments": 12}')
    assert command.main(["--trace", "step", "--policy", str(policy)]) == 2
    assert "mine.json: the key 'maxSegments' appears twice in one object" in capsys.readouterr().err


def test_results_are_printed_even_if_plot_fails(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    picture = tmp_path / "nowhere" / "picture.png"
    assert command.main(["--trace", "step", "--profile", "ydb", "--picture", str(picture)]) == 2
    assert "ydb" in capsys.readouterr().out


def test_contradictory_policy_is_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    policy = tmp_path / "policy.json"
    policy.write_text('{"minSegments": 12, "maxSegments": 3}')
    assert command.main(["--trace", "step", "--profile", "pip-483", "--policy", str(policy)]) == 2
    assert "minSegments (12)" in capsys.readouterr().err


@pytest.mark.parametrize("shape", sorted(synthetic.SHAPES))
def test_synthetic_loads_are_finite_and_deterministic(shape: str) -> None:
    load = load_named(shape, SHORT)
    assert np.isfinite(load).all()
    assert (load >= 0).all()
    assert (load == load_named(shape, SHORT)).all()
    assert measure(
        simulate(load[:400], ProfileRules(History(load[:400], SHORT), resolve_policy("pip-483", {}, 64)),
             History(load[:400], SHORT), traces.uniform()),
        profile="pip-483", trace=shape, keys="uniform",
    ).mean_segments >= 1  # fmt: skip
