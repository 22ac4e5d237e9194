"""The process that replicates topics to peers. See docs/design/replication.md."""

import functools
import logging
import os
import secrets
import socket
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, TypeVar

import httpx
import msgspec
from django.conf import settings
from django.db import Error as DatabaseError
from django.db import connection, connections
from msgspec.structs import replace

from scalable.client.admin.http import topic_path
from scalable.db.backend.base import drop, drop_if_obsolete
from scalable.domain.errors import (
    LeaseLost,
    MalformedBody,
    QuotaExceeded,
    ReplicationConflict,
    ReplicationRejected,
    ReplicationSourceTaken,
    ScalableError,
    TopicDeleted,
    Unauthenticated,
    UnknownField,
    WritesPaused,
    error_from_json,
)
from scalable.domain.failover import TopicDescription
from scalable.domain.names import TopicName
from scalable.domain.replication import PEER_TOO_OLD, LinkState, subscription_name
from scalable.domain.versions import OLDEST_COMPATIBLE_VERSION, VERSION
from scalable.metadata import topics
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.replication import links, peers
from scalable.metadata.replication.links import LinkLease
from scalable.metadata.replication.peers import get_installation, read_signing_key
from scalable.metadata.replication.standby import read_activity
from scalable.metadata.replication.summaries import renew_reports
from scalable.metadata.timelines import current_timeline
from scalable.metadata.versions import BUILD
from scalable.services import cluster, probes
from scalable.services.replication import outbound
from scalable.services.replication.descriptions import describe_topic
from scalable.services.replication.outbound import (
    MAX_SCALE,
    Confirmed,
    LinkCursors,
    Outbound,
    measure_completeness,
    read_outbound,
)
from scalable.services.replication.redrives import replicate_earlier_redrives
from scalable.services.replication.remote import PeerConnection, describe_replica
from scalable.services.replication.subscriptions import ProgressExchange
from scalable.services.replication.summaries import Comparison, summarize_topics
from scalable.services.timelines import run_on_timeline
from scalable.storage.registry import get_storage
from scalable.storage.types import CursorBacklog
from scalable.utils import readiness
from scalable.wire.certificates import RenewingContext, TlsFiles
from scalable.wire.replication import (
    MAX_SUMMARIES,
    ReplicaState,
    Shipment,
    ShipmentReceipt,
    SourceState,
    SummaryRequest,
    SummaryResponse,
)
from scalable.wire.transport import MIN_BYTES_PER_SECOND

logger = logging.getLogger(__name__)


# Requests to a peer

T = TypeVar("T")

SILENCE_TIMEOUT_SECONDS = 30.0
"""The longest silence. It applies to each write and each read, not to the whole request."""
TCP_NOTSENT_LOWAT = getattr(socket, "TCP_NOTSENT_LOWAT", 25)  # conda-forge's Python for Linux lacks the name.
MAX_UNSENT_BYTES = 64 * 1024
"""The kernel would otherwise accept megabytes at once, and their transfer would look like silence."""
CONNECT_TIMEOUT_SECONDS = 5.0
MAX_RESPONSE_BYTES = 16 * 1024 * 1024
TRANSIENT_STATUSES = frozenset({408, 429, 500, 502, 503, 504})


class PeerUnreachable(Exception):
    """The peer did not answer, or asked for a retry. The request may have taken effect."""


class PeerTooOld(Exception):
    """A process of the peer is older than `OLDEST_COMPATIBLE_VERSION`."""


class ErrorBody(msgspec.Struct):
    code: str
    reason: str
    hint: str
    fields: dict[str, Any]


class PeerTopic:
    """A topic on a peer. Every method raises PeerUnreachable, or the ScalableError that the peer returned."""

    def __init__(self, peer: PeerConnection, name: TopicName) -> None:
        self._peer = peer
        self.name = name

    def open(self, body: dict[str, Any]) -> ReplicaState:
        return self._request("open", msgspec.json.encode(body), "application/json", ReplicaState)

    def ship(self, shipment: Shipment) -> str:
        """Send a shipment and return the new version."""
        content = msgspec.msgpack.encode(shipment)
        return self._request("messages", content, "application/octet-stream", ShipmentReceipt).version

    def post(self, suffix: str, body: dict[str, Any]) -> dict[str, Any]:
        return self._request(suffix, msgspec.json.encode(body), "application/json", dict[str, Any])

    def summarize(self, request: SummaryRequest) -> SummaryResponse:
        """Ask about any topics of this topic's peer."""
        path = "/admin/v2/scalable-replication/summaries"
        return self._send(path, msgspec.json.encode(request), "application/json", SummaryResponse)

    def _request(self, suffix: str, content: bytes, content_type: str, shape: type[T]) -> T:
        return self._send(topic_path(self.name, "replication", suffix), content, content_type, shape)

    def _send(self, path: str, content: bytes, content_type: str, shape: type[T]) -> T:
        connection.close()  # A slow peer must not keep a database connection from the other links.

        # The body goes as an iterator, because httpx keeps a request in a reference cycle, and with it a body
        # of bytes. An iterator has no length, so the header states it.
        headers = {"Content-Type": content_type, "Content-Length": str(len(content))}

        try:
            with _http_client(self._peer).stream(
                "POST", path, content=_split_body(content), headers=headers
            ) as response:
                body = _read_body(response)
            if response.is_success:
                return msgspec.json.decode(body, type=shape)
            rejection = msgspec.json.decode(body, type=ErrorBody)
        except httpx.HTTPError as error:
            raise PeerUnreachable(f"The request to {self._peer.url} failed: {error!r}.") from error
        except msgspec.DecodeError as error:
            problem = f"{self._peer.url} returned HTTP {response.status_code} with an unexpected body."
            raise PeerUnreachable(problem) from error

        if response.status_code in TRANSIENT_STATUSES:
            raise PeerUnreachable(f"The peer returned HTTP {response.status_code}. {rejection.reason}")
        raise error_from_json(msgspec.structs.asdict(rejection))


@functools.lru_cache(maxsize=128)
def _http_client(peer: PeerConnection) -> httpx.Client:
    """Return the connection pool that all links to a peer share."""
    return httpx.Client(
        base_url=peer.url,
        headers={"Authorization": f"Bearer {peer.token}"},
        transport=httpx.HTTPTransport(
            verify=RenewingContext(TlsFiles().with_system_trust(), peer.ssl_context),
            # A node with many idle connections closes one after five seconds.
            limits=httpx.Limits(keepalive_expiry=2),
            socket_options=[(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, MAX_UNSENT_BYTES)],
            trust_env=False,
        ),
        timeout=httpx.Timeout(SILENCE_TIMEOUT_SECONDS, connect=CONNECT_TIMEOUT_SECONDS),
        trust_env=False,
    )


def _split_body(content: bytes) -> Iterator[bytes]:
    for start in range(0, len(content), MAX_UNSENT_BYTES):
        yield content[start : start + MAX_UNSENT_BYTES]


def _read_body(response: httpx.Response) -> bytearray:
    body = bytearray()
    deadline = time.monotonic() + SILENCE_TIMEOUT_SECONDS

    for chunk in response.iter_bytes():
        body += chunk
        is_too_slow = time.monotonic() > deadline + len(body) / MIN_BYTES_PER_SECOND
        if len(body) > MAX_RESPONSE_BYTES or is_too_slow:
            raise httpx.ReadError("the response is too large or too slow")
    return body


# Link status

RATE_WINDOW_SECONDS = 2.0
MAX_REASON_LENGTH = 2_000


class LinkStatus:
    """Stores a link's state and rates. It writes only changes, so an idle link updates nothing."""

    def __init__(self, lease: LinkLease) -> None:
        self._lease = lease
        self._written: dict[str, Any] = {}
        self._window_started_at = time.monotonic()
        self._messages = self._size_bytes = 0
        self._rates = {"msg_rate": 0.0, "byte_rate": 0.0}

    @property
    def has_traffic(self) -> bool:
        """Whether further reports are needed to bring the rates back to zero."""
        return bool(self._messages or self._rates["msg_rate"])

    def count(self, *, messages: int, size_bytes: int) -> None:
        if not self.has_traffic:
            self._window_started_at = time.monotonic()
        self._messages += messages
        self._size_bytes += size_bytes

    def report(
        self, state: LinkState, reason: str = "", rejected: Sequence[ReplicationRejected] = ()
    ) -> None:
        """Store the status if it has changed. Raises LeaseLost."""
        window_seconds = time.monotonic() - self._window_started_at
        if window_seconds >= RATE_WINDOW_SECONDS:
            self._rates = {
                "msg_rate": self._messages / window_seconds,
                "byte_rate": self._size_bytes / window_seconds,
            }
            self._window_started_at += window_seconds
            self._messages = self._size_bytes = 0

        reason = reason[:MAX_REASON_LENGTH]
        status = {
            "state": state,
            "reason": reason,
            "rejected": [error.fields for error in rejected],
            **self._rates,
        }

        if status == self._written:
            return

        lease = self._lease
        lease.update(**status)
        if state != self._written.get("state"):
            level = logging.WARNING if reason else logging.INFO
            logger.log(
                level, "Link of topic #%d to peer %s: %s. %s", lease.incarnation, lease.peer, state, reason
            )
        self._written = status


# Shipments

MIN_DELAY_SECONDS = 0.05
ACTIVE_DELAY_SECONDS = 1.0
BUSY_SECONDS = 2.0
"""A link that ships twice within this time looks for more messages itself, without waiting for the poll."""
CHECK_SECONDS = 15.0
"""How often an idle link reports that the peer is complete, and checks that it has lost nothing."""
DESCRIBE_SECONDS = 10.0
"""How long a link waits before it describes the topic's settings, subscriptions and gaps again."""
EXCHANGE_SECONDS = 1.0
"""How often a link exchanges the progress of replicated subscriptions while that changes."""
SHIPMENT_SECONDS = 2.0
"""The target duration of a shipment. A longer one hides more latency, but delays the exchange of progress."""
MAX_CONFLICTS = 5
"""A conflict is normal after a takeover or a split on the peer. More in a row are reported."""
MAX_RETRY_SECONDS = {LinkState.UNREACHABLE: 5.0, LinkState.STOPPED: 30.0}
VERSIONS_DIFFER = f"The peer probably runs an incompatible version. This installation runs {VERSION}."
PEER_FULL = (
    "Consume its backlog or raise its quota. If both sides are full of unsent messages, raise one quota."
)
NEW_TOKEN = "Issue a new token on the peer, and enter it here under Edit peer or with `peers set`."
TOPIC_DELETED = "The topic was deleted on the peer. Create it there again, or remove the replication."


@dataclass(slots=True)
class PeerState:
    """The peer's state as of its last response. Any error discards it, and the link opens again."""

    peer: PeerTopic
    lineage_id: str
    replica: ReplicaState
    source: SourceState
    sign: Callable[[SourceState], str]
    cursors: LinkCursors
    peer_lineage_id: str
    scale: int = 1
    """The factor by which a shipment may exceed the smallest size."""
    checked_at: float | None = None
    """When the link last shipped the result of a read, even an empty one."""
    describe_at: float | None = None
    """When to describe the topic again, or None to do so at once."""
    described_setup: str | None = None
    """The digest of the subscriptions at the last description."""

    @property
    def seconds_until_check(self) -> float:
        if self.checked_at is None:
            return 0.0
        return max(0.0, self.checked_at + CHECK_SECONDS - time.monotonic())

    def ship(self, outbound: Outbound, description: TopicDescription | None = None) -> None:
        source = replace(self.source, progress=outbound.reached)
        source = replace(source, signature=self.sign(source))
        shipment = Shipment(
            lineage_id=self.lineage_id,
            version=self.replica.version,
            source=source,
            batches=outbound.batches,
            starts=outbound.starts,
            schemas=outbound.schemas,
            completeness=outbound.completeness,
            description=description,
        )

        version = self.peer.ship(shipment)
        self.replica = replace(self.replica, version=version, source=source)
        self.source = source

    def resize(self, shipped: Outbound, seconds: float) -> None:
        """Choose the size of the next shipment from the `seconds` that the last one took."""
        fitting_scale = self.scale * SHIPMENT_SECONDS / seconds
        # Only a full shipment proves that a larger one can fit.
        highest_scale = MAX_SCALE if shipped.has_more else self.scale
        self.scale = int(max(1, min(fitting_scale, highest_scale)))


class LinkReplicator:
    """Runs a link for the duration of one lease. Only one thread may run a step at a time."""

    def __init__(self, lease: LinkLease) -> None:
        self.lease = lease
        self._status = LinkStatus(lease)
        self.state: PeerState | None = None
        self.comparison: Comparison | None = None
        """The latest summaries of the topic. The thread of the `PeerPoll` replaces them."""
        self._exchange = ProgressExchange(lease.incarnation)
        self._exchange_at = 0.0

        self._rejected: dict[int, ReplicationRejected] = {}
        """The message that the peer has refused, for each segment that stops there."""
        self._delay_seconds = 0.0
        self._conflicts = 0
        self._advanced_at: float | None = None
        self.is_busy = False

    @property
    def next_exchange_at(self) -> float | None:
        """When to exchange the progress, or None if there is nothing to exchange."""
        return self._exchange_at if self._exchange.is_needed(self.comparison) else None

    def step(self) -> float:
        """Send at most one shipment and record the link's state. Return the seconds until the next step.

        Raises LeaseLost or a database error.
        """
        try:
            delay_seconds = self._replicate()
        except LeaseLost, DatabaseError:
            raise
        except PeerUnreachable as error:
            return self._fail(LinkState.UNREACHABLE, str(error))
        except PeerTooOld:
            return self._fail(LinkState.STOPPED, PEER_TOO_OLD)
        except ScalableError as error:
            return self._handle_rejection(error)
        except Exception:
            logger.exception("Replication of topic #%d failed", self.lease.incarnation)
            return self._fail(LinkState.STOPPED, "The replicator failed. See its log for the cause.")

        self._conflicts = 0
        if (exchange_at := self.next_exchange_at) is not None:
            return min(delay_seconds, max(MIN_DELAY_SECONDS, exchange_at - time.monotonic()))
        return delay_seconds

    def _replicate(self) -> float:
        try:
            state = self.state or self._open()
            exchange_at = self.next_exchange_at
            if exchange_at is not None and time.monotonic() >= exchange_at:
                self._exchange_progress(state)
            delay_seconds = self._send(state)
        except BaseException:
            self.state = None  # Any error makes the link open again.
            self.is_busy = False
            raise

        self.state = state
        return delay_seconds

    def _open(self) -> PeerState:
        """Ask the peer what it has of this topic, and make the link continue from there."""
        link = self.lease.read()
        topic = topics.read_incarnation(self.lease.incarnation)
        lineage_id = get_installation().lineage_id
        registered_peer = peers.read(self.lease.peer)

        peer = PeerTopic(PeerConnection.from_peer(registered_peer), topic.name)
        is_new = link.confirmed is None
        age_seconds = links.read_lease_age_seconds(self.lease)
        request = describe_replica(topic, registered_peer, recreate=is_new, link_age_seconds=age_seconds)
        replica = peer.open(request)
        if not replica.supports(OLDEST_COMPATIBLE_VERSION):
            raise PeerTooOld

        sign = partial(outbound.sign, read_signing_key(), registered_peer.lineage_id)
        source = run_on_timeline(current_timeline(), lambda: outbound.resume_link(self.lease, replica, sign))
        state = PeerState(
            peer=peer,
            lineage_id=lineage_id,
            replica=replica,
            source=source,
            sign=sign,
            cursors=LinkCursors(self.lease),
            peer_lineage_id=registered_peer.lineage_id,
        )

        # The peer creates its subscriptions, and drops progress from before a restore, ahead of any shipment.
        self._exchange_progress(state)
        # This changes the version, which fences every request from before that is still in flight.
        state.ship(Outbound(source.progress), self._describe_if_due(state))
        self._rejected.clear()
        return state

    def _describe_if_due(self, state: PeerState) -> TopicDescription | None:
        """An unchanged description is sent too, because an older peer drops the fields that it lacks."""
        comparison = self.comparison
        setup = comparison.local.setup if comparison else None
        is_recent = state.describe_at is not None and time.monotonic() < state.describe_at
        if is_recent and setup == state.described_setup:
            return None

        # This depends on the subscriptions of another topic, so no summary of this topic prompts it.
        replicate_earlier_redrives(state.peer.name, self.lease.incarnation)

        state.described_setup = setup
        state.describe_at = time.monotonic() + DESCRIBE_SECONDS
        return describe_topic(state.peer.name, self.lease)

    def _exchange_progress(self, state: PeerState) -> None:
        self._exchange.run(
            state.peer.name,
            partial(state.peer.post, "progress"),
            peer_lineage_id=state.peer_lineage_id,
            comparison=self.comparison,
        )
        self._exchange_at = time.monotonic() + EXCHANGE_SECONDS

    def _send(self, state: PeerState) -> float:
        """Ship the next batches and move the link's cursors. Return the seconds until the next step."""
        timeline = state.source.timeline
        started_at = time.monotonic()
        try:
            cursors, outbound = run_on_timeline(timeline, lambda: self._read(state))
            has_advanced = outbound.reached != state.source.progress
            if outbound.has_gap_after(state.source.progress):
                # The peer must learn of the gap before it counts as complete.
                state.describe_at = None

            description = self._describe_if_due(state)
            if description and outbound.batches:  # The batches may fill a request by themselves.
                state.ship(Outbound(state.source.progress), description)
                description = None

            if has_advanced or description or not state.seconds_until_check:
                state.ship(outbound, description)
                state.checked_at = time.monotonic()
        except ReplicationRejected as error:
            # Nothing was stored. The next shipment ends this stream just before the rejected message.
            self._rejected[error.segment_id] = error
            return 0.0

        confirmed = Confirmed(state.replica.created_at_ms, outbound.reached)
        run_on_timeline(
            timeline, lambda: state.cursors.confirm(confirmed, cursors, messages=outbound.messages)
        )

        self._report(outbound)
        state.resize(outbound, time.monotonic() - started_at)
        return self._choose_delay(state, outbound, has_advanced=has_advanced)

    def _choose_delay(self, state: PeerState, outbound: Outbound, *, has_advanced: bool) -> float:
        if has_advanced:
            now = time.monotonic()
            follows_closely = self._advanced_at is not None and now - self._advanced_at < BUSY_SECONDS
            self.is_busy = outbound.has_more or follows_closely
            self._advanced_at = now
        elif not self._status.has_traffic:
            self.is_busy = False

        if not self.is_busy:  # The poll wakes the link for its next message.
            self._delay_seconds = 0.0
            return max(MIN_DELAY_SECONDS, state.seconds_until_check)
        if has_advanced:
            self._delay_seconds = 0.0 if outbound.has_more else MIN_DELAY_SECONDS
            return self._delay_seconds
        return self._back_off(ACTIVE_DELAY_SECONDS)

    def _read(self, state: PeerState) -> tuple[dict[int, CursorBacklog], Outbound]:
        """Return the link's cursors by segment id, and the content of the next shipment."""
        read_at_ms = milliseconds(database_now())
        incarnation = self.lease.incarnation
        reached = state.source.progress

        # Read the layout first. The end offset of a segment that it shows as sealed is then final.
        layout = topics.read_unfinished(incarnation, reached.finished, only_readable=True).layout
        cursors = state.cursors.read(layout.segments)

        # Forget a rejection once the cursor has passed its message, which was then skipped or deleted.
        self._rejected = {
            segment_id: error
            for segment_id, error in self._rejected.items()
            if segment_id in cursors and cursors[segment_id].next_offset <= error.offset
        }

        outbound = read_outbound(
            incarnation,
            layout,
            reached,
            cursors,
            stops={segment_id: error.offset for segment_id, error in self._rejected.items()},
            max_request_bytes=state.replica.max_request_bytes,
            scale=state.scale,
        )

        outbound.completeness = measure_completeness(
            incarnation, layout, outbound.reached, cursors, read_at_ms=read_at_ms
        )
        return cursors, outbound

    def _report(self, outbound: Outbound) -> None:
        self._status.count(messages=outbound.messages, size_bytes=outbound.size_bytes)

        # A segment has stopped only when everything before its rejected message has been shipped.
        offsets = outbound.reached.offsets
        reached_rejections = [
            error
            for segment_id, error in self._rejected.items()
            if offsets.get(segment_id, 0) >= error.offset
        ]
        if reached_rejections:
            first = reached_rejections[0]
            self._status.report(LinkState.STOPPED, f"{first.reason} {first.hint}", reached_rejections)
        else:
            self._status.report(LinkState.REPLICATING)

    def _handle_rejection(self, error: ScalableError) -> float:
        """Report an error that concerns the whole link. Return the seconds until the next step."""
        if isinstance(error, ReplicationConflict) and self._conflicts < MAX_CONFLICTS:
            self._conflicts += 1
            return 0.0

        reason = f"{error.reason} {error.hint}"
        if isinstance(error, TopicDeleted):
            reason = TOPIC_DELETED
        elif isinstance(error, Unauthenticated):
            reason = f"The peer rejected its token. {error.reason} {NEW_TOKEN}"
        elif isinstance(error, MalformedBody | UnknownField):
            reason = f"{error.reason} {VERSIONS_DIFFER}"
        elif isinstance(error, QuotaExceeded):
            reason = f"The peer is full. {error.reason} {PEER_FULL}"
        elif isinstance(error, WritesPaused):
            reason = f"The peer takes no messages. {error.reason} Replication continues when the pause ends."
        elif isinstance(error, ReplicationSourceTaken):  # A rebind makes the peer forget our progress.
            self._exchange = ProgressExchange(self.lease.incarnation)
        return self._fail(LinkState.STOPPED, reason)

    def _fail(self, state: LinkState, reason: str) -> float:
        self._status.report(state, reason)
        return self._back_off(MAX_RETRY_SECONDS[state])

    def _back_off(self, max_seconds: float) -> float:
        self._delay_seconds = min(max(2 * self._delay_seconds, MIN_DELAY_SECONDS), max_seconds)
        return self._delay_seconds


# Summaries

RENEW_SECONDS = 4.0
"""How often both sides record that the subscriptions with nothing to exchange are still in contact."""
REFUSED_SECONDS = 60.0
"""How long to wait after a peer has refused to give summaries."""


class PeerPoll:
    """Gives the links to one peer the summaries of their topics. Only one thread may use it at a time."""

    def __init__(self) -> None:
        self._renew_at = 0.0
        self._ask_at = 0.0

    def run(self, peer_links: Collection[LinkReplicator]) -> None:
        """Raises a database error."""
        should_renew = time.monotonic() >= self._renew_at
        if should_renew:
            self._renew_at = time.monotonic() + RENEW_SECONDS

        connected = [(link, state) for link in peer_links if (state := link.state)]
        for start in range(0, len(connected), MAX_SUMMARIES):
            self._compare(dict(connected[start : start + MAX_SUMMARIES]), should_renew=should_renew)

    def _compare(self, states: Mapping[LinkReplicator, PeerState], *, should_renew: bool) -> None:
        any_state = next(iter(states.values()))
        paths = {link.lease.incarnation: state.peer.name.path for link, state in states.items()}
        local_summaries = summarize_topics(paths)

        settled = [link.lease.incarnation for link in states if link.next_exchange_at is None]
        activity = read_activity(settled) if should_renew else {}
        request = SummaryRequest(
            lineage_id=any_state.lineage_id,
            topics=list(paths.values()),
            activity={paths[incarnation]: by_name for incarnation, by_name in activity.items()},
        )
        response = self._ask(any_state.peer, request)

        peer_activity = {}
        for link in states:
            incarnation = link.lease.incarnation
            path = paths[incarnation]
            link.comparison = Comparison(local_summaries[incarnation], response.summaries.get(path))
            if link.next_exchange_at is None and path in response.activity:
                peer_activity[incarnation] = response.activity[path]
        renew_reports(any_state.peer_lineage_id, peer_activity)

    def _ask(self, peer: PeerTopic, request: SummaryRequest) -> SummaryResponse:
        """Return no summaries after an error. The links then exchange, and report any error that lasts."""
        if time.monotonic() >= self._ask_at:
            try:
                return peer.summarize(request)
            except PeerUnreachable as error:
                logger.debug("A peer gave no summaries. %s", error)
            except ScalableError as error:
                logger.info("A peer gives no summaries, so its idle links cost more. %s", error.reason)
                self._ask_at = time.monotonic() + REFUSED_SECONDS
        return SummaryResponse()


# Main loop

POLL_SECONDS = 1.0
STEPS_PER_PEER = 8
"""Bounds threads and memory. The limit is per peer, so an unreachable peer does not delay the others.

It applies to busy and quiet links separately, so that neither kind waits for the other.
"""


def _wait_for_valkey() -> None:
    while probes.probe_valkey(timeout_seconds=CONNECT_TIMEOUT_SECONDS):
        time.sleep(POLL_SECONDS)


class Replicator:
    """Runs each step and each poll of a peer on a thread. All other state belongs to the caller of `run`."""

    def __init__(self, *, process_name: str = "") -> None:
        self._process_name = process_name or socket.gethostname()
        self._is_start_recorded = False
        # `migrate` reads the build from the leases.
        self._name = f"{socket.gethostname()}-{os.getpid()}-{secrets.token_hex(3)}@{BUILD}"

        self._links: dict[LinkLease, LinkReplicator] = {}
        self._due_at: dict[LinkLease, float] = {}
        """The time of the next step of each link that is not running."""
        self._running: Counter[tuple[str, bool]] = Counter()
        """The number of running steps, by peer and by whether their link is busy."""
        self._peer_polls: dict[str, PeerPoll] = {}
        self._polled_peers: set[str] = set()
        """The peers whose poll is running."""
        self._finished: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        """What each thread that has ended leaves to the main loop. None stops the loop."""
        self._is_failing = False

    def stop(self) -> None:
        """Make `run` return. This is safe in a signal handler."""
        self._finished.put(None)

    def run(self) -> None:
        """Replicate until stopped. Requests in flight are abandoned, because the next owner fences them."""
        logger.info("Replicator %s started", self._name)
        poll_at = 0.0

        # A replicator works without Valkey. But its address may be wrong, and a rollout must then stop.
        valkey_wait = threading.Thread(target=_wait_for_valkey, daemon=True)
        valkey_wait.start()

        while True:
            if time.monotonic() >= poll_at:
                self._poll()
                if not self._is_failing and not valkey_wait.is_alive():
                    readiness.announce()
                poll_seconds = min(POLL_SECONDS, settings.SCALABLE_REPLICATION_LEASE_SECONDS / 4)
                poll_at = time.monotonic() + poll_seconds

            wake_at = min(poll_at, self._start_due_steps())
            try:
                finish = self._finished.get(timeout=max(0.0, wake_at - time.monotonic()))
            except Empty:
                continue
            if finish is None:
                break
            finish()

        if self._is_start_recorded and not self._is_failing:
            with suppress(DatabaseError):
                links.release_leases(self._name)
                cluster.record_stop("replicator", self._process_name)

    def _poll(self) -> None:
        """Update the leases, and wake the links that have new work."""
        if not settings.SCALABLE_TOPICS_ENABLED:
            return

        drop_if_obsolete(connections["default"])  # Without links, no write would fail on a former primary.
        try:
            if not self._is_start_recorded:
                cluster.record_start("replicator", self._process_name)
                self._is_start_recorded = True
            owned_leases = links.acquire_leases(
                self._name, lease_seconds=settings.SCALABLE_REPLICATION_LEASE_SECONDS
            )
            with_backlog = find_links_with_backlog(owned_leases) if owned_leases else set()
        except DatabaseError as error:
            if not self._is_failing:
                logger.warning("Cannot renew the replication leases (%s). Retrying", error)
            self._is_failing = True
            drop(connections["default"])
            return

        self._is_failing = False
        now = time.monotonic()
        for lease in self._links.keys() - owned_leases:
            del self._links[lease]
            self._due_at.pop(lease, None)

        for lease in owned_leases:
            if lease not in self._links:
                self._links[lease] = LinkReplicator(lease)
                self._due_at[lease] = now
            elif lease in with_backlog:
                self._wake(self._links[lease], now)

        self._start_peer_polls()

    def _wake(self, link: LinkReplicator, wake_at: float) -> None:
        # A link that has failed keeps its backoff.
        if link.lease in self._due_at and link.state:
            self._due_at[link.lease] = min(wake_at, self._due_at[link.lease])

    def _start_peer_polls(self) -> None:
        by_peer = defaultdict(list)
        for lease, link in self._links.items():
            by_peer[lease.peer].append(link)
        self._peer_polls = {peer: self._peer_polls.get(peer) or PeerPoll() for peer in by_peer}

        for peer in by_peer.keys() - self._polled_peers:
            self._polled_peers.add(peer)
            arguments = peer, self._peer_polls[peer], by_peer[peer]
            threading.Thread(target=self._poll_peer, args=arguments, daemon=True).start()

    def _poll_peer(self, peer: str, poll: PeerPoll, peer_links: Sequence[LinkReplicator]) -> None:
        try:
            poll.run(peer_links)
        except DatabaseError as error:
            if not self._is_failing:
                logger.warning("Cannot summarize the topics of peer %s (%s). Retrying", peer, error)
            drop(connections["default"])
            for link in peer_links:  # Outdated summaries would hide new progress.
                link.comparison = None
        finally:
            self._finished.put(partial(self._finish_peer_poll, peer, peer_links))
            connections.close_all()

    def _finish_peer_poll(self, peer: str, peer_links: Sequence[LinkReplicator]) -> None:
        self._polled_peers.remove(peer)
        for link in peer_links:
            if (exchange_at := link.next_exchange_at) is not None:
                self._wake(link, max(exchange_at, time.monotonic()))

    def _start_due_steps(self) -> float:
        """Start the longest-waiting links first. Return the time at which the next one becomes due."""
        now = time.monotonic()
        for lease in sorted(self._due_at, key=self._due_at.__getitem__):
            if self._due_at[lease] > now:
                return self._due_at[lease]

            link = self._links[lease]
            lane = lease.peer, link.is_busy
            if self._running[lane] < STEPS_PER_PEER:
                del self._due_at[lease]
                self._running[lane] += 1
                threading.Thread(target=self._step, args=[link, lane], daemon=True).start()
        return now + POLL_SECONDS

    def _step(self, link: LinkReplicator, lane: tuple[str, bool]) -> None:
        delay_seconds = POLL_SECONDS
        try:
            delay_seconds = link.step()
        except LeaseLost:
            pass  # The next poll removes the link.
        except DatabaseError as error:
            if not self._is_failing:
                logger.warning("Cannot replicate topic #%d (%s). Retrying", link.lease.incarnation, error)
            drop(connections["default"])
        finally:
            self._finished.put(partial(self._finish_step, link, lane, delay_seconds))
            connections.close_all()

    def _finish_step(self, link: LinkReplicator, lane: tuple[str, bool], delay_seconds: float) -> None:
        self._running[lane] -= 1
        if self._links.get(link.lease) is link:  # The lease may have been lost during the step.
            self._due_at[link.lease] = time.monotonic() + delay_seconds


def find_links_with_backlog(owned_leases: Collection[LinkLease]) -> set[LinkLease]:
    incarnations = list({lease.incarnation for lease in owned_leases})
    lags = get_storage().lags(incarnations=incarnations)
    with_backlog = {(lag.incarnation, lag.subscription) for lag in lags if lag.backlog}

    return {
        lease for lease in owned_leases if (lease.incarnation, subscription_name(lease.peer)) in with_backlog
    }
