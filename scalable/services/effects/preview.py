"""Find what a list of changes would delete or block."""

from collections.abc import Iterator, Sequence
from dataclasses import astuple
from functools import cache, cached_property
from itertools import takewhile
from time import monotonic

from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.configuration.changes import Change
from scalable.domain.configuration.settings import TOTAL_STORAGE_QUOTA
from scalable.domain.effects import Effect, Shortlist, unknown_effect
from scalable.domain.names import SettingScope
from scalable.metadata.clock import database_now, milliseconds
from scalable.services import quotas
from scalable.services.access import authorization
from scalable.services.decoding import Scan
from scalable.services.effects.access import list_lost_grants, list_lost_subscriptions
from scalable.services.effects.dry_run import DryRun, Proposal, paginate, start_runs
from scalable.services.effects.grantees import list_doubtful_roles
from scalable.services.effects.losses import list_effects
from scalable.services.effects.proposals import FinalState
from scalable.services.effects.rate_limits import list_slowdowns
from scalable.services.effects.rules import apply_topic_rules
from scalable.services.effects.safeguards import list_lost_safeguards
from scalable.services.effects.shared_limits import SharedLimit, find_tight_limits
from scalable.storage.registry import get_storage

BUDGET_SECONDS = 5.0
"""For a whole list of changes. No further role or page of topics is examined after this time."""


def find_effects(*, changes: Sequence[Change], subject: Subject) -> list[list[Effect]]:
    """Return the effects that each change has once all of them are applied. This only reads.

    The changes must be validated and authorized, and have their old values and incarnations.
    """

    @cache
    def is_visible(scope: SettingScope) -> bool:
        return authorization.has_permission(
            subject=subject, permission=Permission.LOOKUP, scope=Scope(*astuple(scope))
        )

    shortlist = Shortlist()
    for cause, effect in _list_all(changes, subject, deadline=monotonic() + BUDGET_SECONDS):
        if is_visible(effect.topic or changes[cause].scope):
            shortlist.add(cause, effect)
    return shortlist.list_by_change(len(changes))


def _list_all(
    changes: Sequence[Change], subject: Subject, *, deadline: float
) -> Iterator[tuple[int, Effect]]:
    """Harm that is not examined in time is unknown. Harmless effects come last, and are then left out."""
    state = FinalState(changes)
    sweeps = _Sweeps(changes, state.list_proposals(), deadline)

    yield from list_lost_safeguards(changes, state)
    yield from list_doubtful_roles(changes, subject)
    yield from sweeps.list_harm()
    yield from list_lost_grants(changes, subject, deadline)
    yield from list_lost_subscriptions(changes, deadline)
    yield from takewhile(lambda _: monotonic() < deadline, state.list_overriding())
    yield from takewhile(lambda _: monotonic() < deadline, list_slowdowns(changes))
    yield from sweeps.list_at_risk()


class _Sweeps:
    """A dry run of the retention and quota sweeps, a page of topics at a time."""

    def __init__(self, changes: Sequence[Change], proposals: Sequence[Proposal], deadline: float) -> None:
        self._changes = changes
        self._proposals = proposals
        self._deadline = deadline
        self._scan = Scan()
        self._runs: dict[int, DryRun] = {}
        self._finished: set[int] = set()

    @cached_property
    def _now_ms(self) -> int:
        return milliseconds(database_now())

    @property
    def _is_late(self) -> bool:
        return monotonic() >= self._deadline

    def list_harm(self) -> Iterator[tuple[int, Effect]]:
        if not self._proposals:
            return

        shared_limits = find_tight_limits(self._proposals)
        shared = {
            incarnation: cause for limit in shared_limits for incarnation, cause in limit.causes.items()
        }
        suspects = shared | _find_suspects(self._proposals, self._now_ms)
        urgent = [proposal for proposal in self._proposals if proposal.topic.incarnation in suspects]

        for page in paginate(urgent):
            self._start(page)
            yield from self._finish(
                [proposal for proposal in page if proposal.topic.incarnation not in shared]
            )
            if self._is_late:
                break

        yield from self._apply_shared_limits(shared_limits)
        for page in paginate([proposal for proposal in urgent if proposal.topic.incarnation in shared]):
            if not self._is_late:
                yield from self._finish(page)

        for proposal in urgent:
            if proposal.topic.incarnation not in self._finished:
                yield suspects[proposal.topic.incarnation], unknown_effect(proposal.topic.name)
        yield from _list_exposed_to_disk(self._proposals)

    def list_at_risk(self) -> Iterator[tuple[int, Effect]]:
        """Run the other topics with a new TTL, to name the backlogs that it deletes later."""
        others = [
            proposal
            for proposal in self._proposals
            if proposal.causes.ttl is not None and proposal.topic.incarnation not in self._finished
        ]
        for page in paginate(others):
            if self._is_late:
                return
            self._start(page)
            yield from self._finish(page)

    def _start(self, page: Sequence[Proposal]) -> None:
        runs = start_runs(page, self._now_ms)
        apply_topic_rules(runs)
        self._runs |= {run.incarnation: run for run in runs}

    def _apply_shared_limits(self, limits: Sequence[SharedLimit]) -> Iterator[tuple[int, Effect]]:
        for limit in limits:
            limit.apply(self._runs, self._deadline)
            if self._is_late:
                return

            for cause in set(limit.causes.values()):
                if (
                    self._changes[cause].setting is TOTAL_STORAGE_QUOTA
                    and limit.measure(self._runs).is_reached
                ):
                    yield cause, Effect("rejects_producers", detail="namespace's storage")

    def _finish(self, page: Sequence[Proposal]) -> Iterator[tuple[int, Effect]]:
        incarnations = [proposal.topic.incarnation for proposal in page]
        self._finished.update(incarnations)
        # A topic that has been deleted meanwhile has no run.
        runs = [self._runs[incarnation] for incarnation in incarnations if incarnation in self._runs]
        return list_effects(runs, self._scan)


def _list_exposed_to_disk(proposals: Sequence[Proposal]) -> Iterator[tuple[int, Effect]]:
    """What a full disk takes from a topic depends on all other tenants, so it is not counted."""
    exposed = [
        (cause, proposal.topic.name)
        for proposal in proposals
        if (cause := proposal.causes.early_deletion) is not None
    ]
    if exposed and quotas.may_need_disk_space():
        for cause, topic in exposed:
            yield (
                cause,
                unknown_effect(topic, "delete acknowledged messages, because the disk is nearly full"),
            )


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
        size_causes = (causes.backlog, causes.storage) if is_large else ()
        for cause in (causes.unreplicated_expiry, causes.expiry, *size_causes):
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
