"""Find the autoscale policies that topics had in the past, from the audit log and the recorded defaults.

Everything that judges a past load gets its thresholds here: the load map, the charts and the daily report.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from functools import cache
from heapq import merge
from itertools import pairwise
from typing import Any, NamedTuple

from django.conf import settings

from scalable.domain.annotations import PolicyPeriod
from scalable.domain.autoscale.policy import resolve
from scalable.domain.load import ThresholdPeriod
from scalable.metadata import audit, policy_history
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.reports.advice import ListedTopic
from scalable.metadata.topics import TopicRecord
from scalable.services.audit import retention
from scalable.services.policies import MALFORMED_POLICY_ERRORS

MAX_CHANGES = 50
MAX_CHANGES_OF_ALL_TOPICS = 100_000
_TOPIC, _NAMESPACE, _SERVER = "topic.policy", "namespace.policy", "server"


class _Change(NamedTuple):
    at_ms: int
    level: str
    before: Any


class _Log(NamedTuple):
    """The changes by target, newest first. None is missing since `from_ms`."""

    changes: Mapping[str, list[_Change]]
    present_defaults: Mapping[str, Any]
    from_ms: int
    now_ms: int


@cache
def record_defaults() -> None:
    """Record this process's policy defaults if they are new. No audit event shows such a change."""
    latest = [policy for _, policy in policy_history.list_defaults(limit=1)]
    if latest != [settings.SCALABLE_POLICY_DEFAULTS]:
        policy_history.add_defaults(settings.SCALABLE_POLICY_DEFAULTS, since_ms=milliseconds(database_now()))


def read_policy_periods(topic: TopicRecord, from_ms: int, now_ms: int) -> list[PolicyPeriod]:
    """Return a topic's effective policies since a time, oldest first.

    The first period begins after `from_ms` if the earlier policies are not known.
    """
    log = _read_log(_list_targets(topic), from_ms, now_ms, created_ms=topic.created_at_ms, limit=MAX_CHANGES)
    return _undo(topic, log)


def read_all_policy_periods(
    topics: Iterable[ListedTopic], *, from_ms: int, to_ms: int, now_ms: int
) -> dict[int, list[PolicyPeriod]]:
    """Like `read_policy_periods`, by incarnation, for the periods that begin up to `to_ms`."""
    log = _read_log(None, from_ms, now_ms, limit=MAX_CHANGES_OF_ALL_TOPICS)
    return {topic.incarnation: _undo(topic, log, to_ms=to_ms) for topic in topics}


def to_thresholds(periods: Iterable[PolicyPeriod]) -> list[ThresholdPeriod]:
    return [
        ThresholdPeriod(period.from_ms, tuple(period.policy.split_thresholds.values())) for period in periods
    ]


def _list_targets(topic: TopicRecord | ListedTopic) -> list[str]:
    return [str(topic.name), f"{topic.name.tenant}/{topic.name.namespace}"]


def _read_log(
    targets: Collection[str] | None, from_ms: int, now_ms: int, *, created_ms: int = 0, limit: int
) -> _Log:
    events = audit.list_changes(targets, (_TOPIC, _NAMESPACE), from_ms=max(from_ms, created_ms), limit=limit)
    defaults = policy_history.list_defaults(limit=limit + 1)

    changes = defaultdict(list)
    for event in events:
        changes[event.target].append(_Change(event.at_ms, event.action, event.before))
    # The first recorded defaults also count for the time before their record.
    changes[_SERVER] = [_Change(at_ms, _SERVER, before) for (at_ms, _), (_, before) in pairwise(defaults)]

    known_ms = max(from_ms, now_ms - round(retention().total_seconds() * 1000))
    for listed in (events, changes[_SERVER]):
        if len(listed) >= limit:
            known_ms = max(known_ms, listed[-1].at_ms)
    return _Log(changes, defaults[0][1] if defaults else settings.SCALABLE_POLICY_DEFAULTS, known_ms, now_ms)


def _undo(topic: TopicRecord | ListedTopic, log: _Log, *, to_ms: int | None = None) -> list[PolicyPeriod]:
    """Undo the changes one by one, newest first, and return the periods that begin up to `to_ms`."""
    levels = {
        _TOPIC: topic.auto_scale_policy,
        _NAMESPACE: topic.namespace_policy,
        _SERVER: log.present_defaults,
    }
    periods = []

    def add_period(start_ms: int, end_ms: int) -> None:
        if to_ms is None or start_ms <= to_ms:
            policy = resolve(levels[_TOPIC], levels[_NAMESPACE], defaults=levels[_SERVER]).policy
            periods.append(PolicyPeriod(start_ms, end_ms, policy))

    by_level = (log.changes.get(target, []) for target in (*_list_targets(topic), _SERVER))
    end_ms = log.now_ms
    with suppress(*MALFORMED_POLICY_ERRORS):  # The history ends at a corrupt policy.
        for change in merge(*by_level, key=lambda change: change.at_ms, reverse=True):
            # Changes from before the topic's creation belong to a deleted topic of the same name.
            if change.at_ms < max(log.from_ms, topic.created_at_ms):
                break
            add_period(change.at_ms, end_ms)
            levels[change.level] = change.before
            end_ms = change.at_ms
        add_period(log.from_ms, end_ms)

    return periods[::-1]
