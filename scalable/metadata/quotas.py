"""Queries for quota settings and for the counts of what they deleted."""

import threading
from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import Any, NamedTuple
from uuid import UUID

from cachetools import TTLCache
from django.conf import settings
from django.db import connection
from django.db.models import BigIntegerField, Exists, F, Func, OuterRef, Q, QuerySet, Value

from scalable.db import prepared
from scalable.domain.access import SYSTEM_TENANT
from scalable.domain.errors import TopicNotFound
from scalable.domain.names import SettingScope, TopicName
from scalable.domain.quotas import Quota
from scalable.domain.replication import SUBSCRIPTION_PREFIX
from scalable.domain.storage import StoragePolicy, resolve_storage
from scalable.domain.subscriptions import dead_letters
from scalable.metadata import limits as limit_metadata
from scalable.metadata import presence
from scalable.metadata.clock import ClockTimestamp, Milliseconds, optional_milliseconds
from scalable.models import (
    AttachedTopic,
    ConsumerRegistration,
    Namespace,
    RetiredCount,
    Subscription,
    SubscriptionStats,
    Topic,
)

COUNTERS = ("dropped_messages", "expired_messages", "trimmed_messages", "expired_subscriptions")
MAX_CACHED_TOPICS = 50_000
CACHE_SECONDS = 3_600
"""This only frees the memory of topics that are no longer used."""

_ADD_TO_TOTAL = """
INSERT INTO scalable_retiredcount AS total (name, count) VALUES (%s, %s)
ON CONFLICT (name) DO UPDATE SET count = total.count + excluded.count
"""


@dataclass(frozen=True, slots=True)
class QuotaRecord:
    """A topic's own settings, its effective quota and its `COUNTERS`."""

    incarnation: int
    namespace_id: int
    name: TopicName
    override: Mapping[str, Any]
    quota: Quota
    counters: Mapping[str, int]
    unsubscribed_at_ms: int | None
    storage: StoragePolicy
    """Part of this record so that an append needs no second query."""

    @property
    def namespace_limit_bytes(self) -> int | None:
        """The size of the namespace at which this topic rejects producers."""
        return self._add_reserve(self.quota.total_storage_bytes)

    @property
    def tenant_limit_bytes(self) -> int | None:
        """The size of the tenant at which this topic rejects producers."""
        return self._add_reserve(limit_metadata.cache.latest.get_storage_bytes(self.name.tenant))

    def _add_reserve(self, total_bytes: int | None) -> int | None:
        if total_bytes is not None and dead_letters.is_dead_letter_topic(self.name):
            return total_bytes + dead_letters.RESERVE_BYTES
        return total_bytes


def resolve_limit(own_column: str, inherited_column: str, field: str) -> Func:
    """Return an expression for the limit that is in effect. It is NULL if there is none."""
    arguments = own_column, inherited_column, Value(field)
    return Func(*arguments, function="scalable_resolve_limit", output_field=BigIntegerField())


def read(incarnation: int) -> QuotaRecord:
    """Return a topic's quota, or raise TopicNotFound."""
    for record in read_many([incarnation]):
        return record
    raise TopicNotFound(topic=f"#{incarnation}")


def read_many(incarnations: Collection[int]) -> list[QuotaRecord]:
    return _to_records(Topic.objects.filter(pk__in=incarnations))


class TopicSettings(NamedTuple):
    """A topic with its own columns and those of its namespace."""

    topic: QuotaRecord
    own: Mapping[str, Any]
    inherited: Mapping[str, Any]


def read_settings(scopes: Collection[SettingScope]) -> list[TopicSettings]:
    """Return the topics in these scopes, except those of attached clusters, which are never swept."""
    names: dict[tuple[str, str], list[str]] = defaultdict(list)
    condition = Q(pk__in=[])
    for scope in scopes:
        if isinstance(scope, TopicName):
            names[scope.tenant, scope.namespace].append(scope.name)
        else:
            condition |= Q(namespace__tenant=scope.tenant, namespace__name=scope.namespace)
    for (tenant, namespace), topic_names in names.items():
        condition |= Q(namespace__tenant=tenant, namespace__name=namespace, name__in=topic_names)

    is_attached = Exists(AttachedTopic.objects.filter(topic=OuterRef("pk")))
    rows = Topic.objects.filter(condition, ~is_attached).select_related("namespace").order_by("pk")
    return [TopicSettings(_to_record(row), vars(row), vars(row.namespace)) for row in rows]


class QuotaCache:
    """The settings of topics as they were at most `max_age_seconds` ago. Their counters can be older.

    One query confirms all records, by finding that the `QuotaStamp` has not changed.
    """

    def __init__(self, *, max_age_seconds: float) -> None:
        self._max_age_seconds = max_age_seconds
        self._lock = threading.Lock()
        self._stamp: UUID | None = None
        self._valid_until = 0.0
        self.clear()

    def clear(self) -> None:
        # A new object, so that a read in progress cannot add an outdated record.
        self._records: TTLCache[int, QuotaRecord] = TTLCache(MAX_CACHED_TOPICS, CACHE_SECONDS)

    def confirm(self) -> None:
        started_at = monotonic()
        [(stamp,)] = prepared.execute("SELECT (SELECT stamp FROM scalable_quotastamp)")

        with self._lock:
            if stamp != self._stamp:
                self.clear()
            self._stamp = stamp
            self._valid_until = started_at + self._max_age_seconds

    def find(self, incarnation: int) -> QuotaRecord | None:
        """Return None if the record needs a query."""
        with self._lock:
            return self._records.get(incarnation) if monotonic() < self._valid_until else None

    def read(self, incarnation: int) -> QuotaRecord:
        """Raises TopicNotFound, unless the deleted topic is still cached."""
        if monotonic() >= self._valid_until:
            self.confirm()

        # If the cache is cleared during the read, the record goes into the old object. See `clear`.
        records = self._records
        if (topic := self.find(incarnation)) is None:
            topic = read(incarnation)
            with self._lock:
                records[incarnation] = topic
        return topic


def count_pulsar_segments() -> dict[int, int]:
    """Return the number of active segments of each topic whose policy selects Pulsar."""
    rows = Topic.objects.exclude(namespace__tenant=SYSTEM_TENANT)
    if settings.SCALABLE_STORAGE_BACKEND != "pulsar":
        rows = rows.filter(Q(storage_backend="pulsar") | Q(namespace__storage_backend="pulsar"))

    resolve = partial(resolve_storage, server=settings.SCALABLE_STORAGE_BACKEND)
    columns = ("pk", "active_segments", "namespace__tenant", "storage_backend", "namespace__storage_backend")
    return {
        incarnation: active_segments
        for incarnation, active_segments, tenant, own, inherited in rows.values_list(*columns)
        if resolve(tenant, topic=own, namespace=inherited).backend == "pulsar"
    }


def read_local_tenants() -> dict[int, str]:
    """Return the tenant of each topic that stores its payloads in PostgreSQL, except the system's."""
    rows = Topic.objects.exclude(namespace__tenant=SYSTEM_TENANT).values_list(
        "pk", "namespace__tenant", "storage_backend", "namespace__storage_backend"
    )
    resolve = partial(resolve_storage, server=settings.SCALABLE_STORAGE_BACKEND)
    return {
        incarnation: tenant
        for incarnation, tenant, own, inherited in rows
        if resolve(tenant, topic=own, namespace=inherited).backend == "postgres"
    }


def find_expiry_candidates(*, limit: int) -> list[int]:
    """Return a random sample of the topics with a subscription that is overdue, or has a wrong idle clock.

    A clock is wrong if it runs for a subscription that is in use, or does not run for an unused one.
    """
    expiry_seconds = resolve_limit("topic__quota", "topic__namespace__quota", "subscription_expiry_seconds")
    is_redrive = Q(name__startswith=dead_letters.REDRIVE_PREFIX, holds_pruning=False)
    rows = (
        Subscription.objects.alias(expiry_seconds=expiry_seconds)
        .filter(expiry_seconds__gt=0)
        .exclude(is_redrive | Q(name__startswith=SUBSCRIPTION_PREFIX))
    )

    registrations = ConsumerRegistration.objects.filter(subscription=OuterRef("pk"))
    connections = presence.live_connections().filter(
        incarnation=OuterRef("topic_id"), subscription_id=OuterRef("pk")
    )
    is_scaled_to_zero = Exists(SubscriptionStats.objects.filter(pk=OuterRef("pk"), suggested_consumers=0))
    is_wanted = Q(replicated=True) | Q(paused_at__isnull=False) | is_scaled_to_zero
    is_in_use = is_wanted | Exists(registrations) | Exists(connections)
    is_marked = Q(idle_since__isnull=False)
    idle_seconds = (Milliseconds(ClockTimestamp()) - Milliseconds("idle_since")) / 1000
    is_overdue = Q(expiry_seconds__lte=idle_seconds)

    candidates = rows.filter((is_marked & (is_in_use | is_overdue)) | (~is_marked & ~is_in_use))
    return list(set(candidates.order_by("?").values_list("topic_id", flat=True)[:limit]))


def read_size_limits() -> dict[int, int]:
    """Return the lower of the storage and backlog quota of each topic that has one, in bytes."""
    sizes = ["storage_bytes", "backlog_bytes"]
    rows = Topic.objects.filter(Q(quota__has_any_keys=sizes) | Q(namespace__quota__has_any_keys=sizes))

    limits = {}
    for incarnation, own, inherited in rows.values_list("pk", "quota", "namespace__quota"):
        quota = Quota.resolve(own, inherited)
        if in_effect := [limit for limit in (quota.storage_bytes, quota.backlog_bytes) if limit]:
            limits[incarnation] = min(in_effect)
    return limits


def limited_namespaces() -> list[tuple[int, str, int]]:
    """Return (id, name, limit in bytes) for each namespace that limits its total storage."""
    rows = Namespace.objects.filter(quota__total_storage_bytes__gt=0)
    return [(row.pk, str(row), (row.quota or {})["total_storage_bytes"]) for row in rows]


def topic_ids(namespace_id: int) -> list[int]:
    return list(Topic.objects.filter(namespace_id=namespace_id).values_list("pk", flat=True))


def read_namespace_override(namespace_id: int) -> dict[str, Any]:
    return Namespace.objects.filter(pk=namespace_id).values_list("quota", flat=True).first() or {}


def increment(incarnation: int, counts: Mapping[str, int]) -> None:
    """Add to the `COUNTERS` of a locked topic and of the cluster. Call this last in a transaction."""
    for name, count in sorted(counts.items()):
        if count:
            Topic.objects.filter(pk=incarnation).update(**{name: F(name) + count})
            with connection.cursor() as cursor:
                cursor.execute(_ADD_TO_TOTAL, [name, count])


def read_totals() -> dict[str, int]:
    """Return the cluster's `COUNTERS`, which include deleted topics."""
    rows = RetiredCount.objects.filter(name__in=COUNTERS).values_list("name", "count")
    return dict.fromkeys(COUNTERS, 0) | dict(rows)


def add_missed(incarnation: int, counts: Mapping[str, int]) -> None:
    """Count messages that were deleted before a subscription acknowledged them.

    `counts` is keyed by subscription name. The caller must hold the subscription locks.
    """
    for name, count in counts.items():
        rows = Subscription.objects.filter(topic_id=incarnation, name=name)
        rows.update(missed_messages=F("missed_messages") + count)


def add_skipped(subscription_id: int, count: int) -> None:
    """Count the unacknowledged messages that a locked subscription has passed with a skip or seek."""
    if count:
        Subscription.objects.filter(pk=subscription_id).update(skipped_messages=F("skipped_messages") + count)


def list_losses(limit: int) -> list[tuple[str, str, int, int]]:
    """Return (topic, subscription, missed, skipped) for the subscriptions that lost the most messages."""
    rows = Subscription.objects.alias(lost=F("missed_messages") + F("skipped_messages")).filter(lost__gt=0)
    names = "topic__namespace__tenant", "topic__namespace__name", "topic__name", "name"
    losses = rows.order_by("-lost").values_list(*names, "missed_messages", "skipped_messages")
    return [
        (str(TopicName(tenant, namespace, topic)), subscription, missed, skipped)
        for tenant, namespace, topic, subscription, missed, skipped in losses[:limit]
    ]


def read_missed(incarnation: int) -> dict[str, int]:
    rows = Subscription.objects.filter(topic_id=incarnation).order_by("name")
    return dict(rows.values_list("name", "missed_messages"))


def _to_records(rows: QuerySet[Topic]) -> list[QuotaRecord]:
    return [_to_record(row) for row in rows.select_related("namespace")]


def _to_record(row: Topic) -> QuotaRecord:
    return QuotaRecord(
        incarnation=row.pk,
        namespace_id=row.namespace_id,
        name=TopicName(row.namespace.tenant, row.namespace.name, row.name),
        override=row.quota or {},
        quota=Quota.resolve(row.quota, row.namespace.quota),
        counters={name: getattr(row, name) for name in COUNTERS},
        unsubscribed_at_ms=optional_milliseconds(row.unsubscribed_at),
        storage=resolve_storage(
            row.namespace.tenant,
            topic=row.storage_backend,
            namespace=row.namespace.storage_backend,
            server=settings.SCALABLE_STORAGE_BACKEND,
        ),
    )
