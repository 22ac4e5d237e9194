"""Keep replicated subscriptions in step across installations. See docs/design/replication.md."""

import logging
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import msgspec
from django.db import transaction

from scalable import events
from scalable.domain.errors import (
    InvalidParameter,
    LimitExceeded,
    MalformedBody,
    ScalableError,
    SegmentStoreMissing,
    SubscriptionNotFound,
    Throttled,
    TopicNotFound,
)
from scalable.domain.failover import Advance
from scalable.domain.names import TopicName, validate_part
from scalable.domain.ranges import Ranges, subtract_ranges
from scalable.domain.replication import Origin, Pairing, Progress, SegmentScan, reject_reserved
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.dead_letters import REDRIVE_PREFIX
from scalable.domain.subscriptions.standby import PeerStatus, Sharing
from scalable.metadata import subscriptions as subscription_metadata
from scalable.metadata import topics
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.replication import progress as progress_metadata
from scalable.metadata.replication import standby as standby_metadata
from scalable.metadata.replication.failover import record_advance
from scalable.metadata.stats_schedule import schedule_measurement_on_commit
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services.replication import progress as replication_progress
from scalable.services.replication import standby
from scalable.services.replication.inbound import authorize_source
from scalable.services.replication.progress import TopicStreams, collect, cover_deleted, is_truncated
from scalable.services.replication.redrives import replicate_earlier_redrives
from scalable.services.replication.summaries import Comparison, digest, summarize_subscriptions
from scalable.services.subscriptions import lifecycle, roles
from scalable.services.subscriptions.access import access_subscription
from scalable.services.subscriptions.reconcile import reconcile_subscription
from scalable.storage.registry import get_storage
from scalable.storage.types import CursorBacklog
from scalable.wire.replication import (
    ProgressReport,
    ProgressRequest,
    SubscriptionProgress,
    decode_progress,
    encode_progress,
)

logger = logging.getLogger(__name__)


# From progress to cursors

SWEEP_SUBSCRIPTIONS = 1_000
RETRY_SECONDS = 300
"""How often an unchanged subscription is tried again. No summary shows that a payload is readable again."""


class ReplicationStatus(NamedTuple):
    replicated: bool = False
    created_by_peer: bool = False
    exchanged_at_ms: int | None = None
    conflict: str | None = None
    origin_streams: int = 0
    truncated: bool = False
    sharing: Sharing | None = None


def read_status(*, name: TopicName, subscription: str) -> ReplicationStatus:
    """Raises TopicNotFound, InvalidName or SubscriptionNotFound."""
    record = access_subscription(name, subscription, None, allow_reserved=True)
    subscription_id = record.subscription_id
    state = progress_metadata.find_state(subscription_id)
    if state is None:
        return ReplicationStatus()

    return ReplicationStatus(
        replicated=True,
        created_by_peer=state.created_by_peer,
        exchanged_at_ms=state.exchanged_at_ms,
        conflict=state.conflict or None,
        origin_streams=progress_metadata.count_streams(subscription_id),
        truncated=is_truncated(record, state),
        sharing=standby_metadata.read_sharing([subscription_id]).get(subscription_id),
    )


def sweep(*, seconds: float) -> None:
    """Synchronize the changed subscriptions for about `seconds`. This also works after a link has failed."""
    unswept = progress_metadata.list_unswept(limit=SWEEP_SUBSCRIPTIONS)
    summaries = summarize_subscriptions({incarnation for _, incarnation, _ in unswept})

    changed = {}
    unchanged_ids = []
    for subscription_id, _, swept_digest in unswept:
        # Adding the id spreads the retries over the period.
        retry_period = (time.time() + subscription_id) // RETRY_SECONDS
        current_digest = digest(summaries.get(subscription_id), retry_period)
        if current_digest == swept_digest:
            unchanged_ids.append(subscription_id)
        elif subscription_id in summaries:
            changed[subscription_id] = current_digest
    progress_metadata.record_sweep(unchanged_ids)
    standby.observe_consumers(changed)

    deadline = time.monotonic() + seconds
    for subscription_id, current_digest in changed.items():
        state = summaries[subscription_id].state
        if subscription := subscription_metadata.find(state.incarnation, state.name):
            # A subscription that fails below moves to the end of the line, and still counts as changed.
            progress_metadata.record_sweep([subscription_id])
            synchronize(subscription)
            progress_metadata.record_sweep([subscription_id], swept_digest=current_digest)
        if time.monotonic() >= deadline:
            break


def synchronize(subscription: SubscriptionRecord) -> None:
    """Store what was acknowledged here, and move the cursors past what was acknowledged elsewhere."""
    try:
        with suppress(TopicNotFound, SubscriptionNotFound, SegmentStoreMissing):  # It has just been deleted.
            _synchronize(subscription)
    except ScalableError as error:  # An unreadable payload must not stop the other subscriptions.
        logger.warning("Could not synchronize replicated subscription %s: %s", subscription.name, error)


def _synchronize(subscription: SubscriptionRecord) -> None:
    """Plan without a lock, because reading a payload can wait for Pulsar. Then apply the plan under the lock.

    The plan is dropped if a seek or another process has changed the state meanwhile.
    """
    subscription_id = subscription.subscription_id
    state = progress_metadata.find_state(subscription_id)
    if state is None:
        return

    topic = TopicStreams(subscription.incarnation)
    progress, scans, finished, cursors, acknowledged = collect(
        topic, subscription, state, topic.identify_within_budget
    )

    covered_jobs: dict[int, Ranges] = {}
    targets: dict[int, int] = {}
    if subscription.type is SubscriptionType.QUEUE:
        waiting_jobs = {}
        for segment_id, cursor in cursors.items():
            after_replay = scans[segment_id].replay_end, cursor.stable_offset
            waiting_jobs[segment_id] = subtract_ranges([after_replay], acknowledged[segment_id])
        covered_jobs = topic.find_covered(waiting_jobs, partial(progress_metadata.read, subscription_id))
    else:
        targets = _find_targets(topic, subscription, cursors, scans)

    has_new_scans = (scans, finished) != (state.scans, state.finished)
    if not (targets or covered_jobs or has_new_scans):
        return

    with transaction.atomic():
        subscription_metadata.lock(subscription_id)
        current = progress_metadata.find_state(subscription_id)
        if current is None or (current.state_id, current.revision) != (state.state_id, state.revision):
            return

        positions = _move_cursors(subscription, targets, cursors) if targets else {}
        if covered_jobs:
            positions = get_storage().follow_ranges(
                incarnation=subscription.incarnation, subscription=subscription.name, ranges=covered_jobs
            )
        if positions:
            first_offsets = {segment_id: cursors[segment_id].next_offset for segment_id in targets}
            first_offsets |= {segment_id: runs[0][0] for segment_id, runs in covered_jobs.items() if runs}
            _record_advance(subscription, first_offsets)

        progress_metadata.merge(subscription_id, progress)
        progress_metadata.write_scans(subscription_id, scans, finished)

    if positions:
        schedule_measurement_on_commit(subscription.incarnation)
        _report_drained(subscription, positions)


def _find_targets(
    topic: TopicStreams,
    subscription: SubscriptionRecord,
    cursors: Mapping[int, CursorBacklog],
    scans: Mapping[int, SegmentScan],
) -> dict[int, int]:
    """Return the new positions of the stream cursors that the stored progress moves, by segment id."""
    busy_ids = _find_busy(subscription, cursors)
    unread = {}
    for segment_id, cursor in cursors.items():
        is_replaying = cursor.next_offset < scans[segment_id].replay_end
        if not is_replaying and segment_id not in busy_ids:
            unread[segment_id] = range(cursor.next_offset, cursor.stable_offset)

    positions, _ = topic.pass_covered(unread, partial(progress_metadata.read, subscription.subscription_id))
    return {
        segment_id: position
        for segment_id, position in positions.items()
        if position > unread[segment_id].start
    }


def _find_busy(subscription: SubscriptionRecord, cursors: Mapping[int, CursorBacklog]) -> set[int]:
    """Return the segments whose cursors only their owners may move.

    The children of a sealed segment must not start while an owner still has its messages. In a divided
    segment, the ranges would follow each other's progress, and disturb their transactions and rejoins.
    """
    owned = subscription_metadata.ownerships(subscription.subscription_id, cursors).owned
    sealed_ids = {segment_id for segment_id, cursor in cursors.items() if cursor.terminated}

    return {
        key.segment_id
        for key, ownership in owned.items()
        if ownership.owner is not None and (key.segment_id in sealed_ids or not key.is_whole)
    }


def _move_cursors(
    subscription: SubscriptionRecord, targets: Mapping[int, int], cursors: Mapping[int, CursorBacklog]
) -> dict[int, int]:
    busy_ids = _find_busy(subscription, cursors)
    positions = {
        segment_id: position for segment_id, position in targets.items() if segment_id not in busy_ids
    }
    return get_storage().follow(
        incarnation=subscription.incarnation, subscription=subscription.name, positions=positions
    )


def _record_advance(subscription: SubscriptionRecord, first_offsets: Mapping[int, int]) -> None:
    """Remember when the oldest of the passed messages was stored, in case a failover must replay them."""
    heads = get_storage().find_heads(incarnation=subscription.incarnation, positions=first_offsets.items())
    if heads:
        from_ms = min(head.stored_at_ms for head in heads.values())
        record_advance(subscription.subscription_id, Advance(milliseconds(database_now()), from_ms))


def _report_drained(subscription: SubscriptionRecord, positions: Mapping[int, int]) -> None:
    ended_ids = get_storage().find_ended(incarnation=subscription.incarnation, positions=positions)
    if subscription.type is SubscriptionType.QUEUE:
        for segment_id in ended_ids:
            events.publish(events.QueueChanged(subscription.subscription_id, segment_id))
    elif ended_ids:
        reconcile_subscription(subscription_id=subscription.subscription_id)


# Exchange with a peer
#
# The response carries the peer's progress, so one link serves both failover and failback.

REPORT_STREAMS = 4_096
REPORT_RANGES = 32_768
"""The subscriptions of a report share these limits. The next report continues with the remaining changes."""
RECHECK_SECONDS = 15
"""How often a link asks a peer that has refused a subscription, or that gives no summaries."""


class _LastExchange(NamedTuple):
    """`comparison` is from before the exchange. A report that `had_changes` may have left some out."""

    comparison: Comparison
    ended_at: float
    had_subscriptions: bool
    had_conflicts: bool
    had_changes: bool


class ProgressExchange:
    """The replicator's side of the exchange, for one topic and peer.

    It remembers in memory which versions both sides have. A new instance sends everything again.
    """

    def __init__(self, incarnation: int) -> None:
        self._incarnation = incarnation
        self._versions: dict[str, int] = {}
        """The exchanged version of each subscription on both sides, by state id."""
        self._conflicts: dict[str, str] = {}
        """Why the peer's last report could not be applied, by subscription name."""
        self._last: _LastExchange | None = None
        """None if the next exchange is needed whatever the summaries say."""

    def is_needed(self, current: Comparison | None) -> bool:
        """Return whether an exchange may change anything. Any thread can call this."""
        last = self._last
        if last is None or current is None or current.setups != last.comparison.setups:
            return True

        age_seconds = time.monotonic() - last.ended_at
        if current.peer is None:
            return last.had_subscriptions or age_seconds >= RECHECK_SECONDS
        if age_seconds >= (RECHECK_SECONDS if last.had_conflicts else RETRY_SECONDS):
            return True

        return last.had_changes or current.progress != last.comparison.progress

    def run(
        self,
        name: TopicName,
        send: Callable[[dict[str, Any]], object],
        *,
        peer_lineage_id: str,
        comparison: Comparison | None,
    ) -> None:
        """Send the changes since the last call, and apply the peer's.

        `send` posts a JSON body and returns the response. Raises its errors or a ScalableError.
        """
        replicate_earlier_redrives(name, self._incarnation)
        topic = TopicStreams(self._incarnation)
        local_report = _build_report(topic, peer_lineage_id, self._versions, self._conflicts)

        response = send(msgspec.to_builtins(ProgressRequest(report=local_report, since=self._versions)))
        try:
            peer_report = msgspec.convert(response, ProgressReport)
        except msgspec.ValidationError as error:
            raise MalformedBody(problem=f"the peer's progress report is invalid: {error}") from error

        earlier_versions = self._versions
        self._conflicts = _receive(name, topic, peer_report, is_trusted=True)
        self._remember(local_report, peer_report)

        # The peer has yet to hear of a new conflict, and a new pair may have to start again.
        has_news = (
            self._conflicts != local_report.conflicts or self._versions.keys() != earlier_versions.keys()
        )
        if has_news or comparison is None:
            self._last = None
            return

        is_copy_requested = any(entry.create for entry in peer_report.subscriptions)
        self._last = _LastExchange(
            comparison,
            ended_at=time.monotonic(),
            had_subscriptions=bool(local_report.subscriptions) or is_copy_requested,
            had_conflicts=bool(self._conflicts or peer_report.conflicts),
            had_changes=self._versions != earlier_versions,
        )

    def _remember(self, local_report: ProgressReport, peer_report: ProgressReport) -> None:
        peer_entries = {
            entry.name: entry
            for entry in peer_report.subscriptions
            if entry.name not in peer_report.conflicts
        }

        versions: dict[str, int] = {}
        for local in local_report.subscriptions:
            remote = peer_entries.get(local.name)
            if remote is None:
                continue

            # If only one side is new, it has missed the other's earlier changes. Both then start again.
            is_local_new = local.state_id not in self._versions
            is_remote_new = remote.state_id not in self._versions
            if is_local_new == is_remote_new:
                versions[local.state_id] = local.version
                versions[remote.state_id] = remote.version

        self._versions = versions


def respond_to_exchange(*, name: TopicName, request: ProgressRequest, role: str) -> ProgressReport:
    """Apply a peer's progress and return ours.

    Raises TopicNotFound, TopicDeleted, InvalidName, SubscriptionReserved or an error of `authorize`.
    """
    topic = TopicStreams(subscription_metadata.get_incarnation(name))
    report = request.report
    authorize_source(
        name, topic.incarnation, report.lineage_id, role=role, installation_id=report.installation_id
    )

    replicate_earlier_redrives(name, topic.incarnation)
    conflicts = _receive(name, topic, report, is_trusted=False)
    return _build_report(topic, report.lineage_id, request.since, conflicts)


def _build_report(
    topic: TopicStreams, peer_lineage_id: str, since: Mapping[str, int], conflicts: dict[str, str]
) -> ProgressReport:
    timelines = replication_progress.read_timelines(topic)
    subscriptions = subscription_metadata.list_for_topic(topic.incarnation)
    replicated = [subscription for subscription in subscriptions if subscription.replicated]
    records = standby.observe_consumers([subscription.subscription_id for subscription in replicated])

    entries = []
    activity = {}
    spare_ranges = REPORT_RANGES
    for subscription in replicated:
        synchronize(subscription)
        state = progress_metadata.find_state(subscription.subscription_id)
        record = records.get(subscription.subscription_id)
        if state is None or record is None:
            continue
        activity[subscription.name] = record.activity

        # A restored database reuses versions and row ids, but not its timeline.
        state_id = f"{topic.installation_id}:{timelines[topic.installation_id]}:{state.state_id}"
        changes, version = progress_metadata.read_changes(
            subscription.subscription_id,
            since=since.get(state_id, 0),
            max_streams=REPORT_STREAMS // len(replicated),
            max_ranges=max(spare_ranges // 2, REPORT_RANGES // len(replicated)),
        )
        spare_ranges -= sum(coverage.size for coverage in changes.values())

        # Read the pairing last, because it must be as new as the changes.
        pairing = progress_metadata.read_pairing(subscription.subscription_id)
        entries.append(
            SubscriptionProgress(
                name=subscription.name,
                type="QUEUE" if subscription.type is SubscriptionType.QUEUE else "STREAM",
                whole_segments=subscription.exclusive,
                create=not state.created_by_peer or standby.should_restore(record, peer_lineage_id),
                state_id=state_id,
                version=version,
                pairing_id=pairing.id,
                exclusive=pairing.exclusive,
                partners=dict(pairing.partners),
                streams=encode_progress(changes),
                roles=subscription.roles,
            )
        )

    return ProgressReport(
        lineage_id=topic.installation.lineage_id,
        installation_id=topic.installation_id,
        timelines=timelines,
        subscriptions=entries,
        conflicts=conflicts,
        activity=activity,
    )


def _receive(
    name: TopicName, topic: TopicStreams, report: ProgressReport, *, is_trusted: bool
) -> dict[str, str]:
    """Store a report. Return the reason for each subscription that it cannot be applied to.

    A registered peer's response is trusted. A request can acknowledge only the messages of its sender.
    """
    conflicts = {}
    subscriptions = {
        record.name: record for record in subscription_metadata.list_for_topic(topic.incarnation)
    }

    for entry in report.subscriptions:
        reject_reserved(validate_part(entry.name, "subscription"))
        if entry.create and entry.name not in subscriptions:
            try:
                subscriptions[entry.name] = _create(name, topic, entry)
            except (InvalidParameter, LimitExceeded, Throttled) as error:
                conflicts[entry.name] = f"The peer cannot create the subscription. {error}"

        local = subscriptions.get(entry.name)
        if local is None:
            continue
        if conflict := _pair(topic, local, report.lineage_id, entry):
            conflicts[entry.name] = conflict
        elif entry.roles and not local.roles:
            roles.adopt(name, local, entry.roles)

    entries = {entry.name: entry for entry in report.subscriptions}
    replicated = [subscription for subscription in subscriptions.values() if subscription.replicated]
    for subscription in replicated:
        accepted_entry = None if subscription.name in conflicts else entries.get(subscription.name)
        _store(topic, subscription, report, accepted_entry, is_trusted)

    _store_activity(replicated, report, {*conflicts, *report.conflicts})
    return conflicts


def _store_activity(
    subscriptions: Sequence[SubscriptionRecord], report: ProgressReport, conflicts: Collection[str]
) -> None:
    names = {subscription.subscription_id: subscription.name for subscription in subscriptions}
    statuses: dict[str, PeerStatus] = {entry.name: "shared" for entry in report.subscriptions}
    statuses.update(dict.fromkeys(conflicts, "conflict"))

    for subscription_id, record in standby_metadata.read_records(names).items():
        name = names[subscription_id]
        status = statuses.get(name, "missing")
        standby.store_report(
            subscription_id,
            record,
            lineage_id=report.lineage_id,
            installation_id=report.installation_id,
            status=status,
            activity=report.activity.get(name) if status == "shared" else None,
        )


@transaction.atomic
def _create(name: TopicName, topic: TopicStreams, entry: SubscriptionProgress) -> SubscriptionRecord:
    topics.lock_row(topic.incarnation)
    if existing := subscription_metadata.find(topic.incarnation, entry.name):
        return existing

    created = lifecycle.create_subscription(
        name=name,
        subscription=entry.name,
        kind=SubscriptionType(entry.type),
        exclusive=entry.whole_segments,
        holds_pruning=not entry.name.startswith(REDRIVE_PREFIX),  # As on the installation that redrives.
        incarnation=topic.incarnation,
        roles=entry.roles,
    )

    progress_metadata.write_pairing(created.subscription_id, Pairing(entry.pairing_id, inherited=True))
    return lifecycle.set_replicated(name=name, subscription=entry.name, replicated=True, created_by_peer=True)


def _pair(
    topic: TopicStreams, subscription: SubscriptionRecord, lineage_id: str, entry: SubscriptionProgress
) -> str | None:
    """Record a peer's subscription as a partner, or describe the conflict from the peer's point of view."""
    if subscription.type.value != entry.type:
        return f"The peer has a {subscription.type.value} subscription with this name."
    if not subscription.replicated:
        return "The peer's subscription with this name is not replicated."

    subscription_id = subscription.subscription_id
    ours = progress_metadata.read_pairing(subscription_id)
    theirs = entry.pairing
    if ours.has_replaced(theirs, topic.installation.lineage_id) or theirs.has_replaced(ours, lineage_id):
        return "One of the two subscriptions was recreated, and the other has the old progress."
    if ours.id != theirs.id and (ours.exclusive or theirs.exclusive):
        return "The two subscriptions were created separately, and one started after the earliest message."

    is_new_partner = theirs.id not in {ours.id, ours.partners.get(lineage_id)}
    if is_new_partner and set(subscription.roles) != set(entry.roles):
        # Otherwise any consumer could acknowledge a subscription's messages by using its name on a peer.
        return "The two subscriptions were created separately and have different roles."

    is_recorded = ours.partners.get(lineage_id) == theirs.id
    becomes_exclusive = theirs.exclusive and not ours.exclusive
    if is_recorded and not becomes_exclusive:
        return None

    with transaction.atomic():
        subscription_metadata.lock_many([subscription_id])
        ours = progress_metadata.read_pairing(subscription_id)
        partners = {**ours.partners, lineage_id: theirs.id}
        pairing = replace(ours, partners=partners, exclusive=ours.exclusive or theirs.exclusive)
        progress_metadata.write_pairing(subscription_id, pairing)
        cover_deleted(topic, subscription)
    return None


def _store(
    topic: TopicStreams,
    subscription: SubscriptionRecord,
    report: ProgressReport,
    entry: SubscriptionProgress | None,
    is_trusted: bool,
) -> None:
    """Store what a report says about one subscription. `entry` is None if that is missing or in conflict."""
    subscription_id = subscription.subscription_id
    state = progress_metadata.find_state(subscription_id)
    if state is None:
        return

    peer = report.installation_id
    conflict = report.conflicts.get(subscription.name, "")
    if conflict != state.conflict:
        progress_metadata.record_conflict(subscription_id, peer, conflict)

    progress: Progress = decode_progress(entry.streams) if entry else {}
    if not is_trusted:
        progress = {
            stream: coverage
            for stream, coverage in progress.items()
            if Origin.parse(stream).installation_id == peer
        }

    timeline = report.timelines.get(peer, 0)
    if progress or state.peer_timelines.get(peer) != timeline:
        progress = replication_progress.limit_to_kept(topic, progress, report.timelines)
        progress = replication_progress.limit_to_written(topic, progress)
        # The peer may not know that a third installation was restored.
        progress = replication_progress.limit_to_received(
            topic, progress, lambda installation_id: installation_id not in (peer, topic.installation_id)
        )

        with transaction.atomic():
            subscription_metadata.lock_many([subscription_id])
            if state := progress_metadata.find_state(subscription_id):
                replication_progress.follow_timeline(
                    topic, subscription_id, state, peer=peer, timeline=timeline
                )
                progress_metadata.merge(subscription_id, progress)

    if entry:
        progress_metadata.record_exchange(subscription_id)
