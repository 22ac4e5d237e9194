"""Commit and restore the positions of CHECKPOINT groups (PIP-468, Consumer Registration).

These groups do not acknowledge messages. Their cursors only protect messages from retention. A segment
counts as drained when its owner reports reaching the end.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from django.db import transaction

from scalable import events
from scalable.domain.access import Subject
from scalable.domain.errors import (
    CheckpointSuperseded,
    GenerationSuperseded,
    InvalidParameter,
    PositionInvalid,
    SegmentNotOwned,
    SubscriptionPaused,
    SubscriptionTypeMismatch,
)
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import Ownership, SubscriptionType
from scalable.domain.subscriptions.checkpoint import (
    Checkpoint,
    PrunedExtent,
    Resumption,
    Skipped,
    resume,
)
from scalable.domain.subscriptions.jobs import Engine
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.metadata import subscriptions, topics
from scalable.metadata.stats_schedule import schedule_measurement_on_commit
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.metadata.timelines import current_timeline
from scalable.services import timelines
from scalable.services.controller.sessions import (
    ConsumerSession,
    Leader,
    find_or_create,
    register_consumer,
    require_leader,
)
from scalable.services.subscriptions.cursors import (
    Move,
    move_cursors,
    read_segment_extents,
    validate_position,
)
from scalable.services.subscriptions.lifecycle import verify_session
from scalable.services.subscriptions.reconcile import (
    change_assignment,
    reconcile_after_seek,
    reconcile_locked,
)
from scalable.storage.registry import get_storage
from scalable.storage.types import Cursor, GroupPositions, SegmentKey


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

        known = subscriptions.ownerships(subscription_id, [segment_id])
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
        locked = _lock_group(leader, subscription_id, checkpoint, session)
        floors, targets, skipped = _compare(locked, checkpoint, _find_implied)
        if checkpoint.restored < locked.restored_generation:
            raise CheckpointSuperseded(
                restored=locked.restored_generation, checkpoint_restored=checkpoint.restored
            )

        moves = {key: position for key, position in targets.items() if not preview and position > floors[key]}
        move_cursors(_moves(locked, moves))
        result = Checkpoint(locked.incarnation, floors | moves, locked.restored_generation)
        return CheckpointResult(result, skipped, locked.generation)


def restore(
    *, leader: Leader, subscription_id: int, checkpoint: Checkpoint, session: ConsumerSession | None = None
) -> CheckpointResult:
    """Move the whole group forward or backward to a checkpoint. Every owner gets a new generation.

    Raises TopicNotFound, TermSuperseded, SubscriptionNotFound, SubscriptionTypeMismatch,
    SessionSuperseded or InvalidParameter.
    """
    with transaction.atomic():
        locked = _lock_group(leader, subscription_id, checkpoint, session)
        resumption = _resume(checkpoint)
        _move_group(locked, resumption)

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
        topics.lock_name(leader.topic)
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
    finished: bool = False,
    subject: Subject | None = None,
) -> CheckpointResult:
    """Move a group without consumers to a checkpoint, in either direction. Create it if necessary.

    With `read_from`, release only the messages from these offsets up to the checkpoint. If that is empty, an
    existing group stays where it is.

    Raises TopicNotFound, TopicDeleted, InvalidName, SubscriptionTypeMismatch, DatabaseRolledBack,
    SubscriptionForbidden, SubscriptionPaused or InvalidParameter.
    """
    incarnation = topics.lock_name(name)
    timelines.verify_positions(
        name=name,
        timeline=checkpoint.timeline,
        incarnation=checkpoint.incarnation,
        positions=checkpoint.positions,
    )

    move = read_from is None or not (read_from or subscriptions.find(incarnation, subscription))
    group = find_or_create(
        name=name,
        subscription=subscription,
        kind=SubscriptionType.CHECKPOINT,
        incarnation=checkpoint.incarnation,
        subject=subject,
    )

    locked = subscriptions.lock(group.subscription_id)
    if engine and locked.pause:  # A job reads without its subscription, so only this can stop it.
        raise SubscriptionPaused(subscription=subscription)
    if subscriptions.consumers(locked.subscription_id):
        problem = "it has consumers, so close them or choose another name"
        raise InvalidParameter(parameter="subscription", value=subscription, problem=problem)

    floors, targets, skipped = _compare(locked, checkpoint, _find_movable if move else lambda *_: ())
    moves = targets if move else {}
    move_cursors(_moves(locked, moves))
    if any(position < floors[key] for key, position in moves.items()):
        resumption = _resume(checkpoint)
        subscriptions.clear_checkpoint_positions(locked.subscription_id)
        reconcile_after_seek(locked, segment_ids=set(resumption.positions), ended=resumption.ended)
    if read_from:
        released = [key for key in read_from if key in floors]
        get_storage().lock_cursors(incarnation=incarnation, segment_ids=released, subscription=locked.name)
        for key in released:
            if (first := max(read_from[key], floors[key])) < (end := checkpoint.positions.get(key, 0)):
                moves[key] = _release(locked, key, first, end)

    subscriptions.record_hold(locked.subscription_id, engine, interval_ms, finished=finished)
    if moves:
        schedule_measurement_on_commit(incarnation)
    held = Checkpoint(incarnation, floors | moves, timeline=current_timeline())
    return CheckpointResult(held, skipped, locked.generation)


def _release(group: SubscriptionRecord, segment_id: int, first: int, end: int) -> int:
    key = SegmentKey(group.incarnation, segment_id)
    cursor = get_storage().acknowledge_ranges(
        key, subscription=group.name, generation=None, ranges=((first, end),), max_ahead=None
    )
    return cursor.position


def _lock_group(
    leader: Leader, subscription_id: int, checkpoint: Checkpoint, session: ConsumerSession | None
) -> SubscriptionRecord:
    """Lock the topic (to block pruning), the lease and the group, and verify the checkpoint."""
    _check_incarnation(checkpoint, leader.incarnation)
    topics.lock_row(leader.incarnation)
    timelines.verify_positions(
        name=leader.topic,
        timeline=checkpoint.timeline,
        incarnation=leader.incarnation,
        positions=checkpoint.positions,
    )

    require_leader(leader)
    locked = _require_checkpoint_type(subscriptions.lock(subscription_id))
    if session is not None:
        verify_session(subscription_id, session.consumer, session.session_id)
    return locked


def _move_group(locked: SubscriptionRecord, resumption: Resumption) -> None:
    """Write only what changes. An application restores on every start, usually close to its last commit."""
    unchanged = {
        each.segment_id
        for each in get_storage().backlogs(incarnation=locked.incarnation, subscription=locked.name)
        if each.position == each.frontier == resumption.positions.get(each.segment_id)
        and each.missed_from is None
    }
    move_cursors(
        _moves(locked, {key: at for key, at in resumption.positions.items() if key not in unchanged})
    )

    subscriptions.clear_checkpoint_positions(locked.subscription_id)
    with change_assignment(locked, everything=True) as plan:
        ended = set(map(KeyRange, resumption.ended))
        changed = plan.drained ^ ended
        plan.owned |= {
            key: each.after_seek() for key, each in plan.owned.items() if each.owner or key in changed
        }
        plan.drained = ended


def _resume(checkpoint: Checkpoint) -> Resumption:
    """Resolve a checkpoint in all segments."""
    incarnation = checkpoint.incarnation
    layout = subscriptions.read_layout(incarnation)
    extents, pruned = read_segment_extents(incarnation, layout), subscriptions.pruned_extents(incarnation)
    return resume(checkpoint, extents, pruned, next_segment_id=layout.next_segment_id)


class _Comparison(NamedTuple):
    """A group's positions, those of a checkpoint that differ, and its entries that have missed messages."""

    floors: dict[int, int]
    targets: dict[int, int]
    skipped: tuple[Skipped, ...]


def _compare(
    group: SubscriptionRecord,
    checkpoint: Checkpoint,
    find_absent: Callable[[GroupPositions, Checkpoint], Collection[int]],
) -> _Comparison:
    """Resolve a checkpoint only where it can differ from the cursors, which is usually in a few segments.

    `find_absent` selects the segments without an entry that the caller may move.
    """
    incarnation, entries = group.incarnation, checkpoint.positions
    cursors = get_storage().read_group_positions(incarnation=incarnation, subscription=group.name)
    floors = cursors.offsets
    gone = {key: entries[key] for key in entries.keys() - floors.keys()}
    examined = {key for key, at in entries.items() if key in floors and at != floors[key]}
    examined.update(cursors.trimmed_ids)
    if absent := find_absent(cursors, checkpoint):
        # They count as read if a descendant has an entry, and the path to that leads through higher ids.
        between = range(min(absent), max(entries, default=0) + 1)
        examined.update(absent, (key for key in floors if key in between))

    pruned: Mapping[int, PrunedExtent] = {}
    if subscriptions.has_pruned_after(incarnation, gone):
        pruned = subscriptions.pruned_extents(incarnation)
    successors = {key for each in pruned.values() for key in each.child_ids if key in floors}
    layout = subscriptions.read_layout(incarnation, examined | successors)

    part = Checkpoint(incarnation, gone | {key: entries[key] for key in layout.segments if key in entries})
    resumption = resume(
        part, read_segment_extents(incarnation, layout), pruned, next_segment_id=layout.next_segment_id
    )

    targets = {key: at for key, at in resumption.positions.items() if key in examined and at != floors[key]}
    # A segment missing from this checkpoint belongs to another member, so it was not skipped.
    skipped = tuple(each for each in resumption.skipped if each.segment_id in entries)
    return _Comparison(floors, targets, skipped)


def _find_implied(cursors: GroupPositions, checkpoint: Checkpoint) -> list[int]:
    """Return the segments without an entry that the entry of a descendant could move to their end."""
    last = max(checkpoint.positions, default=0)
    return [key for key in cursors.unfinished_ids if key < last and key not in checkpoint.positions]


def _find_movable(cursors: GroupPositions, checkpoint: Checkpoint) -> list[int]:
    """Like `_find_implied`, but add those that could move back to their start."""
    absent = cursors.offsets.keys() - checkpoint.positions.keys()
    return [*_find_implied(cursors, checkpoint), *(key for key in absent if cursors.offsets[key])]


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


def _moves(group: SubscriptionRecord, positions: Mapping[int, int]) -> dict[Cursor, Move]:
    return {
        Cursor(SegmentKey(group.incarnation, segment_id), group.name): Move(position)
        for segment_id, position in positions.items()
    }
