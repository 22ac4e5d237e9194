"""Replicate one topic to one peer, one shipment at a time."""

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from django.db import Error as DatabaseError
from msgspec.structs import replace

from scalable.domain.errors import (
    LeaseLost,
    QuotaExceeded,
    ReplicationConflict,
    ReplicationRejected,
    ReplicationSourceTaken,
    ScalableError,
    TopicDeleted,
)
from scalable.domain.origins import StreamProgress
from scalable.domain.peers import LinkState
from scalable.metadata.peers import peers
from scalable.metadata.peers.installation import get_installation, read_signing_key
from scalable.metadata.replication import leases
from scalable.metadata.replication.leases import Lease
from scalable.metadata.timelines import current_timeline
from scalable.metadata.topics import topics
from scalable.replicator.peer import PeerTopic, PeerUnreachable
from scalable.replicator.status import LinkStatus
from scalable.services.peers.connection import PeerConnection
from scalable.services.peers.remote import describe_replica
from scalable.services.replication import recovery
from scalable.services.replication.confirmation import Confirmed, LinkCursors
from scalable.services.replication.outbound import MAX_SCALE, Outbound, read_outbound
from scalable.services.subscriptions.exchange import ProgressExchange
from scalable.services.timelines import run_on_timeline
from scalable.storage.base import CursorBacklog
from scalable.wire.replication import ReplicaState, Shipment, SourceBatch, SourceState

logger = logging.getLogger(__name__)

MIN_DELAY_SECONDS = 0.05
ACTIVE_DELAY_SECONDS = 1.0
CHECK_SECONDS = 15.0
"""How often an idle link checks that the peer is reachable and has lost nothing."""
EXCHANGE_SECONDS = 1.0
"""How often a link exchanges the progress of replicated subscriptions."""
SHIPMENT_SECONDS = 2.0
"""The target duration of a shipment. A longer one hides more latency, but delays the exchange of progress."""
MAX_CONFLICTS = 5
"""A conflict is normal after a takeover or a split on the peer. More in a row are reported."""
MAX_RETRY_SECONDS = {LinkState.UNREACHABLE: 5.0, LinkState.STOPPED: 30.0}
PEER_FULL = (
    "Consume its backlog or raise its quota. If both sides are full of unsent messages, raise one quota."
)
TOPIC_DELETED = "The topic was deleted on the peer. Create it there again, or remove the replication."


@dataclass(slots=True)
class Session:
    """The peer's state as of its last response. Any error ends the session."""

    peer: PeerTopic
    lineage_id: str
    replica: ReplicaState
    source: SourceState
    sign: Callable[[SourceState], str]
    answered_at: float
    scale: int = 1

    def ship(self, progress: StreamProgress, batches: list[SourceBatch], starts: dict[int, int]) -> None:
        source = replace(self.source, progress=progress)
        source = replace(source, signature=self.sign(source))
        version = self.peer.ship(Shipment(self.lineage_id, self.replica.version, source, batches, starts))
        self.replica = replace(self.replica, version=version, source=source)
        self.source, self.answered_at = source, time.monotonic()

    def resize(self, shipped: Outbound, seconds: float) -> None:
        """Choose the size of the next shipment. Only a full one proves that a larger one can fit."""
        fitting = self.scale * SHIPMENT_SECONDS / seconds
        self.scale = int(max(1, min(fitting, MAX_SCALE if shipped.has_more else self.scale)))


class LinkReplicator:
    """Runs a link for the duration of one lease. Only one thread may use it at a time."""

    def __init__(self, lease: Lease) -> None:
        self.lease = lease
        self._cursors = LinkCursors(lease)
        self._status = LinkStatus(lease)
        self._exchange = ProgressExchange(lease.incarnation)
        self._exchange_at = 0.0
        self._session: Session | None = None
        self._rejected: dict[int, ReplicationRejected] = {}
        self._delay_seconds = 0.0
        self._conflicts = 0

    @property
    def is_connected(self) -> bool:
        return self._session is not None

    def step(self) -> float:
        """Send at most one shipment and record the link's state. Return the seconds until the next step.

        Raises LeaseLost or a database error.
        """
        session, self._session = self._session, None
        try:
            session = session or self._open()
            if time.monotonic() >= self._exchange_at:
                self._exchange_progress(session)
            delay_seconds = self._send(session)
        except (LeaseLost, DatabaseError):
            raise
        except PeerUnreachable as error:
            return self._fail(LinkState.UNREACHABLE, str(error))
        except ScalableError as error:
            return self._handle_rejection(error)
        except Exception:
            logger.exception("Replication of topic #%d failed", self.lease.incarnation)
            return self._fail(LinkState.STOPPED, "The replicator failed. See its log for the cause.")
        self._session, self._conflicts = session, 0
        if self._exchange.has_subscriptions:
            return min(delay_seconds, max(MIN_DELAY_SECONDS, self._exchange_at - time.monotonic()))
        return delay_seconds

    def _open(self) -> Session:
        link, topic = leases.read(self.lease), topics.read_incarnation(self.lease.incarnation)
        lineage_id, registered = get_installation().lineage_id, peers.read(self.lease.peer)
        peer = PeerTopic(PeerConnection.from_peer(registered), topic.name)
        is_new, age_seconds = link.confirmed is None, leases.read_age_seconds(self.lease)
        replica = peer.open(
            describe_replica(topic, registered, recreate=is_new, link_age_seconds=age_seconds)
        )
        sign = partial(recovery.sign, read_signing_key(), registered.lineage_id)
        source = run_on_timeline(current_timeline(), lambda: recovery.resume(self.lease, replica, sign))
        session = Session(peer, lineage_id, replica, source, sign, time.monotonic())
        # The peer creates its subscriptions, and drops progress from before a restore, ahead of any shipment.
        self._exchange_progress(session)
        # This changes the version, which fences every request that an earlier session still has in flight.
        session.ship(source.progress, [], {})
        self._rejected.clear()
        return session

    def _exchange_progress(self, session: Session) -> None:
        self._exchange.run(session.peer.name, partial(session.peer.post, "progress"))
        self._exchange_at = time.monotonic() + EXCHANGE_SECONDS

    def _send(self, session: Session) -> float:
        timeline, started_at = session.source.timeline, time.monotonic()
        try:
            cursors, outbound = run_on_timeline(timeline, lambda: self._read(session))
            has_advanced = outbound.progress != session.source.progress
            if has_advanced or time.monotonic() - session.answered_at >= CHECK_SECONDS:
                session.ship(outbound.progress, outbound.batches, outbound.starts)
        except ReplicationRejected as error:
            # Nothing was stored. The next shipment ends this stream just before the rejected message.
            self._rejected[error.segment_id] = error
            return 0.0
        confirmed = Confirmed(session.replica.created_at_ms, outbound.progress)
        run_on_timeline(
            timeline, lambda: self._cursors.confirm(confirmed, cursors, messages=outbound.messages)
        )
        self._report(outbound)
        session.resize(outbound, time.monotonic() - started_at)
        if has_advanced:
            self._delay_seconds = 0.0 if outbound.has_more else MIN_DELAY_SECONDS
            return self._delay_seconds
        return self._back_off(ACTIVE_DELAY_SECONDS if self._status.has_traffic else CHECK_SECONDS)

    def _read(self, session: Session) -> tuple[dict[int, CursorBacklog], Outbound]:
        # Read the layout first. The end offset of a segment that it shows as sealed is then final.
        topic = topics.read_incarnation(self.lease.incarnation)
        cursors = self._cursors.read()
        self._rejected = {
            key: error
            for key, error in self._rejected.items()
            if key in cursors and cursors[key].next_offset <= error.offset
        }
        return cursors, read_outbound(
            topic,
            session.source.progress,
            cursors,
            stops={key: error.offset for key, error in self._rejected.items()},
            max_request_bytes=session.replica.max_request_bytes,
            scale=session.scale,
        )

    def _report(self, outbound: Outbound) -> None:
        self._status.count(messages=outbound.messages, size_bytes=outbound.size_bytes)
        offsets = outbound.progress.offsets
        if reached := [error for key, error in self._rejected.items() if offsets.get(key, 0) >= error.offset]:
            self._status.report(LinkState.STOPPED, f"{reached[0].reason} {reached[0].hint}", reached)
        else:
            self._status.report(LinkState.REPLICATING)

    def _handle_rejection(self, error: ScalableError) -> float:
        reason = f"{error.reason} {error.hint}"
        if isinstance(error, ReplicationConflict) and self._conflicts < MAX_CONFLICTS:
            self._conflicts += 1
            return 0.0
        if isinstance(error, TopicDeleted):
            reason = TOPIC_DELETED
        elif isinstance(error, QuotaExceeded):
            reason = f"The peer is full. {error.reason} {PEER_FULL}"
        elif isinstance(error, ReplicationSourceTaken):  # A rebind makes the peer forget our progress.
            self._exchange = ProgressExchange(self.lease.incarnation)
        return self._fail(LinkState.STOPPED, reason)

    def _fail(self, state: LinkState, reason: str) -> float:
        self._status.report(state, reason)
        return self._back_off(MAX_RETRY_SECONDS[state])

    def _back_off(self, max_seconds: float) -> float:
        self._delay_seconds = min(max(2 * self._delay_seconds, MIN_DELAY_SECONDS), max_seconds)
        return self._delay_seconds
