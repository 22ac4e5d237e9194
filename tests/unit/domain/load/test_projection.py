"""Load and assignment estimates for layout changes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scalable.domain.keyspace import FULL_RANGE, HashRange
from scalable.domain.load import SegmentRates, estimate_share, scale_rates, sum_rates


def test_traffic_is_uniform_without_histogram() -> None:
    low, high = FULL_RANGE.midpoint_split()
    assert estimate_share(low, FULL_RANGE, ()) == estimate_share(high, FULL_RANGE, [0.0] * 32) == 0.5
    assert estimate_share(HashRange(0, 0), HashRange(1, 5), ()) == 0.0


def test_share_follows_histogram() -> None:
    low, high = FULL_RANGE.midpoint_split()
    assert estimate_share(low, FULL_RANGE, [3.0, 1.0]) == pytest.approx(0.75)
    assert estimate_share(high, FULL_RANGE, [3.0, 1.0]) == pytest.approx(0.25)
    assert estimate_share(FULL_RANGE, low, [1.0]) == pytest.approx(1.0)  # A merged child gets all traffic.


@given(
    st.lists(st.floats(0, 1e6), min_size=1, max_size=32),
    st.lists(st.integers(1, 65_535), min_size=1, max_size=8, unique=True),
)
def test_child_shares_sum_to_one(parts: list[float], boundaries: list[int]) -> None:
    children = FULL_RANGE.split_at(sorted(boundaries))
    assert sum(estimate_share(child, FULL_RANGE, parts) for child in children) == pytest.approx(1.0)


def test_rates_are_scaled_and_added() -> None:
    half = scale_rates(SegmentRates(10, 1000, 20, 2000), 0.5)
    assert half == SegmentRates(5, 500, 10, 1000)
    assert sum_rates([half, half]) == SegmentRates(10, 1000, 20, 2000)
    assert sum_rates([]) == SegmentRates()
