"""Tell whether the applications of replicated topics can move to this installation.

See docs/design/replication.md#failover.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from django.db import transaction

from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.errors import InvalidName, InvalidParameter
from scalable.domain.failover import (
    READINESS_BY_URGENCY,
    Difference,
    Readiness,
    Replica,
    Risk,
    check_replay,
    check_results,
    compare_settings,
    describe_missing_topic,
    find_replay_time,
    find_risks,
    judge,
)
from scalable.domain.names import SettingScope, TopicName
from scalable.metadata.access import AccessRules, TopicSelector
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.replication import failover as facts
from scalable.metadata.replication import sources
from scalable.metadata.replication.failover import SourceStatus
from scalable.metadata.stats import count_consumers
from scalable.metadata.subscriptions import list_for_topics
from scalable.metadata.write_pauses import list_paused_roles
from scalable.services import audit, quotas
from scalable.services.access import authorization
from scalable.services.access.authorization import visible_scopes
from scalable.services.access.identity import Claims
from scalable.services.replication import standby
from scalable.storage.registry import get_storage

MAX_SOURCES = 20_000
"""The most pairs of a topic and a source that one check examines."""
NO_TOPIC = 0
"""The incarnation of a topic that does not exist here."""
ALL_TOPICS = TopicSelector(None, None, "")


@dataclass(frozen=True, slots=True)
class TopicCheck:
    """The result for one topic and source.

    `replay_times` has the time to which a processor must seek, by replicated subscription.
    """

    status: SourceStatus
    risks: Sequence[Risk]
    replay_times: Sequence[tuple[str, int]] = ()

    @property
    def readiness(self) -> Readiness:
        return judge(self.risks)


class SourceSummary(NamedTuple):
    """The result for all selected topics of one source. `complete_at_ms` is None if it is unknown for any."""

    name: str
    lineage_id: str
    readiness: Readiness
    complete_at_ms: int | None
    topics: int
    ready_topics: int


class FailoverCheck(NamedTuple):
    """A page of topics, with the least ready first. `sources` and `readiness` cover all pages."""

    checked_at_ms: int
    sources: list[SourceSummary]
    topics: list[TopicCheck]

    @property
    def readiness(self) -> Readiness:
        """An installation that receives nothing is not ready to take over."""
        states = [source.readiness for source in self.sources]
        return min(states, key=READINESS_BY_URGENCY.index, default="not_ready")


def check_failover(
    *, subject: Subject, selector: TopicSelector, settle_ms: int = 0, limit: int, offset: int
) -> FailoverCheck:
    """Check the selected topics that the subject can see. Raises InvalidParameter if there are too many.

    Acknowledgements of the last `settle_ms` may still be waiting for their results.
    """
    scopes = visible_scopes(subject=subject)
    statuses = facts.list_sources(selector.select(scopes), limit=MAX_SOURCES + 1)
    if len(statuses) > MAX_SOURCES:
        problem = f"it selects more than {MAX_SOURCES:,} replicated topics, so check fewer at a time"
        raise InvalidParameter(parameter="namespace", value=str(selector.namespace or ""), problem=problem)

    now_ms = milliseconds(database_now())
    checks = list(_check_topics(statuses, scopes, now_ms))
    if selector.topic is None and not selector.search:
        checks += _find_missing_topics(statuses, scopes)

    # A processor's results can be in any topic, so the selection is too narrow.
    completeness = facts.find_completeness(ALL_TOPICS.select(scopes))
    complete_times = {lineage_id: source.complete_at_ms for lineage_id, source in completeness.items()}
    checks = list(_add_replays(checks, complete_times, now_ms=now_ms, settle_ms=settle_ms))

    checks.sort(key=lambda check: (READINESS_BY_URGENCY.index(check.readiness), check.status.topic.path))
    return FailoverCheck(now_ms, _summarize(checks), checks[offset : offset + limit])


def _check_topics(
    statuses: Sequence[SourceStatus], scopes: Collection[Scope] | None, now_ms: int
) -> Iterator[TopicCheck]:
    incarnations = {status.incarnation for status in statuses}
    settings = facts.read_settings(incarnations)
    subscriptions = facts.describe_subscriptions(incarnations)
    consumed = _list_consumed(incarnations)
    reached_limits = quotas.find_reached_limits(incarnations)
    paused_writers = list_paused_roles(incarnations)
    rules = authorization.rules.refresh()

    for status in statuses:
        if status.incarnation not in settings:  # The topic has just been deleted.
            continue
        replica = Replica(
            topic=status.topic,
            source=status.source,
            complete_at_ms=status.complete_at_ms,
            description=status.description,
            settings=settings[status.incarnation],
            subscriptions={local.name: local for local in subscriptions[status.incarnation]},
            consumed_subscriptions=consumed[status.incarnation],
            reached_limits=reached_limits.get(status.incarnation, ()),
            is_allowed=partial(_is_allowed, rules, status.topic),
            is_visible=partial(_is_visible, scopes, status.topic),
            paused_writers=paused_writers.get(status.incarnation, ()),
        )
        yield TopicCheck(status, find_risks(replica, now_ms=now_ms))


def _list_consumed(incarnations: Collection[int]) -> defaultdict[int, set[str]]:
    """Return the names of the subscriptions that have consumers, by topic."""
    records = list_for_topics(list(incarnations))
    consumers = count_consumers([record.subscription_id for record in records], incarnations)

    names = defaultdict(set)
    for record in records:
        if record.subscription_id in consumers:
            names[record.incarnation].add(record.name)
    return names


def _is_allowed(
    rules: AccessRules, neighbour: TopicName, role: str, permission: Permission, name: str
) -> bool:
    """Return whether a role has a permission on the topic `name` in the namespace of `neighbour`."""
    subject = authorization.build_subject(Claims(role), known=rules)
    scope = Scope(neighbour.tenant, neighbour.namespace, name)
    return authorization.has_permission(subject=subject, permission=permission, scope=scope, known=rules)


def _is_visible(scopes: Collection[Scope] | None, neighbour: TopicName, name: str) -> bool:
    """Return whether the scopes include the topic `name` in the namespace of `neighbour`."""
    enclosing = Scope(neighbour.tenant, neighbour.namespace, name).enclosing
    return scopes is None or any(scope in scopes for scope in enclosing)


def _find_missing_topics(
    statuses: Sequence[SourceStatus], scopes: Collection[Scope] | None
) -> Iterator[TopicCheck]:
    """Yield the visible topics whose links do not run, and that have no source here.

    `statuses` must have all visible topics of their namespaces.
    """
    by_namespace = defaultdict(list)
    for status in statuses:
        by_namespace[status.topic.tenant, status.topic.namespace, status.lineage_id].append(status)

    for (tenant, namespace, _), namespace_statuses in by_namespace.items():
        latest = max(namespace_statuses, key=lambda status: status.complete_at_ms or 0)
        waiting_names = set(latest.description.waiting_topics) if latest.description else set()

        for name in waiting_names - {status.topic.name for status in namespace_statuses}:
            with suppress(InvalidName):  # The source is not trusted.
                topic = TopicName(tenant, namespace, name)
                missing = latest._replace(
                    topic=topic, incarnation=NO_TOPIC, complete_at_ms=None, description=None
                )
                if _is_visible(scopes, latest.topic, name):
                    yield TopicCheck(missing, [describe_missing_topic(latest.source)])


def _add_replays(
    checks: Sequence[TopicCheck], complete_times: Mapping[str, int | None], *, now_ms: int, settle_ms: int
) -> Iterator[TopicCheck]:
    histories = facts.read_advances({check.status.incarnation for check in checks})
    settings = facts.read_settings(list(histories))
    backlog_times = _read_backlog_times(list(histories))

    for check in checks:
        incarnation = check.status.incarnation
        if incarnation not in settings:
            yield check
            continue

        # While the completeness of a topic is unknown, any result can be missing.
        complete_at_ms = complete_times.get(check.status.lineage_id) or 0
        risks = list(check.risks)
        replay_times = []
        for name, history in sorted(histories[incarnation].items()):
            time_ms = find_replay_time(
                history.advances,
                complete_at_ms=complete_at_ms,
                backlog_from_ms=backlog_times.get((incarnation, name)),
                is_queue=history.is_queue,
            )
            if time_ms is None:
                continue

            # The stored times are rounded to milliseconds, and the seek must not pass the message.
            replay_times.append((name, time_ms - 1))
            skipped = check_results(
                check.status.topic,
                name,
                history.advances,
                complete_at_ms=complete_at_ms,
                settled_at_ms=now_ms - settle_ms,
                replay_from_ms=time_ms - 1,
            )
            deleted = check_replay(
                name,
                history.advances,
                complete_at_ms=complete_at_ms,
                retention_seconds=settings[incarnation].retention_seconds,
                now_ms=now_ms,
            )
            risks += [risk for risk in (skipped, deleted) if risk]

        yield TopicCheck(check.status, risks, replay_times)


def _read_backlog_times(incarnations: list[int]) -> dict[tuple[int, str], int]:
    """Return when the oldest unacknowledged message was stored, by topic and subscription."""
    if not incarnations:
        return {}

    times_ms: dict[tuple[int, str], int] = {}
    for lag in get_storage().lags(incarnations=incarnations):
        if lag.backlog and lag.oldest_at_ms is not None:
            key = lag.incarnation, lag.subscription
            times_ms[key] = min(lag.oldest_at_ms, times_ms.get(key, lag.oldest_at_ms))
    return times_ms


def _summarize(checks: Sequence[TopicCheck]) -> list[SourceSummary]:
    by_source = defaultdict(list)
    for check in checks:
        by_source[check.status.source, check.status.lineage_id].append(check)

    summaries = []
    for (name, lineage_id), topics in sorted(by_source.items()):
        states = [check.readiness for check in topics]
        oldest_ms = min(check.status.complete_at_ms or 0 for check in topics)
        summaries.append(
            SourceSummary(
                name=name,
                lineage_id=lineage_id,
                readiness=min(states, key=READINESS_BY_URGENCY.index),
                complete_at_ms=oldest_ms or None,
                topics=len(topics),
                ready_topics=states.count("ready"),
            )
        )
    return summaries


def find_differences() -> Iterator[tuple[SourceStatus, list[Difference]]]:
    """Yield each topic and source whose settings differ in a way that matters for a failover."""
    statuses = facts.list_sources(ALL_TOPICS.select(None), limit=MAX_SOURCES)
    settings = facts.read_settings({status.incarnation for status in statuses})

    for status in statuses:
        local_settings = settings.get(status.incarnation)
        if not local_settings or not status.description:
            continue

        if differences := list(compare_settings(local_settings, status.description)):
            yield status, differences


def measure_source_lags() -> dict[str, float]:
    """Return the seconds since all topics of a source were complete, by its name, if that is known."""
    completeness = facts.find_completeness(ALL_TOPICS.select(None))
    now_ms = milliseconds(database_now()) if completeness else 0
    return {
        source: (now_ms - complete_at_ms) / 1000
        for source, complete_at_ms in completeness.values()
        if complete_at_ms is not None and complete_at_ms <= now_ms
    }


@transaction.atomic
def forget_source(*, scope: SettingScope, lineage_id: str) -> None:
    """Leave a source out of the check for the topics of a scope, until it sends again.

    Its messages and their deduplication state stay. Raises InvalidParameter.
    """
    incarnations = sources.list_topics(scope, lineage_id)
    if not incarnations:
        problem = f"{scope} receives no messages from this installation"
        raise InvalidParameter(parameter="lineageId", value=lineage_id, problem=problem)

    sources.forget(incarnations, lineage_id)
    audit.record("replication.forget", scope, before={"lineageId": lineage_id})
    transaction.on_commit(lambda: standby.forget_peer(lineage_id, incarnations=incarnations))
