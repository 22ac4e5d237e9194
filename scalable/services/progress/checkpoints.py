"""Convert checkpoints to and from a form that is valid on every replica of a topic."""

from typing import NamedTuple

from scalable.domain.errors import TopicDeleted
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.checkpoint import Checkpoint, Resumption, SegmentExtent, resume
from scalable.domain.subscriptions.progress import unite
from scalable.metadata.subscriptions import checkpoints, subscriptions
from scalable.metadata.timelines import current_timeline
from scalable.services import timelines
from scalable.services.progress import restores
from scalable.services.progress.streams import TopicStreams
from scalable.storage.registry import get_storage
from scalable.wire.progress import PortableCheckpoint, decode_progress, encode_progress


class Imported(NamedTuple):
    """A local checkpoint. If it is not `complete`, another import can continue from it."""

    checkpoint: Checkpoint
    complete: bool


def export_checkpoint(*, name: TopicName, checkpoint: Checkpoint) -> PortableCheckpoint:
    """Raises TopicNotFound, TopicDeleted, DatabaseRolledBack or InvalidParameter."""
    topic = TopicStreams(subscriptions.get_incarnation(name))
    extents, resumption = _resume(name, topic, checkpoint)
    read = {key: unite([(extents[key].start_offset, end)]) for key, end in resumption.positions.items()}
    progress, _ = topic.scan(read, {}, topic.read_and_identify)
    if not resumption.skipped:  # The reader has also seen the local messages that have been deleted.
        ends = {key: each.end_offset for key, each in checkpoints.pruned_extents(topic.incarnation).items()}
        ends |= resumption.positions
        progress |= topic.cover_local({key: ((0, end),) for key, end in ends.items() if end})
    return PortableCheckpoint(timelines=restores.read_timelines(topic), streams=encode_progress(progress))


def import_checkpoint(*, name: TopicName, portable: PortableCheckpoint, start: Checkpoint | None) -> Imported:
    """Find the first message of each segment that `portable` does not cover, searching from `start`.

    Raises the same errors as `export_checkpoint`.
    """
    timeline, topic = current_timeline(), TopicStreams(subscriptions.get_incarnation(name))
    extents, resumption = _resume(name, topic, start or Checkpoint.earliest(topic.incarnation))
    progress = restores.limit_to_kept(topic, decode_progress(portable.streams), portable.timelines)
    unread = {key: range(first, extents[key].end_offset) for key, first in resumption.positions.items()}
    positions, complete = topic.pass_covered(unread, lambda _: progress)
    return Imported(Checkpoint(topic.incarnation, positions, timeline=timeline), complete)


def _resume(
    name: TopicName, topic: TopicStreams, checkpoint: Checkpoint
) -> tuple[dict[int, SegmentExtent], Resumption]:
    if checkpoint.incarnation != topic.incarnation:
        raise TopicDeleted(topic=str(name))
    timelines.verify_positions(
        name=name, timeline=checkpoint.timeline, incarnation=topic.incarnation, positions=checkpoint.positions
    )
    layout = topic.layout
    extents = {
        key: SegmentExtent(
            stats.start_offset,
            stats.stable_offset,
            stats.terminated and not stats.is_pinned,
            layout.get(key).parent_ids,
        )
        for key, stats in get_storage().segment_stats(incarnation=topic.incarnation).items()
        if key in layout.segments
    }
    pruned = checkpoints.pruned_extents(topic.incarnation)
    return extents, resume(checkpoint, extents, pruned, next_segment_id=layout.next_segment_id)
