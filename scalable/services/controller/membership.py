"""Read a subscription's members and assignments for stats. Only the leader knows connection state."""

from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from functools import cached_property

from django.conf import settings
from django.db import transaction

from scalable.domain.keyspace import FULL_RANGE, HashRange
from scalable.domain.subscriptions.assignment import BucketKey, SubscriptionType, assignable, waits_for
from scalable.domain.subscriptions.cursors import bucket_ranges
from scalable.domain.topics.layout import Layout
from scalable.metadata.controller import leases
from scalable.metadata.subscriptions import subscriptions as metadata
from scalable.metadata.subscriptions.subscriptions import ConsumerRecord, SubscriptionRecord


@dataclass(frozen=True, slots=True)
class Unit:
    """An assigned segment or entry bucket. `next_owner` is set during a handover."""

    key: BucketKey
    bucket_range: HashRange
    owner: str
    next_owner: str | None
    generation: int
    release_deadline_ms: int | None


@dataclass(frozen=True)
class Membership:
    """A subscription's consumers and assignments at (`generation`, `epoch`).

    `leader_url` is None if the topic has no leader. `waits` maps each blocked segment to its undrained
    ancestors, and is empty for a QUEUE subscription.
    """

    term: int
    leader_url: str | None
    generation: int
    epoch: int
    consumers: tuple[ConsumerRecord, ...]
    units: tuple[Unit, ...]
    waits: Mapping[int, tuple[int, ...]]

    def owned_by(self, consumer: str) -> Sequence[Unit]:
        return self._by_owner.get(consumer, ())

    def is_standby(self, consumer: str) -> bool:
        """Return whether the consumer owns nothing and has no incoming handover."""
        return consumer not in self._by_owner and consumer not in self._next_owners

    @cached_property
    def _by_owner(self) -> Mapping[str, list[Unit]]:
        by_owner: dict[str, list[Unit]] = {}
        for unit in self.units:
            by_owner.setdefault(unit.owner, []).append(unit)
        return by_owner

    @cached_property
    def _next_owners(self) -> frozenset[str | None]:
        return frozenset(unit.next_owner for unit in self.units)


def membership(*, subscription_id: int) -> Membership:
    """Return a consistent snapshot of a subscription's membership. Raises SubscriptionNotFound."""
    with transaction.atomic():
        subscription = metadata.lock(subscription_id)
        layout = metadata.read_layout(subscription.incarnation)
        lease = leases.read(subscription.incarnation, timeout_seconds=settings.SCALABLE_NODE_TIMEOUT_SECONDS)
        ownerships = metadata.ownerships(subscription_id)
        return Membership(
            term=lease.term,
            leader_url=lease.url if lease.alive else None,
            generation=subscription.generation,
            epoch=layout.epoch,
            consumers=tuple(metadata.consumer_records(subscription_id)),
            units=_units(subscription, layout, ownerships),
            waits={} if subscription.type is SubscriptionType.QUEUE else _waits(layout, ownerships.drained),
        )


def _waits(layout: Layout, drained: AbstractSet[int]) -> dict[int, tuple[int, ...]]:
    blocked = layout.segments.keys() - drained - set(assignable(layout, drained))
    return {key: waits_for(layout, drained, key) for key in sorted(blocked)}


def _units(
    subscription: SubscriptionRecord, layout: Layout, ownerships: metadata.Ownerships
) -> tuple[Unit, ...]:
    ranges = _ranges_by_segment(layout) if subscription.key_shared else {}
    return tuple(
        Unit(
            key=key,
            bucket_range=ranges[key.segment_id][key.bucket] if ranges else FULL_RANGE,
            owner=owned.owner,
            next_owner=owned.next_owner,
            generation=owned.generation,
            release_deadline_ms=owned.release_deadline_ms,
        )
        for key, owned in sorted(ownerships.owned.items())
        if owned.owner is not None and key.segment_id in layout.segments
    )


def _ranges_by_segment(layout: Layout) -> dict[int, tuple[HashRange, ...]]:
    return {key: bucket_ranges(segment.entry_bucket_splits) for key, segment in layout.segments.items()}
