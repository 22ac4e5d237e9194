"""Queries for the stored problems, and for the facts that they are found from. None is made per topic."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import fields
from datetime import timedelta
from sys import maxsize
from typing import Any, NamedTuple

from django.core.exceptions import EmptyResultSet
from django.db import connection
from django.db.models import (
    Case,
    Count,
    DurationField,
    Exists,
    ExpressionWrapper,
    F,
    OuterRef,
    Q,
    QuerySet,
    Subquery,
    Sum,
    TextField,
    Value,
    When,
)
from django.db.models.functions import Coalesce, Concat, Least, Now

from scalable.db import prepared
from scalable.db.rows import update_rows
from scalable.domain import replication
from scalable.domain.access import SYSTEM_TENANT, Permission, Scope
from scalable.domain.diagnosis.problems import (
    KINDS,
    OUTLOOK_SUBJECT,
    SUBSCRIPTION_SUBJECT,
    LinkFacts,
    Problem,
    ProblemFilter,
    ProblemKind,
    Resource,
    Severity,
    StatusFilter,
    Thresholds,
)
from scalable.domain.names import TENANT_PREFIX, TopicName
from scalable.domain.quotas import Quota
from scalable.domain.replication import LinkState
from scalable.domain.subscriptions.dead_letters import RETRY_SUFFIX
from scalable.domain.subscriptions.pauses import Pause
from scalable.domain.subscriptions.standby import Sharing
from scalable.metadata import attached, stats
from scalable.metadata.clock import milliseconds, optional_milliseconds
from scalable.metadata.dead_letters import IS_DEAD_LETTER_TOPIC, IS_DECLARED, name_dead_letter_topic
from scalable.metadata.dependents import Writer
from scalable.metadata.diagnosis import search
from scalable.metadata.quotas import resolve_limit
from scalable.metadata.replication import standby
from scalable.metadata.replication.links import LINK_STATE
from scalable.models import (
    Namespace,
    ReplicationLink,
    ReplicationSource,
    Subscription,
    Topic,
    TopicStats,
    TopicWriter,
)
from scalable.models import Problem as ProblemRow

# Stored problems

ROWS_PER_STATEMENT = 1_000
_COLUMNS = tuple(field.name for field in fields(Problem) if field.name != "problem_id")
_ORDER = (
    "severity",
    Case(*(When(kind=kind, then=rank) for rank, kind in enumerate(KINDS))),
    "started_at_ms",
    "pk",
)
"""The same order as `Problem.rank`, which decides the status of a topic."""

_NEWS_AT_MS = Case(
    When(severity="critical", then=Coalesce("changed_at_ms", "found_at_ms")), default="found_at_ms"
)
"""When a problem was found or became critical. Its start can be much earlier."""

# The kinds take turns, and within a kind the tenants do, each with its newest problem first. A problem also
# keeps its place among the newest of its kind, or the old problems of many tenants could push out a new one.
# The ORM cannot order one window by another.
_TAKE_TURNS = """
WITH of_tenant AS (
    SELECT *, row_number() OVER (
        PARTITION BY is_silenced, severity, kind, tenant ORDER BY news_at_ms DESC, started_at_ms DESC, id
    ) AS tenant_turn FROM ({candidates}) AS candidate
), of_kind AS (
    SELECT *, least(
        row_number() OVER (same_kind ORDER BY tenant_turn, news_at_ms DESC, started_at_ms DESC, id),
        row_number() OVER (same_kind ORDER BY news_at_ms DESC, started_at_ms DESC, id)
    ) AS turn FROM of_tenant WINDOW same_kind AS (PARTITION BY is_silenced, severity, kind)
), page AS (
    SELECT id, row_number() OVER (
        ORDER BY is_silenced, CASE WHEN %s THEN severity END, turn, severity,
                 array_position(%s::text[], kind::text), tenant_turn, id
    ) AS place FROM of_kind ORDER BY place LIMIT %s OFFSET %s
)
SELECT problem.* FROM page JOIN scalable_problem problem USING (id) ORDER BY place
"""

IS_KNOWN = Q(kind__in=KINDS)
"""Excludes the kinds of a later version. This version cannot tell who may see such a problem."""
IS_OUTLOOK = Q(kind="capacity") | Q(kind="quota", subject__startswith=OUTLOOK_SUBJECT)
"""Includes the form of version 0.5, which the history keeps."""


class Audience(NamedTuple):
    """Whose problems to read.

    The outlook of a tenant or namespace rests on all of its topics, so it must also lie in one of `scopes`,
    unless that is None. `with_cluster` adds the cluster's own outlooks and credentials.
    """

    topics: QuerySet[Topic]
    scopes: Collection[Scope] | None
    with_cluster: bool


class Stored(NamedTuple):
    """A problem's row. Some kinds must persist for a while after `found_at_ms` before users see them.

    Until then, `is_open` is false, like a Prometheus alert that is still pending.
    """

    problem: Problem
    found_at_ms: int
    is_open: bool


def lock() -> None:
    """Serialize the transactions that change problems."""
    prepared.execute("SELECT pg_advisory_xact_lock('scalable_problem'::regclass::bigint)")


def read_stored(
    kinds: Collection[ProblemKind] | None, *, tenants: Collection[str] | None = None
) -> list[Stored]:
    """Return the problems of these kinds. None selects all kinds, including those of a later version."""
    rows = ProblemRow.objects.all() if kinds is None else ProblemRow.objects.filter(kind__in=kinds)
    if tenants is not None:
        rows = rows.filter(tenant__in=tenants)

    stored_problems = []
    for row in rows.values("found_at_ms", "is_open", *_COLUMNS, problem_id=F("pk")):
        values: dict[str, Any] = dict(row)
        found_at_ms = values.pop("found_at_ms")
        is_open = values.pop("is_open")
        stored_problems.append(Stored(Problem(**values), found_at_ms, is_open))
    return stored_problems


def write(changed: Sequence[Stored]) -> None:
    """Insert or update problems."""
    rows = [
        ProblemRow(
            pk=problem.problem_id,
            found_at_ms=found_at_ms,
            is_open=is_open,
            **{name: getattr(problem, name) for name in _COLUMNS},
        )
        for problem, found_at_ms, is_open in changed
    ]

    changing_columns = [
        "severity",
        "summary",
        "fix",
        "details",
        "is_open",
        "changed_at_ms",
        "silenced_until_ms",
        "owner",
        "runbook",
    ]
    update_rows([row for row in rows if row.pk], changing_columns)
    ProblemRow.objects.bulk_create([row for row in rows if not row.pk], batch_size=ROWS_PER_STATEMENT)


def delete(problems: Iterable[Problem]) -> None:
    problem_ids = [problem.problem_id for problem in problems if problem.problem_id is not None]
    ProblemRow.objects.filter(pk__in=problem_ids).delete()


def list_problems(audience: Audience, wanted: ProblemFilter, *, limit: int, offset: int) -> list[Problem]:
    """Return a page of the problems that affect the audience. Critical ones come before warnings."""
    return _take_turns(_select(audience, wanted), is_critical_first=True, limit=limit, offset=offset)


def list_for_alerts(audience: Audience, *, limit: int) -> list[Problem]:
    """Let the severities take turns too, because a new warning needs an alert beside many critical ones."""
    return _take_turns(_affecting(audience), is_critical_first=False, limit=limit)


def list_matching(condition: Q, *, limit: int) -> list[Problem]:
    """Return the problems whose rows meet a condition, in the order of `list_problems`."""
    return _take_turns(_current().filter(condition), is_critical_first=True, limit=limit)


def _take_turns(
    rows: QuerySet[ProblemRow], *, is_critical_first: bool, limit: int, offset: int = 0
) -> list[Problem]:
    candidates = rows.values("id", "kind", "severity", "tenant", "started_at_ms").annotate(
        is_silenced=Q(silenced_until_ms__isnull=False), news_at_ms=_NEWS_AT_MS
    )
    try:
        sql, parameters = candidates.query.sql_with_params()
    except EmptyResultSet:
        return []

    statement = _TAKE_TURNS.format(candidates=sql)
    page = ProblemRow.objects.raw(statement, [*parameters, is_critical_first, list(KINDS), limit, offset])
    return [Problem(problem_id=row.pk, **{name: getattr(row, name) for name in _COLUMNS}) for row in page]


def count_problems(audience: Audience) -> dict[tuple[Any, Severity], int]:
    """Count the problems that affect the audience, by kind and severity."""
    rows: Any = _affecting(audience).values_list("kind", "severity").annotate(count=Count("pk"))
    return {(kind, severity): count for kind, severity, count in rows}


def count_matches(audience: Audience, wanted: ProblemFilter) -> int:
    return _select(audience, wanted).count()


def count_unsilenced_groups(audience: Audience) -> dict[Severity, int]:
    """Count each `Problem.group` once, under the highest severity of its problems that are not silenced."""
    group = Concat(
        "kind", Value(" "), search.CAUSE, Value(" "), search.SUBSCRIPTION, output_field=TextField()
    )
    counts = _select(audience, ProblemFilter(is_silenced=False)).aggregate(
        total=Count(group, distinct=True), critical=Count(group, distinct=True, filter=Q(severity="critical"))
    )
    return {"critical": counts["critical"], "warning": counts["total"] - counts["critical"]}


def _select(audience: Audience, wanted: ProblemFilter) -> QuerySet[ProblemRow]:
    """`ProblemFilter.matches` in SQL."""
    rows = _affecting(audience).filter(search.has_words(wanted.words))
    if wanted.kind:
        rows = rows.filter(kind=wanted.kind)
    if wanted.is_silenced is not None:
        rows = rows.filter(silenced_until_ms__isnull=not wanted.is_silenced)
    if wanted.to_ms is not None:
        rows = rows.alias(from_ms=Coalesce("changed_at_ms", "started_at_ms")).filter(
            from_ms__lte=wanted.to_ms
        )
    return rows


def read_worst(names: Collection[str]) -> list[Problem]:
    """Return the most urgent problem of each topic with such a name, and of each namespace and tenant."""
    scope = ("tenant", "namespace", "topic")
    rows = _current().filter(topic__in=[*names, ""]).exclude(tenant="").exclude(IS_OUTLOOK, topic="")
    return _to_problems(rows.order_by(*scope, *_ORDER).distinct(*scope))


def filter_by_status(topics: QuerySet[Topic], status: StatusFilter) -> QuerySet[Topic]:
    """Keep the topics to which `read_worst` gives this status."""
    of_scopes = Q(incarnation=None, tenant=OuterRef("namespace__tenant")) & ~IS_OUTLOOK
    of_scopes &= Q(namespace="") | Q(namespace=OuterRef("namespace__name"))
    affecting = _open().filter(Q(incarnation=OuterRef("pk")) | of_scopes)

    if status == "healthy":
        return topics.filter(~Exists(affecting)).exclude(_is_unknown())
    if status == "unhealthy":
        return topics.filter(Exists(affecting))
    worst_kind = Subquery(affecting.order_by(*_ORDER).values("kind")[:1])
    return topics.alias(worst_kind=worst_kind).filter(worst_kind=status)


def find_stale_paths(paths: Collection[str]) -> set[str]:
    """Return those of the topics that are attached and stale. Local topics need no query."""
    return attached.filter_paths(paths, Q(pk__in=attached.select_stale()))


def find_unknown_paths(paths: Collection[str]) -> set[str]:
    """Like `find_stale_paths`, but also return the topics with a subscription whose backlog is unknown."""
    return attached.filter_paths(paths, _is_unknown())


def _is_unknown() -> Q:
    return Q(pk__in=attached.select_stale()) | Q(pk__in=_select_unknown_backlogs())


def list_topics_with_unknown_backlog() -> list[int]:
    return list(_select_unknown_backlogs())


def _select_unknown_backlogs() -> QuerySet[TopicStats, int]:
    return TopicStats.objects.filter(is_backlog_known=False).values_list("pk", flat=True)


def read_of_stale_topics(kinds: Collection[ProblemKind]) -> list[Problem]:
    """A topic that is polled again still counts as stale here until it has been measured again."""
    unmeasured = TopicStats.objects.filter(is_stale=True).values("pk")
    is_stale = Q(incarnation__in=attached.select_stale()) | Q(incarnation__in=unmeasured)
    return _to_problems(_open().filter(is_stale, kind__in=kinds))


def has_tenants(audience: Audience, *, prefix: str) -> bool:
    """Return whether the audience has a topic whose tenant's name starts like this."""
    return audience.topics.filter(namespace__tenant__startswith=prefix).exists()


def read_for_subscriptions(topic_names: Collection[str], names: Collection[str]) -> list[Problem]:
    """Return the problems that can affect subscriptions with these names, in topics with these names."""
    subjects = [SUBSCRIPTION_SUBJECT + name for name in names]
    is_about_subscription = Q(kind="lag", subject__in=names) | Q(kind="replication", subject__in=subjects)
    rows = _current().filter(Q(kind="transaction") | is_about_subscription, topic__in=topic_names)
    return _to_problems(rows)


def _open() -> QuerySet[ProblemRow]:
    return ProblemRow.objects.filter(IS_KNOWN, is_open=True)


def _current() -> QuerySet[ProblemRow]:
    exists = Exists(Topic.objects.filter(pk=OuterRef("incarnation")))
    return _open().filter(Q(incarnation=None) | exists)


def _affecting(audience: Audience) -> QuerySet[ProblemRow]:
    return _open().filter(affects(audience))


def affects(audience: Audience) -> Q:
    """Select the current or ended problems of the audience. The problems of services are not included."""
    in_tenant = audience.topics.filter(namespace__tenant=OuterRef("tenant"))
    in_namespace = in_tenant.filter(namespace__name=OuterRef("namespace"))
    around_topics = Q(Exists(in_namespace), topic="") | Q(Exists(in_tenant), namespace="")

    if audience.scopes is not None:
        may_see = ~IS_OUTLOOK
        for scope in audience.scopes:
            if not scope.namespace:
                may_see |= Q(tenant=scope.tenant)
            elif not scope.topic:
                may_see |= Q(tenant=scope.tenant, namespace=scope.namespace)
        around_topics &= may_see

    condition = Q(Exists(audience.topics.filter(pk=OuterRef("incarnation")))) | around_topics
    if audience.with_cluster:
        condition |= Q(tenant="") & ~Q(kind="service")
    return condition


def _to_problems(rows: QuerySet[ProblemRow]) -> list[Problem]:
    values: Any = rows.values(*_COLUMNS, problem_id=F("pk"))
    return [Problem(**row) for row in values]


# Facts

_TOPIC_COLUMNS = ("namespace__tenant", "namespace__name", "name", "pk", "thresholds", "namespace__thresholds")
_POLICIES = """
SELECT t.auto_scale_policy::text, n.auto_scale_policy::text, array_agg(t.id)
FROM scalable_topic t JOIN scalable_namespace n ON n.id = t.namespace_id
LEFT JOIN scalable_attachedtopic a ON a.topic_id = t.id
LEFT JOIN scalable_attachedcluster c ON c.id = a.cluster_id
WHERE n.tenant <> %s AND coalesce(a.mode, c.mode, 'manage') = 'manage' GROUP BY 1, 2
"""
_HOT_SEGMENTS = """
SELECT l.topic_id, l.segment_id, s.hash_start = s.hash_end, t.active_segments,
       ARRAY[l.msg_rate_in, l.bytes_rate_in, l.msg_rate_out, l.bytes_rate_out],
       segment_newest_stamp(t.id) IS NOT NULL
FROM unnest(%s::bigint[], %s::float8[], %s::float8[], %s::float8[], %s::float8[])
     AS split (topic_id, msg_rate_in, bytes_rate_in, msg_rate_out, bytes_rate_out)
JOIN scalable_segmentload l USING (topic_id)
JOIN scalable_segment s ON s.topic_id = l.topic_id AND s.segment_id = l.segment_id AND s.state = 'ACTIVE'
JOIN scalable_topic t ON t.id = l.topic_id
WHERE l.msg_rate_in > split.msg_rate_in OR l.bytes_rate_in > split.bytes_rate_in
   OR l.msg_rate_out > split.msg_rate_out OR l.bytes_rate_out > split.bytes_rate_out
"""
_HEAVY_TOPICS = """
SELECT DISTINCT l.topic_id
FROM unnest(%s::bigint[], %s::float8[]) AS split (topic_id, node_share)
JOIN scalable_segmentload l USING (topic_id)
JOIN scalable_segment s ON s.topic_id = l.topic_id AND s.segment_id = l.segment_id AND s.state = 'ACTIVE'
WHERE split.node_share > 0 AND l.node_share > split.node_share
"""


class Watched(NamedTuple):
    """A topic or namespace, and the thresholds in effect for it."""

    resource: Resource
    thresholds: Thresholds


class HotSegment(NamedTuple):
    """An active segment that exceeds a split threshold. `rates` are in the order of `METRICS`.

    Its topic `has_classic_clients` from the first classic Pulsar producer or consumer on.
    """

    incarnation: int
    segment_id: int
    is_single_hash: bool
    active_segments: int
    rates: Sequence[float]
    has_classic_clients: bool


class ReplicatedSubscription(NamedTuple):
    """The thresholds of `topic` include the subscription's own."""

    topic: Watched
    name: str
    lag_ms: int
    sharing: Sharing


class PausedSubscription(NamedTuple):
    topic: Watched
    name: str
    pause: Pause
    lag_ms: int
    ttl_seconds: int | None


class IdleTopic(NamedTuple):
    """`writers` has the latest first. A topic `has_source` if a peer replicates to it."""

    topic: Watched
    created_at_ms: int
    has_source: bool
    writers: list[Writer]


def read_replicated_subscriptions() -> list[ReplicatedSubscription]:
    topic_columns = (f"topic__{column}" for column in _TOPIC_COLUMNS)
    subscriptions = Subscription.objects.filter(replicated=True)
    rows = list(subscriptions.values_list("pk", "name", "stats__lag_ms", "thresholds", *topic_columns))

    sharing_by_id = standby.read_sharing([subscription_id for subscription_id, *_ in rows])
    return [
        ReplicatedSubscription(_to_watched(topic, own), name, lag_ms or 0, sharing_by_id[subscription_id])
        for subscription_id, name, lag_ms, own, *topic in rows
        if subscription_id in sharing_by_id
    ]


def read_topics(incarnations: Collection[int]) -> dict[int, Watched]:
    """Return those of the topics that exist outside the system tenant."""
    rows = _user_topics().filter(pk__in=incarnations).values_list(*_TOPIC_COLUMNS)
    incarnation_index = _TOPIC_COLUMNS.index("pk")
    return {row[incarnation_index]: _to_watched(row) for row in rows}


def read_lagging() -> Iterator[tuple[Resource, stats.SubscriptionSummary]]:
    """Yield each lagging subscription with its topic."""
    lagging = stats.list_subscriptions(_user_topics(), stats.SubscriptionFilter(lagging=True), limit=maxsize)
    for subscription in lagging:
        tenant, namespace, name = subscription.topic.split("/", 2)
        yield Resource(tenant, namespace, name, subscription.incarnation), subscription


def read_paused_subscriptions() -> list[PausedSubscription]:
    columns = ("name", "paused_at", "paused_until", "paused_by", "stats__lag_ms")
    topic_columns = (f"topic__{column}" for column in ("quota", "namespace__quota", *_TOPIC_COLUMNS))
    rows: Any = Subscription.objects.filter(paused_at__isnull=False).values_list(*columns, *topic_columns)

    paused_subscriptions = []
    for name, paused_at, paused_until, actor, lag_ms, own_quota, inherited_quota, *watched in rows:
        pause = Pause(milliseconds(paused_at), optional_milliseconds(paused_until), actor)
        ttl_seconds = Quota.resolve(own_quota, inherited_quota).message_ttl_seconds
        paused_subscriptions.append(
            PausedSubscription(_to_watched(watched), name, pause, lag_ms or 0, ttl_seconds)
        )
    return paused_subscriptions


def list_heavy_topics(thresholds: Mapping[int, float]) -> list[int]:
    """Return the topics with an active segment whose share of a node exceeds the topic's threshold."""
    with connection.cursor() as cursor:
        cursor.execute(_HEAVY_TOPICS, [list(thresholds), list(thresholds.values())])
        return [incarnation for (incarnation,) in cursor.fetchall()]


def group_by_policy() -> list[tuple[str | None, str | None, list[int]]]:
    """Return each pair of topic and namespace policy as JSON text, with the topics that scale by it here."""
    with connection.cursor() as cursor:
        cursor.execute(_POLICIES, [SYSTEM_TENANT])
        return list(cursor.fetchall())


def read_hot_segments(limits: Mapping[int, Sequence[float]]) -> list[HotSegment]:
    """Return the segments that exceed their topic's split thresholds, which `limits` has by incarnation."""
    if not limits:
        return []

    with connection.cursor() as cursor:
        columns = ([float(limit) for limit in column] for column in zip(*limits.values(), strict=True))
        cursor.execute(_HOT_SEGMENTS, [list(limits), *columns])
        return [HotSegment(*row) for row in cursor.fetchall()]


def read_dead_letter_topics() -> list[tuple[Watched, dict[str, int | None]]]:
    """Return the dead-letter topics that hold messages, each with the backlogs of its subscriptions."""
    rows = _user_topics().filter(IS_DEAD_LETTER_TOPIC, stats__storage_bytes__gt=0)

    columns = (*_TOPIC_COLUMNS, "subscriptions__name", "subscriptions__stats__backlog")
    by_topic: dict[Resource, tuple[Watched, dict[str, int | None]]] = {}
    for *row, name, backlog in rows.values_list(*columns).order_by("pk"):
        topic = _to_watched(row)
        _, backlogs = by_topic.setdefault(topic.resource, (topic, {}))
        # Copying a dead letter to a peer does not handle it.
        if name and not name.startswith(replication.SUBSCRIPTION_PREFIX):
            backlogs[name] = backlog
    return list(by_topic.values())


def read_left_subscriptions() -> list[tuple[Watched, str]]:
    """Return the subscriptions that a consumer of a namespace or pattern has left on dead-letter topics.

    They have no consumers, and an ordinary topic of the namespace has a subscription of the same name.
    Pulsar's applications often use that name for their own dead letters too, so those do not count.
    """
    ordinary_topics = Topic.objects.exclude(IS_DECLARED)
    namesakes = Subscription.objects.filter(
        topic__in=ordinary_topics, topic__namespace=OuterRef("topic__namespace"), name=OuterRef("name")
    )
    owners = namesakes.alias(target=name_dead_letter_topic(F)).filter(target=OuterRef("topic__name"))

    # On an attached topic, Pulsar decides what a consumer gets.
    local_topics = _user_topics().exclude(namespace__tenant__startswith=TENANT_PREFIX)
    candidates = Subscription.objects.filter(
        Exists(namesakes),
        ~Exists(owners),
        topic__in=local_topics.filter(IS_DECLARED),
        paused_at=None,
        replicated=False,  # Its consumers may run on a peer.
    ).exclude(type="CHECKPOINT")

    columns = ("name", "thresholds", *(f"topic__{column}" for column in _TOPIC_COLUMNS))
    rows: Any = stats.filter_without_consumers(candidates).values_list(*columns)
    return [(_to_watched(watched, thresholds), name) for name, thresholds, *watched in rows]


def read_idle_topics() -> list[IdleTopic]:
    """Return the topics that have been neither written to nor created within their idle threshold."""
    seconds = resolve_limit("thresholds", "namespace__thresholds", "idle_seconds")
    threshold = ExpressionWrapper(seconds * Value(timedelta(seconds=1)), output_field=DurationField())
    recent_writers = TopicWriter.objects.filter(topic=OuterRef("pk"), last_write_at__gt=OuterRef("cutoff"))
    sources = ReplicationSource.objects.filter(topic=OuterRef("pk"), is_forgotten=False)

    # Only Pulsar sees the writers of an attached topic. A failure topic is best when it stays empty.
    topics = (
        _user_topics()
        .exclude(namespace__tenant__startswith=TENANT_PREFIX)
        .exclude(IS_DEAD_LETTER_TOPIC | Q(name__endswith=RETRY_SUFFIX))
        .alias(cutoff=Now() - threshold)
        .filter(~Exists(recent_writers), created_at__lte=F("cutoff"))
    )
    rows: Any = list(topics.values_list(*_TOPIC_COLUMNS, "created_at", Exists(sources)))
    if not rows:
        return []

    by_id = {
        topic[3]: IdleTopic(_to_watched(topic), milliseconds(created_at), has_source, [])
        for *topic, created_at, has_source in rows
    }
    for row in TopicWriter.objects.filter(topic__in=list(by_id)).order_by("-last_write_at", "role"):
        topic = by_id[row.topic_id]
        name = TopicName(*topic.topic.resource[:3])
        written_at_ms = milliseconds(row.last_write_at)
        topic.writers.append(Writer(name, row.role, row.roles, Permission(row.permission), written_at_ms))
    return list(by_id.values())


def read_limited_topics(*, min_fraction: float = 0) -> list[tuple[Watched, Quota, bool, int]]:
    """Return each topic with a size limit, its quota, whether it has dropped messages, and its last size.

    Leave out the topics that are below both `min_fraction` of their smallest limit and their own threshold.
    """
    limit_bytes = Least(
        resolve_limit("quota", "namespace__quota", "storage_bytes"),
        resolve_limit("quota", "namespace__quota", "backlog_bytes"),
    )
    threshold_percent = resolve_limit("thresholds", "namespace__thresholds", "quota_percent")
    min_percent = Least(threshold_percent, int(100 * min_fraction))
    topics = _user_topics().filter(
        stats__storage_bytes__gt=0, stats__storage_bytes__gte=limit_bytes / 100 * min_percent
    )

    rows: Any = topics.values_list(
        *_TOPIC_COLUMNS, "quota", "namespace__quota", "dropped_messages", "stats__storage_bytes"
    )
    return [
        (_to_watched(topic), Quota.resolve(own_quota, inherited_quota), dropped_messages > 0, size_bytes)
        for *topic, own_quota, inherited_quota, dropped_messages, size_bytes in rows
    ]


def list_kept_forever(incarnations: Collection[int], *, default_seconds: int) -> set[int]:
    """Return those of the topics whose retention has no end."""
    seconds = Coalesce("retention_seconds", "namespace__retention_seconds", default_seconds)
    rows = Topic.objects.filter(pk__in=incarnations).alias(seconds=seconds).filter(seconds__lt=0)
    return set(rows.values_list("pk", flat=True))


def read_peers(incarnations: Collection[int]) -> dict[int, list[str]]:
    """Return the names of the peers that each topic is replicated to."""
    peers: dict[int, list[str]] = {incarnation: [] for incarnation in incarnations}
    links = ReplicationLink.objects.filter(topic_id__in=incarnations).order_by("peer__name")
    for incarnation, peer in links.values_list("topic_id", "peer__name"):
        peers[incarnation].append(peer)
    return peers


def read_namespace_sizes(tenants: Collection[str]) -> list[tuple[Watched, int | None, int]]:
    """Return the namespaces that have a storage limit or are in these tenants.

    Each comes with its limit and the last measured bytes of its topics.
    """
    rows = Namespace.objects.filter(Q(quota__total_storage_bytes__gt=0) | Q(tenant__in=tenants))
    sizes = rows.values_list("tenant", "name", "thresholds", "quota").annotate(
        size_bytes=Coalesce(Sum("topics__stats__storage_bytes"), 0)
    )
    return [
        (
            Watched(Resource(tenant, name), Thresholds.resolve(thresholds)),
            Quota.resolve(None, quota).total_storage_bytes,
            size_bytes,
        )
        for tenant, name, thresholds, quota, size_bytes in sizes
    ]


def list_most_sealed(scope: Resource, *, by_cursors: bool, limit: int) -> list[tuple[Resource, int]]:
    """Return the topics of a namespace or tenant that retain the most sealed segments, and their numbers.

    With `by_cursors`, a segment counts once for each subscription.
    """
    rows = Topic.objects.filter(namespace__tenant=scope.tenant, sealed_segments__gt=0)
    if scope.namespace:
        rows = rows.filter(namespace__name=scope.namespace)

    weight = Count("subscriptions") if by_cursors else 1
    weighted = rows.annotate(used=F("sealed_segments") * weight)
    largest = weighted.filter(used__gt=0).order_by("-used", "pk")[:limit]

    values: Any = largest.values_list(*_TOPIC_COLUMNS, "sealed_segments")
    return [
        (Resource(tenant, namespace, name, incarnation), sealed_segments)
        for tenant, namespace, name, incarnation, *_, sealed_segments in values
    ]


def list_topics_in(tenants: Collection[str]) -> list[tuple[int, str, str]]:
    """Return the incarnation, tenant and namespace of each topic of these tenants."""
    rows = Topic.objects.filter(namespace__tenant__in=tenants)
    return list(rows.values_list("pk", "namespace__tenant", "namespace__name"))


def read_links() -> list[tuple[Watched, LinkFacts]]:
    """Return the links that may have a problem, with their topics."""
    links = ReplicationLink.objects.filter(Q(state="stopped") | Q(lag_seconds__gt=0) | Q(gaps__isnull=False))
    topic_columns = (f"topic__{column}" for column in _TOPIC_COLUMNS)
    rows: Any = links.values_list(
        *topic_columns, "peer__name", "reason", "lag_seconds", "backlog_bytes", "backlog_quota_bytes"
    ).annotate(status=LINK_STATE, missed=Sum("gaps__messages"))

    topic_links = []
    for *topic, peer, reason, lag_seconds, backlog_bytes, quota_bytes, state, missed in rows:
        link = LinkFacts(
            peer=peer,
            state=LinkState(state),
            lag_ms=round(lag_seconds * 1000),
            quota_ratio=backlog_bytes / quota_bytes,
            missed=missed,
            backlog_bytes=backlog_bytes,
            is_peer_too_old=reason == replication.PEER_TOO_OLD,
        )
        topic_links.append((_to_watched(topic), link))
    return topic_links


def _user_topics() -> QuerySet[Topic]:
    return Topic.objects.exclude(namespace__tenant=SYSTEM_TENANT)


def _to_watched(row: Sequence[Any], subscription_thresholds: Mapping[str, int] | None = None) -> Watched:
    """Convert the values of `_TOPIC_COLUMNS`."""
    tenant, namespace, name, incarnation, own_thresholds, inherited_thresholds = row
    resource = Resource(tenant, namespace, name, incarnation)
    return Watched(
        resource, Thresholds.resolve(subscription_thresholds, own_thresholds, inherited_thresholds)
    )
