"""Commit and restore the positions of CHECKPOINT groups (PIP-468, Consumer Registration).

These groups do not acknowledge messages. Their cursors only protect messages from retention. A segment
counts as drained when its owner reports reaching the end.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from django.db import transaction

from scalable import events
from scalable.domain.access import Subject
from scalable.domain.errors import (
    CheckpointSuperseded,
    GenerationSuperseded,
    InvalidParameter,
    PositionInvalid,
    SegmentNotOwned,
    SubscriptionTypeMismatch,
)
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import Ownership, SubscriptionType
from scalable.domain.subscriptions.checkpoint import Checkpoint, Resumption, SegmentExtent, Skipped, resume
from scalable.domain.subscriptions.jobs import Engine
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.topics import Layout
from scalable.metadata import subscriptions, topics
from scalable.metadata.stats_schedule import schedule_measurement_on_commit
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.metadata.timelines import current_timeline
from scalable.metadata.topics import TopicRecord
from scalable.services import timelines
from scalable.services.controller.sessions import (
    ConsumerSession,
    Leader,
    find_or_create,
    register_consumer,
    require_leader,
)
from scalable.services.subscriptions.cursors import (
    Cursor,
    Move,
    lock_cursors,
    move_cursors,
    validate_position,
)
from scalable.services.subscriptions.lifecycle import verify_session
from scalable.services.subscriptions.reconcile import reconcile_after_seek, reconcile_locked
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey


@dataclass(frozen=True, slots=True)
class CheckpointResult:
    """A group's positions after a commit or restore.

    `skipped` lists requested data that retention has deleted. Assignments from `generation` onward reflect
    the result.
    """

    checkpoint: Checkpoint
    skipped: tuple[Skipped, ...]
    generation: int


def report_end(
    *,
    leader: Leader,
    subscription_id: int,
    consumer: str,
    segment_id: int,
    generation: int,
    position: int,
) -> None:
    """Mark a sealed segment as fully read, which unblocks its children. Idempotent.

    Raises TermSuperseded, SubscriptionNotFound, SubscriptionTypeMismatch, SegmentNotOwned,
    GenerationSuperseded, PositionInvalid or SegmentStoreMissing.
    """
    with transaction.atomic():
        require_leader(leader)
        locked = _require_checkpoint_type(subscriptions.lock(subscription_id))
        known = subscriptions.ownerships(subscription_id)
        owned = known.owned.get(KeyRange(segment_id), Ownership())
        if segment_id in known.drained and owned.generation == generation:
            return
        _require_owner(owned, consumer=consumer, segment_id=segment_id, generation=generation)
        stats = validate_position(SegmentKey(locked.incarnation, segment_id), position)
        if not stats.terminated or position < stats.end_offset:
            problem = f"the segment must be sealed and read up to its end offset {stats.end_offset}"
            raise PositionInvalid(segment_id=segment_id, position=position, problem=problem)
        subscriptions.write_checkpoint_position(subscription_id, segment_id, stats.end_offset)
        reconcile_locked(locked, ended={segment_id})


def commit(
    *,
    leader: Leader,
    subscription_id: int,
    checkpoint: Checkpoint,
    preview: bool = False,
    session: ConsumerSession | None = None,
) -> CheckpointResult:
    """Advance the cursors to a checkpoint, so that retention can delete earlier messages.

    Cursors never move backward. A preview reports the skipped segments and changes nothing.

    Raises TopicNotFound, TermSuperseded, SubscriptionNotFound, SubscriptionTypeMismatch, InvalidParameter,
    SessionSuperseded or CheckpointSuperseded.
    """
    with transaction.atomic():
        locked, resumption = _lock_and_resume(leader, subscription_id, checkpoint, session)
        if checkpoint.restored < locked.restored_generation:
            raise CheckpointSuperseded(
                restored=locked.restored_generation, checkpoint_restored=checkpoint.restored
            )
        floors = _floors(locked)
        moves = {
            key: position
            for key, position in resumption.positions.items()
            if not preview and key in floors and position > floors[key]
        }
        move_cursors(_moves(locked, moves))
        result = Checkpoint(locked.incarnation, floors | moves, locked.restored_generation)
        # A segment missing from this checkpoint belongs to another member, so it was not skipped.
        skipped = tuple(
            segment for segment in resumption.skipped if segment.segment_id in checkpoint.positions
        )
        return CheckpointResult(result, skipped, locked.generation)


def restore(
    *, leader: Leader, subscription_id: int, checkpoint: Checkpoint, session: ConsumerSession | None = None
) -> CheckpointResult:
    """Move the whole group forward or backward to a checkpoint. Every owner gets a new generation.

    Raises TopicNotFound, TermSuperseded, SubscriptionNotFound, SubscriptionTypeMismatch,
    SessionSuperseded or InvalidParameter.
    """
    with transaction.atomic():
        locked, resumption = _lock_and_resume(leader, subscription_id, checkpoint, session)
        move_cursors(_moves(locked, resumption.positions))
        subscriptions.clear_checkpoint_positions(subscription_id)
        reconcile_after_seek(locked, segment_ids=set(resumption.positions), ended=resumption.ended)
        generation = subscriptions.record_restore(subscription_id)
        events.publish(events.AssignmentChanged(subscription_id, locked.incarnation))
        result = Checkpoint(locked.incarnation, resumption.positions, generation)
        return CheckpointResult(result, resumption.skipped, generation)


def join(
    *,
    leader: Leader,
    subscription: str,
    consumer: str,
    checkpoint: Checkpoint,
    subscription_id: int | None = None,
    session_id: str = "",
    subject: Subject | None = None,
) -> tuple[SubscriptionRecord, CheckpointResult | None]:
    """Register a consumer. If it is the only member, restore its checkpoint in the same transaction.

    The group is created if necessary, unless `subscription_id` is set.

    Raises TopicNotFound, TermSuperseded, InvalidName, SubscriptionNotFound, SubscriptionTypeMismatch,
    SubscriptionForbidden, SessionSuperseded or InvalidParameter.
    """
    with transaction.atomic():
        topics.lock(leader.topic)
        require_leader(leader)
        group = find_or_create(
            name=leader.topic,
            subscription=subscription,
            kind=SubscriptionType.CHECKPOINT,
            subscription_id=subscription_id,
            subject=subject,
        )
        locked = subscriptions.lock(group.subscription_id)
        if subscription_id is not None:
            verify_session(subscription_id, consumer, session_id)
        alone = not set(subscriptions.consumers(locked.subscription_id)) - {consumer}
        result = None
        if alone:
            result = restore(leader=leader, subscription_id=locked.subscription_id, checkpoint=checkpoint)
        register_consumer(
            leader=leader, subscription_id=locked.subscription_id, consumer=consumer, session_id=session_id
        )
        return group, result


@transaction.atomic
def hold(
    *,
    name: TopicName,
    subscription: str,
    checkpoint: Checkpoint,
    read_from: Mapping[int, int] | None = None,
    engine: Engine | None = None,
    interval_ms: int = 0,
    subject: Subject | None = None,
) -> CheckpointResult:
    """Move a group without consumers to a checkpoint, in either direction. Create it if necessary.

    With `read_from`, release only the messages from these offsets up to the checkpoint. If that is empty, an
    existing group stays where it is.

    Raises TopicNotFound, TopicDeleted, InvalidName, SubscriptionTypeMismatch, DatabaseRolledBack,
    SubscriptionForbidden or InvalidParameter.
    """
    topic = topics.lock(name)
    timelines.verify_positions(
        name=name,
        timeline=checkpoint.timeline,
        incarnation=checkpoint.incarnation,
        positions=checkpoint.positions,
    )
    move = read_from is None or not (read_from or subscriptions.find(topic.incarnation, subscription))
    group = find_or_create(
        name=name,
        subscription=subscription,
        kind=SubscriptionType.CHECKPOINT,
        incarnation=checkpoint.incarnation,
        subject=subject,
    )
    locked = subscriptions.lock(group.subscription_id)
    if subscriptions.consumers(locked.subscription_id):
        problem = "it has consumers, so close them or choose another name"
        raise InvalidParameter(parameter="subscription", value=subscription, problem=problem)
    resumption, floors = _resume(topic, checkpoint), _floors(locked)
    moves = {
        key: position
        for key, position in resumption.positions.items()
        if move and position != floors.get(key, position)
    }
    move_cursors(_moves(locked, moves))
    if any(position < floors[key] for key, position in moves.items()):
        subscriptions.clear_checkpoint_positions(locked.subscription_id)
        reconcile_after_seek(locked, segment_ids=set(resumption.positions), ended=resumption.ended)
    if read_from:
        lock_cursors(locked, topic.layout)
        for key in read_from.keys() & floors.keys():
            if (first := max(read_from[key], floors[key])) < (end := checkpoint.positions.get(key, 0)):
                moves[key] = _release(locked, key, first, end)
    subscriptions.record_hold(locked.subscription_id, engine, interval_ms)
    if moves:
        schedule_measurement_on_commit(topic.incarnation)
    skipped = tuple(each for each in resumption.skipped if each.segment_id in checkpoint.positions)
    held = Checkpoint(topic.incarnation, floors | moves, timeline=current_timeline())
    return CheckpointResult(held, skipped, locked.generation)


def _release(group: SubscriptionRecord, segment_id: int, first: int, end: int) -> int:
    key = SegmentKey(group.incarnation, segment_id)
    cursor = get_storage().acknowledge_ranges(
        key, subscription=group.name, generation=None, ranges=((first, end),), max_ahead=None
    )
    return cursor.position


def _lock_and_resume(
    leader: Leader, subscription_id: int, checkpoint: Checkpoint, session: ConsumerSession | None
) -> tuple[SubscriptionRecord, Resumption]:
    """Lock the topic (to block pruning), the lease and the group, then resolve the checkpoint."""
    _check_incarnation(checkpoint, leader.incarnation)
    topic = topics.lock_incarnation(leader.incarnation)
    timelines.verify_positions(
        name=topic.name,
        timeline=checkpoint.timeline,
        incarnation=topic.incarnation,
        positions=checkpoint.positions,
    )
    require_leader(leader)
    locked = _require_checkpoint_type(subscriptions.lock(subscription_id))
    if session is not None:
        verify_session(subscription_id, session.consumer, session.session_id)
    return locked, _resume(topic, checkpoint)


def _resume(topic: TopicRecord, checkpoint: Checkpoint) -> Resumption:
    extents, pruned = (
        _extents(topic.incarnation, topic.layout),
        subscriptions.pruned_extents(topic.incarnation),
    )
    return resume(checkpoint, extents, pruned, next_segment_id=topic.layout.next_segment_id)


def _check_incarnation(checkpoint: Checkpoint, incarnation: int) -> None:
    if checkpoint.incarnation != incarnation:
        problem = f"it belongs to a different or deleted topic (expected incarnation {incarnation})"
        raise InvalidParameter(parameter="checkpoint", value=checkpoint.incarnation, problem=problem)


def _require_checkpoint_type(subscription: SubscriptionRecord) -> SubscriptionRecord:
    if subscription.type is not SubscriptionType.CHECKPOINT:
        raise SubscriptionTypeMismatch(
            subscription=subscription.name,
            current_type=subscription.type.value,
            requested_type=SubscriptionType.CHECKPOINT.value,
        )
    return subscription


def _require_owner(owned: Ownership, *, consumer: str, segment_id: int, generation: int) -> None:
    if generation < owned.generation:
        raise GenerationSuperseded(
            segment_id=segment_id, generation=generation, current_generation=owned.generation
        )
    if owned.owner != consumer or generation != owned.generation:
        raise SegmentNotOwned(consumer=consumer, segment_id=segment_id)


def _extents(incarnation: int, layout: Layout) -> dict[int, SegmentExtent]:
    extents = {}
    for segment_id, segment in layout.segments.items():
        stats = get_storage().stats(SegmentKey(incarnation, segment_id))
        extents[segment_id] = SegmentExtent(
            stats.start_offset,
            stats.stable_offset,
            stats.terminated and not stats.is_pinned,
            segment.parent_ids,
        )
    return extents


def _floors(group: SubscriptionRecord) -> dict[int, int]:
    rows = get_storage().backlogs(incarnation=group.incarnation, subscription=group.name)
    return {row.segment_id: row.position for row in rows}


def _moves(group: SubscriptionRecord, positions: Mapping[int, int]) -> dict[Cursor, Move]:
    return {
        Cursor(SegmentKey(group.incarnation, segment_id), group.name): Move(position)
        for segment_id, position in positions.items()
    }
