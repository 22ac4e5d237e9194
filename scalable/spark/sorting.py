"""Sort a partition in bounded memory. Spark cannot do it, because it does not sort streams."""

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from uuid import uuid4

import pyarrow as pa
import pyarrow.compute as pc

RUN_BYTES = 32 * 1024 * 1024
"""How much is sorted at once. A larger partition is written to disk as sorted runs, which are then merged."""
CHUNKS_PER_RUN = 32
MERGE_WIDTH = 8
_LAST_OF_RUN = " last of run"


def local_directory() -> str:
    """Return the scratch directory of this driver or executor. Spark deletes it when the application ends."""
    return os.environ.get("SPARK_LOCAL_DIRS", "").split(",")[0] or gettempdir()


@contextmanager
def sorted_tables(
    tables: Iterable[pa.Table], keys: Sequence[str], *, run_bytes: int = RUN_BYTES
) -> Iterator[Iterator[pa.Table]]:
    """Read all tables on entry, and provide their rows in ascending order of the `keys` columns."""
    order = [(key, "ascending") for key in keys]
    chunk_bytes = run_bytes // CHUNKS_PER_RUN

    with TemporaryDirectory(prefix="scalable-sort-", dir=local_directory()) as directory:
        runs: list[Iterator[pa.Table]] = []
        buffered: list[pa.Table] = []
        size_bytes = 0
        for table in tables:
            buffered.append(table)
            size_bytes += table.nbytes
            if size_bytes >= run_bytes:
                runs.append(_spill(_sort(buffered, order, chunk_bytes), directory))
                buffered = []
                size_bytes = 0

        if buffered:  # The last run stays in memory.
            runs.append(_sort(buffered, order, chunk_bytes))
            buffered.clear()

        while len(runs) > MERGE_WIDTH:
            merged_chunks = _divide(_merge(runs[:MERGE_WIDTH], order), chunk_bytes)
            runs = [*runs[MERGE_WIDTH:], _spill(merged_chunks, directory)]
        yield runs[0] if len(runs) == 1 else _merge(runs, order)


def _sort(tables: list[pa.Table], order: list[tuple[str, str]], chunk_bytes: int) -> Iterator[pa.Table]:
    """Sort the rows of the tables now, and return them in chunks."""
    return _divide([pa.concat_tables(tables).sort_by(order)], chunk_bytes)


def _divide(tables: Iterable[pa.Table], chunk_bytes: int) -> Iterator[pa.Table]:
    """Halve the tables until each has at most `chunk_bytes` or a single row. Empty tables are dropped."""
    for table in tables:
        if table.nbytes > chunk_bytes and table.num_rows > 1:
            middle = table.num_rows // 2
            yield from _divide([table.slice(0, middle), table.slice(middle)], chunk_bytes)
        elif table.num_rows:
            yield table


def _spill(chunks: Iterator[pa.Table], directory: str) -> Iterator[pa.Table]:
    """Write the chunks to a file now, and return an iterator that reads them back."""
    path = Path(directory, uuid4().hex)
    first_chunk = next(chunks)
    with pa.OSFile(str(path), "wb") as file, pa.ipc.new_stream(file, first_chunk.schema) as writer:
        for chunk in chain([first_chunk], chunks):
            writer.write_table(chunk)
    return _read_once(path)


def _read_once(path: Path) -> Iterator[pa.Table]:
    with pa.OSFile(str(path)) as file:
        for batch in pa.ipc.open_stream(file):
            yield pa.Table.from_batches([batch])
    path.unlink()


def _merge(runs: Sequence[Iterator[pa.Table]], order: list[tuple[str, str]]) -> Iterator[pa.Table]:
    """Merge sorted runs while holding one chunk of each.

    The last row of each chunk is marked with its run. No unread row sorts before the first marked row.
    """

    def read_chunk(run: int) -> list[pa.Table]:
        if (chunk := next(runs[run], None)) is None:
            return []
        marks = pa.concat_arrays([pa.nulls(chunk.num_rows - 1, pa.int8()), pa.array([run], pa.int8())])
        return [chunk.append_column(_LAST_OF_RUN, marks)]

    held_chunks = []
    for run in range(len(runs)):
        held_chunks += read_chunk(run)

    while any(chunk.num_rows for chunk in held_chunks):
        # The sort is stable, so a marked row stays behind the equal rows of its chunk.
        rows = pa.concat_tables(held_chunks).combine_chunks().sort_by(order)
        first_marked = pc.index(rows[_LAST_OF_RUN].is_valid(), True).as_py()
        yield rows.slice(0, first_marked + 1).drop_columns(_LAST_OF_RUN)

        exhausted_run = rows[_LAST_OF_RUN][first_marked].as_py()
        held_chunks = [rows.slice(first_marked + 1), *read_chunk(exhausted_run)]
