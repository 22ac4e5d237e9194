"""Pruning order and sweep scheduling."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scalable.domain.errors import ScalableError
from scalable.domain.retention import find_prunable, pause_seconds
from scalable.domain.segments import Segment
from scalable.domain.topics import Layout


def random_layout(random: Random, steps: int) -> Layout:
    """Build a layout with random splits and merges."""
    layout = Layout.initial(2, now_ms=0)
    for step in range(steps):
        index = random.randrange(len(layout.active))
        pair = [segment.segment_id for segment in layout.active[index : index + 2]]
        try:
            plan = layout.plan_split(pair[0]) if random.random() < 0.5 else layout.plan_merge(pair)
        except ScalableError:
            continue
        layout = layout.apply(plan, now_ms=step)
    return layout


@given(st.randoms(use_true_random=False), st.integers(0, 40))
def test_eligible_sealed_segments_are_pruned_parents_first(random: Random, steps: int) -> None:
    layout = random_layout(random, steps)
    eligible = {key for key in layout.segments if random.random() < 0.8}
    pruned = find_prunable(layout, lambda segment: segment.segment_id in eligible)
    left = layout.prune(*pruned)
    left.check()
    assert set(pruned) == layout.segments.keys() - left.segments.keys()
    assert left.epoch == layout.epoch + len(pruned)
    assert left.next_segment_id == layout.next_segment_id
    for index, segment_id in enumerate(pruned):
        assert not layout.segments[segment_id].is_active
        assert segment_id in eligible
        assert layout.ancestors(segment_id) <= set(pruned[:index])
    for segment in left.segments.values():  # No prunable segment remains.
        stays = segment.is_active or segment.segment_id not in eligible or segment.parent_ids
        assert stays, segment


def test_predicate_is_called_once_per_segment() -> None:
    layout = Layout.initial(1, now_ms=0)
    for segment_id in (0, 1):
        layout = layout.apply(layout.plan_split(segment_id), now_ms=1)
    layout = layout.apply(layout.plan_merge([3, 4, 2]), now_ms=2)
    checked: list[int] = []

    def can_prune(segment: Segment) -> bool:
        checked.append(segment.segment_id)
        return True

    left = layout.prune(*find_prunable(layout, can_prune))
    assert sorted(checked) == [0, 1, 2, 3, 4]
    assert sorted(left.segments) == [5]


@pytest.mark.parametrize(
    ("quiet", "interval", "retention", "pause"),
    [
        (0, 30, 0, 30),
        (1, 30, 0, 60),
        (4, 30, -1, 480),
        (5, 30, 0, 480),
        (32_767, 30, 0, 480),  # the column's maximum value
        (4, 30, 600, 60),  # a tenth of the retention
        (4, 30, 100, 30),  # never below the interval
        (3, 0.01, 3_600, 0.08),
    ],
)
def test_pauses_double_within_bounds(quiet: int, interval: float, retention: int, pause: float) -> None:
    actual = pause_seconds(idle_sweeps=quiet, interval_seconds=interval, retention_seconds=retention)
    assert actual == pytest.approx(pause)
