"""Find the segments that a returning V5 consumer may still have open.

V5 is Pulsar's client for scalable topics. It opens a reader for each assigned segment, and keeps the readers'
messages across a reconnect. The node that gets the new connection must therefore know what was assigned.
"""

from typing import NamedTuple

from scalable.domain.segments import Segment
from scalable.metadata import subscriptions
from scalable.metadata.subscriptions import SubscriptionRecord


class EarlierRead(NamedTuple):
    """A segment in which a V5 consumer owns a key range.

    Attributes:
        generation: The generation of that ownership, which rises with each new owner.
        is_shared: Whether the consumer got only some keys of the segment, instead of all its messages.
    """

    segment: Segment
    generation: int
    is_shared: bool


def list_earlier_reads(subscription: SubscriptionRecord, consumer: str) -> list[EarlierRead]:
    """Return an entry for each key range that a consumer owns, unless the segment has been pruned."""
    stored = subscriptions.current_ownerships(subscription.subscription_id)
    generations = {
        key_range: ownership.generation
        for key_range, ownership in stored.owned.items()
        if ownership.owner == consumer
    }
    if not generations:
        return []

    segment_ids = {key_range.segment_id for key_range in generations}
    layout = subscriptions.read_layout(subscription.incarnation, segment_ids)

    # A division keeps the generation. So a range that is now only a part of its segment may have been
    # delivered as the whole segment in the same generation.
    read_whole = subscriptions.list_delivered(subscription.subscription_id, segment_ids)

    return [
        EarlierRead(
            layout.get(key_range.segment_id),
            generation,
            is_shared=not key_range.is_whole and (key_range.segment_id, generation) not in read_whole,
        )
        for key_range, generation in generations.items()
        if key_range.segment_id in layout.segments
    ]
