"""Create, find and delete subscriptions, and verify segment ownership.

A function that acts for a client takes its `subject`, and raises SubscriptionForbidden if the subscription
belongs to other roles.

* A topic's *incarnation* is its id. A topic that is deleted and created again has a new one.
* A *key range* is the part of a segment's keys that one consumer *owns*. It can be *divided* into *parts*,
  each with its own cursor. Its *generation* rises with each new owner and each seek, but not with a division.
* A range of a sealed segment is *drained* once it has been read to the end, and then needs no owner.
* A *session* is one consumer instance's membership. A new instance with the same name supersedes it.
* `reject_reserved` refuses the subscription names that belong to replication links. In contrast, a *reserved*
  range has messages that an open transaction has acknowledged.
* A `@replayable` function can be interrupted and run again, so it has no effect outside the database.

See docs/design/ordered-delivery.md.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from sys import maxsize

from django.db import transaction

from scalable import events
from scalable.db.lookups import replayable
from scalable.domain.access import Subject
from scalable.domain.errors import (
    AlreadyExists,
    GenerationSuperseded,
    InvalidParameter,
    ScalableError,
    SegmentNotOwned,
    SegmentStoreMissing,
    SessionSuperseded,
    SubscriptionInUse,
    SubscriptionNotFound,
    SubscriptionTypeMismatch,
    TopicDeleted,
)
from scalable.domain.names import TopicName, validate_part
from scalable.domain.ranges import Ranges, intersect_ranges, merge_ranges
from scalable.domain.replication import Pairing, reject_reserved
from scalable.domain.subscriptions.assignment import Owned, Ownership, SubscriptionType, find_owned_parts
from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.domain.subscriptions.claimants import to_claimant, to_name
from scalable.domain.subscriptions.key_ranges import KeyRange, find_overlapping
from scalable.domain.subscriptions.resumption import find_drained
from scalable.metadata import dead_letters, presence, subscriptions, topics
from scalable.metadata.replication import progress
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.metadata.topics import TopicRecord
from scalable.services import audit, limits
from scalable.services.replication.progress import TopicStreams, cover_deleted
from scalable.services.subscriptions import roles as subscription_roles
from scalable.services.subscriptions.access import access_subscription, admit
from scalable.services.subscriptions.cursors import (
    CopiedPosition,
    Start,
    acknowledge_runs,
    create_cursors,
    delete_cursors,
    read_extents,
    read_segment_extents,
    resolve_start,
    validate_position,
)
from scalable.services.subscriptions.reconcile import reconcile_after_seek, reconcile_subscription
from scalable.storage.registry import get_storage
from scalable.storage.types import Cursor, CursorState, SegmentKey
from scalable.wire.replication import MAX_REPLICATED_SUBSCRIPTIONS

# Subscriptions

ACKNOWLEDGED_PAGE_RANGES = 40_000
"""How many acknowledged ranges a reader loads at once. One batch cannot have this many."""


@dataclass(frozen=True, slots=True)
class OwnershipClaim:
    """A consumer's claim to own a key range. `begin_at` is its own start offset, if it has one."""

    key: KeyRange
    generation: int
    begin_at: int | None = None


@dataclass(frozen=True, slots=True)
class ReadPosition:
    """The offset at which a consumer starts to read a key range, and the ranges acknowledged beyond it."""

    segment_id: int
    generation: int
    position: int
    acknowledged: Ranges = ()
    known_until: int = maxsize
    """The offset up to which `acknowledged` is complete."""
    is_reserved: bool = False
    """Whether an earlier owner's open transaction may still move the position."""


def create_subscription(
    *,
    name: TopicName,
    subscription: str,
    kind: SubscriptionType,
    start: Start = "earliest",
    exclusive: bool = False,
    holds_pruning: bool = True,
    replicated: bool = False,
    incarnation: int | None = None,
    limited: bool = True,
    roles: Collection[str] = (),
    subject: Subject | None = None,
    joining: bool = False,
    create_only: bool = False,
) -> SubscriptionRecord:
    """Create a subscription with cursors in every segment, or return the existing one.

    Only `replicated` and `roles` change an existing subscription. If `incarnation` is set, the topic must
    match it. A new subscription belongs to the `roles` and to the subject's own role. An administrator's role
    is added only if the administrator is `joining` as a consumer. Pass `limited=False` if the subscription
    already counts towards the limits.

    Raises TopicNotFound, InvalidName, InvalidParameter, SubscriptionTypeMismatch, TopicDeleted,
    SegmentNotFound, PositionInvalid, LimitExceeded, or with `create_only` AlreadyExists.
    """
    reject_reserved(validate_part(subscription, "subscription"))
    if exclusive and kind is not SubscriptionType.STREAM:
        raise InvalidParameter(
            parameter="exclusive",
            value=True,
            problem=f"exclusive assignment requires a STREAM subscription, not {kind.value}",
        )

    record = subscriptions.find_by_name(name, subscription)
    if record is not None:
        _check_incarnation(record.incarnation, name, incarnation)

    # Finding an existing subscription needs no lock. Only a creation or a change does.
    if record is None or create_only or roles or (replicated and not record.replicated):
        default_roles = start.roles if isinstance(start, CopiedPosition) else ()
        chosen_roles = subscription_roles.choose(
            subject, name, subscription, roles or default_roles, joining=joining
        )
        with transaction.atomic():
            # The same round trip looks the subscription up by name again, now under the lock.
            topic, results = topics.lock_with(name, (subscriptions.NAMED,), subscription=subscription)
            _check_incarnation(topic.incarnation, name, incarnation)

            if create_only and results[subscriptions.NAMED]:
                raise AlreadyExists(problem=f"Subscription {subscription} already exists")

            # A concurrent request may have created it.
            record = results[subscriptions.NAMED] or _create(
                topic, subscription, kind, start, exclusive, holds_pruning, chosen_roles, limited=limited
            )
            subscriptions.check_type(record, kind)
            if replicated and not record.replicated:
                record = set_replicated(
                    name=name, subscription=subscription, replicated=True, subject=subject
                )
            if roles:
                record = set_roles(name=name, subscription=subscription, roles=chosen_roles, subject=subject)

        if kind is SubscriptionType.STREAM and start != "earliest":
            # Mark the segments before the start as drained now. Otherwise the first consumer's join would do
            # that, while it locks the lease of the whole topic's leader.
            reconcile_subscription(subscription_id=record.subscription_id, everything=start == "latest")

    admit(record, name, subscription, subject)
    subscriptions.check_type(record, kind)
    return record


@transaction.atomic
def set_roles(
    *, name: TopicName, subscription: str, roles: Collection[str], subject: Subject | None
) -> SubscriptionRecord:
    """Replace a subscription's roles. Raises an error of `access_subscription` or of `assign`."""
    locked = access_subscription(name, subscription, subject, lock=True)
    return subscription_roles.assign(subject, name, locked, roles)


@transaction.atomic
def set_replicated(
    *,
    name: TopicName,
    subscription: str,
    replicated: bool,
    created_by_peer: bool = False,
    subject: Subject | None = None,
) -> SubscriptionRecord:
    """Start or stop sharing a subscription's progress with the topic's peers.

    Raises TopicNotFound, InvalidName, SubscriptionNotFound, SubscriptionTypeMismatch or InvalidParameter.
    """
    topic = topics.lock(name)
    locked = access_subscription(name, subscription, subject, lock=True)

    if replicated:
        _check_replicable(locked)
        progress.enable(locked.subscription_id, created_by_peer=created_by_peer)
        # A peer may still have messages that were deleted here. Its copy must not start with those.
        cover_deleted(TopicStreams(topic.incarnation), locked)
    else:
        progress.disable(locked.subscription_id)

    if replicated != locked.replicated:
        audit.record(
            "subscription.replication",
            f"{name}/subscriptions/{subscription}",
            before={"replicated": locked.replicated},
            after={"replicated": replicated},
        )
    return replace(locked, replicated=replicated)


def _check_replicable(subscription: SubscriptionRecord) -> None:
    if subscription.type is SubscriptionType.CHECKPOINT:
        raise SubscriptionTypeMismatch(
            subscription=subscription.name,
            current_type=subscription.type.value,
            requested_type="STREAM or QUEUE",
        )

    count = sum(1 for record in subscriptions.list_for_topic(subscription.incarnation) if record.replicated)
    if not subscription.replicated and count >= MAX_REPLICATED_SUBSCRIPTIONS:
        problem = f"a topic can have at most {MAX_REPLICATED_SUBSCRIPTIONS} replicated subscriptions"
        raise InvalidParameter(parameter="replicated", value=True, problem=problem)


def _check_incarnation(current: int, name: TopicName, expected: int | None) -> None:
    if expected is not None and expected != current:
        raise TopicDeleted(topic=str(name))


def list_subscriptions(*, name: TopicName) -> list[SubscriptionRecord]:
    """Return a topic's subscriptions, ordered by name. Raises TopicNotFound."""
    return subscriptions.list_for_topic(subscriptions.get_incarnation(name))


def find_subscription(
    *,
    name: TopicName,
    subscription: str,
    kind: SubscriptionType,
    incarnation: int | None = None,
    subscription_id: int | None = None,
    subject: Subject | None = None,
) -> SubscriptionRecord:
    """Return a subscription of the given type. If `subject` is set, it must be allowed to use it.

    Pass `incarnation` and `subscription_id` to reject a topic or subscription that has been recreated.

    Raises TopicNotFound, InvalidName, SubscriptionNotFound, SubscriptionTypeMismatch or TopicDeleted.
    """
    record = access_subscription(
        name, subscription, subject, incarnation=incarnation, subscription_id=subscription_id
    )
    subscriptions.check_type(record, kind)
    return record


@replayable
def find_assigned(
    *,
    name: TopicName,
    subscription: str,
    incarnation: int | None = None,
    subscription_id: int | None = None,
    subject: Subject | None = None,
    consumer: str = "",
    session_id: str = "",
) -> SubscriptionRecord:
    """Return a subscription whose consumers are assigned key ranges: one of type STREAM or CHECKPOINT.

    Pass a `consumer` and its `session_id` to `verify_session` in the same statement. Raises the errors of
    `find_subscription`.
    """
    reject_reserved(validate_part(subscription, "subscription"))
    record, registered_id = subscriptions.find_with_session(name, subscription, consumer)
    record = admit(
        record, name, subscription, subject, incarnation=incarnation, subscription_id=subscription_id
    )

    if record.type is not SubscriptionType.CHECKPOINT:
        subscriptions.check_type(record, SubscriptionType.STREAM)
    _check_session(consumer, session_id, registered_id)
    return record


def find_acknowledging(
    *,
    name: TopicName,
    subscription: str,
    incarnation: int | None = None,
    subscription_id: int | None = None,
    subject: Subject | None = None,
) -> SubscriptionRecord:
    """Return a subscription whose consumers acknowledge messages: one of type STREAM or QUEUE.

    Raises the same errors as `find_subscription`.
    """
    record = access_subscription(
        name, subscription, subject, incarnation=incarnation, subscription_id=subscription_id
    )
    if record.type is not SubscriptionType.QUEUE:
        subscriptions.check_type(record, SubscriptionType.STREAM)
    return record


def delete_subscription(
    *, name: TopicName, subscription: str, force: bool = False, subject: Subject | None = None
) -> None:
    """Delete a subscription and its cursors. `force` is required if it has consumers, and disconnects them.

    Raises TopicNotFound, InvalidName, SubscriptionNotFound or SubscriptionInUse.
    """
    validate_part(subscription, "subscription")  # An invalid name is refused even if the topic is missing.
    with transaction.atomic():
        topic = topics.lock(name)
        record = access_subscription(name, subscription, subject, lock=True)

        clients = "" if force else describe_clients(topic.incarnation, subscription_id=record.subscription_id)
        if clients:
            raise SubscriptionInUse(subscription=subscription, clients=clients)

        subscriptions.delete(record.subscription_id)
        audit.record(
            "subscription.delete",
            f"{name}/subscriptions/{subscription}",
            before={"type": record.type.value, "exclusive": record.exclusive},
        )
        delete_cursors(record, topic.layout)
        events.publish(events.AssignmentChanged(record.subscription_id, topic.incarnation))


@replayable
def verify_ownership(
    *, subscription: SubscriptionRecord, consumer: str, claims: Sequence[OwnershipClaim], session_id: str = ""
) -> list[ReadPosition | ScalableError]:
    """Verify a consumer's claims and return the position or the error of each. Raises SessionSuperseded.

    The errors are SegmentNotOwned, GenerationSuperseded, PositionInvalid and SegmentStoreMissing.
    """
    stored, registered_id = subscriptions.ownerships_with_session(
        subscription.subscription_id, {claim.key.segment_id for claim in claims}, consumer
    )
    # If another instance takes over the consumer's name later, it raises the generation, so this consumer's
    # acknowledgements are still rejected.
    _check_session(consumer, session_id, registered_id)

    outcomes: dict[OwnershipClaim, ReadPosition | ScalableError] = {}
    for claim in claims:
        try:
            find_owned_parts(stored.owned, claim.key, consumer=consumer, generation=claim.generation)
        except ScalableError as error:
            outcomes[claim] = error

    # The cursors are read only for valid claims. Otherwise a consumer could make the node load any cursor.
    valid_claims = [claim for claim in claims if claim not in outcomes]
    if valid_claims:
        outcomes.update(zip(valid_claims, _find_starts(subscription, consumer, valid_claims), strict=True))
    return [outcomes[claim] for claim in claims]


def _find_starts(
    subscription: SubscriptionRecord, consumer: str, claims: Sequence[OwnershipClaim]
) -> Iterator[ReadPosition | ScalableError]:
    """Yield where to read each claimed range, or the error that prevents it, in the order of the claims."""
    # A member of a checkpoint group reports how far it has read when it releases a segment.
    released_positions: Mapping[int, int] = {}
    if subscription.type is SubscriptionType.CHECKPOINT:
        segment_ids = {claim.key.segment_id for claim in claims}
        released_positions = subscriptions.checkpoint_positions(subscription.subscription_id, segment_ids)

    cursors_by_claim, reserved_ranges = get_storage().cursors_and_reservations(
        incarnation=subscription.incarnation,
        subscription=subscription.name,
        subscription_id=subscription.subscription_id,
        starts=[(claim.key, claim.begin_at or 0) for claim in claims],
        max_ranges=ACKNOWLEDGED_PAGE_RANGES,
    )

    for claim, cursors in zip(claims, cursors_by_claim, strict=True):
        try:
            yield _find_start(subscription, consumer, claim, cursors, released_positions, reserved_ranges)
        except ScalableError as error:
            yield error


def _find_start(
    subscription: SubscriptionRecord,
    consumer: str,
    claim: OwnershipClaim,
    cursors: Sequence[CursorState] | None,
    released_positions: Mapping[int, int],
    reserved_ranges: Collection[KeyRange],
) -> ReadPosition:
    """Return where to read a claimed range, and which later offsets are already acknowledged.

    `cursors` has several items if the range was divided since the claim, and is None if the segment's
    messages were deleted. Raises SegmentStoreMissing, SegmentNotOwned or PositionInvalid.
    """
    segment_id = claim.key.segment_id
    if cursors is None:
        raise SegmentStoreMissing(segment_id=segment_id)
    if not cursors:
        raise SegmentNotOwned(consumer=consumer, segment_id=segment_id)

    # Parts with a higher generation have moved to other owners. Start at the slowest of the remaining parts.
    cursor = min(cursors, key=lambda part: (part.generation, part.position))
    own_parts = [part for part in cursors if part.generation == cursor.generation]

    if claim.begin_at is not None and claim.begin_at > cursor.position:
        validate_position(SegmentKey(subscription.incarnation, segment_id), claim.begin_at)

    # The previous owner in a checkpoint group may have read beyond the cursor.
    position = max(cursor.position, released_positions.get(segment_id, 0))
    if claim.begin_at is not None:
        # A stream never goes back behind its cursor. A checkpoint reader may start anywhere.
        is_stream = subscription.type is SubscriptionType.STREAM
        position = max(claim.begin_at, position) if is_stream else claim.begin_at

    # An owner that does not know of a division reads all its parts as one range. A skip can apply to just one
    # of them, so only the offsets that every part has acknowledged may be left out.
    acknowledged = cursor.acknowledged
    if len(own_parts) > 1:
        for part in own_parts:
            acknowledged = intersect_ranges(
                acknowledged, merge_ranges([(0, part.position), *part.acknowledged])
            )

    # A full page of acknowledged runs may be followed by more.
    page_ends = [
        part.acknowledged[-1][1] for part in own_parts if len(part.acknowledged) == ACKNOWLEDGED_PAGE_RANGES
    ]
    known_until = min(page_ends, default=maxsize)

    is_reserved = any(map(claim.key.overlaps, reserved_ranges))
    return ReadPosition(segment_id, claim.generation, position, acknowledged, known_until, is_reserved)


@replayable
def verify_session(subscription_id: int, consumer: str, session_id: str) -> None:
    """Raise SessionSuperseded if another session holds the consumer's name. An empty id is not checked."""
    if session_id:
        registered_ids = subscriptions.session_ids(subscription_id, [consumer])
        _check_session(consumer, session_id, registered_ids.get(consumer))


def _check_session(consumer: str, session_id: str, registered_id: str | None) -> None:
    if session_id and registered_id not in (None, session_id):
        raise SessionSuperseded(consumer=consumer)


@replayable
def owned(*, subscription: SubscriptionRecord, segment_ids: Collection[int] = ()) -> Owned:
    """Return the key ranges of the segments that have any owner, and of these other segments.

    Raises SubscriptionNotFound if the subscription was deleted but its topic still exists.
    """
    ownerships = subscriptions.current_ownerships(subscription.subscription_id, segment_ids).owned
    if not ownerships:
        _require_existing(subscription)
    return ownerships


def lost_segments(
    owned: Owned, consumer: str, generations: Mapping[KeyRange, int]
) -> dict[KeyRange, GenerationSuperseded | SegmentNotOwned]:
    """Return an error for each key range that the consumer has lost.

    `generations` has the ranges that the consumer is reading, and `owned` the current ownerships.
    """
    # Only a range that has been divided or joined needs a search, so sorting is usually unnecessary.
    sorted_ranges = [] if generations.keys() <= owned.keys() else sorted(owned)

    errors: dict[KeyRange, GenerationSuperseded | SegmentNotOwned] = {}
    for key_range, generation in generations.items():
        part_ranges = [key_range] if key_range in owned else find_overlapping(sorted_ranges, key_range)
        parts = {part: owned[part] for part in part_ranges}
        try:
            find_owned_parts(parts, key_range, consumer=consumer, generation=generation)
        except (GenerationSuperseded, SegmentNotOwned) as error:
            # A drained range has no owner, but keeps its generation. Its last owner may still be reading up
            # to the end, and has not lost it.
            vacated = Ownership(generation=generation)
            has_drained_part = any(
                key_range.contains(part) and ownership == vacated for part, ownership in parts.items()
            )
            if not has_drained_part:
                errors[key_range] = error
    return errors


def _require_existing(subscription: SubscriptionRecord) -> None:
    """Raise SubscriptionNotFound if the subscription was deleted or recreated, but its topic still exists."""
    record = subscriptions.find(subscription.incarnation, subscription.name)
    is_deleted = record is None or record.subscription_id != subscription.subscription_id
    if is_deleted and topics.find_name(subscription.incarnation) is not None:
        raise SubscriptionNotFound(subscription=subscription.name)


def _create(
    topic: TopicRecord,
    subscription: str,
    kind: SubscriptionType,
    start: Start,
    exclusive: bool,
    holds_pruning: bool,
    roles: Collection[str],
    *,
    limited: bool,
) -> SubscriptionRecord:
    """Insert a subscription with its cursors. The caller holds the topic lock, and knows the name is free."""
    created = subscriptions.insert(
        topic.incarnation, subscription, kind, exclusive=exclusive, holds_pruning=holds_pruning, roles=roles
    )
    _start_cursors(topic, created, start)

    if limited:
        limits.check_subscription(topic.name)
    audit.record(
        "subscription.create",
        f"{topic.name}/subscriptions/{subscription}",
        after={
            "type": kind.value,
            "exclusive": exclusive,
            "holdsPruning": holds_pruning,
            "roles": list(roles),
            **({"positionOf": start.source} if isinstance(start, CopiedPosition) else {}),
        },
    )
    return created


def _start_cursors(topic: TopicRecord, created: SubscriptionRecord, start: Start) -> None:
    """Create a new subscription's cursors at `start`."""
    is_queue = created.type is SubscriptionType.QUEUE
    # A cursor starts at the segment's start offset by default. A queue can also read the batches that a trim
    # has kept below that offset.
    if start == "earliest" and not is_queue:
        create_cursors(created, topic.layout, {})
        return

    extents = read_extents(topic, kept=is_queue)
    positions = resolve_start(topic, start, extents)
    create_cursors(created, topic.layout, positions)

    passed_ends = dict(positions)
    if isinstance(start, CopiedPosition):
        runs_by_cursor = {}
        for segment_id, runs in start.list_acknowledged(extents).items():
            runs_by_cursor[Cursor(SegmentKey(topic.incarnation, segment_id), created.name)] = runs
            _, passed_ends[segment_id] = runs[-1]
        acknowledge_runs(created, runs_by_cursor)

    # The skipped messages look acknowledged, although nobody has consumed them. If the subscription is ever
    # replicated, it must not pass that on to an independent subscription of the same name on a peer. An
    # exclusive pairing allows only its own copies to follow it.
    if any(end > extents[segment_id].start_offset for segment_id, end in passed_ends.items()):
        progress.write_pairing(created.subscription_id, Pairing(exclusive=True))
        dead_letters.write_start(created.subscription_id, passed_ends)

    if created.type is SubscriptionType.CHECKPOINT:
        # Drain the segments that end before the start. Otherwise the group's members would have to report the
        # end of each, one after another.
        segment_extents = read_segment_extents(topic.incarnation, topic.layout)
        drained_ids = find_drained(Checkpoint(topic.incarnation, positions), segment_extents)
        reconcile_after_seek(created, segment_ids=(), ended=drained_ids)


# Connected clients

MAX_NAMED_CLIENTS = 3


def describe_clients(
    incarnation: int, *, subscription_id: int | None = None, ignored: Collection[str] = ()
) -> str:
    """Name the clients of a topic or of one of its subscriptions. Return "" if there are none.

    A consumer in its session grace period counts, because it is expected to return. Watches do not count.
    `ignored` has claimants, so that a queue consumer's namesakes still count.
    """
    connected = presence.list_consumers(incarnation, subscription_id=subscription_id)
    consumers = {
        to_claimant(consumer.name, consumer.client_id) for group in connected.values() for consumer in group
    }
    consumers.update(
        name
        for joined_id, name, _ in subscriptions.registrations(incarnation)
        if subscription_id in {None, joined_id}
    )

    names = {to_name(claimant) for claimant in consumers.difference(ignored)}
    clients = [f"consumer {name}" for name in sorted(names)]
    if subscription_id is None:
        clients += [f"producer {producer.name}" for producer in presence.list_producers(incarnation)]

    named_clients = ", ".join(clients[:MAX_NAMED_CLIENTS])
    other_count = len(clients) - MAX_NAMED_CLIENTS
    return f"{named_clients} and {other_count} more" if other_count > 0 else named_clients
