"""Find the segments that a returning V5 consumer may still have open."""

from typing import NamedTuple

from scalable.domain.segments import Segment
from scalable.metadata import subscriptions
from scalable.metadata.subscriptions import SubscriptionRecord


class EarlierRead(NamedTuple):
    """A segment that a V5 consumer may have read as a whole, or shared with others."""

    segment: Segment
    generation: int
    is_shared: bool


def list_earlier_reads(subscription: SubscriptionRecord, consumer: str) -> list[EarlierRead]:
    stored = subscriptions.current_ownerships(subscription.subscription_id)
    generations = {
        key: ownership.generation for key, ownership in stored.owned.items() if ownership.owner == consumer
    }
    if not generations:
        return []

    segment_ids = {key.segment_id for key in generations}
    layout = subscriptions.read_layout(subscription.incarnation, segment_ids)
    read_whole = subscriptions.list_delivered(subscription.subscription_id, segment_ids)

    return [
        EarlierRead(
            layout.get(key.segment_id),
            generation,
            is_shared=not key.is_whole and (key.segment_id, generation) not in read_whole,
        )
        for key, generation in generations.items()
        if key.segment_id in layout.segments
    ]
