"""Record where the consumers of replicated subscriptions run, here and on the peers."""

from collections.abc import Collection

from msgspec.structs import replace

from scalable.domain.subscriptions.standby import Activity, PeerReport, PeerStatus, next_term
from scalable.metadata.replication import progress as progress_metadata
from scalable.metadata.replication import standby as standby_metadata
from scalable.metadata.replication.standby import StandbyRecord
from scalable.metadata.stats import count_consumers

REFRESH_MS = 5_000
"""A report that says nothing new is stored again after this long."""


def observe_consumers(subscription_ids: Collection[int]) -> dict[int, StandbyRecord]:
    """Record which replicated subscriptions have consumers here, and return their records by id."""
    records = standby_metadata.read_records(subscription_ids)
    if not records:
        return {}
    consumers = count_consumers(list(records), {record.incarnation for record in records.values()})

    changed_ids = []
    for subscription_id, record in records.items():
        has_consumers = subscription_id in consumers
        term = record.activity.term
        is_outbid = has_consumers and next_term(term, record.reports, had_consumers=True) != term
        if is_outbid or has_consumers != record.activity.has_consumers:
            standby_metadata.record_consumers(subscription_id, has_consumers=has_consumers)
            changed_ids.append(subscription_id)

    return records | standby_metadata.read_records(changed_ids)


def store_report(
    subscription_id: int,
    record: StandbyRecord,
    *,
    lineage_id: str,
    installation_id: str,
    status: PeerStatus,
    activity: Activity | None,
) -> None:
    """Store what a peer has said about a subscription, if that is new."""
    last_report = record.reports.get(lineage_id)
    if last_report is None and status == "missing" and lineage_id not in record.partners:
        return  # The peer has never had it.

    if last_report and last_report.installation_id not in ("", installation_id):
        # A restore has given the peer a new id, under which it reports any conflict that remains.
        progress_metadata.record_conflict(subscription_id, last_report.installation_id, "")

    has_same_status = last_report is not None and last_report.status == status and not last_report.is_removed
    if last_report and has_same_status and last_report.installation_id == installation_id:
        is_same = _without_lag(last_report.activity) == _without_lag(activity)
        if is_same and last_report.is_recent(record.now_ms, within_ms=REFRESH_MS):
            return

    report = PeerReport(status, activity, installation_id, record.now_ms)
    standby_metadata.record_report(subscription_id, lineage_id, report)


def _without_lag(activity: Activity | None) -> Activity | None:
    return replace(activity, lag_ms=None) if activity else None


def should_restore(record: StandbyRecord, lineage_id: str) -> bool:
    """Return whether a copy creates its subscription on a peer, which may be replacing a lost installation.

    It does so only on a peer that has never had the subscription, and only if no partner has deleted,
    replaced or disabled its own.
    """
    reports = [record.reports[partner] for partner in record.partners if partner in record.reports]
    return lineage_id not in record.partners and all(report.status == "shared" for report in reports)


def forget_peer(lineage_id: str, *, incarnations: Collection[int] | None = None) -> None:
    """Stop waiting for a peer's reports, in these topics or in all. If it sends another, it counts again."""
    for subscription_id, record in standby_metadata.read_shared_with(lineage_id).items():
        if incarnations is not None and record.incarnation not in incarnations:
            continue

        last_report = record.reports.get(lineage_id, PeerReport())
        standby_metadata.record_report(subscription_id, lineage_id, replace(last_report, is_removed=True))
        progress_metadata.record_conflict(subscription_id, last_report.installation_id, "")
