"""Claim, acknowledge and release the messages of QUEUE subscriptions.

Claims expire, so the messages of a crashed consumer are redelivered. Any node can serve any consumer,
because the cursor lock serializes claims.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import islice

from scalable import events
from scalable.domain.errors import (
    ScalableError,
    SegmentNotFound,
    SegmentStoreMissing,
    SubscriptionNotFound,
    TopicDeleted,
)
from scalable.domain.names import TopicName
from scalable.metadata import subscriptions, topics
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.storage.registry import get_storage
from scalable.storage.types import ClaimAck, ClaimRequest, ClaimResult, Ranges, SegmentKey

NO_SEGMENT = -1
MAX_SEGMENTS = 128
"""The most cursors that one statement locks."""


def claim(
    *,
    topic: TopicName,
    subscription: SubscriptionRecord,
    consumer: str,
    requests: Sequence[ClaimRequest],
    max_messages: int,
    max_bytes: int,
) -> Mapping[int, ClaimResult]:
    """Claim the next deliverable messages of several segments. See `QueueDispatch.claim_segments`.

    Raises SegmentNotFound (for the first request only), TopicDeleted or SubscriptionNotFound.
    """
    try:
        return get_storage().claim_segments(
            requests,
            incarnation=subscription.incarnation,
            subscription=subscription.name,
            consumer=consumer,
            max_messages=max_messages,
            max_bytes=max_bytes,
        )
    except (SegmentStoreMissing, SubscriptionNotFound) as error:
        raise _not_found_error(topic, subscription, requests[0].segment_id) from error


def acknowledge_all(
    *, subscription: SubscriptionRecord, acks: Sequence[ClaimAck]
) -> dict[int, ScalableError]:
    """Acknowledge messages of many segments, normally in one statement.

    Return the errors of `acknowledge` by index in `acks`. A rejected entry does not affect the others.
    """
    waiting, errors = dict(enumerate(acks)), {}
    while waiting:
        indexes: dict[int, int] = {}
        for index, ack in islice(waiting.items(), MAX_SEGMENTS):
            indexes.setdefault(ack.segment_id, index)
        first = next(iter(waiting))
        for segment_id in get_storage().acknowledge_claims(
            [acks[index] for index in indexes.values()],
            incarnation=subscription.incarnation,
            subscription=subscription.name,
        ):
            del waiting[indexes[segment_id]]
        if first in waiting:
            try:
                acknowledge(subscription=subscription, **waiting.pop(first)._asdict())
            except ScalableError as error:
                errors[first] = error
    return errors


def acknowledge(
    *, subscription: SubscriptionRecord, segment_id: int, incarnation: int, ranges: Ranges
) -> None:
    """Acknowledge individual messages, even if another consumer has since claimed them.

    An acknowledgement for a pruned segment is ignored.

    Raises CursorReset, PositionInvalid, SubscriptionNotFound or SegmentNotFound.
    """
    try:
        get_storage().acknowledge_ranges(
            SegmentKey(subscription.incarnation, segment_id),
            subscription=subscription.name,
            generation=None,
            ranges=ranges,
            incarnation=incarnation,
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
    except (SegmentStoreMissing, SubscriptionNotFound):
        return
    if returned:
        _publish_change(subscription, segment_id)


def renew(
    *,
    subscription: SubscriptionRecord,
    segment_id: int,
    session: str,
    ranges: Ranges,
    lease_seconds: float,
    attempt: bool = False,
) -> int:
    """Extend the session's claims on these messages and return how many it still holds."""
    with suppress(SegmentStoreMissing, SubscriptionNotFound):
        return get_storage().renew(
            SegmentKey(subscription.incarnation, segment_id),
            subscription=subscription.name,
            session=session,
            ranges=ranges,
            lease_seconds=lease_seconds,
            attempt=attempt,
        )
    return 0


def publish_drained(*, subscription: SubscriptionRecord, segment_id: int) -> None:
    """Notify the other consumers that a segment is drained."""
    _publish_change(subscription, segment_id)


def reopened(*, topic: TopicName, subscription: SubscriptionRecord, segment_ids: Sequence[int]) -> list[int]:
    """Return those of the drained `segment_ids` that have a backlog again after a seek.

    Raises SubscriptionNotFound or TopicDeleted.
    """
    if not _exists(subscription):
        raise _not_found_error(topic, subscription, NO_SEGMENT)
    if not segment_ids:
        return []
    backlogs = get_storage().backlogs(incarnation=subscription.incarnation, subscription=subscription.name)
    with_backlog = {cursor.segment_id for cursor in backlogs if cursor.backlog}
    return [segment_id for segment_id in segment_ids if segment_id in with_backlog]


def _publish_change(subscription: SubscriptionRecord, segment_id: int) -> None:
    events.publish(events.QueueChanged(subscription.subscription_id, segment_id))


def _exists(subscription: SubscriptionRecord) -> bool:
    """Return whether the subscription still exists. A recreated subscription does not count."""
    found = subscriptions.find(subscription.incarnation, subscription.name)
    return found is not None and found.subscription_id == subscription.subscription_id


def _not_found_error(topic: TopicName, subscription: SubscriptionRecord, segment_id: int) -> ScalableError:
    if topics.find_name(subscription.incarnation) is None:
        return TopicDeleted(topic=str(topic))
    if not _exists(subscription):
        return SubscriptionNotFound(subscription=subscription.name)
    return SegmentNotFound(segment_id=segment_id)
