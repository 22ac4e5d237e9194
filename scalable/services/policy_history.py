"""Find the autoscale policies that topics had in the past, from the audit log.

Everything that judges a past load gets its thresholds here: the load map, the charts and the daily report.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress

from scalable.domain.annotations import PolicyPeriod
from scalable.domain.load import ThresholdPeriod
from scalable.metadata import audit
from scalable.metadata.audit import AuditRecord
from scalable.metadata.reports.advice import ListedTopic
from scalable.metadata.topics import TopicRecord
from scalable.services.audit import retention
from scalable.services.policies import MALFORMED_POLICY_ERRORS, resolve_auto_scale_policy

MAX_CHANGES = 50
MAX_CHANGES_OF_ALL_TOPICS = 100_000
_ACTIONS = ("topic.policy", "namespace.policy")


def read_policy_periods(topic: TopicRecord, from_ms: int, now_ms: int) -> list[PolicyPeriod]:
    """Return a topic's effective policies since a time, oldest first.

    The first period begins after `from_ms` if the earlier policies are not known.
    """
    since_ms = max(from_ms, topic.created_at_ms)
    changes = audit.list_changes(_list_targets(topic), _ACTIONS, from_ms=since_ms, limit=MAX_CHANGES)
    known_ms = _known_since_ms(changes, from_ms, now_ms, limit=MAX_CHANGES)
    return _undo(topic, changes, from_ms=known_ms, now_ms=now_ms)


def read_all_policy_periods(
    topics: Iterable[ListedTopic], *, from_ms: int, to_ms: int, now_ms: int
) -> dict[int, list[PolicyPeriod]]:
    """Like `read_policy_periods`, by incarnation, for the periods that begin up to `to_ms`."""
    changes = audit.list_changes(None, _ACTIONS, from_ms=from_ms, limit=MAX_CHANGES_OF_ALL_TOPICS)
    known_ms = _known_since_ms(changes, from_ms, now_ms, limit=MAX_CHANGES_OF_ALL_TOPICS)
    by_target = defaultdict(list)
    for change in changes:
        by_target[change.target].append(change)

    periods = {}
    for topic in topics:
        own_changes = [change for target in _list_targets(topic) for change in by_target.get(target, ())]
        own_changes.sort(key=lambda change: change.event_id, reverse=True)
        periods[topic.incarnation] = _undo(topic, own_changes, from_ms=known_ms, to_ms=to_ms, now_ms=now_ms)
    return periods


def to_thresholds(periods: Iterable[PolicyPeriod]) -> list[ThresholdPeriod]:
    return [
        ThresholdPeriod(period.from_ms, tuple(period.policy.split_thresholds.values())) for period in periods
    ]


def _list_targets(topic: TopicRecord | ListedTopic) -> list[str]:
    return [str(topic.name), f"{topic.name.tenant}/{topic.name.namespace}"]


def _known_since_ms(changes: Sequence[AuditRecord], from_ms: int, now_ms: int, *, limit: int) -> int:
    """Return the time since which no change is missing from these, which are sorted newest first."""
    if len(changes) >= limit:
        return changes[-1].at_ms
    return max(from_ms, now_ms - round(retention().total_seconds() * 1000))


def _undo(
    topic: TopicRecord | ListedTopic,
    changes: Sequence[AuditRecord],
    *,
    from_ms: int,
    now_ms: int,
    to_ms: int | None = None,
) -> list[PolicyPeriod]:
    """Undo the changes one by one, newest first, and return the periods that begin up to `to_ms`."""
    overrides = dict(zip(_ACTIONS, (topic.auto_scale_policy, topic.namespace_policy), strict=True))
    periods = []

    def add_period(start_ms: int, end_ms: int) -> None:
        if to_ms is None or start_ms <= to_ms:
            policy = resolve_auto_scale_policy(*overrides.values()).policy
            periods.append(PolicyPeriod(start_ms, end_ms, policy))

    end_ms = now_ms
    with suppress(*MALFORMED_POLICY_ERRORS):  # The history ends at a corrupt policy.
        for change in changes:
            # Changes from before the topic's creation belong to a deleted topic of the same name.
            if change.at_ms < max(from_ms, topic.created_at_ms):
                break
            add_period(change.at_ms, end_ms)
            overrides[change.action] = change.before
            end_ms = change.at_ms

        add_period(from_ms, end_ms)

    return periods[::-1]
