"""Keep the cursors of replicated subscriptions in step with their progress."""

import logging
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from django.db import transaction

from scalable import events
from scalable.domain.errors import ScalableError, SegmentStoreMissing, SubscriptionNotFound, TopicNotFound
from scalable.domain.names import TopicName, validate_part
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.progress import Ranges, subtract
from scalable.metadata.stats_schedule import mark_active_on_commit
from scalable.metadata.subscriptions import progress as metadata
from scalable.metadata.subscriptions import subscriptions
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.services.progress.collect import collect
from scalable.services.progress.streams import TopicStreams
from scalable.services.subscriptions.reconcile import reconcile_subscription
from scalable.storage.base import CursorBacklog
from scalable.storage.registry import get_storage

logger = logging.getLogger(__name__)

SWEEP_SUBSCRIPTIONS = 1_000


class ReplicationStatus(NamedTuple):
    replicated: bool = False
    created_by_peer: bool = False
    exchanged_at_ms: int | None = None
    conflict: str | None = None
    origin_streams: int = 0


def read_status(*, name: TopicName, subscription: str) -> ReplicationStatus:
    """Raises TopicNotFound, InvalidName or SubscriptionNotFound."""
    found = subscriptions.find(
        subscriptions.get_incarnation(name), validate_part(subscription, "subscription")
    )
    if found is None:
        raise SubscriptionNotFound(subscription=subscription)
    state = metadata.find_state(found.subscription_id)
    if state is None:
        return ReplicationStatus()
    streams = metadata.count_streams(found.subscription_id)
    return ReplicationStatus(
        True, state.created_by_peer, state.exchanged_at_ms, state.conflict or None, streams
    )


def sweep(*, seconds: float) -> None:
    """Synchronize subscriptions for about `seconds`. This finishes the work after a link has failed."""
    deadline = time.monotonic() + seconds
    for incarnation, name in metadata.list_unswept(limit=SWEEP_SUBSCRIPTIONS):
        if subscription := subscriptions.find(incarnation, name):
            metadata.record_sweep(subscription.subscription_id)
            synchronize(subscription)
        if time.monotonic() >= deadline:
            break


def synchronize(subscription: SubscriptionRecord) -> None:
    """Store what was acknowledged here, and move the cursors past what was acknowledged elsewhere."""
    try:
        with suppress(TopicNotFound, SubscriptionNotFound, SegmentStoreMissing):  # It has just been deleted.
            _synchronize(subscription)
    except ScalableError as error:  # An unreadable payload must not stop the other subscriptions.
        logger.warning("Could not synchronize replicated subscription %s: %s", subscription.name, error)


def _synchronize(subscription: SubscriptionRecord) -> None:
    """Plan without a lock. Drop the plan if a seek or another process has changed the state meanwhile."""
    subscription_id, topic = subscription.subscription_id, TopicStreams(subscription.incarnation)
    state = metadata.find_state(subscription_id)
    if state is None:
        return
    progress, scans, cursors, acknowledged = collect(
        topic, subscription, state.scans, topic.read_and_identify
    )
    load, is_queue = partial(metadata.read, subscription_id), subscription.type is SubscriptionType.QUEUE
    covered: dict[int, Ranges] = {}
    targets: dict[int, int] = {}
    if is_queue:
        waiting = {
            key: subtract([(scans[key].replay_end, cursor.stable_offset)], acknowledged[key])
            for key, cursor in cursors.items()
        }
        covered = topic.find_covered(waiting, load)
    else:
        unread = {
            key: range(cursor.next_offset, cursor.stable_offset)
            for key, cursor in cursors.items()
            if cursor.next_offset >= scans[key].replay_end
        }
        positions, _ = topic.pass_covered(unread, load)
        targets = {key: position for key, position in positions.items() if position > unread[key].start}
    if not targets and not covered and scans == state.scans:
        return
    with transaction.atomic():
        subscriptions.lock(subscription_id)
        current = metadata.find_state(subscription_id)
        if current is None or (current.state_id, current.revision) != (state.state_id, state.revision):
            return
        reached = _move_cursors(subscription, targets, cursors) if targets else {}
        if covered:
            reached = get_storage().follow_ranges(
                incarnation=subscription.incarnation, subscription=subscription.name, ranges=covered
            )
        metadata.merge(subscription_id, progress)
        metadata.write_scans(subscription_id, scans)
    if reached:
        mark_active_on_commit(subscription.incarnation)
        _report_drained(subscription, reached)


def _move_cursors(
    subscription: SubscriptionRecord, targets: Mapping[int, int], cursors: Mapping[int, CursorBacklog]
) -> dict[int, int]:
    # An owner finishes a sealed segment itself. The children must not start while it still has messages.
    owned = subscriptions.ownerships(subscription.subscription_id).owned
    busy = {key.segment_id for key, ownership in owned.items() if ownership.owner is not None}
    positions = {key: each for key, each in targets.items() if not (key in busy and cursors[key].terminated)}
    return get_storage().follow(
        incarnation=subscription.incarnation, subscription=subscription.name, positions=positions
    )


def _report_drained(subscription: SubscriptionRecord, positions: Mapping[int, int]) -> None:
    ended = get_storage().find_ended(incarnation=subscription.incarnation, positions=positions)
    if subscription.type is SubscriptionType.QUEUE:
        for segment_id in ended:
            events.publish(events.QueueChanged(subscription.subscription_id, segment_id))
    elif ended:
        reconcile_subscription(subscription_id=subscription.subscription_id)
