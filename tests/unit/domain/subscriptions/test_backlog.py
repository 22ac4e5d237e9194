"""Backlog order and blocking ancestors."""

import random

import pytest

from scalable.domain.subscriptions.backlog import (
    WAITS_LIMIT,
    Blockers,
    blocking_ancestors,
    drained_segments,
    even_shares,
    next_messages,
    position_after,
)
from scalable.domain.topics import Layout
from tests.support.layouts import initial, random_step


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


@pytest.mark.parametrize("drained_share", [0, 0.1, 0.6])
@pytest.mark.parametrize("seed", range(10))
def test_blockers_count_each_ancestor_once(seed: int, drained_share: float) -> None:
    rng, layout = random.Random(seed), initial(5)
    for step in range(60):
        layout = random_step(layout, rng, step)
    undrained = [each for _, each in sorted(layout.segments.items()) if rng.random() >= drained_share]
    pending = {each.segment_id: rng.randrange(1, 100) for each in undrained if rng.random() < 0.8}
    awaited: dict[int, set[int]] = {}
    for segment in undrained:
        sharing = {key for key in awaited if layout.get(key).hash_range.overlaps(segment.hash_range)}
        awaited[segment.segment_id] = sharing.union(*(awaited[key] for key in sharing)) & pending.keys()

    found = blocking_ancestors(undrained, {key: Blockers(1, (key,), count) for key, count in pending.items()})

    assert found == {
        key: Blockers(len(keys), tuple(sorted(keys)[:WAITS_LIMIT]), sum(pending[each] for each in keys))
        for key, keys in awaited.items()
        if keys
    }


def test_active_segments_are_never_drained() -> None:
    assert drained_segments(build_layout(), {0: 0, 1: 0, 2: 10, 3: 0, 4: 0}) == {0, 3}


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
