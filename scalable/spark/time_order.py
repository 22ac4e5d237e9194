"""Put rows in the order of their event times, as far as the order of each key allows.

A row is *due* at the latest event time that its key has had so far. Sorting by that time never swaps two rows
of a key, and holds a row back only behind a later event of its own key.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager

import pyarrow as pa
import pyarrow.compute as pc

from scalable.spark.sorting import sorted_tables

_DUE = " due"
_NO_TIME = -(2**63)


@contextmanager
def time_ordered_tables(tables: Iterable[pa.Table], keys: Sequence[str]) -> Iterator[Iterator[pa.Table]]:
    """Like `sorted_tables`, but `keys` only order each message key's rows, and rows that are due together."""
    with ExitStack() as stack:
        if "key" in keys:
            order_by_key = ["key", *(name for name in keys if name != "key")]
            tables = stack.enter_context(sorted_tables(tables, order_by_key))

        rows = stack.enter_context(sorted_tables(_add_due_times(tables), [_DUE, *keys]))
        yield (table.drop_columns(_DUE) for table in rows)


def _add_due_times(tables: Iterable[pa.Table]) -> Iterator[pa.Table]:
    """Add the due time to rows that are sorted by their key."""
    last_key = pa.nulls(1, pa.string())
    last_due = pa.array([_NO_TIME], pa.int64())

    for table in tables:
        due = table["event_time"].combine_chunks().cast(pa.int64()).fill_null(_NO_TIME)
        if "key" in table.column_names:
            # A key can continue from the previous table, so that table's last row leads this one.
            keys = pa.concat_arrays([last_key, table["key"].combine_chunks().cast(pa.string())])
            due = _running_maximum(keys, pa.concat_arrays([last_due, due]))[1:]
            last_key = keys[-1:]
            last_due = due[-1:]
        yield table.append_column(_DUE, due)


def _running_maximum(keys: pa.Array, times: pa.Array) -> pa.Array:
    """Return the running maximum of `times`. It restarts with each key, and at each row without a key."""
    starts_key = pc.not_equal(keys[1:], keys[:-1]).fill_null(True)
    key_numbers = pc.cumulative_sum(pa.concat_arrays([pa.array([False]), starts_key]).cast(pa.int64()))

    # Arrow has no running maximum per group. Ranks are small, so each key's go above the previous key's.
    distinct_times = pc.unique(times).sort()
    floors = pc.multiply(key_numbers, len(distinct_times))
    ranks = pc.add(floors, pc.index_in(times, distinct_times).cast(pa.int64()))
    return distinct_times.take(pc.subtract(pc.cumulative_max(ranks), floors))
