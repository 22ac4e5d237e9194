"""Read consumer assignments and hand over released segments (PIP-468).

Terms (see docs/design/controller.md and docs/design/ordered-delivery.md):

* A *key range*, also called a *unit*, is a segment or a part of its message keys. It has at most one owner.
  The fields named `key` hold a key range.
* In a *handover*, a range gets a next owner, which takes over once the current owner *releases* the range.
* A sealed range is *drained* when nothing in it is left to read. Until then, its descendants wait.
* A *pending* message is unacknowledged, but its range has passed it, so that other message keys can go on.
* Three numbers order assignments. The *term* rises with each new leader of the topic, the subscription's
  *generation* with each change of its assignments, and the *epoch* with each change of the topic's layout.
  A range also has its own generation, which rises with each new owner and each seek.
"""

from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from functools import cached_property

from django.conf import settings
from django.db import transaction

from scalable.db.lookups import replayable
from scalable.domain.errors import (
    GenerationSuperseded,
    PositionInvalid,
    SegmentNotOwned,
    SegmentStoreMissing,
    TermSuperseded,
)
from scalable.domain.names import SegmentName
from scalable.domain.ranges import Ranges
from scalable.domain.segments import SegmentState, place_segments
from scalable.domain.subscriptions.assignment import (
    Owned,
    SubscriptionType,
    find_owned_parts,
)
from scalable.domain.subscriptions.backlog import Blockers, blocking_ancestors
from scalable.domain.subscriptions.balance import AssignmentPlan
from scalable.domain.subscriptions.key_ranges import Hashes, KeyRange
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
from scalable.services.subscriptions.reconcile import change_assignment
from scalable.storage.types import SegmentKey

# Assignments


@dataclass(frozen=True, slots=True)
class OwnedSegment:
    """A key range as its owner sees it.

    Attributes:
        position: The offset at which a new owner starts to read.
        hashes: The first and the last hash of the range's message keys.
        releasing: Whether the owner must release the range for a handover.
        skipped: The offsets that an operator has acknowledged, which the owner must drop.
        suspect_end: A message before this offset may have crashed an earlier owner. 0 if none is left.
    """

    name: SegmentName
    state: SegmentState
    generation: int
    position: int
    hashes: Hashes
    releasing: bool
    skipped: Ranges
    suspect_end: int


@dataclass(frozen=True, slots=True)
class AssignmentRecord:
    """One consumer's assignment at (`generation`, `epoch`).

    Attributes:
        registered: Whether the consumer is a member of the subscription.
        restored: The subscription's generation when a checkpoint consumer last called `restore`, or 0.
            When it rises, every member discards its positions, because the group has moved elsewhere.
        standby: Whether the consumer owns nothing and has no incoming handover.
        member_epoch: Changes when the consumer loses all the pending messages that it had.
        exclusive: Whether the subscription never divides a segment among consumers.
        has_pending: Whether the subscription may have pending messages, so that a new owner must first ask
            which message keys are blocked.
    """

    generation: int
    epoch: int
    segments: tuple[OwnedSegment, ...]
    registered: bool
    restored: int = 0
    standby: bool = False
    member_epoch: int = 0
    exclusive: bool = False
    has_pending: bool = False

    @property
    def fingerprint(self) -> tuple[object, ...]:
        """The fields whose change must be sent to the consumer. The others matter only to a new owner."""
        return (
            [replace(segment, position=0, suspect_end=0) for segment in self.segments],
            self.restored,
            self.standby,
            self.member_epoch,
            self.exclusive,
        )


@dataclass(frozen=True)
class Assignments:
    """A snapshot of all assignments of a subscription."""

    leader: Leader
    stored: AssignmentSnapshot

    @property
    def grace_seconds(self) -> float:
        seconds = self.stored.grace_seconds
        return float(settings.SCALABLE_SESSION_GRACE_SECONDS) if seconds is None else seconds

    @cached_property
    def segment_ids(self) -> frozenset[int]:
        return frozenset(unit.key.segment_id for unit in self.stored.units)

    def for_consumer(self, consumer: str) -> AssignmentRecord:
        units = self._by_owner.get(consumer, [])
        return AssignmentRecord(
            generation=self.stored.generation,
            epoch=self.stored.epoch,
            segments=tuple(map(self._owned_segment, units)),
            registered=consumer in self.stored.consumers,
            restored=self.stored.restored_generation,
            standby=not units and consumer not in self._next_owners,
            member_epoch=self.stored.consumers.get(consumer, 0),
            exclusive=self.stored.exclusive,
            has_pending=self.stored.has_pending,
        )

    @cached_property
    def _by_owner(self) -> Mapping[str, list[AssignedUnit]]:
        units_by_owner: dict[str, list[AssignedUnit]] = {}
        for unit in self.stored.units:
            units_by_owner.setdefault(unit.owner, []).append(unit)
        return units_by_owner

    @cached_property
    def _next_owners(self) -> frozenset[str | None]:
        return frozenset(unit.next_owner for unit in self.stored.units)

    def _owned_segment(self, unit: AssignedUnit) -> OwnedSegment:
        position = self._find_position(unit)
        return OwnedSegment(
            name=SegmentName(self.leader.topic, unit.hash_range, unit.key.segment_id),
            state=unit.state,
            generation=unit.generation,
            position=position,
            hashes=unit.key.hashes,
            releasing=unit.next_owner is not None,
            skipped=unit.skipped,
            suspect_end=unit.suspect_end if position < unit.suspect_end else 0,
        )

    def _find_position(self, unit: AssignedUnit) -> int:
        """Return the offset at which a new owner of the range starts to read.

        A stream consumer starts at the cursor, but after the pending messages, which it gets separately.
        A CHECKPOINT consumer resumes where the previous owner stopped, but never before the last commit.
        """
        cursor = self.stored.cursors.get(unit.key)
        if cursor is None:
            return 0
        if self.stored.type is not SubscriptionType.CHECKPOINT:
            return max(cursor.position, cursor.passed)

        # If a trim has pushed the cursor past unread messages, `missed_from` has the committed position.
        # The new owner starts there, so that it notices the gap and reports it.
        committed = cursor.position if cursor.missed_from is None else cursor.missed_from
        return max(committed, unit.stopped_at)


@dataclass(frozen=True, slots=True)
class Release:
    """A consumer's release of a key range.

    A CHECKPOINT consumer includes the `position` at which the next owner resumes.
    """

    consumer: str
    key: KeyRange
    generation: int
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
    """Like `release_segments`, but on any node, without a check of the leader's term.

    That is safe because each release must name the range's current owner and generation.
    """
    with transaction.atomic(savepoint=False):
        subscription = subscriptions.lock(subscription_id)
        with change_assignment(subscription) as plan:
            return [_release(subscription, plan, release) for release in releases]


def _release(subscription: SubscriptionRecord, plan: AssignmentPlan, release: Release) -> ReleaseError | None:
    """Apply one release to the plan. Return None, or the reason why the release is refused."""
    owned: Owned = plan.owned
    if release.key not in owned and not any(map(release.key.overlaps, owned)):
        # The plan has only the segments whose assignment can change now. Any other range has no owner, so
        # the release will fail. The stored generation decides with which error.
        stored = subscriptions.ownerships(subscription.subscription_id, [release.key.segment_id])
        owned = {key_range: ownership.vacated() for key_range, ownership in stored.owned.items()}

    try:
        parts = find_owned_parts(owned, release.key, consumer=release.consumer, generation=release.generation)
        _save_position(subscription, release)
    except (SegmentNotOwned, GenerationSuperseded, PositionInvalid, SegmentStoreMissing) as error:
        return error

    # The next owner takes over. If the handover was cancelled, the same owner starts a new generation.
    for part in parts:
        plan.owned[part] = plan.owned[part].restarted()
    return None


def _save_position(subscription: SubscriptionRecord, release: Release) -> None:
    """Store the position at which a CHECKPOINT consumer stopped.

    Raises PositionInvalid or SegmentStoreMissing.
    """
    if release.position is None or subscription.type is not SubscriptionType.CHECKPOINT:
        return
    validate_position(SegmentKey(subscription.incarnation, release.key.segment_id), release.position)
    subscriptions.write_checkpoint_position(
        subscription.subscription_id, release.key.segment_id, release.position
    )


@replayable
def assignment_version(*, leader: Leader, subscription_id: int) -> AssignmentVersion:
    """Return the version that orders a subscription's assignments.

    Raises TermSuperseded or SubscriptionNotFound.
    """
    version = subscriptions.assignment_version(
        subscription_id, node_timeout_seconds=settings.SCALABLE_NODE_TIMEOUT_SECONDS
    )
    _require_term(leader, version)
    return version


@replayable
def assignments(*, leader: Leader, subscription_id: int) -> Assignments:
    """Return the assignments of all consumers.

    This takes no locks, so it never delays a registration. An outdated result is harmless, because the
    change that outdates it also causes another read, with a higher version.

    Raises TermSuperseded or SubscriptionNotFound.
    """
    snapshot = subscriptions.read_assignment(
        subscription_id, node_timeout_seconds=settings.SCALABLE_NODE_TIMEOUT_SECONDS
    )
    _require_term(leader, snapshot)
    return Assignments(leader, snapshot)


def _require_term(leader: Leader, current: AssignmentVersion | AssignmentSnapshot) -> None:
    if (current.term, current.node_id) != (leader.term, leader.node_id):
        raise TermSuperseded(topic=str(leader.topic), term=leader.term, current_term=current.term)


# Membership
#
# Only the leader knows connection state.


@dataclass(frozen=True, slots=True)
class Unit:
    """An assigned key range. `next_owner` is set during a handover."""

    key: KeyRange
    owner: str
    next_owner: str | None
    generation: int


@dataclass(frozen=True)
class Membership:
    """A subscription's consumers and assignments at (`generation`, `epoch`).

    `leader_url` is None if the topic has no leader. `waits` maps each blocked segment to its oldest
    undrained ancestors, and is empty for a QUEUE subscription.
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
        consumers = tuple(subscriptions.consumer_records(subscription_id))

    return Membership(
        term=lease.term,
        leader_url=lease.url if lease.alive else None,
        generation=subscription.generation,
        epoch=layout.epoch,
        consumers=consumers,
        units=_units(layout, ownerships),
        waits={} if subscription.type is SubscriptionType.QUEUE else _waits(layout, ownerships.drained),
    )


def _waits(layout: Layout, drained: AbstractSet[int]) -> dict[int, tuple[int, ...]]:
    """Return the oldest undrained ancestors of each segment that has any."""
    undrained_ids = sorted(layout.segments.keys() - drained)
    own_blockers = {
        segment_id: Blockers(segments=1, oldest_ids=(segment_id,)) for segment_id in undrained_ids
    }
    ancestor_blockers = blocking_ancestors(map(layout.get, undrained_ids), own_blockers)
    return {segment_id: blockers.oldest_ids for segment_id, blockers in ancestor_blockers.items()}


def _units(layout: Layout, ownerships: subscriptions.Ownerships) -> tuple[Unit, ...]:
    return tuple(
        Unit(key_range, ownership.owner, ownership.next_owner, ownership.generation)
        for key_range, ownership in sorted(ownerships.owned.items())
        if ownership.owner is not None and key_range.segment_id in layout.segments
    )


# Placement of stream reads
#
# Every node computes the same placement.


def current_placement(topic: TopicRecord) -> Mapping[int, str]:
    """Return the URL of the node from which to read each segment, or nothing if no node is alive."""
    timeout_seconds = settings.SCALABLE_NODE_TIMEOUT_SECONDS
    urls = controller.placement_urls(timeout_seconds=timeout_seconds)
    leader_url = None
    if len(urls) > 1:
        leader_url = controller.read_lease(topic.incarnation, timeout_seconds=timeout_seconds).url
    return place_segments(topic.layout.segments.values(), urls, seed=topic.incarnation, leader=leader_url)


def read_placement(
    *, incarnation: int, node_urls: frozenset[str], segment_ids: frozenset[int]
) -> Mapping[int, str]:
    """Place these segments and the active ones on these nodes. Only the topic's leader may call this."""
    layout = subscriptions.read_layout(incarnation, segment_ids, with_active=True)
    return place_segments(
        layout.segments.values(), node_urls, seed=incarnation, leader=settings.SCALABLE_NODE_URL
    )
