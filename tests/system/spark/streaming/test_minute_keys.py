"""Merging hot keys from nodes with different sampling rates."""

from collections import Counter
from collections.abc import Sequence

from hypothesis import given
from hypothesis import strategies as st

from scalable.domain.load.hot_keys import HotKeys
from spark.streaming.windows import KEYS_OF_A_MINUTE, MINUTE_MS, PARTS, Keys, Sample, Series

MINUTE = 28_000_000 * MINUTE_MS
NAMES = st.integers(0, 40).map(lambda number: f"k{number}")


def minute_keys(samples: Sequence[tuple[int, Keys | None]]) -> HotKeys:
    """Merge one-second samples, each given as a message count and its hot keys."""
    series_samples = [
        Sample(MINUTE + 1000 * number, MINUTE + 1000 * (number + 1), (messages, 0, 0, 0), (0,) * PARTS, keys)
        for number, (messages, keys) in enumerate(samples)
    ]
    series = Series(
        topic="topic://public/default/a",
        incarnation=1,
        segment_id=0,
        born_ms=MINUTE,
        seen_until_ms=MINUTE,
        window_ms=5_000,
        interval_ms=1_000,
        samples=series_samples,
    )
    return series.minute_keys(MINUTE)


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


@given(st.lists(st.tuples(st.lists(NAMES, max_size=60), st.integers(1, 50)), max_size=12))
def test_error_bounds_hold_after_weighting(nodes: list[tuple[list[str], int]]) -> None:
    """Each node samples one in n messages, and the other messages have the same keys."""
    found = minute_keys([(len(keys) * factor, sketch(keys)) for keys, factor in nodes])
    messages = sum(len(keys) * factor for keys, factor in nodes)
    assert found.seen == sum(len(keys) for keys, _ in nodes)
    assert len(found.counts) <= KEYS_OF_A_MINUTE
    true: Counter[str] = Counter()
    for keys, factor in nodes:
        for key in keys:
            true[key] += factor
    for key, count in true.items():
        share = count * found.seen / messages
        tolerance = 1e-3  # Weights are rounded to millionths.
        assert found.counts.get(key, 0) <= share + tolerance
        assert share <= found.counts.get(key, 0) + found.error + tolerance
