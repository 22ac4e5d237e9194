"""Apply the rules of the retention and quota sweeps to dry runs. Each function takes a page of topics."""

import math
from collections.abc import Iterator, Mapping, Sequence
from sys import maxsize

from scalable.domain.effects import Effect
from scalable.domain.quotas import QuotaUsage
from scalable.metadata import subscriptions
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services import eviction, message_ttl, quotas, subscription_expiry
from scalable.services.effects.dry_run import Candidates, Cut, DryRun, Proposal, examine
from scalable.services.retention import RetentionState
from scalable.services.subscriptions.dead_letters import estimate_bytes
from scalable.storage.postgres import trim_preview
from scalable.storage.types import MAX_TRIM_BYTES


def apply_topic_rules(runs: Sequence[DryRun]) -> None:
    """Apply the rules that concern one topic alone. A message counts for the first rule that deletes it."""
    for candidates in examine([*_cut_by_retention(runs), *cut_by_ttl(runs)]):
        candidates.delete()

    _apply_storage_quota(runs)
    _apply_backlog_quota(runs)
    _expire_subscriptions(runs)


def _select(runs: Sequence[DryRun], rule: str) -> list[tuple[DryRun, int]]:
    """Return the runs in which a field of `Causes` is set, with its value."""
    return [(run, cause) for run in runs if (cause := getattr(run.proposal.causes, rule)) is not None]


def _cut_by_retention(runs: Sequence[DryRun]) -> Iterator[Cut]:
    for run, cause in _select(runs, "retention"):
        constraints = run.constraints
        if run.proposal.had_zero_retention and not constraints.is_unsubscribed:
            continue

        pruned = dict.fromkeys(RetentionState(run.layout, constraints).prunable, maxsize)
        yield Cut(run, cause, pruned, spares_holders=True)

        trim_points = {
            segment_id: constraints.trim_point(segment)
            for segment_id, segment in run.layout.segments.items()
            if segment_id not in pruned
        }
        yield Cut(
            run, cause, trim_points, constraints.spare, spares_holders=True, starts=_find_holder_starts(run)
        )


def _find_holder_starts(run: DryRun) -> dict[int, int]:
    """Leave out the segments in which a holder has acknowledged nothing, however many jobs wait there."""
    holders = {holder.name for holder in run.constraints.holders}
    return {
        segment_id: maxsize
        for (segment_id, name), cursors in run.constraints.cursors.items()
        if name in holders
        and any(cursor.next_offset <= cursor.first_offset and not cursor.acknowledged for cursor in cursors)
    }


def cut_by_ttl(runs: Sequence[DryRun]) -> Iterator[Cut]:
    selected = _select(runs, "ttl")
    cutoffs_ms = {
        run.incarnation: run.constraints.now_ms - ttl_seconds * 1000
        for run, _ in selected
        if (ttl_seconds := run.proposal.quota.message_ttl_seconds)
    }
    ages = trim_preview.read_ages(cutoffs_ms, kept=True)

    for run, cause in selected:
        spare = message_ttl.spare_unexpired(run.constraints.subscriptions, cutoffs_ms[run.incarnation])
        yield Cut(run, cause, ages[run.incarnation].offsets, spare)


def cut_unneeded(run: DryRun, cause: int, *, despite_forever: bool = False) -> Cut:
    """Return what a quota may delete ahead of retention."""
    if run.constraints.retention_seconds < 0 and not despite_forever:
        return Cut(run, cause, {})

    ends, spare = quotas.find_unneeded(run.proposal.topic, run.constraints, run.layout)
    return Cut(run, cause, ends, spare, spares_holders=True, starts=_find_holder_starts(run))


def _apply_storage_quota(runs: Sequence[DryRun]) -> None:
    def measure(run: DryRun) -> QuotaUsage:
        return QuotaUsage("storage", run.size_bytes, run.proposal.quota.storage_bytes or maxsize)

    def select_full() -> list[tuple[DryRun, int]]:
        return [(run, cause) for run, cause in _select(runs, "storage") if measure(run).is_reached]

    unneeded = [cut_unneeded(run, cause, despite_forever=_may_drop(run)) for run, cause in select_full()]
    for candidates in examine(unneeded):
        _reclaim(candidates, measure(candidates.cut.run))

    oldest = []
    for run, cause in select_full():
        if _may_drop(run):
            oldest.append(Cut(run, cause, dict.fromkeys(run.layout.segments, maxsize)))
        else:
            _reject(run, cause, "storage")
    for candidates in examine(oldest):
        _reclaim(candidates, measure(candidates.cut.run))


def _apply_backlog_quota(runs: Sequence[DryRun]) -> None:
    selected = _select(runs, "backlog")
    usages = quotas.measure_topics([run.incarnation for run, _ in selected])

    cuts = []
    limits = []
    for run, cause in selected:
        measured = usages[run.incarnation].backlogs if run.incarnation in usages else {}
        # The earlier rules delete the oldest messages. A new subscription's backlog is all that they leave.
        backlogs = {
            holder.name: min(measured.get(holder.name, maxsize), run.size_bytes)
            for holder in run.constraints.holders
        }
        if run.constraints.dead_letters:  # Their backlog has no subscription, and so no name.
            size_bytes = estimate_bytes(run.constraints.dead_letters, run.constraints.stores)
            backlogs[""] = min(size_bytes, run.size_bytes)
        slowest = max(backlogs, key=backlogs.__getitem__, default="")
        limit = QuotaUsage("backlog", backlogs.get(slowest, 0), run.proposal.quota.backlog_bytes or maxsize)

        if limit.is_reached and _may_drop(run):
            cuts.append(
                Cut(run, cause, dict.fromkeys(run.layout.segments, maxsize), starts=_positions(run, slowest))
            )
            limits.append(limit)
        elif limit.is_reached:
            _reject(run, cause, "backlog", slowest or None)

    # A segment that loses a part of the backlog also loses the messages before it.
    earlier = []
    for candidates, limit in zip(examine(cuts), limits, strict=True):
        _reclaim(candidates, limit)
        cut = candidates.cut
        if deletion := cut.run.deletions.get(cut.cause):
            ends = {segment_id: cut.starts.get(segment_id, 0) for segment_id in deletion.offsets}
            earlier.append(Cut(cut.run, cut.cause, ends, cut.run.constraints.spare))
    for candidates in examine(earlier):
        candidates.delete()


def _positions(run: DryRun, subscription: str) -> Mapping[int, int]:
    return {
        segment_id: min(cursor.position for cursor in cursors)
        for (segment_id, name), cursors in run.constraints.cursors.items()
        if name == subscription
    }


def _may_drop(run: DryRun) -> bool:
    return run.proposal.quota.action == "drop_oldest"


def _reclaim(candidates: Candidates, limit: QuotaUsage) -> None:
    """The sweep deletes in rounds, and stops after the first round that ends below the limit."""
    sizes = [piece.size_bytes for piece in candidates.pieces if not piece.is_sample] or [MAX_TRIM_BYTES]
    round_bytes = min(MAX_TRIM_BYTES, eviction.BATCHES_PER_ROUND * math.ceil(sum(sizes) / len(sizes)))
    rounds = -limit.remaining_bytes // round_bytes + 1
    candidates.delete(min(limit.reclaim_bytes, rounds * round_bytes))


def _expire_subscriptions(runs: Sequence[DryRun]) -> None:
    exposed = [
        (run, record, cause)
        for run in runs
        for record in run.constraints.subscriptions
        if (cause := _find_expiry_cause(run.proposal, record)) is not None
    ]
    if not exposed:
        return

    ids = [record.subscription_id for _, record, _ in exposed]
    idle_ms = subscriptions.read_idle_ms(ids)
    consumers = subscription_expiry.list_served(ids, list({run.incarnation for run, _, _ in exposed}))

    for run, record, cause in exposed:
        if not subscription_expiry.is_in_use(record, consumers):
            is_overdue = subscription_expiry.is_overdue(
                idle_ms.get(record.subscription_id, 0), run.proposal.quota
            )
            count, precision = run.count_backlog(record.name)
            when = "at once" if is_overdue else "unless a consumer connects in time"
            effect = Effect(
                "expires_subscription",
                run.proposal.topic.name,
                record.name,
                count,
                precision=precision,
                detail=when,
            )
            run.effects.append((cause, effect))


def _find_expiry_cause(proposal: Proposal, record: SubscriptionRecord) -> int | None:
    is_new = not record.subscription_id
    if is_new or not proposal.quota.subscription_expiry_seconds or not subscription_expiry.can_expire(record):
        return None
    if proposal.causes.expiry is None and (switched := proposal.replication.get(record.name)):
        return switched.cause
    return proposal.causes.expiry


def _reject(run: DryRun, cause: int, quota: str, subscription: str | None = None) -> None:
    run.effects.append(
        (cause, Effect("rejects_producers", run.proposal.topic.name, subscription, detail=quota))
    )
