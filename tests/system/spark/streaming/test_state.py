"""`LoadState` matches the oracle regardless of micro-batch boundaries."""

from collections.abc import Iterator
from itertools import pairwise
from random import Random
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from scalable.domain.load.rates import SegmentRates, is_material
from scalable.wire.loads import parse_loads, parse_rollups
from spark.streaming.load_report import parse_options
from spark.streaming.state import RETENTION_MS, VERSION, LoadState, LoadUpdate, decode_state, encode_state
from spark.streaming.windows import minute_of
from tests.system.spark.streaming.oracle import (
    MINUTE_MS,
    SLOT_MS,
    Message,
    Oracle,
    Ref,
    expected_watermark,
    make_messages,
    to_rows,
    with_repeats,
)

START_MS = 1_795_000_020_000
LONG_AFTER_MS = START_MS + 10**9
INTERVAL_MS = 1000
REFS = [("topic://public/default/flights", 7, segment_id) for segment_id in range(3)]


def steps(state: LoadState, messages: list[Message], cuts: list[int]) -> list[LoadUpdate]:
    """Process the messages in micro-batches that end at `cuts`."""
    return list(iter_steps(state, messages, cuts))


def iter_steps(state: LoadState, messages: list[Message], cuts: list[int]) -> Iterator[LoadUpdate]:
    """Like `steps`, but lazy, so that the caller can inspect the state between micro-batches."""
    bounds = [0, *sorted(cut % (len(messages) + 1) for cut in cuts), len(messages)]
    for start, end in pairwise(bounds):
        yield state.step(to_rows(messages[start:end], start), now_ms=LONG_AFTER_MS)


def feed_sample(state: LoadState, at_ms: int, sequence: int, *, node: str = "n", **fields: Any) -> LoadUpdate:
    """Process one sample for segment 0. Keyword arguments override its fields."""
    counts = {"msgIn": 10, "bytesIn": 100, "msgOut": 0, "bytesOut": 0, "parts": [10] + [0] * 31}
    names = {"topic": REFS[0][0], "incarnation": 7, "segmentId": 0}
    sample = {**names, "intervalMs": 1000, "everyMs": INTERVAL_MS, "windowMs": 5000, **counts, **fields}
    head = {"node": node, "sequence": sequence, "atMs": at_ms, "everyMs": INTERVAL_MS, "complete": True}
    message = {**head, "samples": [sample]}
    return state.step(to_rows([message], sequence), now_ms=LONG_AFTER_MS)


def feed_heartbeat(
    state: LoadState, at_ms: int, sequence: int, *, node: str = "n", complete: bool = True
) -> LoadUpdate:
    """Process a message without samples."""
    head = {"node": node, "sequence": sequence, "atMs": at_ms, "everyMs": INTERVAL_MS, "complete": complete}
    message = {**head, "samples": []}
    return state.step(to_rows([message], sequence), now_ms=LONG_AFTER_MS)


@settings(max_examples=20)
@given(seed=st.integers(0, 2**32), cuts=st.lists(st.integers(0, 10_000), max_size=30))
def test_rates_and_rollups_match_oracle(seed: int, cuts: list[int]) -> None:
    random = Random(seed)
    messages = make_messages(random, refs=REFS, start_ms=START_MS, seconds=75)
    state = LoadState()
    updates = steps(state, with_repeats(random, messages), cuts)
    watermark_ms = expected_watermark(messages)
    assert state.watermark_ms == watermark_ms
    complete_ms = watermark_ms - watermark_ms % INTERVAL_MS
    tiles = {(tile["segmentId"], tile["minuteMs"]): tile for update in updates for tile in update.tiles}
    for _, incarnation, segment_id in REFS:
        ref: Ref = (incarnation, segment_id)
        oracle = Oracle(messages, ref)
        rates = state.series[ref].rates()
        assert rates is not None
        assert list(rates.values) == pytest.approx(list(oracle.rates(complete_ms).values))
        ended = minute_of(START_MS)
        expected = oracle.tile(ended, watermark_ms)
        assert expected is not None
        np.testing.assert_allclose(tiles[segment_id, ended]["mean"], expected[0])
        np.testing.assert_allclose(tiles[segment_id, ended]["max"], expected[1])


def test_rollups_match_oracle_for_any_minute_boundary() -> None:
    for offset_ms in range(0, MINUTE_MS, SLOT_MS):
        messages = make_messages(Random(4), refs=REFS[:1], start_ms=START_MS + offset_ms, seconds=65)
        updates = steps(LoadState(), messages, list(range(0, len(messages), 20)))
        tiles = {tile["minuteMs"]: tile for update in updates for tile in update.tiles}
        oracle, watermark_ms = Oracle(messages, REFS[0][1:]), expected_watermark(messages)
        for ended in range(START_MS, watermark_ms - MINUTE_MS + 1, MINUTE_MS):
            expected = oracle.tile(ended, watermark_ms)
            assert expected is not None
            np.testing.assert_allclose(tiles[ended]["mean"], expected[0])


@settings(max_examples=20)
@given(seed=st.integers(0, 2**32), cuts=st.lists(st.integers(0, 10_000), max_size=20))
def test_reported_rates_stay_within_threshold(seed: int, cuts: list[int]) -> None:
    messages = make_messages(Random(seed), refs=REFS, start_ms=START_MS, seconds=30)
    state = LoadState()
    reported: dict[int, SegmentRates] = {}
    for update in iter_steps(state, messages, cuts):
        for load in parse_loads(update.loads):
            reported[load.segment_id] = SegmentRates(*load.rates)
        parse_rollups(update.tiles)
        for _, incarnation, segment_id in REFS:
            series = state.series.get((incarnation, segment_id))
            rates = series and series.rates()
            if isinstance(rates, SegmentRates):
                assert not is_material(reported[segment_id], rates)


@settings(max_examples=20)
@given(seed=st.integers(0, 2**32), cuts=st.lists(st.integers(0, 10_000), max_size=10))
def test_replayed_step_gives_same_result(seed: int, cuts: list[int]) -> None:
    messages = make_messages(Random(seed), refs=REFS, start_ms=START_MS, seconds=20)
    state, saved = LoadState(), encode_state(LoadState())
    bounds = [0, *sorted(cut % len(messages) for cut in cuts), len(messages)]
    for start, end in pairwise(bounds):
        rows = to_rows(messages[start:end], start)
        update = state.step(rows, now_ms=LONG_AFTER_MS)
        again = decode_state(saved)
        assert again is not None
        assert again.step(rows, now_ms=LONG_AFTER_MS) == update
        saved = encode_state(again)
        assert saved == encode_state(state)


class TestRates:
    def test_no_report_before_half_a_window(self) -> None:
        state = LoadState()
        reported = [bool(feed_sample(state, START_MS + second * 1000, second).loads) for second in range(4)]
        assert reported == [False, False, True, False]

    def test_idle_segment_reports_zero_once(self) -> None:
        state = LoadState()
        for second in range(10):
            feed_sample(state, START_MS + second * 1000, second)
        zeros: dict[str, Any] = {"msgIn": 0, "bytesIn": 0, "parts": [0] * 32}
        feed_sample(state, START_MS + 10_000, 10, **zeros)
        rates = [
            load["msgRateIn"]
            for second in range(11, 20)
            for load in feed_heartbeat(state, START_MS + second * 1000, second).loads
        ]
        assert rates[-1] == 0
        assert rates.count(0) == 1

    def test_late_sample_counts_in_window(self) -> None:
        state = LoadState()
        for second in range(10):
            feed_sample(state, START_MS + second * 1000, second)
        feed_heartbeat(state, START_MS + 9_000, 0, node="late")
        feed_sample(state, START_MS + 9_000, 1, node="late", msgIn=40)
        assert state.series[7, 0].rates() == SegmentRates(18.0, 120.0, 0.0, 0.0)


class TestWatermark:
    def test_waits_for_slowest_live_node(self) -> None:
        state = LoadState()
        for second in range(3):
            feed_heartbeat(state, START_MS + second * 1000, second, node="gone")
        seen = [
            feed_heartbeat(state, START_MS + second * 1000, second).watermark_ms for second in range(3, 8)
        ]
        assert seen == [START_MS + 2000] * 3 + [START_MS + 6000, START_MS + 7000]

    def test_never_moves_back(self) -> None:
        state = LoadState()
        feed_heartbeat(state, START_MS + 5000, 0)
        assert feed_heartbeat(state, START_MS, 0, node="new and behind").watermark_ms == START_MS + 5000

    def test_waits_for_rest_of_incomplete_message(self) -> None:
        state = LoadState()
        feed_heartbeat(state, START_MS, 0)
        assert feed_heartbeat(state, START_MS + 1000, 1, complete=False).watermark_ms == START_MS
        assert feed_heartbeat(state, START_MS + 1000, 2).watermark_ms == START_MS + 1000

    def test_ignores_node_with_clock_ahead(self) -> None:
        state = LoadState()
        feed_heartbeat(state, START_MS, 0)
        update = feed_heartbeat(state, LONG_AFTER_MS + 3_600_000, 0, node="ahead")
        assert (update.watermark_ms, update.ahead) == (START_MS, ["ahead"])


class TestBounds:
    def test_old_samples_segments_and_nodes_are_evicted(self) -> None:
        state = LoadState()
        for second in range(300):
            feed_sample(state, START_MS + second * 1000, second)
            assert len(state.series[7, 0].samples) <= 61
        feed_sample(state, START_MS + 301_000 + RETENTION_MS, 0, node="other", segmentId=1)
        assert set(state.nodes) == {"other"}
        assert set(state.series) == {(7, 1)}

    def test_unchanged_rates_are_resent_periodically(self) -> None:
        state = LoadState()
        reported = [
            START_MS + second * 1000
            for second in range(100)
            if feed_sample(state, START_MS + second * 1000, second).loads
        ]
        assert [later - earlier for earlier, later in pairwise(reported[1:])] == [30_000] * 2

    @pytest.mark.parametrize("seed", range(20))
    def test_stored_rates_stay_within_threshold(self, seed: int) -> None:
        """The server stores only material changes, so a periodic resend must not reset the baseline."""
        random, state, load = Random(seed), LoadState(), 1_000.0
        written: SegmentRates | None = None
        for second in range(300):
            load = min(max(load * random.uniform(0.94, 1.06), 100), 10_000)
            counts: dict[str, Any] = {
                "msgIn": round(load),
                "bytesIn": round(load) * 100,
                "parts": [round(load)] + [0] * 31,
            }
            for reported in feed_sample(state, START_MS + second * 1000, second, **counts).loads:
                rates = parse_rates(reported)
                written = rates if is_material(written, rates) else written
            for series in state.series.values():
                known = series.rates()
                assert known is None or not is_material(written, known)


def parse_rates(reported: dict[str, Any]) -> SegmentRates:
    return SegmentRates(
        *(reported[name] for name in ("msgRateIn", "bytesRateIn", "msgRateOut", "bytesRateOut"))
    )


class TestRollups:
    def test_current_minute_is_reported_periodically_and_on_close(self) -> None:
        state, start_ms = LoadState(), minute_of(START_MS)
        reported = []
        for second in range(1, 63):
            reported += [
                (second, tile["minuteMs"] - start_ms)
                for tile in feed_sample(state, start_ms + second * 1000, second).tiles
            ]
        assert (60, 0) in reported
        assert (61, 0) not in reported
        assert 10 <= len(reported) <= 14

    def test_mean_excludes_time_before_segment_existed(self) -> None:
        state, start_ms = LoadState(), minute_of(START_MS)
        for second in range(50, 61):
            update = feed_sample(state, start_ms + second * 1000, second)
        assert update.tiles[0]["mean"][0] == pytest.approx(10)
        assert update.tiles[0]["max"][0] == pytest.approx(10)
        assert update.tiles[0]["bytesRateIn"] == pytest.approx(100)

    def test_minute_without_samples_has_no_rollup(self) -> None:
        state, start_ms = LoadState(), minute_of(START_MS)
        feed_sample(state, start_ms + 1000, 0)
        tiles = [
            tile["minuteMs"]
            for minute in range(1, 5)
            for tile in feed_heartbeat(state, start_ms + minute * MINUTE_MS, minute).tiles
        ]
        assert tiles == [start_ms]


@pytest.mark.parametrize("damaged", [b"", b"\x00", b"not a state", encode_state(LoadState())[:-1]])
def test_corrupt_state_is_discarded(damaged: bytes) -> None:
    assert decode_state(damaged) is None


@pytest.mark.parametrize("version", [VERSION - 1, VERSION + 1])
def test_state_of_other_version_is_discarded(version: int) -> None:
    assert decode_state(encode_state(LoadState(version=version))) is None


def test_change_threshold_controls_report_frequency() -> None:
    reported = {}
    for threshold in (0.0, 0.25, 3.0):
        state, reported[threshold] = LoadState(), 0
        for second in range(20):
            sample = {"msgIn": 10 + second, "bytesIn": 1, "parts": [10 + second] + [0] * 31}
            names = {"topic": REFS[0][0], "incarnation": 7, "segmentId": 0, "msgOut": 0, "bytesOut": 0}
            message = {
                "node": "n",
                "sequence": second,
                "everyMs": INTERVAL_MS,
                "atMs": START_MS + second * 1000,
                "complete": True,
                "samples": [
                    {**names, **sample, "intervalMs": 1000, "everyMs": INTERVAL_MS, "windowMs": 5000}
                ],
            }
            rows = to_rows([message], second)
            update = state.step(rows, now_ms=LONG_AFTER_MS, change_threshold=threshold)
            reported[threshold] += len(update.loads)
    assert reported[0.0] > reported[0.25] > reported[3.0] == 1


def test_change_threshold_defaults_to_server_setting() -> None:
    name = "scalableTopicLoadReportRateChangeThreshold"
    assert parse_options([], {}).change_threshold == 0.25
    assert parse_options([], {name: "10%"}).change_threshold == 0.1
    assert parse_options(["--change-threshold", "0.5"], {name: "10%"}).change_threshold == 0.5


def test_minute_merges_hot_keys_of_its_samples() -> None:
    state = LoadState()
    minutes = []
    for second in range(1, 123):
        keys = {"seen": 10, "error": 1, "counts": {"hot": 6, f"cold{second % 30}": 2}}
        minute_ms = minute_of(START_MS)
        update = feed_sample(state, minute_ms + second * 1000, second, hotKeys=keys if second % 2 else None)
        minutes += update.minutes
    first = minutes[0]
    assert (first["keysSeen"], first["minuteMs"]) == (300, minute_of(START_MS))
    counts = {each["key"]: each["count"] for each in first["hotKeys"]}
    assert counts["hot"] <= 6 * 30 <= counts["hot"] + first["keysError"]
    assert len(counts) <= 16
