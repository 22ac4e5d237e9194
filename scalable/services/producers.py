"""Give a producer exclusive access to a topic or a segment. See docs/design/pulsar.md#exclusive-producers."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import takewhile
from typing import NamedTuple

from django.conf import settings
from django.db import transaction

from scalable import events
from scalable.domain.errors import ProducerFenced, SegmentTerminated
from scalable.domain.exclusive_access import AccessMode, Applicant, LeaseRecord, choose_epoch
from scalable.domain.keyspace import FULL_RANGE, HashRange
from scalable.domain.topics import Layout
from scalable.metadata import producers, subscriptions, topics
from scalable.metadata.clock import database_now, milliseconds
from scalable.storage.registry import get_storage


class Ticket(NamedTuple):
    """A lease, or a place in the queue if `epoch` is None."""

    lease_id: int
    epoch: int | None
    queued_at_ms: int | None = None


@transaction.atomic
def acquire(*, incarnation: int, applicant: Applicant, place: Ticket | None = None) -> Ticket:
    """Take a lease, or take or keep a `place` in the queue.

    Raises TopicNotFound, SegmentNotFound, SegmentTerminated or ProducerFenced.
    """
    topics.lock_row(incarnation)
    named_ids = [] if applicant.segment_id is None else [applicant.segment_id]
    layout = subscriptions.read_layout(incarnation, named_ids, with_active=True)
    hashes = _find_hashes(layout, applicant.segment_id)
    active_ids = {segment.segment_id for segment in layout.active}

    if place is None:
        producers.delete_abandoned(incarnation)
    elif not producers.renew(place.lease_id):
        raise ProducerFenced(problem="Another exclusive producer has taken over.")

    records = producers.lock_overlapping(incarnation, hashes)
    leases = [record for record in records if record.epoch is not None]
    queue = [record for record in records if record.epoch is None]
    queued_ahead = takewhile(lambda record: place is None or record.lease_id != place.lease_id, queue)
    must_wait_in_queue = any(record.is_live for record in queued_ahead)
    has_rivals = must_wait_in_queue or _has_shared_producers(incarnation, leases, place)

    if applicant.mode is AccessMode.EXCLUSIVE_WITH_FENCING and leases and _is_new_child(layout, applicant):
        # A V5 producer asks for each new segment even after it was fenced, and would take the keys back.
        applicant = replace(applicant, mode=AccessMode.EXCLUSIVE)
    epoch = choose_epoch(applicant, leases, active_ids=active_ids, has_rivals=has_rivals)
    if epoch is None:
        return place or _enqueue(incarnation, hashes, applicant)

    if place is not None:
        producers.delete([place.lease_id])
    elif applicant.mode is AccessMode.EXCLUSIVE_WITH_FENCING and applicant.epoch is None:
        producers.delete(record.lease_id for record in queue)
    for lease in leases:
        keeps_rest = lease.is_live and lease.is_inherited_by(applicant, active_ids)
        _cut(incarnation, lease, hashes, is_live=keeps_rest)

    get_storage().check_leases(incarnation=incarnation)
    if any(record.is_live for record in records):
        events.publish(events.ProducerLeaseEnded(incarnation))
    return Ticket(producers.insert(incarnation, hashes, applicant, epoch), epoch)


def _enqueue(incarnation: int, hashes: HashRange, applicant: Applicant) -> Ticket:
    lease_id = producers.insert(incarnation, hashes, applicant, None)
    return Ticket(lease_id, epoch=None, queued_at_ms=milliseconds(database_now()))


def _has_shared_producers(incarnation: int, leases: Sequence[LeaseRecord], place: Ticket | None) -> bool:
    """Return whether producers without a lease are using the topic.

    The producers that a lease has locked out stay connected. They count again only once a message has been
    appended after the last lease ended.
    """
    lease_end_ms = producers.find_last_expiry_ms(incarnation)
    if producers.find_last_connection_ms(incarnation) > lease_end_ms:
        return True

    if place and place.queued_at_ms and place.queued_at_ms <= lease_end_ms:
        return False  # A standby goes before them, however soon they retry.

    if not producers.find_last_connection_ms(incarnation, ignored=(lease.name for lease in leases)):
        return False
    return get_storage().has_appends_since(incarnation=incarnation, time_ms=lease_end_ms)


def _find_hashes(layout: Layout, segment_id: int | None) -> HashRange:
    if segment_id is None:
        return FULL_RANGE

    segment = layout.get(segment_id)
    if not segment.is_active:
        raise SegmentTerminated(segment_id=segment_id, epoch=layout.epoch)
    return segment.hash_range


def _is_new_child(layout: Layout, applicant: Applicant) -> bool:
    if applicant.segment_id is None:
        return False

    segment = layout.get(applicant.segment_id)
    age_seconds = (milliseconds(database_now()) - segment.created_at_ms) / 1_000
    return bool(segment.parent_ids and 0 <= age_seconds < settings.SCALABLE_NODE_TIMEOUT_SECONDS)


def _cut(incarnation: int, lease: LeaseRecord, taken: HashRange, *, is_live: bool) -> None:
    """Replace a lease with its parts outside `taken`."""
    producers.delete([lease.lease_id])
    part_below = lease.hashes.start, taken.start - 1
    part_above = taken.end + 1, lease.hashes.end
    for start, end in (part_below, part_above):
        if start <= end:
            producers.insert(incarnation, HashRange(start, end), lease, lease.epoch, is_live=is_live)


def release(*, incarnation: int, segment_id: int | None, ticket: Ticket) -> None:
    """Leave the queue, or end a lease. A sealed segment's lease stays, until its holder has the children."""
    if ticket.epoch is None:
        producers.delete([ticket.lease_id])
    elif segment_id is None or _is_active(incarnation, segment_id):
        producers.expire(ticket.lease_id)
    events.publish(events.ProducerLeaseEnded(incarnation))


def _is_active(incarnation: int, segment_id: int) -> bool:
    record = subscriptions.find_segment(incarnation, segment_id)
    return record is not None and record.segment.is_active
