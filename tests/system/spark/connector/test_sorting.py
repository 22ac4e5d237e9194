"""The sink's external sort."""

import random

import pyarrow as pa
import pytest

from scalable.spark.sorting import sorted_tables


@pytest.mark.parametrize("run_bytes", [1_500, 10_000, 10**9])
def test_order_does_not_depend_on_spilling(run_bytes: int) -> None:
    choices = random.Random(1).choices
    table = pa.table({"key": choices(["a", "b", None], k=2_000), "value": choices(range(50), k=2_000)})
    pieces = (table.slice(start, 70) for start in range(0, 2_000, 70))
    with sorted_tables(pieces, ["key", "value"], run_bytes=run_bytes) as chunks:
        assert pa.concat_tables(chunks) == table.sort_by([("key", "ascending"), ("value", "ascending")])


@pytest.mark.nightly
@pytest.mark.slow
def test_memory_does_not_grow_with_the_partition() -> None:
    run_bytes, random_bytes, before = 2**20, random.Random(1).randbytes, pa.total_allocated_bytes()
    pieces = (pa.table({"value": [random_bytes(4_096) for _ in range(64)]}) for _ in range(80))  # 20 MiB
    with sorted_tables(pieces, ["value"], run_bytes=run_bytes) as chunks:
        assert max(pa.total_allocated_bytes() - before for _ in chunks) < 3 * run_bytes
