"""Find what a list of changes would delete or block."""

from collections.abc import Iterator, Sequence
from dataclasses import astuple
from itertools import chain
from time import monotonic

from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.configuration.changes import Change
from scalable.domain.configuration.settings import TOTAL_STORAGE_QUOTA
from scalable.domain.effects import Effect, rank_effects
from scalable.metadata.clock import database_now, milliseconds
from scalable.services.access import authorization
from scalable.services.decoding import Scan
from scalable.services.effects.access import list_lockouts, list_lost_grants, list_lost_subscriptions
from scalable.services.effects.dry_run import DryRun, Proposal, paginate, start_runs
from scalable.services.effects.losses import list_effects
from scalable.services.effects.proposals import FinalState
from scalable.services.effects.rules import apply_topic_rules
from scalable.services.effects.shared_limits import find_tight_limits
from scalable.storage.registry import get_storage

BUDGET_SECONDS = 5.0
"""No further page of topics is started after this time."""


def find_effects(*, changes: Sequence[Change], subject: Subject) -> list[list[Effect]]:
    """Return the effects that each change has once all of them are applied. This only reads.

    The changes must be validated and authorized, and have their old values and incarnations.
    """
    state = FinalState(changes)
    found = chain(
        list_lost_grants(changes),
        list_lockouts(changes, subject),
        list_lost_subscriptions(changes),
        state.list_overriding(),
        _run_sweeps(changes, state.list_proposals()),
    )

    effects: list[list[Effect]] = [[] for _ in changes]
    for cause, effect in found:
        scope = Scope(*astuple(effect.topic or changes[cause].scope))
        if authorization.has_permission(subject=subject, permission=Permission.LOOKUP, scope=scope):
            effects[cause].append(effect)
    return list(map(rank_effects, effects))


def _run_sweeps(changes: Sequence[Change], proposals: Sequence[Proposal]) -> Iterator[tuple[int, Effect]]:
    if not proposals:
        return

    deadline = monotonic() + BUDGET_SECONDS
    now_ms = milliseconds(database_now())
    shared_limits = find_tight_limits(proposals)
    suspects = _find_suspects(proposals, now_ms)
    for limit in shared_limits:
        suspects = {**limit.causes, **suspects}

    # If there is time, the other topics with a new TTL follow, to name the backlogs that it deletes later.
    urgent = [proposal for proposal in proposals if proposal.topic.incarnation in suspects]
    optional = [
        proposal
        for proposal in proposals
        if proposal.topic.incarnation not in suspects and proposal.causes.ttl is not None
    ]

    runs = _run_topics(urgent + optional, now_ms, deadline)
    for proposal in urgent:
        topic = proposal.topic
        if topic.incarnation not in runs:
            yield suspects[topic.incarnation], Effect("unknown", topic.name, precision="not_counted")

    for limit in shared_limits:
        limit.apply(runs)
        for cause in set(limit.causes.values()):
            if changes[cause].setting is TOTAL_STORAGE_QUOTA and limit.measure(runs).is_reached:
                yield cause, Effect("rejects_producers", detail="namespace's storage")

    scan = Scan()
    for finished in paginate(list(runs.values())):
        yield from list_effects(finished, scan)


def _run_topics(proposals: Sequence[Proposal], now_ms: int, deadline: float) -> dict[int, DryRun]:
    runs: dict[int, DryRun] = {}
    for page in paginate(proposals):
        started = start_runs(page, now_ms)
        apply_topic_rules(started)
        runs |= {run.incarnation: run for run in started}
        if monotonic() >= deadline:
            break
    return runs


def _find_suspects(proposals: Sequence[Proposal], now_ms: int) -> dict[int, int]:
    """Rule out, as the sweeps do, the topics that are too young and too small for their new limits.

    Return the index of a change for each other topic, by incarnation.
    """
    storage = get_storage()
    limited = [proposal.topic.incarnation for proposal in proposals if proposal.quota.limits_topic_size]
    sizes = storage.topic_sizes(incarnations=limited)

    suspects = {}
    shortest_periods: dict[int, tuple[int, int]] = {}
    for proposal in proposals:
        incarnation = proposal.topic.incarnation
        causes = proposal.causes
        is_large = sizes.get(incarnation, 0) >= proposal.quota.smallest_limit_bytes
        for cause in (causes.expiry, causes.backlog, causes.storage) if is_large else (causes.expiry,):
            if cause is not None:
                suspects[incarnation] = cause

        periods = [
            (proposal.retention_seconds, causes.retention),
            (proposal.quota.message_ttl_seconds or 0, causes.ttl),
        ]
        if shortened := [(seconds, cause) for seconds, cause in periods if cause is not None]:
            shortest_periods[incarnation] = min(shortened)

    cutoffs_ms = {
        incarnation: now_ms - seconds * 1000 for incarnation, (seconds, _) in shortest_periods.items()
    }
    for incarnation in storage.find_topics_stored_before(cutoffs_ms):
        _, suspects[incarnation] = shortest_periods[incarnation]
    return suspects
