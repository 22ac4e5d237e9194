"""Read a segment in the test's process."""

from scalable.domain.names import TopicName
from scalable.metadata.subscriptions import get_incarnation
from scalable.storage.registry import get_storage
from scalable.storage.types import ReadResult, SegmentKey


def read_page(name: TopicName, segment_id: int, offset: int = 0) -> ReadResult:
    key = SegmentKey(get_incarnation(name), segment_id)
    return get_storage().read(key, offset=offset, max_bytes=2**30, max_batches=10_000)
