"""How the producer divides a batch into sub-blocks."""

from __future__ import annotations

import pytest

from scalable.domain.segments import equal_splits
from scalable.wire.records.slices import sub_block_starts

FOUR = equal_splits(4)


@pytest.mark.parametrize(
    ("records", "starts"),
    [(1, ()), (31, ()), (64, (32768,)), (127, (32768,)), (128, FOUR), (1_000, FOUR)],
)
def test_small_batches_have_fewer_sub_blocks(records: int, starts: tuple[int, ...]) -> None:
    assert tuple(sub_block_starts(FOUR, records)) == starts


def test_single_bucket_needs_no_boundaries() -> None:
    assert tuple(sub_block_starts((), 1_000)) == ()


@pytest.mark.parametrize("records", [100, 1_000, 65_535])
def test_sub_blocks_start_at_bucket_boundaries(records: int) -> None:
    splits = equal_splits(1_024)
    starts = sub_block_starts(splits, records)
    assert set(starts) <= set(splits)
    assert 1 < len(starts) <= records / 32
