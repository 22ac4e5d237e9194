"""Layout invariants hold after any sequence of splits, merges and prunes."""

import json
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scalable.domain.keyspace import KEYSPACE_SIZE
from scalable.domain.topics import Layout
from tests.support.layouts import random_merge, random_prune, random_split, random_step

STEPS = 1_000


def check_coverage(layout: Layout) -> None:
    """Assert that each hash has exactly one active segment, independently of `Layout.check`."""
    covered = bytearray(KEYSPACE_SIZE)
    for segment in layout.segments.values():
        if segment.is_active:
            start, end = segment.hash_range.start, segment.hash_range.end
            assert covered.count(1, start, end + 1) == 0, segment
            covered[start : end + 1] = b"\1" * (end + 1 - start)
    assert covered.count(1) == KEYSPACE_SIZE


def check_parents_sealed_before_children(layout: Layout) -> None:
    for segment in layout.segments.values():
        for parent in (layout.segments[parent_id] for parent_id in segment.parent_ids):
            assert parent.sealed_epoch == segment.created_epoch > parent.created_epoch
            assert parent.sealed_at_ms == segment.created_at_ms
            assert segment.segment_id in parent.child_ids
            assert parent.segment_id < segment.segment_id


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("seed", range(4))
def test_long_random_history_preserves_invariants(seed: int) -> None:
    random, layout = Random(seed), Layout.initial(1 + seed, 0)
    for step in range(1, STEPS + 1):
        before = layout
        layout = random_step(layout, random, step)
        check_coverage(layout)
        assert layout.epoch - before.epoch == (layout.segments != before.segments)
        assert layout.next_segment_id >= before.next_segment_id
    check_parents_sealed_before_children(layout)
    layout.check()
    assert layout.epoch > STEPS // 2


@given(st.integers(0, 2**32), st.integers(1, 5), st.integers(1, 25))
def test_short_random_histories_preserve_invariants(seed: int, initial_segments: int, steps: int) -> None:
    random, layout = Random(seed), Layout.initial(initial_segments, 0)
    for step in range(1, steps + 1):
        layout = random_step(layout, random, step)
        layout.check()
    check_coverage(layout)
    check_parents_sealed_before_children(layout)


@given(st.integers(0, 2**32), st.integers(0, KEYSPACE_SIZE - 1))
def test_find_active_returns_the_containing_segment(seed: int, hash16: int) -> None:
    random, layout = Random(seed), Layout.initial(3, 0)
    for step in range(1, 20):
        layout = random_step(layout, random, step)
    holders = [segment for segment in layout.active if segment.hash_range.contains(hash16)]
    assert holders == [layout.find_active(hash16)]


@given(st.integers(0, 2**32))
def test_splits_and_merges_never_remove_segments(seed: int) -> None:
    random, layout = Random(seed), Layout.initial(2, 0)
    for step in range(1, 15):
        plan = random_split(layout, random) if random.random() < 0.6 else random_merge(layout, random)
        if plan is not None:
            before = set(layout.segments)
            layout = layout.apply(plan, step)
            assert set(layout.segments) == before | set(plan.child_ids)
    oldest = {key for key in layout.segments if not layout.segments[key].parent_ids}
    assert oldest == {0, 1}


@pytest.mark.nightly
def test_pruned_layout_size_stays_bounded() -> None:
    layout, sizes = Layout.initial(1, 0), []
    for step in range(5_000):
        (active,) = layout.active
        layout = layout.apply(layout.plan_split(active.segment_id), step)
        layout = layout.apply(layout.plan_merge([segment.segment_id for segment in layout.active]), step)
        while not all(segment.is_active for segment in layout.segments.values()):
            layout = random_prune(layout, Random(step))
        sizes.append(len(json.dumps(layout.to_json())))
    assert (layout.epoch >= 10_000, len(layout.segments)) == (True, 1)
    assert max(sizes) - min(sizes) < 100
