"""Queries for the classic topics of attached Pulsar clusters. Writers must hold the cluster's lock."""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import astuple, dataclass
from typing import Any, NamedTuple

import msgspec
from django.db.models import Case, Count, F, Min, OuterRef, Q, QuerySet, Subquery, Sum, When

from scalable.domain.access import Scope
from scalable.domain.attached import classic_topics as rules
from scalable.domain.attached.classic_topics import Assessment, Sort
from scalable.domain.in_place_migration.plan import InPlaceState
from scalable.domain.names import TENANT_PREFIX, NamespaceName, TopicName
from scalable.metadata.clock import ClockTimestamp, seconds_from_now, to_datetime
from scalable.metadata.name_search import match_topic
from scalable.models import AttachedTopic, ClassicNamespace, ClassicTopic, InPlaceMigration, Segment

STALE_AFTER_SECONDS = 180
"""Figures are unknown once their namespace has missed two listings."""
WRITE_BATCH_SIZE = 500

_FIGURES = ("msg_rate_in", "msg_rate_out", "msg_backlog", "storage_size")
_SORT_COLUMNS = {
    "published": "msg_rate_in",
    "delivered": "msg_rate_out",
    "backlog": "msg_backlog",
    "storage": "storage_size",
    "reasons": "reason_count",
}

# Polls


def select_namespaces(cluster_id: int, local_names: Mapping[str, NamespaceName]) -> None:
    """Keep a row for exactly these namespaces, which are given by their names in Pulsar."""
    rows = ClassicNamespace.objects.filter(cluster_id=cluster_id)
    stored = set(rows.values_list("remote_name", flat=True))
    if deselected := stored - local_names.keys():
        rows.filter(remote_name__in=deselected).delete()

    ClassicNamespace.objects.bulk_create(
        ClassicNamespace(cluster_id=cluster_id, remote_name=remote, tenant=local.tenant, name=local.namespace)
        for remote, local in local_names.items()
        if remote not in stored
    )


class DueNamespace(NamedTuple):
    row_id: int
    name: NamespaceName
    remote_name: NamespaceName


def list_due_namespaces(cluster_id: int, *, tried_until_ms: int) -> list[DueNamespace]:
    """Return the namespaces that have not been tried since a time, the longest waiting first."""
    is_due = Q(tried_at=None) | Q(tried_at__lte=to_datetime(tried_until_ms))
    rows = ClassicNamespace.objects.filter(is_due, cluster_id=cluster_id)
    return [
        DueNamespace(row.pk, NamespaceName(row.tenant, row.name), NamespaceName.parse(row.remote_name))
        for row in rows.order_by(F("tried_at").asc(nulls_first=True), "remote_name")
    ]


def list_scalable_topics(namespace: NamespaceName) -> dict[str, set[int]]:
    """Return the names of a namespace's mirrors, with the indexes of the old partitions that each has."""
    mirrors = _select_mirrors(namespace)
    old_partitions = read_old_partitions(mirrors.values("pk"))
    return {name: old_partitions.get(pk, set()) for pk, name in mirrors.values_list("pk", "topic__name")}


def read_old_partitions(incarnations: Collection[int] | QuerySet[Any, Any]) -> dict[int, set[int]]:
    """Return the segment ids of migrated topics' old partitions, which are their indexes too."""
    migrated = AttachedTopic.objects.filter(pk__in=incarnations, epoch_offset__gt=0)
    partitions = Segment.objects.filter(topic_id__in=migrated.values("pk"), created_epoch=0)

    ids_by_topic = defaultdict(set)
    for incarnation, segment_id in partitions.values_list("topic_id", "segment_id"):
        ids_by_topic[incarnation].add(segment_id)
    return dict(ids_by_topic)


def _select_mirrors(namespace: NamespaceName) -> QuerySet[AttachedTopic]:
    return AttachedTopic.objects.filter(
        topic__namespace__tenant=namespace.tenant, topic__namespace__name=namespace.namespace
    )


def read_migrated_names(namespace: DueNamespace) -> dict[str, list[str]]:
    """Return the classic topics that have a migrated topic's name, with their stray partitions."""
    rows = ClassicTopic.objects.filter(namespace_id=namespace.row_id)
    namesakes = _select_mirrors(namespace.name).filter(topic__name__in=rows.values("name"))
    offsets = dict(namesakes.values_list("topic__name", "epoch_offset"))

    # A mirror that was created after the pruning has no trace of the migration.
    tenant, namespace_name = astuple(namespace.name)
    full_names = {str(TopicName(tenant, namespace_name, name)): name for name in offsets}
    completed = InPlaceMigration.objects.filter(topic__in=full_names, state=InPlaceState.COMPLETED)
    names = [full_names[topic] for topic in completed.values_list("topic", flat=True)]
    names += [name for name, offset in offsets.items() if offset]

    stored = rows.filter(name__in=names).values_list("name", "stray_partitions")
    return {name: strays or [] for name, strays in stored}


def write_strays(namespace_id: int, name: str, strays: list[str]) -> None:
    ClassicTopic.objects.filter(namespace_id=namespace_id, name=name).update(stray_partitions=strays or None)


def count_other_topics(cluster_id: int, namespace_id: int) -> int:
    rows = ClassicTopic.objects.filter(namespace__cluster_id=cluster_id)
    return rows.exclude(namespace_id=namespace_id).count()


def read_digests(namespace_id: int) -> dict[str, str]:
    return dict(ClassicTopic.objects.filter(namespace_id=namespace_id).values_list("name", "digest"))


def write_topics(namespace_id: int, topics: Sequence[tuple[rules.ClassicTopic, str]]) -> None:
    """Insert or replace topics, each with its digest."""
    rows = []
    for topic, digest in topics:
        row = ClassicTopic(
            namespace_id=namespace_id,
            name=topic.name.name,
            partition_count=topic.partition_count,
            digest=digest,
        )
        if assessment := topic.assessment:
            row.assessment = msgspec.to_builtins(assessment)
            row.reason_count = len(assessment.reasons)
            for column in _FIGURES:
                setattr(row, column, getattr(assessment.figures, column))
        rows.append(row)

    ClassicTopic.objects.bulk_create(
        rows,
        batch_size=WRITE_BATCH_SIZE,
        update_conflicts=True,
        unique_fields=["namespace", "name"],
        update_fields=["partition_count", "digest", "assessment", "reason_count", *_FIGURES],
    )


def delete_topics(namespace_id: int, names: Collection[str]) -> None:
    ClassicTopic.objects.filter(namespace_id=namespace_id, name__in=names).delete()


def delete_topic(name: TopicName) -> None:
    _filter_name(ClassicTopic.objects.all(), name).delete()


def record_listing(
    namespace_id: int, *, at_ms: int, has_reports: bool, excess_topics: int, invalid_topics: int
) -> None:
    ClassicNamespace.objects.filter(pk=namespace_id).update(
        tried_at=to_datetime(at_ms),
        listed_at=ClockTimestamp(),
        error=None,
        has_reports=has_reports,
        excess_topics=excess_topics,
        invalid_topics=invalid_topics,
    )


def record_failure(namespace_id: int, *, at_ms: int, error: str) -> None:
    ClassicNamespace.objects.filter(pk=namespace_id).update(tried_at=to_datetime(at_ms), error=error)


# Reading


def visible_namespaces(
    scopes: Collection[Scope] | None, namespace: NamespaceName | None
) -> QuerySet[ClassicNamespace]:
    """Return the namespaces that lie in a scope. A topic's scope does not select its namespace.

    A namespace that is no longer selected is closed at once, although its row stays until the next poll.
    """
    is_selected = Q(cluster__namespaces=[]) | Q(cluster__namespaces__contains=[F("remote_name")])
    rows = ClassicNamespace.objects.filter(is_selected, cluster__detaching=False)
    if namespace:
        rows = rows.filter(tenant=namespace.tenant, name=namespace.namespace)
    if scopes is None:
        return rows

    in_tenants = Q(tenant__in=[scope.tenant for scope in scopes if not scope.namespace])
    granted = (scope for scope in scopes if scope.namespace and not scope.topic)
    in_namespaces = (Q(tenant=scope.tenant, name=scope.namespace) for scope in granted)
    return rows.filter(Q(in_tenants, *in_namespaces, _connector=Q.OR))


def find_topic(name: TopicName) -> rules.ClassicTopic | None:
    namespaces = visible_namespaces(None, NamespaceName(name.tenant, name.namespace))
    found = _to_topics(_filter_name(ClassicTopic.objects.filter(namespace__in=namespaces), name))
    return found[0] if found else None


def read_strays() -> dict[int, list[str]]:
    """Return the stray partitions by the incarnation of the migrated topic whose name they have."""
    mirror = AttachedTopic.objects.filter(
        topic__namespace__tenant=OuterRef("namespace__tenant"),
        topic__namespace__name=OuterRef("namespace__name"),
        topic__name=OuterRef("name"),
    )
    rows = ClassicTopic.objects.filter(stray_partitions__isnull=False)
    found = rows.annotate(incarnation=Subquery(mirror.values("pk"))).exclude(incarnation=None)
    return {row.incarnation: row.stray_partitions or [] for row in found}


def search_topics(
    namespaces: QuerySet[ClassicNamespace],
    *,
    search: str,
    sort: Sort,
    descending: bool,
    limit: int,
    offset: int,
) -> tuple[list[rules.ClassicTopic], int]:
    """Return a page and the number of matches. Topics with unknown figures come last in either order."""
    rows = ClassicTopic.objects.filter(namespace__in=namespaces)
    if search.startswith(TENANT_PREFIX):  # For example, `pulsar.prod.` selects a cluster.
        rows = rows.filter(match_topic(search) | Q(namespace__tenant__startswith=search))
    elif search:
        rows = rows.filter(match_topic(search))

    by_name = [F("namespace__tenant"), F("namespace__name"), F("name")]
    keys: list[Any] = by_name
    if sort == "partitions":
        keys = [F("partition_count")]
    elif sort != "name":
        keys = [Case(When(_is_current(), then=_SORT_COLUMNS[sort]))]

    order = [key.desc(nulls_last=True) if descending else key.asc(nulls_last=True) for key in keys]
    return _to_topics(rows.order_by(*order, *by_name), limit=limit, offset=offset), rows.count()


@dataclass(frozen=True, slots=True)
class ClusterSummary:
    """The totals of some of a cluster's namespaces. The sums leave out the `unknown_topics`.

    `pending_namespaces` have not been tried yet. `error` is that of one of the `failed_namespaces`.
    """

    cluster: str
    is_reachable: bool
    pending_namespaces: int
    failed_namespaces: int
    error: str | None
    namespaces_without_reports: int
    excess_topics: int
    invalid_topics: int
    topics: int = 0
    unknown_topics: int = 0
    msg_rate_in: float | None = None
    msg_backlog: int | None = None


def summarize(namespaces: QuerySet[ClassicNamespace]) -> list[ClusterSummary]:
    """Return a summary for each cluster, in name order."""
    listings = namespaces.values("cluster__name", "cluster__reachable").annotate(
        pending=Count("pk", filter=Q(tried_at=None)),
        failed=Count("error"),
        first_error=Min("error"),
        without_reports=Count("pk", filter=Q(has_reports=False)),
        excess=Sum("excess_topics"),
        invalid=Sum("invalid_topics"),
    )
    topics = ClassicTopic.objects.filter(namespace__in=namespaces)
    totals = topics.values_list("namespace__cluster__name").annotate(
        total=Count("pk"),
        unknown=Count("pk") - Count("msg_rate_in", filter=_is_current()),
        rate=Sum("msg_rate_in", filter=_is_current()),
        backlog=Sum("msg_backlog", filter=_is_current()),
    )
    totals_by_cluster = {cluster: figures for cluster, *figures in totals}

    return [
        ClusterSummary(
            row["cluster__name"],
            row["cluster__reachable"],
            row["pending"],
            row["failed"],
            row["first_error"],
            row["without_reports"],
            row["excess"],
            row["invalid"],
            *totals_by_cluster.get(row["cluster__name"], ()),
        )
        for row in listings.order_by("cluster__name")
    ]


def _is_current() -> Q:
    listed_after = seconds_from_now(-STALE_AFTER_SECONDS)
    return Q(namespace__listed_at__gt=listed_after, namespace__cluster__reachable=True)


def _filter_name(rows: QuerySet[ClassicTopic], name: TopicName) -> QuerySet[ClassicTopic]:
    return rows.filter(namespace__tenant=name.tenant, namespace__name=name.namespace, name=name.name)


def _to_topics(rows: QuerySet[ClassicTopic], *, limit: int = 1, offset: int = 0) -> list[rules.ClassicTopic]:
    current = rows.annotate(current_assessment=Case(When(_is_current(), then="assessment")))
    columns = current.values_list(
        "namespace__tenant",
        "namespace__name",
        "name",
        "partition_count",
        "current_assessment",
        "stray_partitions",
    )
    return [
        rules.ClassicTopic(
            TopicName(tenant, namespace, name),
            partition_count,
            msgspec.convert(stored, Assessment | None),
            tuple(strays or ()),
        )
        for tenant, namespace, name, partition_count, stored, strays in columns[offset : offset + limit]
    ]
