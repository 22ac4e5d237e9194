"""Write to the storage directly, so that a benchmark measures no node."""

from scalable.storage.postgres.appends import validate_batches
from scalable.storage.registry import get_storage
from scalable.storage.types import AppendRequest, SegmentKey


def append_batch(key: SegmentKey, batch: bytes, *, producer: str | None = None) -> None:
    request = AppendRequest(key.incarnation, validate_batches(key.segment_id, [batch]), producer)
    (outcome,) = get_storage().append_group([request], wait="fully")
    if isinstance(outcome, Exception):
        raise outcome
