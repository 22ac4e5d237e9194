"""The disk space that is available for messages."""

from dataclasses import replace

import pytest

from scalable.domain.quotas import MIN_MARGIN_BYTES, DiskSpace

MIB = 2**20
FULL = DiskSpace(free_bytes=96 * MIB, wal_bytes=32 * MIB, max_wal_bytes=32 * MIB)


def test_wal_and_margin_are_reserved() -> None:
    assert FULL.available_bytes() == 0
    assert replace(FULL, free_bytes=100 * MIB).available_bytes() == 4 * MIB
    assert replace(FULL, free_bytes=84 * MIB, wal_bytes=48 * MIB).available_bytes() == 4 * MIB


def test_reusable_space_counts_while_the_wal_is_safe() -> None:
    vacuumed = replace(FULL, reusable_toast_bytes=200 * MIB)
    assert vacuumed.available_bytes(heap=False) == 200 * MIB
    assert vacuumed.available_bytes(toast=False) == 32 * MIB
    assert vacuumed.reclaim_bytes == 0
    assert replace(vacuumed, free_bytes=40 * MIB).available_bytes(heap=False) == 0


@pytest.mark.parametrize("is_vacuuming", [False, True])
def test_table_stops_growing_into_the_margin_until_vacuum_ends(is_vacuuming: bool) -> None:
    space = DiskSpace(
        free_bytes=MIN_MARGIN_BYTES // 2,
        wal_bytes=0,
        max_wal_bytes=0,
        reusable_toast_bytes=10 * MIN_MARGIN_BYTES,
        is_vacuuming=is_vacuuming,
    )
    assert (space.available_bytes(heap=False) == 0) is is_vacuuming
