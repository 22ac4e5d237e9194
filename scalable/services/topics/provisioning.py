"""Create and delete segment stores in batches."""

from collections.abc import Iterator, Sequence
from typing import TypeVar

from scalable.domain.topics.layout import Segment
from scalable.metadata.topics import topics as metadata
from scalable.metadata.topics.topics import TopicRecord
from scalable.storage.base import STORE_BATCH_SIZE, NewStore
from scalable.storage.registry import get_storage

Item = TypeVar("Item")


def create_stores(topic: TopicRecord, segments: Sequence[Segment]) -> None:
    """Create any missing stores for these segments, with cursors for every subscription."""
    subscriptions = metadata.list_subscription_modes(topic.incarnation)
    for chunk in _chunks(segments):
        stores = [
            NewStore(
                segment.segment_id,
                segment.hash_range,
                metadata.list_cursor_names(subscriptions, segment.entry_bucket_splits),
            )
            for segment in chunk
        ]
        get_storage().create(incarnation=topic.incarnation, stores=stores)


def delete_stores(incarnation: int, segment_ids: Sequence[int]) -> None:
    """Delete the stores of these segments. Missing stores are ignored."""
    for chunk in _chunks(segment_ids):
        get_storage().delete(incarnation=incarnation, segment_ids=chunk)


def _chunks(items: Sequence[Item]) -> Iterator[Sequence[Item]]:
    for start in range(0, len(items), STORE_BATCH_SIZE):
        yield items[start : start + STORE_BATCH_SIZE]
