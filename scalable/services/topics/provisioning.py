"""The segment stores of a topic, made and deleted many at once."""

from collections.abc import Iterator, Sequence
from typing import TypeVar

from scalable.domain.topics.layout import Segment
from scalable.metadata.topics import topics as metadata
from scalable.metadata.topics.topics import TopicRecord
from scalable.storage.base import STORES_AT_ONCE, NewStore
from scalable.storage.registry import get_storage

Item = TypeVar("Item")


def create_stores(topic: TopicRecord, segments: Sequence[Segment]) -> None:
    """Make the stores of these segments, with the cursors of all subscriptions; what is there stays."""
    subscriptions = metadata.named_subscriptions(topic.incarnation)
    for portion in _portions(segments):
        stores = [
            NewStore(
                segment.segment_id,
                segment.hash_range,
                metadata.cursors_of(subscriptions, segment.entry_bucket_splits),
            )
            for segment in portion
        ]
        get_storage().create_all(incarnation=topic.incarnation, stores=stores)


def delete_stores(incarnation: int, segment_ids: Sequence[int]) -> None:
    """Delete these stores of a topic; missing ones are fine, and what a crash leaves is for the sweep."""
    for portion in _portions(segment_ids):
        get_storage().delete_all(incarnation=incarnation, segment_ids=portion)


def _portions(items: Sequence[Item]) -> Iterator[Sequence[Item]]:
    for start in range(0, len(items), STORES_AT_ONCE):
        yield items[start : start + STORES_AT_ONCE]
