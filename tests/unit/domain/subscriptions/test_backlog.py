"""Backlog order and blocking ancestors."""

import random

import pytest

from scalable.domain.subscriptions.backlog import (
    blocking_ancestors,
    drained_segments,
    even_shares,
    next_messages,
    position_after,
)
from scalable.domain.topics import Layout


def build_layout() -> Layout:
    """Start with segments 0 and 1, split 0 into 2 and 3, then merge those into 4."""
    layout = Layout.initial(2, 0)
    layout = layout.apply(layout.plan_split(0), 1)
    return layout.apply(layout.plan_merge([2, 3]), 2)


def test_ancestors_are_exhausted_before_children() -> None:
    pending = {0: 3, 1: 100, 2: 2, 3: 1, 4: 50}
    assert next_messages(build_layout(), pending, 4) == {0: 2, 1: 2}
    assert next_messages(build_layout(), pending, 103) == {1: 100, 0: 3}
    assert next_messages(build_layout(), pending, 106) == {1: 100, 0: 3, 2: 2, 3: 1}
    assert next_messages(build_layout(), pending, 110) == {1: 100, 0: 3, 2: 2, 3: 1, 4: 4}
    assert next_messages(build_layout(), pending, 10_000) == {1: 100, 0: 3, 2: 2, 3: 1, 4: 50}


def test_empty_backlog_or_zero_count_returns_nothing() -> None:
    assert next_messages(build_layout(), dict.fromkeys(range(5), 0), 10) == {}
    assert next_messages(build_layout(), {1: 5}, 0) == {}


def test_large_segments_absorb_shortfall_of_small_ones() -> None:
    assert even_shares({1: 10, 2: 3, 3: 100}, 30) == {1: 10, 2: 3, 3: 17}
    assert even_shares({1: 10, 2: 10}, 100) == {1: 10, 2: 10}
    assert sum(even_shares({1: 10, 2: 10, 3: 10}, 7).values()) == 7


def test_shares_sum_to_count_and_respect_amounts() -> None:
    rng = random.Random(7)
    for _ in range(500):
        amounts = {key: rng.randrange(20) for key in range(rng.randrange(1, 8))}
        count = rng.randrange(100)
        shares = even_shares(amounts, count)
        assert sum(shares.values()) == min(count, sum(amounts.values()))
        assert all(0 < share <= amounts[key] for key, share in shares.items())


def test_blocked_segment_lists_undrained_ancestors() -> None:
    pending = {0: 0, 1: 7, 2: 10, 3: 0, 4: 50}
    drained = drained_segments(build_layout(), pending)
    assert drained == {0, 3}
    assert blocking_ancestors(build_layout(), drained) == {4: {2}}
    assert blocking_ancestors(build_layout(), ()) == {2: {0}, 3: {0}, 4: {0, 2, 3}}


def test_active_segments_are_never_drained() -> None:
    assert blocking_ancestors(build_layout(), {0, 1, 2, 3, 4}) == {}
    assert drained_segments(build_layout(), {1: 0, 4: 0}) == frozenset()


@pytest.mark.parametrize(
    ("position", "acknowledged", "count", "expected"),
    [
        (10, [], 5, 15),
        (10, [(12, 20)], 1, 11),
        (10, [(12, 20)], 2, 20),
        (10, [(12, 20)], 3, 21),
        (10, [(30, 40), (12, 20)], 12, 40),
        (10, [(0, 5)], 1, 11),
        (10, [(5, 12)], 1, 13),
    ],
)
def test_position_after_skips_acknowledged_ranges(
    position: int, acknowledged: list[tuple[int, int]], count: int, expected: int
) -> None:
    assert position_after(position, acknowledged, count) == expected
