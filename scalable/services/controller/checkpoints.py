"""Commit and restore the positions of CHECKPOINT groups (PIP-468, Consumer Registration).

The members of such a group do not acknowledge messages. The application stores its own *checkpoint*, which
has an *entry* for some segments: the next offset to read. The group's cursors only protect messages from
retention. See docs/design/ordered-delivery.md#subscriptions.

* A *commit* moves the cursors forward to a checkpoint. A *restore* moves them, and all members, either way.
* A segment without an entry counts as fully read if a descendant has an entry, and as unread otherwise.
* A sealed segment is *drained*, or *ended*, when its owner reports reaching the end. Its children can then
  be read.
* Retention *trims* the start of a segment, and *prunes* a whole one. An *extent* is a segment's offsets.
* A *generation* is the version of an assignment. A new one rejects the requests of earlier owners.
* A checkpoint names its topic's *incarnation* and the database's *timeline*. They reveal that the topic was
  created again, or that the database has lost messages since (docs/design/failures.md#timelines).
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from django.db import transaction

from scalable import events
from scalable.domain.access import Subject
from scalable.domain.errors import (
    CheckpointGroupRunning,
    CheckpointSuperseded,
    ConsumerDisconnected,
    GenerationSuperseded,
    InvalidParameter,
    PositionInvalid,
    SegmentNotOwned,
    SessionSuperseded,
    SubscriptionPaused,
    SubscriptionTypeMismatch,
)
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import Ownership, SubscriptionType
from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.domain.subscriptions.jobs import Engine
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.subscriptions.resumption import (
    LastRestore,
    PrunedExtent,
    Resumption,
    Skipped,
    pass_earlier_segments,
    resume,
)
from scalable.metadata import checkpoints as checkpoint_metadata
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

        stored = subscriptions.ownerships(subscription_id, [segment_id])
        ownership = stored.owned.get(KeyRange(segment_id), Ownership())
        # Accept a repeated report. A drained segment has no owner any more, but keeps its generation.
        if segment_id in stored.drained and ownership.generation == generation:
            return
        _require_owner(ownership, consumer=consumer, segment_id=segment_id, generation=generation)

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
        positions, targets, skipped = _compare(locked, checkpoint, _find_implied)
        # A member that has not yet seen the group's last restore must not undo it.
        if checkpoint.restored < locked.restored_generation:
            raise CheckpointSuperseded(
                restored=locked.restored_generation, checkpoint_restored=checkpoint.restored
            )

        moves = {}
        if not preview:
            moves = {
                segment_id: target for segment_id, target in targets.items() if target > positions[segment_id]
            }
        move_cursors(_moves(locked, moves))

        # A member keeps its entry for a segment that it has handed over, and another may have read the rest.
        skipped = tuple(
            gap for gap in skipped if gap.segment_id in positions or gap.segment_id in locked.lost_segment_ids
        )
        if locked.lost_segment_ids and not preview:
            checkpoint_metadata.write_lost_segments(subscription_id, ())

        result = Checkpoint(locked.incarnation, positions | moves, locked.restored_generation)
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
        resumption = _resume(checkpoint, group=locked)
        _move_group(locked, resumption)

        generation = subscriptions.record_restore(subscription_id)
        last_restore = LastRestore(generation, checkpoint.digest(), resumption.skipped)
        checkpoint_metadata.write_last_restore(subscription_id, last_restore)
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
    absent: Collection[tuple[int, str]] = (),
    subject: Subject | None = None,
) -> tuple[SubscriptionRecord, CheckpointResult]:
    """Register a consumer, and restore its checkpoint in the same transaction.

    `absent` has the subscription id and the name of the topic's consumers that have no connection. If the
    group has any other member, the consumer can join only with the checkpoint that the group started from.

    The group is created if necessary, unless `subscription_id` is set.

    Raises TopicNotFound, TermSuperseded, InvalidName, SubscriptionNotFound, SubscriptionTypeMismatch,
    SubscriptionForbidden, SessionSuperseded, CheckpointGroupRunning or InvalidParameter.
    """
    with transaction.atomic():
        # Take the locks in the order of `_lock_group`: the topic, the lease and then the group.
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
        if subscription_id is not None:  # The consumer is reconnecting, and must not displace a successor.
            verify_session(subscription_id, consumer, session_id)

        other_members = set(subscriptions.consumers(locked.subscription_id)) - {consumer}
        live_members = [name for name in other_members if (locked.subscription_id, name) not in absent]
        if live_members:
            result = _share_start(locked, checkpoint, running_member=min(live_members))
        else:
            result = restore(leader=leader, subscription_id=locked.subscription_id, checkpoint=checkpoint)
            if other_members:
                # A member that was only cut off must not return to positions that it has not asked for. It
                # keeps its segments for the grace period, because it may process messages until then.
                checkpoint_metadata.supersede_sessions(locked.subscription_id, other_members)

        register_consumer(
            leader=leader, subscription_id=locked.subscription_id, consumer=consumer, session_id=session_id
        )
        return group, result


def _share_start(group: SubscriptionRecord, checkpoint: Checkpoint, running_member: str) -> CheckpointResult:
    """Return the result of the group's last restore, if that was to this checkpoint."""
    _check_incarnation(checkpoint, group.incarnation)
    generation = group.restored_generation
    last = checkpoint_metadata.read_last_restore(group.subscription_id)
    if last is None or (last.generation, last.digest) != (generation, checkpoint.digest()):
        raise CheckpointGroupRunning(group=group.name, consumer=running_member)

    start = Checkpoint(group.incarnation, checkpoint.positions, generation)
    return CheckpointResult(start, last.skipped, generation)


def report_lost_segments(*, group: SubscriptionRecord) -> CheckpointResult:
    """Describe the segments whose unread messages were deleted, for a member without a checkpoint.

    A member notices a trim by itself, unless a restore has passed it. No assignment has a pruned segment.
    """
    unread = Checkpoint(
        group.incarnation, dict.fromkeys(group.lost_segment_ids, 0), group.restored_generation
    )
    skipped = tuple(gap for gap in _resume(unread).skipped if gap.segment_id in unread.positions)
    return CheckpointResult(unread, skipped, group.generation)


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
    """Retain the messages after a checkpoint, for a reader such as a Spark job that joins no group.

    This moves a group without consumers to the checkpoint, in either direction, and creates it if necessary.

    With `read_from`, only the messages from those offsets up to the checkpoint are acknowledged, so a cursor
    stops at the first gap. If `read_from` is empty, a new group starts at the checkpoint, and an existing one
    stays where it is. `engine`, `interval_ms` and `finished` describe the job, for the diagnosis of its lag.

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

    if read_from is None:
        should_move = True
    elif read_from:
        should_move = False
    else:
        should_move = not subscriptions.find(incarnation, subscription)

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
    if engine and locked.rate_limit:
        problem = "its rate limit cannot slow a job, so remove that limit and limit the job instead"
        raise InvalidParameter(parameter="subscription", value=subscription, problem=problem)
    if subscriptions.consumers(locked.subscription_id):
        problem = "it has consumers, so close them or choose another name"
        raise InvalidParameter(parameter="subscription", value=subscription, problem=problem)

    positions, targets, skipped = _compare(locked, checkpoint, _find_movable if should_move else _find_none)
    moves = targets if should_move else {}
    move_cursors(_moves(locked, moves))

    # A move backward can reopen drained segments.
    if any(target < positions[segment_id] for segment_id, target in moves.items()):
        resumption = _resume(checkpoint)
        subscriptions.clear_checkpoint_positions(locked.subscription_id)
        reconcile_after_seek(locked, segment_ids=set(resumption.positions), ended=resumption.ended)

    if read_from:
        moves |= _release_read_messages(locked, positions, read_from, checkpoint)

    if should_move and locked.lost_segment_ids:
        checkpoint_metadata.write_lost_segments(locked.subscription_id, ())
    subscriptions.record_hold(locked.subscription_id, engine, interval_ms, finished=finished)
    if moves:
        schedule_measurement_on_commit(incarnation)

    held_checkpoint = Checkpoint(incarnation, positions | moves, timeline=current_timeline())
    return CheckpointResult(held_checkpoint, skipped, locked.generation)


def _release_read_messages(
    group: SubscriptionRecord,
    positions: Mapping[int, int],
    read_from: Mapping[int, int],
    checkpoint: Checkpoint,
) -> dict[int, int]:
    """Acknowledge the offsets from `read_from` up to the checkpoint. Return those cursors' new positions."""
    storage = get_storage()
    segment_ids = [segment_id for segment_id in read_from if segment_id in positions]
    storage.lock_cursors(incarnation=group.incarnation, segment_ids=segment_ids, subscription=group.name)

    new_positions = {}
    for segment_id in segment_ids:
        first = max(read_from[segment_id], positions[segment_id])
        end = checkpoint.positions.get(segment_id, 0)
        if first < end:
            store = SegmentKey(group.incarnation, segment_id)
            # The group has no owners, so there is no generation to check. The range may begin at any
            # distance from the cursor.
            cursor = storage.acknowledge_ranges(
                store, subscription=group.name, generation=None, ranges=((first, end),), max_ahead=None
            )
            new_positions[segment_id] = cursor.position
    return new_positions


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
        registered_id = subscriptions.session_ids(subscription_id, [session.consumer]).get(session.consumer)
        if registered_id is None:
            raise ConsumerDisconnected(consumer=session.consumer)
        if session.session_id not in {"", registered_id}:
            raise SessionSuperseded(consumer=session.consumer)
    return locked


def _move_group(locked: SubscriptionRecord, resumption: Resumption) -> None:
    """Move a group's cursors to the resumption's positions, and restart its owners there.

    This writes only what changes, because an application restores on every start, usually close to its last
    commit.
    """
    unchanged_ids = set()
    for cursor in get_storage().backlogs(incarnation=locked.incarnation, subscription=locked.name):
        # A cursor at the right position must still be reset if it has acknowledgements beyond that (up to
        # its `frontier`), or if it remembers an earlier position from which a trim has pushed it.
        is_in_place = cursor.position == cursor.frontier == resumption.positions.get(cursor.segment_id)
        if is_in_place and cursor.missed_from is None:
            unchanged_ids.add(cursor.segment_id)

    targets = {
        segment_id: position
        for segment_id, position in resumption.positions.items()
        if segment_id not in unchanged_ids
    }
    move_cursors(_moves(locked, targets))

    subscriptions.clear_checkpoint_positions(locked.subscription_id)

    # A new generation makes each owner start again. Load all segments, because a drained one may reopen.
    with change_assignment(locked, everything=True) as plan:
        ended_ranges = set(map(KeyRange, resumption.ended))
        drain_changes = plan.drained.symmetric_difference(ended_ranges)
        for key_range, ownership in plan.owned.items():
            if ownership.owner or key_range in drain_changes:
                plan.owned[key_range] = ownership.after_seek()
        plan.drained = ended_ranges


def _resume(checkpoint: Checkpoint, group: SubscriptionRecord | None = None) -> Resumption:
    """Return where a reader resumes in every segment. Pass the `group` if its members took the checkpoint."""
    incarnation = checkpoint.incarnation
    layout = subscriptions.read_layout(incarnation)
    extents = read_segment_extents(incarnation, layout)
    pruned = subscriptions.pruned_extents(incarnation)
    if group is not None:
        checkpoint = pass_earlier_segments(checkpoint, pruned, group.lost_segment_ids)
    return resume(checkpoint, extents, pruned, next_segment_id=layout.next_segment_id)


class _Comparison(NamedTuple):
    """How a checkpoint differs from a group's cursors.

    Attributes:
        positions: The position of each cursor, by segment id.
        targets: The checkpoint's positions, where they differ from the cursors'.
        skipped: The checkpoint's entries after which retention has deleted messages.
    """

    positions: dict[int, int]
    targets: dict[int, int]
    skipped: tuple[Skipped, ...]


def _compare(
    group: SubscriptionRecord,
    checkpoint: Checkpoint,
    find_absent: Callable[[GroupPositions, Checkpoint], Collection[int]],
) -> _Comparison:
    """Return the group's positions, and where the checkpoint would move them.

    A topic can have thousands of segments, of which a commit moves only a few. So this loads and resolves
    only the segments in which the checkpoint can differ from the cursors. `find_absent` selects those among
    the segments without an entry.
    """
    incarnation = group.incarnation
    entries = checkpoint.positions
    cursors = get_storage().read_group_positions(incarnation=incarnation, subscription=group.name)
    positions = cursors.offsets

    # Examine the segments whose entry differs from the cursor, and those trimmed beyond the cursor.
    examined_ids = {
        segment_id
        for segment_id, position in entries.items()
        if segment_id in positions and position != positions[segment_id]
    }
    examined_ids.update(cursors.trimmed_ids)
    if absent_ids := find_absent(cursors, checkpoint):
        # An absent segment counts as read if a descendant has an entry. To see that, `resume` needs the
        # segments between the two. Children have higher ids than their parents, which bounds those.
        path_ids = range(min(absent_ids), max(entries, default=0) + 1)
        examined_ids.update(absent_ids)
        examined_ids.update(segment_id for segment_id in positions if segment_id in path_ids)

    # An entry without a cursor is for a segment that retention has pruned, or that never existed.
    gone_entries = {segment_id: entries[segment_id] for segment_id in entries.keys() - positions.keys()}
    # If a pruned segment had unread messages, the report of that names the children in which reading goes on.
    pruned_extents: Mapping[int, PrunedExtent] = {}
    if subscriptions.has_pruned_after(incarnation, gone_entries):
        pruned_extents = subscriptions.pruned_extents(incarnation)
    successor_ids: set[int] = set()
    for extent in pruned_extents.values():
        successor_ids.update(child_id for child_id in extent.child_ids if child_id in positions)

    layout = subscriptions.read_layout(incarnation, examined_ids | successor_ids)
    layout_entries = {
        segment_id: entries[segment_id] for segment_id in layout.segments if segment_id in entries
    }
    partial_checkpoint = Checkpoint(incarnation, gone_entries | layout_entries)
    extents = read_segment_extents(incarnation, layout)
    resumption = resume(partial_checkpoint, extents, pruned_extents, next_segment_id=layout.next_segment_id)

    targets = {
        segment_id: position
        for segment_id, position in resumption.positions.items()
        if segment_id in examined_ids and position != positions[segment_id]
    }
    # A segment missing from this checkpoint belongs to another member, so it was not skipped.
    skipped = tuple(gap for gap in resumption.skipped if gap.segment_id in entries)
    return _Comparison(positions, targets, skipped)


def _find_none(cursors: GroupPositions, checkpoint: Checkpoint) -> list[int]:
    """Select no segment, for a caller of `_compare` that will not move the cursors to their targets."""
    return []


def _find_implied(cursors: GroupPositions, checkpoint: Checkpoint) -> list[int]:
    """Return the segments without an entry that the entry of a descendant could move to their end."""
    # A descendant has a higher id, so only the segments below the last entry can be implied.
    last_id = max(checkpoint.positions, default=0)
    return [
        segment_id
        for segment_id in cursors.unfinished_ids
        if segment_id < last_id and segment_id not in checkpoint.positions
    ]


def _find_movable(cursors: GroupPositions, checkpoint: Checkpoint) -> list[int]:
    """Like `_find_implied`, but add the segments without an entry whose cursors could move back to 0."""
    absent_ids = cursors.offsets.keys() - checkpoint.positions.keys()
    started_ids = [segment_id for segment_id in absent_ids if cursors.offsets[segment_id]]
    return [*_find_implied(cursors, checkpoint), *started_ids]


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


def _require_owner(ownership: Ownership, *, consumer: str, segment_id: int, generation: int) -> None:
    if generation < ownership.generation:
        raise GenerationSuperseded(
            segment_id=segment_id, generation=generation, current_generation=ownership.generation
        )
    if ownership.owner != consumer or generation != ownership.generation:
        raise SegmentNotOwned(consumer=consumer, segment_id=segment_id)


def _moves(group: SubscriptionRecord, positions: Mapping[int, int]) -> dict[Cursor, Move]:
    return {
        Cursor(SegmentKey(group.incarnation, segment_id), group.name): Move(position)
        for segment_id, position in positions.items()
    }
