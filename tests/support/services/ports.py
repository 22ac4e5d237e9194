"""The data planes that services are tested on."""

from collections.abc import Callable

from scalable.storage.base import SegmentPort
from scalable.storage.memory import MemorySegments
from scalable.storage.postgres.backend import EmbeddedSegments

PORTS: dict[str, Callable[[], SegmentPort]] = {"embedded": EmbeddedSegments, "external": MemorySegments}
