"""Exchange the progress of a topic's replicated subscriptions with a peer.

The response carries the peer's progress, so one link serves both failover and failback.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import msgspec
from django.db import transaction

from scalable.domain.errors import InvalidParameter, MalformedBody
from scalable.domain.names import TopicName, validate_part
from scalable.domain.origins import Origin
from scalable.domain.peers import reject_reserved
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.progress import Pairing, Progress
from scalable.metadata.subscriptions import progress as metadata
from scalable.metadata.subscriptions import subscriptions
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.metadata.topics import topics
from scalable.services.progress import restores
from scalable.services.progress.collect import cover_deleted
from scalable.services.progress.sources import authorize
from scalable.services.progress.streams import TopicStreams
from scalable.services.subscriptions import lifecycle
from scalable.services.subscriptions.replicated import synchronize
from scalable.wire.progress import (
    ProgressReport,
    ProgressRequest,
    SubscriptionProgress,
    decode_progress,
    encode_progress,
)

REPORT_STREAMS = 4_096
REPORT_RANGES = 32_768
"""The subscriptions of a report share these limits. The next report continues with the remaining changes."""


class ProgressExchange:
    """The replicator's side of the exchange, for one topic and peer.

    It remembers in memory which versions both sides have. A new instance sends everything again.
    """

    def __init__(self, incarnation: int) -> None:
        self._incarnation = incarnation
        self.has_subscriptions = False
        self._versions: dict[str, int] = {}
        self._conflicts: dict[str, str] = {}

    def run(self, name: TopicName, send: Callable[[dict[str, Any]], object]) -> None:
        """Send the changes since the last call, and apply the peer's.

        `send` posts a JSON body and returns the response. Raises its errors or a ScalableError.
        """
        topic = TopicStreams(self._incarnation)
        ours = _build_report(topic, self._versions, self._conflicts)
        response = send(msgspec.to_builtins(ProgressRequest(report=ours, since=self._versions)))
        try:
            theirs = msgspec.convert(response, ProgressReport)
        except msgspec.ValidationError as error:
            raise MalformedBody(problem=f"the peer's progress report is invalid: {error}") from error
        self._conflicts = _receive(name, topic, theirs, is_trusted=True)
        self._remember(ours, theirs)
        self.has_subscriptions = bool(ours.subscriptions) or any(each.create for each in theirs.subscriptions)

    def _remember(self, ours: ProgressReport, theirs: ProgressReport) -> None:
        versions: dict[str, int] = {}
        by_name = {each.name: each for each in theirs.subscriptions if each.name not in theirs.conflicts}
        for local in ours.subscriptions:
            remote = by_name.get(local.name)
            # If only one side is new, it has missed the other's earlier changes. Both then start again.
            if remote and (local.state_id in self._versions) == (remote.state_id in self._versions):
                versions |= {local.state_id: local.version, remote.state_id: remote.version}
        self._versions = versions


def respond(*, name: TopicName, request: ProgressRequest, role: str) -> ProgressReport:
    """Apply a peer's progress and return ours.

    Raises TopicNotFound, TopicDeleted, InvalidName, SubscriptionReserved or an error of `authorize`.
    """
    topic, report = TopicStreams(subscriptions.get_incarnation(name)), request.report
    authorize(name, topic.incarnation, report.lineage_id, role=role, installation_id=report.installation_id)
    conflicts = _receive(name, topic, report, is_trusted=False)
    return _build_report(topic, request.since, conflicts)


def _build_report(topic: TopicStreams, since: Mapping[str, int], conflicts: dict[str, str]) -> ProgressReport:
    timelines, entries = restores.read_timelines(topic), []
    replicated = [each for each in subscriptions.list_for_topic(topic.incarnation) if each.replicated]
    for subscription in replicated:
        synchronize(subscription)
        state = metadata.find_state(subscription.subscription_id)
        if state is None:
            continue
        # A restored database reuses versions and row ids, but not its timeline.
        state_id = f"{topic.installation_id}:{timelines[topic.installation_id]}:{state.state_id}"
        changes, version = metadata.read_changes(
            subscription.subscription_id,
            since=since.get(state_id, 0),
            max_streams=REPORT_STREAMS // len(replicated),
            max_ranges=REPORT_RANGES // len(replicated),
        )
        pairing = metadata.read_pairing(subscription.subscription_id)  # It must be as new as the changes.
        entries.append(
            SubscriptionProgress(
                name=subscription.name,
                type="QUEUE" if subscription.type is SubscriptionType.QUEUE else "STREAM",
                key_shared=subscription.key_shared,
                create=not state.created_by_peer,
                state_id=state_id,
                version=version,
                pairing_id=pairing.id,
                exclusive=pairing.exclusive,
                partners=dict(pairing.partners),
                streams=encode_progress(changes),
            )
        )
    return ProgressReport(
        lineage_id=topic.installation.lineage_id,
        installation_id=topic.installation_id,
        timelines=timelines,
        subscriptions=entries,
        conflicts=conflicts,
    )


def _receive(
    name: TopicName, topic: TopicStreams, report: ProgressReport, *, is_trusted: bool
) -> dict[str, str]:
    """Store a report. Return the reason for each subscription that it cannot be applied to.

    A registered peer's response is trusted. A request can acknowledge only the messages of its sender.
    """
    conflicts = {}
    local = {each.name: each for each in subscriptions.list_for_topic(topic.incarnation)}
    entries = {entry.name: entry for entry in report.subscriptions}
    for entry in report.subscriptions:
        reject_reserved(validate_part(entry.name, "subscription"))
        if entry.create and entry.name not in local:
            try:
                local[entry.name] = _create(name, topic, entry)
            except InvalidParameter as error:
                conflicts[entry.name] = f"The peer cannot create the subscription. {error}"
        if entry.name in local and (conflict := _pair(topic, local[entry.name], report.lineage_id, entry)):
            conflicts[entry.name] = conflict
    for key, subscription in local.items():
        if subscription.replicated:
            _store(topic, subscription, report, None if key in conflicts else entries.get(key), is_trusted)
    return conflicts


@transaction.atomic
def _create(name: TopicName, topic: TopicStreams, entry: SubscriptionProgress) -> SubscriptionRecord:
    topics.lock_row(topic.incarnation)
    if found := subscriptions.find(topic.incarnation, entry.name):
        return found
    created = lifecycle.create_subscription(
        name=name,
        subscription=entry.name,
        kind=SubscriptionType(entry.type),
        key_shared=entry.key_shared,
        incarnation=topic.incarnation,
    )
    metadata.write_pairing(created.subscription_id, Pairing(entry.pairing_id, inherited=True))
    return lifecycle.set_replicated(name=name, subscription=entry.name, replicated=True, created_by_peer=True)


def _pair(
    topic: TopicStreams, subscription: SubscriptionRecord, lineage_id: str, entry: SubscriptionProgress
) -> str | None:
    """Record a peer's subscription as a partner, or describe the conflict from the peer's point of view."""
    if subscription.type.value != entry.type:
        return f"The peer has a {subscription.type.value} subscription with this name. Delete one of the two."
    if not subscription.replicated:
        return (
            "The peer's subscription with this name is not replicated. Enable its replication or delete it."
        )
    subscription_id, theirs = subscription.subscription_id, entry.pairing
    ours = metadata.read_pairing(subscription_id)
    if ours.has_replaced(theirs, topic.installation.lineage_id) or theirs.has_replaced(ours, lineage_id):
        return "One of the two subscriptions was recreated. Delete the other, which has the old progress."
    if ours.id != theirs.id and (ours.exclusive or theirs.exclusive):
        return (
            "The two subscriptions were created separately, and one started after the earliest message. "
            "Delete one of the two."
        )
    if ours.partners.get(lineage_id) == theirs.id and ours.exclusive >= theirs.exclusive:
        return None
    with transaction.atomic():
        subscriptions.lock_many([subscription_id])
        ours = metadata.read_pairing(subscription_id)
        partners, exclusive = {**ours.partners, lineage_id: theirs.id}, ours.exclusive or theirs.exclusive
        metadata.write_pairing(subscription_id, replace(ours, partners=partners, exclusive=exclusive))
        cover_deleted(topic, subscription)
    return None


def _store(
    topic: TopicStreams,
    subscription: SubscriptionRecord,
    report: ProgressReport,
    entry: SubscriptionProgress | None,
    is_trusted: bool,
) -> None:
    subscription_id, peer = subscription.subscription_id, report.installation_id
    state, timeline = metadata.find_state(subscription_id), report.timelines.get(peer, 0)
    if state is None:
        return
    if (conflict := report.conflicts.get(subscription.name, "")) != state.conflict:
        metadata.record_conflict(subscription_id, peer, conflict)
    progress: Progress = decode_progress(entry.streams) if entry else {}
    if not is_trusted:
        progress = {key: each for key, each in progress.items() if Origin.parse(key).installation_id == peer}
    if progress or state.peer_timelines.get(peer) != timeline:
        progress = restores.limit_to_kept(topic, progress, report.timelines)
        progress = restores.limit_to_written(topic, progress)
        progress = restores.limit_to_received(
            topic, progress, lambda each: each not in (peer, topic.installation_id)
        )
        with transaction.atomic():
            subscriptions.lock_many([subscription_id])
            if state := metadata.find_state(subscription_id):
                restores.follow_timeline(topic, subscription_id, state, peer=peer, timeline=timeline)
                metadata.merge(subscription_id, progress)
    if entry:
        metadata.record_exchange(subscription_id)
