"""The placement of segments on nodes is even and stable."""

from collections import Counter
from collections.abc import Mapping
from itertools import accumulate, pairwise
from statistics import mean

import pytest

from scalable.domain.keyspace import HashRange
from scalable.domain.segments import Segment, place_segments

NODES = [f"https://node-{number}:8443" for number in range(3)]
SEEDS = range(100)


def make_segments(widths: list[int], first_id: int = 0) -> list[Segment]:
    bounds = pairwise(accumulate(widths, initial=0))
    return [
        Segment(number, HashRange(start, end - 1)) for number, (start, end) in enumerate(bounds, first_id)
    ]


def seal(segment: Segment) -> Segment:
    return segment.sealed(child_ids=(64, 65), epoch=1, now_ms=0)


def moves(before: Mapping[int, str], after: Mapping[int, str]) -> int:
    return sum(after[segment_id] != node for segment_id, node in before.items())


@pytest.mark.parametrize("widths", [[4_096] * 16, [8_192, 2_048, 2_048, 4_096] * 4])
def test_every_topic_is_spread_evenly(widths: list[int]) -> None:
    segments = make_segments(widths)
    for seed in SEEDS:
        placement = place_segments(segments, NODES, seed=seed)
        assert placement == place_segments(segments[::-1], NODES[::-1], seed=seed)
        assert sorted(Counter(placement.values()).values()) == [5, 5, 6]
        for node in NODES:
            assert sum(width for key, width in enumerate(widths) if placement[key] == node) <= 6 * 4_096


def test_sealed_segment_is_placed_regardless_of_the_others() -> None:
    sealed = list(map(seal, make_segments([1_024] * 64)))
    alone = {each.segment_id: place_segments([each], NODES, seed=1)[each.segment_id] for each in sealed}
    assert alone == place_segments(sealed, NODES, seed=1)
    assert set(alone.values()) == set(NODES)


def test_small_topics_use_all_nodes() -> None:
    assert {place_segments(make_segments([65_536]), NODES, seed=seed)[0] for seed in SEEDS} == set(NODES)


def test_changes_move_few_segments() -> None:
    segments = make_segments([1_024] * 64)
    split = [seal(segments[0]), *segments[1:], *make_segments([512, 512], first_id=64)]
    before = [place_segments(segments, NODES, seed=seed) for seed in SEEDS]
    joined = [place_segments(segments, [*NODES, "https://new"], seed=seed) for seed in SEEDS]
    assert mean(map(moves, before, joined)) < 20  # The new node must get 16.
    assert mean(map(moves, before, [place_segments(split, NODES, seed=seed) for seed in SEEDS])) < 2
