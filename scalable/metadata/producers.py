"""Queries on the leases of exclusive producers. Adding one needs the topic's lock."""

from collections.abc import Iterable

from django.conf import settings
from django.db.models import Max, QuerySet

from scalable.domain.exclusive_access import Applicant, LeaseRecord
from scalable.domain.keyspace import HashRange
from scalable.metadata import presence
from scalable.metadata.clock import ClockTimestamp, database_now, optional_milliseconds, seconds_from_now
from scalable.models import ProducerLease

ABANDONED_SECONDS = 3_600
"""How long an expired place in the queue is kept for a node that has only been slow."""


def is_leased(incarnation: int) -> bool:
    """Return whether a producer has or awaits exclusive access."""
    return _live().filter(topic_id=incarnation).exists()


def find_last_expiry_ms(incarnation: int) -> int:
    """Return when the topic's last lease ended or will end, or 0 if it has had none."""
    leases = ProducerLease.objects.filter(topic_id=incarnation).exclude(epoch=None)
    return optional_milliseconds(leases.aggregate(end=Max("expires_at"))["end"]) or 0


def find_last_connection_ms(incarnation: int, *, ignored: Iterable[str] = ()) -> int:
    """Return when the newest producer connected, or 0 if there is none but the `ignored` names."""
    connections = presence.live_connections().filter(incarnation=incarnation, subscription_id=None)
    counted_connections = connections.exclude(name__in=list(ignored))
    return counted_connections.aggregate(last=Max("connected_at_ms"))["last"] or 0


def lock_overlapping(incarnation: int, hashes: HashRange) -> list[LeaseRecord]:
    """Lock and return the leases and the places in the queue that overlap a range, oldest first."""
    rows = ProducerLease.objects.filter(
        topic_id=incarnation, hash_start__lte=hashes.end, hash_end__gte=hashes.start
    )
    now = database_now()

    return [
        LeaseRecord(
            row.pk,
            HashRange(row.hash_start, row.hash_end),
            row.segment_id,
            row.role,
            row.name,
            row.application,
            row.epoch,
            row.expires_at > now,
        )
        for row in rows.select_for_update().order_by("pk")
    ]


def insert(
    incarnation: int,
    hashes: HashRange,
    holder: Applicant | LeaseRecord,
    epoch: int | None,
    *,
    is_live: bool = True,
) -> int:
    return ProducerLease.objects.create(
        topic_id=incarnation,
        hash_start=hashes.start,
        hash_end=hashes.end,
        segment_id=holder.segment_id,
        role=holder.role,
        name=holder.name,
        application=holder.application,
        epoch=epoch,
        expires_at=seconds_from_now(settings.SCALABLE_NODE_TIMEOUT_SECONDS if is_live else 0),
    ).pk


def renew(lease_id: int) -> bool:
    """Extend a place in the queue, or a lease that has not expired. Return whether there is one."""
    rows = (_live() | _queued()).filter(pk=lease_id)
    return rows.update(expires_at=seconds_from_now(settings.SCALABLE_NODE_TIMEOUT_SECONDS)) > 0


def expire(lease_id: int) -> None:
    _live().filter(pk=lease_id).update(expires_at=ClockTimestamp())


def delete(lease_ids: Iterable[int]) -> None:
    ProducerLease.objects.filter(pk__in=list(lease_ids)).delete()


def delete_abandoned(incarnation: int) -> None:
    _queued().filter(topic_id=incarnation, expires_at__lt=seconds_from_now(-ABANDONED_SECONDS)).delete()


def _live() -> QuerySet[ProducerLease]:
    return ProducerLease.objects.filter(expires_at__gt=ClockTimestamp())


def _queued() -> QuerySet[ProducerLease]:
    return ProducerLease.objects.filter(epoch=None)
