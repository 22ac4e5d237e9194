"""Read consumer assignments and hand over released segments (PIP-468)."""

from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from functools import cached_property

from django.conf import settings
from django.db import transaction

from scalable.domain.errors import (
    GenerationSuperseded,
    PositionInvalid,
    SegmentNotOwned,
    SegmentStoreMissing,
    TermSuperseded,
)
from scalable.domain.keyspace import FULL_RANGE, HashRange
from scalable.domain.names import SegmentName
from scalable.domain.segments import SegmentState, place_segments
from scalable.domain.subscriptions.assignment import (
    Ownership,
    SubscriptionType,
    assignable,
    bucket_ranges,
    cursor_name,
    waits_for,
)
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.topics import Layout
from scalable.metadata import controller, subscriptions
from scalable.metadata.subscriptions import (
    AssignedUnit,
    AssignmentSnapshot,
    AssignmentVersion,
    ConsumerRecord,
    SubscriptionRecord,
)
from scalable.metadata.topics import TopicRecord
from scalable.services.controller.sessions import Leader, require_leader
from scalable.services.subscriptions.cursors import validate_position
from scalable.services.subscriptions.reconcile import AssignmentPlan, apply_plans
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey

# Assignments


@dataclass(frozen=True, slots=True)
class OwnedSegment:
    """An assigned segment or entry bucket. `position` is the first unacknowledged offset."""

    name: SegmentName
    state: SegmentState
    generation: int
    position: int
    bucket: int = 0
    bucket_range: HashRange = FULL_RANGE


@dataclass(frozen=True, slots=True)
class AssignmentRecord:
    """One consumer's assignment at (`generation`, `epoch`).

    Attributes:
        releasing: The segments or buckets that the consumer must release.
        shared: All bucket ranges of the segments that it shares with other consumers.
        registered: Whether the consumer is a member of the subscription.
        restored: The subscription's generation when a checkpoint consumer last called `restore`, or 0.
            When it rises, every member discards its positions, because the group has moved elsewhere.
        standby: Whether the consumer owns nothing and has no incoming handover.
    """

    generation: int
    epoch: int
    segments: tuple[OwnedSegment, ...]
    releasing: tuple[KeyRange, ...]
    shared: Mapping[int, tuple[HashRange, ...]]
    registered: bool
    restored: int = 0
    standby: bool = False

    @property
    def fingerprint(self) -> tuple[object, ...]:
        """The fields whose change must be sent to the consumer. Positions matter only to a new owner."""
        owned = tuple(
            (segment.name.segment_id, segment.bucket, segment.generation, segment.state.value)
            for segment in self.segments
        )
        return owned, self.releasing, self.shared, self.restored, self.standby


@dataclass(frozen=True)
class Assignments:
    """A snapshot of all assignments of a subscription."""

    leader: Leader
    stored: AssignmentSnapshot
    positions: Mapping[tuple[int, str], int]
    consumers: frozenset[str]

    def for_consumer(self, consumer: str) -> AssignmentRecord:
        units = self._by_owner.get(consumer, [])
        return AssignmentRecord(
            generation=self.stored.generation,
            epoch=self.stored.epoch,
            segments=tuple(map(self._owned_segment, units)),
            releasing=tuple(unit.key for unit in units if unit.next_owner is not None),
            shared=self._shared(units),
            registered=consumer in self.consumers,
            restored=self.stored.restored_generation,
            standby=not units and consumer not in self._next_owners,
        )

    @cached_property
    def _by_owner(self) -> Mapping[str, list[AssignedUnit]]:
        found: dict[str, list[AssignedUnit]] = {}
        for unit in self.stored.units:
            found.setdefault(unit.owner, []).append(unit)
        return found

    @cached_property
    def _next_owners(self) -> frozenset[str | None]:
        return frozenset(unit.next_owner for unit in self.stored.units)

    @cached_property
    def _owners(self) -> Mapping[int, set[str]]:
        found: dict[int, set[str]] = {}
        for unit in self.stored.units:
            found.setdefault(unit.key.segment_id, set()).add(unit.owner)
        return found

    def _shared(self, units: Sequence[AssignedUnit]) -> dict[int, tuple[HashRange, ...]]:
        if not self.stored.key_shared:
            return {}
        segment_ids = dict.fromkeys(unit.key.segment_id for unit in units)
        return {key: self._ranges[key] for key in segment_ids if len(self._owners[key]) > 1}

    @cached_property
    def _ranges(self) -> Mapping[int, tuple[HashRange, ...]]:
        """The bucket ranges of each segment, for a key-shared subscription."""
        return {key: bucket_ranges(splits) for key, splits in self.stored.splits.items()}

    def _owned_segment(self, unit: AssignedUnit) -> OwnedSegment:
        key_shared, name = self.stored.key_shared, self.stored.name
        bucket_range = self._ranges[unit.key.segment_id][unit.key.bucket] if key_shared else FULL_RANGE
        cursor = cursor_name(name, bucket_range) if key_shared else name
        return OwnedSegment(
            name=SegmentName(self.leader.topic, unit.hash_range, unit.key.segment_id),
            state=unit.state,
            generation=unit.generation,
            position=self.positions.get((unit.key.segment_id, cursor), 0),
            bucket=unit.key.bucket,
            bucket_range=bucket_range,
        )


@dataclass(frozen=True, slots=True)
class Release:
    """A consumer's release of a segment or entry bucket.

    A CHECKPOINT consumer includes the `position` at which the next owner resumes.
    """

    consumer: str
    segment_id: int
    generation: int
    bucket: int = 0
    position: int | None = None


ReleaseError = SegmentNotOwned | GenerationSuperseded | PositionInvalid | SegmentStoreMissing


def release_segments(
    *, leader: Leader, subscription_id: int, releases: Sequence[Release]
) -> list[ReleaseError | None]:
    """Hand over the released segments. Return an error, or None on success, for each release.

    Raises TermSuperseded or SubscriptionNotFound.
    """
    with transaction.atomic():
        require_leader(leader)
        return release_owned(subscription_id=subscription_id, releases=releases)


def release_owned(*, subscription_id: int, releases: Sequence[Release]) -> list[ReleaseError | None]:
    """Like `release_segments`, on any node. The owner's name and generation fence each release."""
    with transaction.atomic(savepoint=False):
        subscription = subscriptions.lock(subscription_id)
        known = subscriptions.ownerships(subscription_id)
        layout = subscriptions.read_layout(subscription.incarnation)
        after = dict(known.owned)
        errors = [_release(subscription, after, layout, release) for release in releases]
        apply_plans([AssignmentPlan(subscription, layout, known, after, known.drained)])
        return errors


def _release(
    subscription: SubscriptionRecord, after: dict[KeyRange, Ownership], layout: Layout, release: Release
) -> ReleaseError | None:
    key = KeyRange(release.segment_id, release.bucket)
    owned = after.get(key)
    if owned is None or key.segment_id not in layout.segments:
        return SegmentNotOwned(consumer=release.consumer, segment_id=key.segment_id)
    try:
        released = owned.released(
            segment_id=key.segment_id, consumer=release.consumer, generation=release.generation
        )
        _save_position(subscription, release)
    except (SegmentNotOwned, GenerationSuperseded, PositionInvalid, SegmentStoreMissing) as error:
        return error
    after[key] = released
    return None


def _save_position(subscription: SubscriptionRecord, release: Release) -> None:
    """Store the position at which a CHECKPOINT consumer stopped.

    Raises PositionInvalid or SegmentStoreMissing.
    """
    if release.position is None or subscription.type is not SubscriptionType.CHECKPOINT:
        return
    validate_position(SegmentKey(subscription.incarnation, release.segment_id), release.position)
    subscriptions.write_checkpoint_position(
        subscription.subscription_id, release.segment_id, release.position
    )


def assignment_version(*, leader: Leader, subscription_id: int) -> AssignmentVersion:
    """Return the version that orders a subscription's assignments.

    Raises TermSuperseded or SubscriptionNotFound.
    """
    version = subscriptions.assignment_version(subscription_id)
    _require_term(leader, version)
    return version


def assignments(*, leader: Leader, subscription_id: int) -> Assignments:
    """Return the assignments of all consumers.

    This takes no locks, so it never delays a registration. A stale result is harmless, because a higher
    version follows it. Positions are read slightly later. If a seek intervenes, reads under the returned
    generation are rejected.

    Raises TermSuperseded or SubscriptionNotFound.
    """
    found = subscriptions.read_assignment(subscription_id)
    _require_term(leader, found)
    positions = _positions(subscription_id, found) if found.units else {}
    return Assignments(leader, found, positions, subscriptions.registered_assignment(subscription_id))


def _require_term(leader: Leader, current: AssignmentVersion | AssignmentSnapshot) -> None:
    if (current.term, current.node_id) != (leader.term, leader.node_id):
        raise TermSuperseded(topic=str(leader.topic), term=leader.term, current_term=current.term)


def _positions(subscription_id: int, found: AssignmentSnapshot) -> dict[tuple[int, str], int]:
    """Return the start position for a new owner, by segment and cursor.

    A CHECKPOINT group resumes where the previous owner stopped, but never before its last commit. If a trim
    has passed that position, the new owner notices the gap and reports it.
    """
    rows = get_storage().backlogs(incarnation=found.incarnation, subscription=found.name)
    if found.type is not SubscriptionType.CHECKPOINT:
        return {(row.segment_id, row.cursor): row.position for row in rows}
    stopped = subscriptions.checkpoint_positions(subscription_id)
    return {
        (row.segment_id, row.cursor): max(
            row.position if row.missed_from is None else row.missed_from, stopped.get(row.segment_id, 0)
        )
        for row in rows
    }


# Membership
#
# Only the leader knows connection state.


@dataclass(frozen=True, slots=True)
class Unit:
    """An assigned segment or entry bucket. `next_owner` is set during a handover."""

    key: KeyRange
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
        subscription = subscriptions.lock(subscription_id)
        layout = subscriptions.read_layout(subscription.incarnation)
        lease = controller.read_lease(
            subscription.incarnation, timeout_seconds=settings.SCALABLE_NODE_TIMEOUT_SECONDS
        )
        ownerships = subscriptions.ownerships(subscription_id)
        return Membership(
            term=lease.term,
            leader_url=lease.url if lease.alive else None,
            generation=subscription.generation,
            epoch=layout.epoch,
            consumers=tuple(subscriptions.consumer_records(subscription_id)),
            units=_units(subscription, layout, ownerships),
            waits={} if subscription.type is SubscriptionType.QUEUE else _waits(layout, ownerships.drained),
        )


def _waits(layout: Layout, drained: AbstractSet[int]) -> dict[int, tuple[int, ...]]:
    blocked = layout.segments.keys() - drained - set(assignable(layout, drained))
    return {key: waits_for(layout, drained, key) for key in sorted(blocked)}


def _units(
    subscription: SubscriptionRecord, layout: Layout, ownerships: subscriptions.Ownerships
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


# Placement of stream reads
#
# Every node computes the same placement.


def live_node_urls() -> frozenset[str]:
    return controller.live_urls(timeout_seconds=settings.SCALABLE_NODE_TIMEOUT_SECONDS)


def current_placement(topic: TopicRecord, urls: frozenset[str] | None = None) -> Mapping[int, str]:
    """Return the URL of each segment's node, or nothing if no node is alive. `urls` saves a query."""
    urls = live_node_urls() if urls is None else urls
    return place_segments(topic.layout.segments.values(), urls, seed=topic.incarnation)


def read_placement(*, incarnation: int, node_urls: frozenset[str]) -> Mapping[int, str]:
    """Read a topic's layout and place its segments on these nodes."""
    layout = subscriptions.read_layout(incarnation)
    return place_segments(layout.segments.values(), node_urls, seed=incarnation)
