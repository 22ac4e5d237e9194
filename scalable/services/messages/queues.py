"""Claim, acknowledge and release the messages of QUEUE subscriptions.

Claims expire, so the messages of a crashed consumer are redelivered. Any node can serve any consumer,
because the cursor lock serializes claims.
"""

from collections.abc import Mapping, Sequence
from itertools import islice

from django.db import transaction

from scalable import events
from scalable.db.prepared import AsyncExecute
from scalable.domain.errors import (
    ScalableError,
    SegmentNotFound,
    SegmentStoreMissing,
    SubscriptionNotFound,
    TopicDeleted,
)
from scalable.domain.names import TopicName
from scalable.domain.ranges import subtract_ranges
from scalable.metadata import subscriptions, topics
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.storage.registry import get_storage
from scalable.storage.types import (
    ClaimAck,
    ClaimAcks,
    ClaimRequest,
    ClaimResult,
    ClaimUpdate,
    Ranges,
    SegmentKey,
)

NO_SEGMENT = -1
MAX_SEGMENTS = 128
"""The most cursors that one statement locks."""


def claim(
    *, topic: TopicName, subscription: SubscriptionRecord, request: ClaimRequest
) -> Mapping[int, ClaimResult]:
    """Claim the next deliverable messages of several segments. See `QueueDispatch.claim_segments`.

    Raises SegmentNotFound (for the first segment only), TopicDeleted or SubscriptionNotFound.
    """
    results = get_storage().claim_segments(request)
    if not results:
        raise _not_found_error(topic, subscription, request.segment_ids[0])

    for event in _list_drain_events(subscription, results):
        events.publish(event)
    return results


async def try_claim(
    execute: AsyncExecute,
    requests: Sequence[tuple[SubscriptionRecord, ClaimRequest]],
) -> list[Mapping[int, ClaimResult] | None]:
    """Claim for many subscriptions in one commit. Return None where `claim` would wait or raise."""
    claimed = await get_storage().try_claim_segments(execute, [request for _, request in requests])
    for (subscription, _), results in zip(requests, claimed, strict=True):
        for event in _list_drain_events(subscription, results):
            events.deliver(event)
    return [results or None for results in claimed]


async def try_acknowledge(
    execute: AsyncExecute, requests: Sequence[tuple[SubscriptionRecord, Sequence[ClaimAck]]]
) -> list[set[int]]:
    """Acknowledge for many subscriptions in one commit. Return the indexes of each one's written entries.

    Pass the other entries to `acknowledge_all`.
    """
    merged = [_merge_by_segment(subscription, acks) for subscription, acks in requests]
    written = await get_storage().try_acknowledge_claims(execute, merged)

    return [
        _find_written(acks, sent, segment_ids)
        for (_, acks), sent, segment_ids in zip(requests, merged, written, strict=True)
    ]


def acknowledge_all(
    *, subscription: SubscriptionRecord, acks: Sequence[ClaimAck]
) -> dict[int, ScalableError]:
    """Acknowledge messages of many segments, normally in one statement.

    Return the errors of `acknowledge` by index in `acks`. A rejected entry does not affect the others.
    """
    waiting = dict(enumerate(acks))
    errors = {}
    while waiting:
        indexes = list(islice(waiting, MAX_SEGMENTS))
        page = [acks[index] for index in indexes]
        sent = _merge_by_segment(subscription, page)
        written_segment_ids = get_storage().acknowledge_claims(sent)
        for position in _find_written(page, sent, written_segment_ids):
            del waiting[indexes[position]]

        # Each round settles at least its first entry. Alone, that is either stored or raises the reason.
        first_index = indexes[0]
        if first_index in waiting:
            ack = waiting.pop(first_index)
            try:
                acknowledge(
                    subscription=subscription,
                    segment_id=ack.segment_id,
                    incarnation=ack.incarnation,
                    ranges=ack.ranges,
                    consumer=ack.consumer,
                )
            except ScalableError as error:
                errors[first_index] = error
    return errors


def _find_written(acks: Sequence[ClaimAck], sent: ClaimAcks, segment_ids: Sequence[int]) -> set[int]:
    """Return the indexes of the `acks` that were part of `sent`, and whose segments were written."""
    incarnations = {ack.segment_id: ack.incarnation for ack in sent.acks if ack.segment_id in segment_ids}
    return {index for index, ack in enumerate(acks) if incarnations.get(ack.segment_id) == ack.incarnation}


def _merge_by_segment(subscription: SubscriptionRecord, acks: Sequence[ClaimAck]) -> ClaimAcks:
    """Combine the entries of each segment. Omit those for another cursor incarnation than its first entry."""
    merged: dict[int, tuple[int, list[tuple[int, int]]]] = {}
    for ack in acks:
        incarnation, ranges = merged.setdefault(ack.segment_id, (ack.incarnation, []))
        if ack.incarnation == incarnation:
            ranges += ack.ranges

    distinct = [
        ClaimAck(segment_id, incarnation, ranges) for segment_id, (incarnation, ranges) in merged.items()
    ]
    return ClaimAcks(subscription.incarnation, subscription.name, distinct)


def acknowledge(
    *, subscription: SubscriptionRecord, segment_id: int, incarnation: int, ranges: Ranges, consumer: str = ""
) -> None:
    """Acknowledge individual messages, even if another consumer has since claimed them.

    The messages of a pruned segment are ignored, and so are those that an operator has taken from `consumer`.

    Raises CursorReset, PositionInvalid, SubscriptionNotFound or SegmentNotFound.
    """
    storage = get_storage()
    store = SegmentKey(subscription.incarnation, segment_id)
    try:
        with transaction.atomic():
            if revoked := storage.lock_revoked(store, subscription=subscription.name, consumer=consumer):
                ranges = subtract_ranges(ranges, tuple(revoked))
            storage.acknowledge_ranges(
                store, subscription=subscription.name, generation=None, ranges=ranges, incarnation=incarnation
            )
    except SegmentStoreMissing:
        if not _exists(subscription):  # This also covers a deleted topic.
            raise SubscriptionNotFound(subscription=subscription.name) from None
        if not topics.has_allocated(subscription.incarnation, segment_id):
            raise SegmentNotFound(segment_id=segment_id) from None


def release(
    *,
    subscription: SubscriptionRecord,
    segment_id: int,
    session: str,
    ranges: Ranges | None,
    delay_seconds: float = 0.0,
    count_delivery: bool = True,
    suspect: bool = False,
) -> None:
    """Release a session's claims for redelivery after the delay. `ranges=None` releases all of them.

    Pass `count_delivery=False` if the application never saw the messages, and `suspect=True` if another
    message may have caused their failure. A missing segment or subscription is ignored.
    """
    try:
        returned = get_storage().return_claims(
            SegmentKey(subscription.incarnation, segment_id),
            subscription=subscription.name,
            session=session,
            ranges=ranges,
            delay_seconds=delay_seconds,
            count_delivery=count_delivery,
            suspect=suspect,
        )
    except SegmentStoreMissing, SubscriptionNotFound:
        return
    if returned:
        _publish_change(subscription, segment_id)


def update_claims(*, subscription: SubscriptionRecord, updates: Sequence[ClaimUpdate]) -> list[int]:
    """Renew and release claims in many segments, normally in one statement.

    A segment's updates stay in order. Return the number of claimed messages that each update has found, which
    is 0 if the cursor is missing.
    """
    waiting: dict[int, list[int]] = {}
    for index, update in enumerate(updates):
        waiting.setdefault(update.segment_id, []).append(index)

    counts = [0] * len(updates)
    while waiting:
        segment_ids = list(islice(waiting, MAX_SEGMENTS))
        page = [index for segment_id in segment_ids for index in waiting[segment_id]]
        written = get_storage().update_claims(
            [updates[index] for index in page],
            incarnation=subscription.incarnation,
            subscription=subscription.name,
        )

        # The statement has waited for the first cursor, so that one is either written or missing.
        del waiting[segment_ids[0]]
        released_ids = set()
        for position, count in written.items():
            update = updates[page[position]]
            counts[page[position]] = count
            waiting.pop(update.segment_id, None)
            if count and not update.keeps_claims:
                released_ids.add(update.segment_id)

        for segment_id in released_ids:
            _publish_change(subscription, segment_id)
    return counts


def _list_drain_events(
    subscription: SubscriptionRecord, results: Mapping[int, ClaimResult]
) -> list[events.QueueChanged]:
    """The other nodes' consumers must learn that a segment is drained."""
    return [
        events.QueueChanged(subscription.subscription_id, segment_id)
        for segment_id, result in results.items()
        if result.drained
    ]


def list_drained(subscription: SubscriptionRecord) -> tuple[Ranges, Ranges]:
    """See `QueueDispatch.list_drained`."""
    return get_storage().list_drained(incarnation=subscription.incarnation, subscription=subscription.name)


def read_generation(*, topic: TopicName, subscription: SubscriptionRecord) -> int:
    """Return a number that every seek raises.

    Raises SubscriptionNotFound, SubscriptionTypeMismatch or TopicDeleted.
    """
    try:
        current = subscriptions.get(subscription.subscription_id)
    except SubscriptionNotFound:
        raise _not_found_error(topic, subscription, NO_SEGMENT) from None
    subscriptions.check_type(current, subscription.type)
    return current.generation


def _publish_change(subscription: SubscriptionRecord, segment_id: int) -> None:
    events.publish(events.QueueChanged(subscription.subscription_id, segment_id))


def _exists(subscription: SubscriptionRecord) -> bool:
    """Return whether the subscription still exists. A recreated subscription does not count."""
    record = subscriptions.find(subscription.incarnation, subscription.name)
    return record is not None and record.subscription_id == subscription.subscription_id


def _not_found_error(topic: TopicName, subscription: SubscriptionRecord, segment_id: int) -> ScalableError:
    if topics.find_name(subscription.incarnation) is None:
        return TopicDeleted(topic=str(topic))
    if not _exists(subscription):
        return SubscriptionNotFound(subscription=subscription.name)
    return SegmentNotFound(segment_id=segment_id)
