"""Queries for the usage that the capacity report is computed from."""

from collections.abc import Sequence

import msgspec
from django.db.models import Min

from scalable.db import prepared
from scalable.domain.access import SYSTEM_TENANT
from scalable.domain.names import TopicName
from scalable.domain.quotas import Quota
from scalable.domain.reports.usage_history import ExistingTopic, Step, TopicHistory, UsageSums
from scalable.domain.stats import HOUR_MS, MIN_GAP_MS
from scalable.metadata import consumer_history
from scalable.metadata.clock import milliseconds, optional_milliseconds, to_datetime
from scalable.models import (
    AuditEvent,
    DeletedTopicStats,
    Namespace,
    ReplicationLink,
    ReplicationSource,
    StatsGap,
    Tenant,
    Topic,
    UsageStep,
)

MAX_EXPIRED_TOPICS = 10_000

# The nodes and the database


def read_sums(start_ms: int) -> UsageSums | None:
    stored = UsageStep.objects.filter(pk=start_ms).values_list("sums", flat=True).first()
    return None if stored is None else msgspec.convert(stored, UsageSums)


def write_sums(start_ms: int, sums: UsageSums) -> None:
    row = UsageStep(start_ms=start_ms, sums=msgspec.to_builtins(sums))
    UsageStep.objects.bulk_create(
        [row], update_conflicts=True, unique_fields=["start_ms"], update_fields=["sums"]
    )


def list_sums(*, from_ms: int, to_ms: int) -> dict[int, UsageSums]:
    """Return the steps that start in a period, oldest first."""
    rows = UsageStep.objects.filter(start_ms__gte=from_ms, start_ms__lt=to_ms).order_by("start_ms")
    return {row.start_ms: msgspec.convert(row.sums, UsageSums) for row in rows}


def delete_old(*, before_ms: int) -> None:
    UsageStep.objects.filter(start_ms__lt=before_ms).delete()

    expired = DeletedTopicStats.objects.filter(deleted_at_ms__lt=before_ms)[:MAX_EXPIRED_TOPICS]
    incarnations = list(expired.values_list("pk", flat=True))
    consumer_history.expire(before_ms=before_ms, deleted_incarnations=incarnations)
    DeletedTopicStats.objects.filter(pk__in=incarnations).delete()


def read_installed_at_ms() -> int | None:
    """Return the creation time of the oldest topic. A migration creates the first, for the load samples."""
    return optional_milliseconds(Topic.objects.aggregate(first=Min("created_at"))["first"])


def list_observed(*, from_ms: int, to_ms: int) -> list[range]:
    """Return the times at which the collector ran during a period that has ended, oldest first."""
    gaps = StatsGap.objects.filter(to_ms__gt=from_ms, from_ms__lt=to_ms - MIN_GAP_MS).order_by("from_ms")

    observed = []
    start_ms = from_ms
    for gap in gaps:
        observed.append(range(start_ms, gap.from_ms))
        start_ms = max(start_ms, gap.to_ms)
    observed.append(range(start_ms, to_ms))
    return [period for period in observed if period]


# Topics
#
# The system's topics are left out, because the nodes do not count what is read from them.

_SELECT_HISTORIES = f"""
SELECT topic.id, namespace.tenant, namespace.name, topic.name,
       (extract(epoch FROM topic.created_at) * 1000)::bigint, {{deleted_at_ms}},
       coalesce(stats.storage_bytes, 0), coalesce(stats.active_segments, 0),
       ARRAY(SELECT ARRAY[{", ".join(Step._fields)}]::bigint[] FROM scalable_topicdelta
             WHERE topic_id = topic.id AND start_ms >= %(since_ms)s
               AND (step_ms = {HOUR_MS} OR active_segments <> 0)),
       topic.properties
FROM scalable_topic topic
JOIN scalable_namespace namespace ON namespace.id = topic.namespace_id
LEFT JOIN scalable_topicstats stats ON stats.topic_id = topic.id
WHERE namespace.tenant <> '{SYSTEM_TENANT}'
"""
_COLUMNS = ", ".join(TopicHistory._fields)
_KEEP_DELETED = f"""
INSERT INTO scalable_deletedtopicstats ({_COLUMNS})
{_SELECT_HISTORIES.format(deleted_at_ms="(extract(epoch FROM clock_timestamp()) * 1000)::bigint")}
AND topic.id = %(incarnation)s AND stats.topic_id IS NOT NULL
"""
# In one statement, a topic that is being deleted is found exactly once.
_LIST_HISTORIES = f"""
({_SELECT_HISTORIES.format(deleted_at_ms="NULL::bigint")}
 AND topic.id > %(after)s ORDER BY topic.id LIMIT %(limit)s)
UNION ALL
(SELECT {_COLUMNS} FROM scalable_deletedtopicstats
 WHERE incarnation > %(after)s AND deleted_at_ms > %(since_ms)s ORDER BY incarnation LIMIT %(limit)s)
ORDER BY 1 LIMIT %(limit)s
"""


def keep_deleted_topic(incarnation: int) -> None:
    """Copy a topic's stats history. Call this in the transaction that deletes the topic."""
    prepared.defer(_KEEP_DELETED, {"incarnation": incarnation, "since_ms": 0}, prepare=False)


def list_histories(*, since_ms: int, after: int, limit: int) -> list[TopicHistory]:
    """Return a page of the topics that existed at or after `since_ms`, ordered by incarnation."""
    rows = prepared.execute(
        _LIST_HISTORIES, {"since_ms": since_ms, "after": after, "limit": limit}, prepare=False
    )
    histories = map(TopicHistory._make, rows)
    return [history._replace(steps=[Step(*step) for step in history.steps]) for history in histories]


def rewind_properties(topics: Sequence[TopicHistory], *, at_ms: int) -> list[TopicHistory]:
    """Give the topics, which existed before `at_ms`, the properties of that time."""
    names = [str(TopicName(topic.tenant, topic.namespace, topic.name)) for topic in topics]
    changes = AuditEvent.objects.filter(
        action="topic.properties", outcome="done", target__in=names, at__gte=to_datetime(at_ms)
    )
    first_changes = {change.target: change for change in changes.order_by("target", "pk").distinct("target")}

    rewound = []
    for name, topic in zip(names, topics, strict=True):
        change = first_changes.get(name)
        # A change after the deletion belongs to a later topic of the same name.
        is_own = change and (topic.deleted_at_ms is None or milliseconds(change.at) < topic.deleted_at_ms)
        rewound.append(topic._replace(properties=change.before or {}) if change and is_own else topic)
    return rewound


def read_creation_times() -> dict[str, int]:
    """Return when each tenant and each `tenant/namespace` was created, in Unix milliseconds."""
    times = dict(Tenant.objects.values_list("name", "created_at"))
    for tenant, name, created_at in Namespace.objects.values_list("tenant", "name", "created_at"):
        times[f"{tenant}/{name}"] = created_at
    return {path: milliseconds(created_at) for path, created_at in times.items()}


def list_topics() -> list[ExistingTopic]:
    replicated_incarnations = {
        *ReplicationLink.objects.values_list("topic_id", flat=True),
        *ReplicationSource.objects.values_list("topic_id", flat=True),
    }
    rows = Topic.objects.exclude(namespace__tenant=SYSTEM_TENANT).values_list(
        "pk", "namespace__tenant", "namespace__name", "name", "quota", "namespace__quota"
    )

    return [
        ExistingTopic(
            incarnation,
            tenant,
            namespace,
            name,
            incarnation in replicated_incarnations,
            Quota.resolve(own, inherited),
        )
        for incarnation, tenant, namespace, name, own, inherited in rows
    ]
