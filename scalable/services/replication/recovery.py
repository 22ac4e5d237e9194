"""Decide where a link continues, even if either installation has lost data since the last shipment."""

import hmac
import logging
from collections.abc import Callable, Iterable

import msgspec
from django.db import transaction

from scalable.domain.errors import LeaseLost, SubscriptionNotFound
from scalable.domain.origins import StreamProgress, surviving_progress
from scalable.domain.peers import GapCause, subscription_name
from scalable.metadata import timelines
from scalable.metadata.peers.gaps import record_gap
from scalable.metadata.peers.installation import get_installation
from scalable.metadata.replication import leases
from scalable.metadata.replication.leases import Lease
from scalable.metadata.subscriptions import checkpoints, subscriptions
from scalable.metadata.topics import topics
from scalable.services.peers.restores import renew_installation
from scalable.services.replication.confirmation import Confirmed, LinkCursors
from scalable.services.subscriptions.reconcile import reconcile_after_seek
from scalable.storage.base import SegmentKey
from scalable.storage.registry import get_storage
from scalable.wire.replication import ReplicaState, SourceState

logger = logging.getLogger(__name__)

FORGED = (
    "The peer had progress that this installation never sent, and may have forged messages. "
    "Replication continues from the last confirmed message."
)


def sign(key: bytes, peer_lineage_id: str, state: SourceState) -> str:
    """Return the signature of a state that one peer stores."""
    topic = state.installation_id, state.incarnation, state.created_at_ms, state.timeline
    fields = peer_lineage_id, topic, sorted(state.progress.offsets.items()), state.progress.finished
    return hmac.new(key, msgspec.json.encode(fields), "sha256").hexdigest()


def resume(lease: Lease, replica: ReplicaState, sign: Callable[[SourceState], str]) -> SourceState:
    """Return the state to continue from, after recording any gap and rewinding to what the peer lacks.

    Raises LeaseLost, also after giving a restored installation its new id.
    """
    timeline, installation_id = timelines.current_timeline(), get_installation().installation_id
    link, topic, stored = leases.read(lease), topics.read_incarnation(lease.incarnation), replica.source
    confirmed = Confirmed.from_json(link.confirmed)
    known = confirmed.progress if confirmed else StreamProgress()
    progress, surviving, has_replicated = StreamProgress(), None, False
    cause = GapCause.RESTORED
    detail = "This installation was restored. The peer keeps the messages that the restore removed here."
    if stored and stored.signature and not hmac.compare_digest(stored.signature, sign(stored)):
        progress = surviving = known
        cause, detail = GapCause.FORGED, FORGED
    elif stored and (stored.incarnation, stored.created_at_ms) == (topic.incarnation, topic.created_at_ms):
        progress, has_replicated = stored.progress, True
        end = timelines.read_common_end(stored.timeline, topic.incarnation)
        surviving = surviving_progress(progress, end.kept) if end else None
    elif stored and stored.incarnation >= topic.incarnation:  # A restore has undone that topic's creation.
        progress = surviving = known
    elif stored and stored.progress != StreamProgress():
        detail = "The topic was recreated here. The peer keeps any messages that the deleted topic had sent."
        record_gap(lease.link_id, GapCause.TOPIC_RECREATED, detail=detail)
    peer_is_behind = not progress.covers(known)

    if stored and surviving is not None:
        if stored.installation_id == installation_id:
            renew_installation(installation_id, evidence=f"Peer {lease.peer} is ahead of {topic.name}.")
            raise LeaseLost(resource=f"installation id {installation_id}", token=lease.token)
        record_gap(lease.link_id, cause, detail=detail)
        progress = surviving if peer_is_behind else surviving.advance({}, known.finished)

    current, pruned = (
        Confirmed(replica.created_at_ms, progress),
        checkpoints.pruned_extents(topic.incarnation),
    )
    if confirmed and peer_is_behind:
        is_same_topic = confirmed.replica_created_at_ms == replica.created_at_ms
        _rewind(
            lease, current, known, GapCause.PEER_RESTORED if is_same_topic else GapCause.PEER_TOPIC_DELETED
        )
    elif confirmed is None and has_replicated:
        # An earlier link was removed, and nothing has retained the messages since then.
        _rewind(lease, current, known, GapCause.DROPPED)
    else:
        with transaction.atomic():
            leases.write(lease, confirmed=current.to_json())
            if confirmed is None:
                _record_kept_jobs(lease)
    progress = _retire(progress, pruned)  # A later rewind must not count these segments again.
    return SourceState(installation_id, topic.incarnation, topic.created_at_ms, timeline, progress)


def _record_kept_jobs(lease: Lease) -> None:
    """Report the jobs that a trim had already passed when the link began. Only their queues can read them."""
    if any(cursor.first_offset < cursor.start_offset for cursor in LinkCursors(lease).read().values()):
        detail = "Unfinished jobs from before the replication began stay on this installation."
        record_gap(lease.link_id, GapCause.DROPPED, detail=detail)


def _rewind(lease: Lease, current: Confirmed, known: StreamProgress, cause: GapCause) -> None:
    """Move the cursors back to the peer's progress, and record a gap for messages that no longer exist."""
    progress, name = current.progress, subscription_name(lease.peer)
    with transaction.atomic():
        topic = topics.lock_incarnation(lease.incarnation)  # This excludes retention.
        record = subscriptions.find(topic.incarnation, name)
        if record is None:
            raise SubscriptionNotFound(subscription=name)
        subscription = subscriptions.lock(record.subscription_id)
        leases.write(lease, confirmed=current.to_json())
        deleted, moved = 0, []
        for key, cursor in LinkCursors(lease).read().items():
            if progress.is_finished(key):
                continue
            offset = progress.offsets.get(key, 0)
            deleted += max(0, cursor.start_offset - offset)
            if cursor.position > (position := max(offset, cursor.start_offset)):
                get_storage().seek(SegmentKey(topic.incarnation, key), subscription=name, position=position)
                moved.append(key)
        reconcile_after_seek(subscription, segment_ids=moved)
        pruned = checkpoints.pruned_extents(topic.incarnation)
        for key, extent in pruned.items():
            if not progress.is_finished(key):
                deleted += max(0, extent.end_offset - progress.offsets.get(key, 0))
        # The history of pruned segments is bounded, so older ones cannot be counted.
        counted = _retire(progress, [*topic.layout.segments, *pruned])
        needed = known.advance({}, [(0, min(topic.layout.segments))])
        lacks_uncounted = bool(counted.offsets) or not counted.covers(needed)
        if deleted or lacks_uncounted:
            detail = "The peer lacks messages that retention has deleted here."
            suffix = " The count may leave out old segments." if lacks_uncounted else ""
            record_gap(lease.link_id, cause, messages=deleted, detail=detail + suffix)
    if moved:
        logger.warning("Sending messages of %s to peer %s again (%s)", topic.name, lease.peer, cause)


def _retire(progress: StreamProgress, segment_ids: Iterable[int]) -> StreamProgress:
    return progress.advance({}, [(key, key + 1) for key in segment_ids])
