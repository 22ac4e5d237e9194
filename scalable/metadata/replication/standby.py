"""Queries for where the consumers of replicated subscriptions run. None needs the subscription lock."""

from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import msgspec
from django.db import transaction
from django.db.models import Q, QuerySet

from scalable.domain.replication import Pairing, name_sender
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.standby import (
    COPY_TERM,
    ORIGINAL_TERM,
    Activity,
    PeerReport,
    Sharing,
    next_term,
)
from scalable.metadata.clock import ClockTimestamp, milliseconds
from scalable.models import Peer, ReplicationLink, ReplicationSource, Subscription, SubscriptionReplication


class StandbyRecord(NamedTuple):
    """A replicated subscription at `now_ms`. `reports` and `partners` are by the peer's lineage id."""

    incarnation: int
    name: str
    activity: Activity
    conflict: str
    reports: Mapping[str, PeerReport]
    partners: Collection[str]
    now_ms: int


def read_records(subscription_ids: Collection[int]) -> dict[int, StandbyRecord]:
    """Return those of the subscriptions that are replicated."""
    if not subscription_ids:
        return {}
    return _read(SubscriptionReplication.objects.filter(subscription_id__in=subscription_ids))


def read_activity(incarnations: Collection[int]) -> dict[int, dict[str, Activity]]:
    """Return the activity of the replicated subscriptions, by topic and name."""
    states = SubscriptionReplication.objects.filter(subscription__topic_id__in=list(incarnations))

    by_topic: dict[int, dict[str, Activity]] = {}
    for record in _read(states).values():
        by_topic.setdefault(record.incarnation, {})[record.name] = record.activity
    return by_topic


def _read(states: QuerySet[SubscriptionReplication]) -> dict[int, StandbyRecord]:
    rows = states.annotate(now=ClockTimestamp()).values(
        "subscription_id",
        "subscription__topic_id",
        "subscription__name",
        "subscription__pairing",
        "subscription__type",
        "subscription__has_deferred",
        "subscription__stats__backlog",
        "subscription__stats__lag_ms",
        "subscription__topic__stats__measured_at_ms",
        "created_by_peer",
        "consumer_term",
        "has_consumers",
        "peer_reports",
        "conflict",
        "now",
    )

    records = {}
    for row in rows:
        now_ms = milliseconds(row["now"])
        term = row["consumer_term"] or (COPY_TERM if row["created_by_peer"] else ORIGINAL_TERM)
        records[row["subscription_id"]] = StandbyRecord(
            incarnation=row["subscription__topic_id"],
            name=row["subscription__name"],
            activity=Activity(term, row["has_consumers"], _find_lag_ms(row, now_ms)),
            conflict=row["conflict"],
            reports=msgspec.convert(row["peer_reports"] or {}, dict[str, PeerReport]),
            partners=list(msgspec.convert(row["subscription__pairing"] or {}, Pairing).partners),
            now_ms=now_ms,
        )
    return records


def _find_lag_ms(row: Mapping[str, Any], now_ms: int) -> int | None:
    """Return the current lag, if that of a standby with the same backlog would be no greater."""
    if row["subscription__stats__backlog"] == 0:
        return 0

    # Such a lag leaves out the messages that wait for a retry or a delay, which a standby may not know of.
    if row["subscription__type"] == SubscriptionType.QUEUE or row["subscription__has_deferred"]:
        return None

    lag_ms: int | None = row["subscription__stats__lag_ms"]
    measured_at_ms: int = row["subscription__topic__stats__measured_at_ms"] or now_ms
    return None if lag_ms is None else lag_ms + max(0, now_ms - measured_at_ms)


def read_sharing(subscription_ids: Collection[int]) -> dict[int, Sharing]:
    """Return the peers of those subscriptions that are replicated, with at most four queries."""
    records = read_records(subscription_ids)
    if not records:
        return {}
    incarnations = {record.incarnation for record in records.values()}

    peer_names = dict(Peer.objects.values_list("lineage_id", "name"))
    sources = ReplicationSource.objects.filter(topic_id__in=incarnations)
    roles = {
        (incarnation, lineage_id): role
        for incarnation, lineage_id, role in sources.values_list("topic_id", "lineage_id", "role")
    }

    linked_peers = defaultdict(list)
    links = ReplicationLink.objects.filter(topic_id__in=incarnations)
    for incarnation, name in links.values_list("topic_id", "peer__name"):
        linked_peers[incarnation].append(name)

    sharing = {}
    for subscription_id, record in records.items():
        peers: dict[str, PeerReport | None] = dict.fromkeys(linked_peers[record.incarnation])
        # A partner is recorded before its first report is.
        reports = {**dict.fromkeys(record.partners, PeerReport()), **record.reports}
        for lineage_id, report in reports.items():
            if lineage_id in peer_names:
                peers[peer_names[lineage_id]] = report
            elif not report.is_removed:
                peers[name_sender(lineage_id, roles.get((record.incarnation, lineage_id)))] = report

        sharing[subscription_id] = Sharing(
            term=record.activity.term,
            has_consumers=record.activity.has_consumers,
            conflict=record.conflict,
            peers=peers,
            now_ms=record.now_ms,
        )
    return sharing


@transaction.atomic
def record_consumers(subscription_id: int, *, has_consumers: bool) -> None:
    """Store whether a subscription has consumers here, and take the next term if they have taken over."""
    rows = SubscriptionReplication.objects.filter(subscription_id=subscription_id)
    record = _read(rows.select_for_update(of=["self"])).get(subscription_id)
    if record and has_consumers:
        term = next_term(record.activity.term, record.reports, had_consumers=record.activity.has_consumers)
        rows.update(has_consumers=True, consumer_term=term)
    else:
        rows.update(has_consumers=False)


@transaction.atomic
def record_report(subscription_id: int, lineage_id: str, report: PeerReport) -> None:
    rows = SubscriptionReplication.objects.filter(subscription_id=subscription_id)
    for reports in rows.select_for_update().values_list("peer_reports", flat=True):
        rows.update(peer_reports={**(reports or {}), lineage_id: msgspec.to_builtins(report)})


def read_shared_with(lineage_id: str) -> dict[int, StandbyRecord]:
    """Return the replicated subscriptions that have a partner on this peer, or a report from it."""
    has_met = Q(peer_reports__has_key=lineage_id) | Q(subscription__pairing__partners__has_key=lineage_id)
    return _read(SubscriptionReplication.objects.filter(has_met))


def list_replicated(subscriptions: QuerySet[Subscription]) -> list[int]:
    return list(subscriptions.filter(replicated=True).values_list("pk", flat=True))
