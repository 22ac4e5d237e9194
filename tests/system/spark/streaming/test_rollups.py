"""One-minute rollups: rates, peaks, observed time and hot keys."""

from collections import Counter
from collections.abc import Sequence
from random import Random
from typing import Any, NamedTuple

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from scalable.domain.load import HotKeys
from scalable.wire.load import parse_rollups
from spark.streaming.rollups import MAX_HOT_KEYS, summarize, to_reports
from spark.streaming.samples import MAX_COUNT
from tests.system.spark.streaming.oracle import (
    IDLE,
    MINUTE_MS,
    Oracle,
    make_message,
    make_messages,
    minute_windows,
    rollups,
)

MINUTE = 28_000_000 * MINUTE_MS
NAMES = st.integers(0, 40).map(lambda number: f"k{number}")
REFS = [("topic://public/default/flights", 7, segment_id) for segment_id in range(2)]


@pytest.mark.parametrize("offset_ms", [0, 100, 17_300, 58_000])
def test_rollups_match_oracle(offset_ms: int) -> None:
    messages = make_messages(Random(offset_ms), refs=REFS, start_ms=MINUTE + offset_ms, seconds=130)
    finished = [row for row in parse_rollups(rollups(messages)) if row.minute_ms <= MINUTE + MINUTE_MS]
    assert len(finished) == 4
    for row in finished:
        expected = Oracle(messages, (7, row.segment_id)).rollup(row.minute_ms)
        np.testing.assert_allclose([row.mean, row.max], expected, rtol=1e-5)
    windows = minute_windows(messages)
    assert summarize(windows.slice(2, 3)) == summarize(windows).slice(2, 3)


@pytest.mark.parametrize(
    ("samples", "observed_seconds", "closed"),
    [
        pytest.param({30: {}}, 1, False, id="new segment"),
        pytest.param({30: {"createdAtMs": 1}}, 30, False, id="idle before"),
        pytest.param({59: {}, 60: {}}, 2, True, id="end of minute"),
        pytest.param({1: {}, 2: IDLE}, 60, True, id="idle after"),
        pytest.param({1: {}, 2: IDLE, 9: {}}, 9, False, id="busy again"),
        pytest.param({1: {}, 2: {**IDLE, "intervalMs": 1}}, 2, True, id="node stopped"),
    ],
)
def test_observed_time(samples: dict[int, dict[str, Any]], observed_seconds: int, closed: bool) -> None:
    messages = [make_message(MINUTE + second * 1000, second, sample) for second, sample in samples.items()]
    (row,) = summarize(minute_windows(messages)).to_pylist()
    assert (row["observed_ms"], row["closed"]) == (observed_seconds * 1000, closed)
    assert row["bytes_rate_in"] * observed_seconds == pytest.approx(
        sum(each.get("bytesIn", 100) for each in samples.values())
    )


def test_largest_valid_counts_do_not_overflow() -> None:
    keys = {"seen": MAX_COUNT, "error": MAX_COUNT, "counts": {"k": MAX_COUNT}}
    sample = {"intervalMs": 1, "msgIn": MAX_COUNT, "parts": [MAX_COUNT] * 32, "hotKeys": keys}
    rows = summarize(minute_windows([make_message(MINUTE, 0, *[sample] * 2_000)]))
    assert rows["keys_seen"].to_pylist() == [MAX_COUNT]
    assert parse_rollups(to_reports(rows))


class Keys(NamedTuple):
    seen: int
    error: int
    counts: dict[str, int]


def minute_keys(samples: Sequence[tuple[int, Keys | None]]) -> HotKeys:
    """Merge samples, each given as a message count and its hot keys."""
    fields = ({"msgIn": messages, "hotKeys": keys and keys._asdict()} for messages, keys in samples)
    (row,) = summarize(minute_windows([make_message(MINUTE, 0, IDLE, *fields)])).to_pylist()
    counts = {entry["key"]: entry["count"] for entry in row["hot_keys"]}
    return HotKeys(seen=row["keys_seen"], error=row["keys_error"], counts=counts)


def sketch(keys: Sequence[str]) -> Keys:
    """Count keys as a node does."""
    found = HotKeys()
    found.add(keys)
    top = found.top(8)
    return Keys(top.seen, top.error, top.counts)


def test_samples_are_weighted_by_message_count() -> None:
    quiet, busy = Keys(1_000, 0, {"X": 1_000}), Keys(10_000, 0, {"Y": 10_000})
    found = minute_keys([(1_000, quiet), (100_000, busy), (5_000, None), (7, Keys(0, 0, {}))])
    assert (found.seen, found.error) == (11_000, 1)
    assert found.counts == {"X": 11_000 // 101, "Y": 11_000 * 100 // 101}


def test_samples_with_equal_rates_are_summed() -> None:
    found = minute_keys([(10, Keys(5, 1, {"X": 3, "Y": 1})), (30, Keys(15, 2, {"X": 7}))])
    assert (found.seen, found.error, found.counts) == (20, 3, {"X": 10, "Y": 1})


def test_keys_are_kept_when_message_count_is_zero() -> None:
    """A node collects keys and message counts at slightly different times."""
    assert minute_keys([(0, Keys(5, 0, {"X": 5}))]).counts == {"X": 5}
    assert minute_keys([]) == HotKeys()


@pytest.mark.nightly
@given(st.lists(st.tuples(st.lists(NAMES, max_size=60), st.integers(1, 50)), max_size=12))
def test_error_bounds_hold_after_weighting(nodes: list[tuple[list[str], int]]) -> None:
    """Each node samples one in n messages, and the other messages have the same keys."""
    found = minute_keys([(len(keys) * factor, sketch(keys)) for keys, factor in nodes])
    messages = sum(len(keys) * factor for keys, factor in nodes)
    assert found.seen == sum(len(keys) for keys, _ in nodes)
    assert len(found.counts) <= MAX_HOT_KEYS
    true: Counter[str] = Counter()
    for keys, factor in nodes:
        for key in keys:
            true[key] += factor
    for key, count in true.items():
        share = count * found.seen / messages
        tolerance = 1e-5
        assert found.counts.get(key, 0) <= share + tolerance
        assert share <= found.counts.get(key, 0) + found.error + tolerance
