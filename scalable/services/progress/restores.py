"""Keep progress from covering the new messages of a restored database, which reuses offsets."""

from collections.abc import Callable, Mapping
from sys import maxsize

from scalable.domain.origins import Origin
from scalable.domain.subscriptions.progress import Progress
from scalable.domain.timelines import counter_offsets
from scalable.metadata.replication import sources
from scalable.metadata.subscriptions import progress as metadata
from scalable.metadata.subscriptions.progress import ReplicationState
from scalable.metadata.timelines import current_timeline, read_end
from scalable.services.progress.streams import TopicStreams
from scalable.storage.registry import get_storage
from scalable.wire.replication import SourceState


def read_timelines(topic: TopicStreams) -> dict[str, int]:
    """Return this installation's timeline and those of the topic's sources, by installation id."""
    timelines = {key: source.timeline for key, source in _read_sources(topic).items()}
    return timelines | {topic.installation_id: current_timeline()}


def limit_to_kept(topic: TopicStreams, progress: Progress, timelines: Mapping[str, int]) -> Progress:
    """Limit the local streams to the offsets that survive from the timeline that the reporter knows."""
    end = read_end(timelines.get(topic.installation_id, 0), topic.incarnation)
    if end is not None and not end.recorded:
        return progress
    kept = counter_offsets(end.kept) if end else {}

    def find_limit(origin: Origin) -> int:
        return kept.get(origin.segment_id, 0) if origin.installation_id == topic.installation_id else maxsize

    return _limit(progress, find_limit)


def limit_to_written(topic: TopicStreams, progress: Progress) -> Progress:
    """Limit the local streams to their current ends, so that a peer cannot acknowledge future messages."""
    stats = get_storage().segment_stats(incarnation=topic.incarnation) if progress else {}

    def find_limit(origin: Origin) -> int:
        if (origin.installation_id, origin.incarnation) != (topic.installation_id, topic.incarnation):
            return maxsize
        if origin.segment_id in stats:
            return stats[origin.segment_id].end_offset
        return maxsize if origin.segment_id < topic.layout.next_segment_id else 0

    return _limit(progress, find_limit)


def limit_to_received(topic: TopicStreams, progress: Progress, applies_to: Callable[[str], bool]) -> Progress:
    """Limit the streams of the selected installation ids to the messages that have arrived here."""
    known = _read_sources(topic)

    def find_limit(origin: Origin) -> int:
        if not applies_to(origin.installation_id):
            return maxsize
        source = known.get(origin.installation_id)
        if source is None or origin.incarnation > source.incarnation:
            return 0
        if origin.incarnation < source.incarnation or source.progress.is_finished(origin.segment_id):
            return maxsize
        return source.progress.offsets.get(origin.segment_id, 0)

    return _limit(progress, find_limit)


def follow_timeline(
    topic: TopicStreams, subscription_id: int, state: ReplicationState, *, peer: str, timeline: int
) -> None:
    """If a peer's database has restarted, drop the progress that is ahead of its messages.

    The peer reports again whatever is still true. The caller holds the subscription lock.
    """
    if state.peer_timelines.get(peer) != timeline:
        stored = metadata.read(subscription_id)
        limited = limit_to_received(topic, stored, lambda each: each == peer)
        metadata.overwrite(
            subscription_id, {key: each for key, each in limited.items() if each != stored[key]}
        )
        metadata.write_peer_timelines(subscription_id, {**state.peer_timelines, peer: timeline})


def _limit(progress: Progress, find_limit: Callable[[Origin], int]) -> Progress:
    return {stream: each.limit(find_limit(Origin.parse(stream))) for stream, each in progress.items()}


def _read_sources(topic: TopicStreams) -> dict[str, SourceState]:
    records = sources.read_all(topic.incarnation).values()
    return {record.state.installation_id: record.state for record in records if record.state}
