"""Read one subscription's position, so that another can start there, as in a blue-green deployment.

The position is the set of unacknowledged messages. One statement reads all cursors, so it needs no lock and
does not disturb the source's consumers. Reading segment by segment could find a key's older message waiting,
and its newer one acknowledged.

Claims, attempts and retry delays belong to the source's consumers, and are not copied. A pending message
becomes an ordinary unacknowledged one, so its segment's children wait for it again. A delayed message has its
delivery time in its batch.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from itertools import islice

from scalable.domain.access import Subject
from scalable.domain.errors import InvalidParameter, PositionNotCopyable, SubscriptionNotFound
from scalable.domain.names import TopicName
from scalable.domain.ranges import Ranges, clip_ranges, count_offsets, intersect_ranges, subtract_ranges
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.metadata.replication import progress as progress_metadata
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services.replication.progress import TopicStreams
from scalable.services.subscriptions import key_ranges
from scalable.services.subscriptions.access import access_subscription
from scalable.services.subscriptions.cursors import CopiedPosition
from scalable.services.subscriptions.lifecycle import describe_clients
from scalable.storage.registry import get_storage
from scalable.storage.types import CursorSnapshot

MAX_NAMED_MESSAGES = 10

_Snapshots = Mapping[int, Sequence[CursorSnapshot]]


def read_position(
    *, name: TopicName, source: str, target: str, kind: SubscriptionType | None, subject: Subject
) -> CopiedPosition:
    """Return the position of `source` for `target`. Without a `kind`, a new target has the source's.

    This can read messages, so hold no lock. Raises TopicNotFound, InvalidName, InvalidParameter,
    SubscriptionNotFound, SubscriptionForbidden, KeyRangesApart or PositionNotCopyable.
    """
    if source == target:
        raise InvalidParameter(parameter="positionOf", value=source, problem="name another subscription")

    record = access_subscription(name, source, subject)
    incarnation = record.incarnation
    if kind is None:
        try:
            kind = access_subscription(name, target, subject, incarnation=incarnation).type
        except SubscriptionNotFound:
            kind = record.type

    snapshots = get_storage().read_snapshot(incarnation=incarnation, subscription=source)
    # Without this, a source that has just been deleted would look as if it had read nothing.
    access_subscription(name, source, subject, subscription_id=record.subscription_id)

    unacknowledged = _join_key_ranges(record, snapshots)
    if record.replicated:
        _remove_covered(record, snapshots, unacknowledged)

    _check_copyable(source, kind, snapshots, unacknowledged)
    return CopiedPosition(
        source, incarnation, unacknowledged, _list_warnings(record, kind), kind, record.roles
    )


def _join_key_ranges(source: SubscriptionRecord, snapshots: _Snapshots) -> dict[int, Ranges]:
    """Return each segment's unacknowledged offsets, whichever key range has them."""
    scan = key_ranges.start_long_scan()

    unacknowledged = {}
    for segment_id, cursors in snapshots.items():
        if len(cursors) == 1:
            unacknowledged[segment_id] = cursors[0].unacknowledged
        else:
            runs = {cursor.hashes: cursor.unacknowledged for cursor in cursors}
            unacknowledged[segment_id] = key_ranges.join_offsets(source, KeyRange(segment_id), runs, scan)
    return unacknowledged


def _remove_covered(
    source: SubscriptionRecord, snapshots: _Snapshots, unacknowledged: dict[int, Ranges]
) -> None:
    """Remove what a peer has acknowledged. The source's cursors pass most of that only on delivery."""
    streams = TopicStreams(source.incarnation)
    load_progress = partial(progress_metadata.read, source.subscription_id)
    # A seek has asked for the messages below these offsets again.
    replay_ends = progress_metadata.read_replay_ends(source.subscription_id, snapshots.keys())

    while True:  # Each search has a budget, and so may find only a part.
        unread = {
            segment_id: clip_ranges(unacknowledged[segment_id], end, snapshots[segment_id][0].stable_offset)
            for segment_id, end in replay_ends.items()
        }
        covered = streams.find_covered(unread, load_progress)
        if not covered:
            return

        for segment_id, runs in covered.items():
            unacknowledged[segment_id] = subtract_ranges(unacknowledged[segment_id], runs)


def _check_copyable(
    source: str, kind: SubscriptionType, snapshots: _Snapshots, unacknowledged: Mapping[int, Ranges]
) -> None:
    """Raise PositionNotCopyable if a subscription of this kind would not get the same messages."""
    redriven = {}
    kept = {}
    for segment_id, cursors in snapshots.items():
        runs = unacknowledged[segment_id]
        # The cursor that is furthest behind lists all copies that the others list.
        copies = max((cursor.redriven for cursor in cursors), key=count_offsets)
        redriven[segment_id] = intersect_ranges(copies, runs)
        kept[segment_id] = clip_ranges(runs, 0, cursors[0].start_offset)

    if any(redriven.values()):
        problem = f"only it can receive these redriven messages: {_name_messages(redriven)}"
        remedy = "Let its consumers finish them, or skip them."
    elif kind is not SubscriptionType.QUEUE and any(kept.values()):
        problem = f"retention has passed these messages, which only a queue can read: {_name_messages(kept)}"
        remedy = "Let its consumers finish them, or copy the position to a queue."
    elif kind is SubscriptionType.CHECKPOINT and any(len(runs) > 1 for runs in unacknowledged.values()):
        problem = "it has acknowledged messages out of order, which a checkpoint cannot record"
        remedy = "Let its consumers catch up, or copy the position to a stream or a queue."
    else:
        return
    raise PositionNotCopyable(subscription=source, problem=problem, remedy=remedy)


def _name_messages(offsets: Mapping[int, Ranges]) -> str:
    ids = (
        f"{segment_id}:{offset}"
        for segment_id, runs in offsets.items()
        for first, end in runs
        for offset in range(first, end)
    )
    named = ", ".join(islice(ids, MAX_NAMED_MESSAGES))
    other_count = sum(map(count_offsets, offsets.values())) - MAX_NAMED_MESSAGES
    return f"{named} and {other_count:,} more" if other_count > 0 else named


def _list_warnings(source: SubscriptionRecord, kind: SubscriptionType) -> list[str]:
    warnings = []
    if describe_clients(source.incarnation, subscription_id=source.subscription_id):
        warnings.append(
            f"{source.name} has consumers. What they have not acknowledged yet goes to both subscriptions."
        )
    if get_storage().has_reservations(subscription_id=source.subscription_id):
        warnings.append(
            f"Messages that {source.name} has acknowledged in an open transaction count as unacknowledged."
        )
    if source.type is SubscriptionType.QUEUE and kind is not SubscriptionType.QUEUE:
        warnings.append("Unlike in a queue, the SDK's consumers get delayed messages at once.")
    return warnings
