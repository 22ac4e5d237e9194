"""Turn the cursors of replicated subscriptions into stored progress.

Only retained batches count. A cursor also passes messages that were deleted before a consumer saw them, and a
peer may still have those.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import NamedTuple

from scalable.domain.subscriptions.progress import Identify, Progress, SegmentScan, report_scans
from scalable.metadata.subscriptions import progress as metadata
from scalable.metadata.subscriptions import subscriptions
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.services.progress.streams import TopicStreams
from scalable.storage.base import CursorBacklog
from scalable.storage.registry import get_storage


class Collected(NamedTuple):
    """New progress, and each segment's updated scan and slowest cursor."""

    progress: Progress
    scans: dict[int, SegmentScan]
    cursors: Mapping[int, CursorBacklog]


def collect(
    topic: TopicStreams,
    subscription: SubscriptionRecord,
    scans: Mapping[int, SegmentScan],
    identify: Identify,
) -> Collected:
    """Compute the progress since the last scans, without storing it. Raises TopicNotFound."""
    layout = topic.layout
    rows = get_storage().backlogs(incarnation=topic.incarnation, subscription=subscription.name)
    fastest_first = sorted(rows, key=lambda row: -row.next_offset)
    cursors = {row.segment_id: row for row in fastest_first if row.segment_id in layout.segments}
    acknowledged = {key: range(row.start_offset, row.next_offset) for key, row in cursors.items()}
    drained = {key for key, row in cursors.items() if row.terminated and row.next_offset >= row.end_offset}
    scanned = topic.scan(scans, acknowledged, identify)
    return Collected(*report_scans(layout, scanned, drained, topic.local_stream), cursors)


def preserve(candidates: Iterable[SubscriptionRecord]) -> None:
    """Store the progress of replicated subscriptions before the caller deletes the batches that prove it.

    The caller holds the topic lock.
    """
    if keys := [each.subscription_id for each in candidates if each.replicated]:
        for subscription in subscriptions.lock_many(keys):
            store_locked(subscription, replay_ends={})


def store_locked(subscription: SubscriptionRecord, *, replay_ends: Mapping[int, int]) -> None:
    """Store a locked subscription's progress, and exempt the offsets below `replay_ends` from progress."""
    state = metadata.find_state(subscription.subscription_id) if subscription.replicated else None
    if state is None:
        return
    # Read no payloads under the locks. A batch needs one only while it is partly acknowledged.
    progress, scans, _ = collect(
        TopicStreams(subscription.incarnation), subscription, state.scans, lambda _: ()
    )
    scans |= {key: replace(scans[key], replay_end=end) for key, end in replay_ends.items()}
    metadata.merge(subscription.subscription_id, progress)
    if replay_ends or scans != state.scans:
        metadata.write_scans(subscription.subscription_id, scans)
