"""Turn the cursors of replicated subscriptions into stored progress.

Only retained batches count. A cursor also passes messages that were deleted before a consumer saw them, and a
peer may still have those.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from sys import maxsize
from typing import NamedTuple

from scalable.domain.errors import SegmentStoreMissing
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.progress import (
    Identify,
    Progress,
    Ranges,
    SegmentScan,
    clip,
    subtract,
    unite,
)
from scalable.metadata.subscriptions import checkpoints, subscriptions
from scalable.metadata.subscriptions import progress as metadata
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.metadata.topics import quotas
from scalable.services.progress.streams import TopicStreams
from scalable.storage.base import CursorBacklog, SegmentKey
from scalable.storage.registry import get_storage


class Collected(NamedTuple):
    """New progress, and each segment's updated scan, slowest cursor and acknowledged offsets."""

    progress: Progress
    scans: dict[int, SegmentScan]
    cursors: Mapping[int, CursorBacklog]
    acknowledged: Mapping[int, Ranges]


def collect(
    topic: TopicStreams,
    subscription: SubscriptionRecord,
    scans: Mapping[int, SegmentScan],
    identify: Identify,
) -> Collected:
    """Compute the progress since the last scans, without storing it. Raises TopicNotFound."""
    cursors, acknowledged = _read_cursors(topic, subscription)
    before = {key: scans.get(key) or SegmentScan(((0, row.first_offset),)) for key, row in cursors.items()}
    done = {key: scan.done for key, scan in before.items()}
    if subscription.type is not SubscriptionType.QUEUE:
        # Eviction moves these cursors past batches that the log keeps for a queue.
        done = {key: unite([*done[key], (0, row.start_offset)]) for key, row in cursors.items()}
    progress, done = topic.scan(acknowledged, done, identify)
    after = {key: replace(scan, done=done[key]) for key, scan in before.items()}
    return Collected(progress, after, cursors, acknowledged)


def cover_deleted(topic: TopicStreams, subscription: SubscriptionRecord) -> None:
    """Let copies start where their original is, even if a peer retains messages that were deleted here.

    Do nothing if the subscription has missed messages, or has a partner that is not its copy. The caller
    holds the subscription lock.
    """
    pairing = metadata.read_pairing(subscription.subscription_id)
    if pairing.inherited or set(pairing.partners.values()) != {pairing.id}:
        return
    cursors, acknowledged = _read_cursors(topic, subscription)
    pruned = checkpoints.pruned_extents(topic.incarnation)
    deleted: dict[int, Ranges] = {key: ((0, each.end_offset),) for key, each in pruned.items()}
    deleted |= {key: clip(acknowledged[key], 0, row.start_offset) for key, row in cursors.items()}
    # Read the count last, so that it includes every deletion that the offsets show.
    if quotas.read_missed(topic.incarnation).get(subscription.name):
        return
    if metadata.merge(subscription.subscription_id, topic.cover_local(deleted)):
        metadata.write_pairing(subscription.subscription_id, replace(pairing, exclusive=True))


def _read_cursors(
    topic: TopicStreams, subscription: SubscriptionRecord
) -> tuple[dict[int, CursorBacklog], dict[int, Ranges]]:
    """Return each segment's slowest cursor, and the offsets that all its cursors have passed."""
    layout = topic.layout
    cursors: dict[int, CursorBacklog] = {}
    unread: dict[int, Ranges] = {}
    rows = get_storage().backlogs(incarnation=topic.incarnation, subscription=subscription.name)
    for row in sorted(rows, key=lambda row: -row.next_offset):
        if (key := row.segment_id) in layout.segments:
            cursors[key] = row
            unread[key] = unite(unread.get(key, ()) + _read_unacknowledged(topic, row))
    return cursors, {key: subtract([(0, maxsize)], ranges) for key, ranges in unread.items()}


def _read_unacknowledged(topic: TopicStreams, row: CursorBacklog) -> Ranges:
    key, state = SegmentKey(topic.incarnation, row.segment_id), None
    if row.acknowledged:
        with suppress(SegmentStoreMissing):  # It has just been pruned.
            state = get_storage().cursor(key, subscription=row.cursor)
    return subtract([(row.next_offset, maxsize)], state.acknowledged if state else ())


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
    progress, scans, *_ = collect(
        TopicStreams(subscription.incarnation), subscription, state.scans, lambda _: ()
    )
    scans |= {key: replace(scans[key], replay_end=end) for key, end in replay_ends.items()}
    metadata.merge(subscription.subscription_id, progress)
    if replay_ends or scans != state.scans:
        metadata.write_scans(subscription.subscription_id, scans)
