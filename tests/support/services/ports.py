"""The data planes that services are tested on."""

from collections.abc import Callable

from scalable.storage.base import SegmentStorage
from scalable.storage.memory import MemorySegments
from scalable.storage.postgres.backend import PostgresStorage

PORTS: dict[str, Callable[[], SegmentStorage]] = {"embedded": PostgresStorage, "external": MemorySegments}
