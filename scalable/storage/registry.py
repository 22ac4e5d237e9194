"""Access to the process-wide segment storage."""

from collections.abc import Iterator
from contextlib import contextmanager

from scalable.storage.base import SegmentStorage
from scalable.storage.postgres.backend import PostgresStorage

_stack: list[SegmentStorage] = [PostgresStorage()]


def get_storage() -> SegmentStorage:
    return _stack[-1]


@contextmanager
def override_storage(storage: SegmentStorage) -> Iterator[SegmentStorage]:
    """Replace the storage in all threads, so that a test can inject faults."""
    _stack.append(storage)
    try:
        yield storage
    finally:
        _stack.remove(storage)
