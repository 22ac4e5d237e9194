"""Queries for the limits of tenants and namespaces, and for their use."""

import uuid
from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from itertools import product
from typing import Any

from django.conf import settings
from django.db.models import Q

from scalable.db import prepared
from scalable.domain import limits
from scalable.domain.access import SYSTEM_TENANT
from scalable.domain.limits import MAX_VALUE, PER_TOPIC, Limit, Values
from scalable.domain.quotas import UNLIMITED
from scalable.metadata.controller import heartbeat_cutoff
from scalable.models import Namespace, Node, Subscription, Topic
from scalable.models.access import Tenant

# Settings

_READ = """
SELECT tenant.limits, namespace.limits, namespace.quota, namespace.auto_scale_policy {lock}
  FROM scalable_tenant AS tenant
  LEFT JOIN scalable_namespace AS namespace ON namespace.tenant = tenant.name AND namespace.name = %s
 WHERE tenant.name = %s
"""
_LOCK = ", pg_advisory_xact_lock('scalable_tenant'::regclass::integer, hashtext(tenant.name))"


@dataclass(frozen=True, slots=True)
class LimitSettings:
    """What operators have set for tenants and namespaces, and the namespaces' storage quotas, by path."""

    own: Mapping[str, Values]
    quotas: Mapping[str, Mapping[str, Any]]

    def find_chosen(self, path: str, name: Limit) -> int | None:
        """Return the value that an operator chose, here or for the whole installation."""
        if limits.is_namespace(path):
            server_limits = settings.SCALABLE_NAMESPACE_LIMITS
        else:
            server_limits = settings.SCALABLE_TENANT_LIMITS
        return self.own.get(path, {}).get(name) or server_limits.get(name)

    def get(self, path: str, name: Limit) -> int:
        """Return the limit in effect, or `MAX_VALUE` if there is none."""
        value = self.find_chosen(path, name) or self._get_default(path, name)
        return MAX_VALUE if value == UNLIMITED else value

    def get_storage_bytes(self, tenant: str) -> int | None:
        limit = self.get(tenant, "storageBytes")
        return None if limit == MAX_VALUE or tenant == SYSTEM_TENANT else limit

    def _get_default(self, path: str, name: Limit) -> int:
        total_bytes = self.quotas.get(path, {}).get("total_storage_bytes", UNLIMITED)
        if name == "auditBytesPerDay" and total_bytes != UNLIMITED:
            return limits.audit_bytes_for(total_bytes)
        return get_defaults(path).get(name, UNLIMITED)


def get_defaults(path: str) -> Values:
    """Return the built-in value of every limit that a tenant or namespace has."""
    return limits.NAMESPACE_DEFAULTS if limits.is_namespace(path) else limits.TENANT_DEFAULTS


def read(tenant: str, namespace: str = "", *, lock: bool = False) -> tuple[LimitSettings, Any]:
    """Return the settings of a tenant and one of its namespaces, and that namespace's autoscale policy.

    `lock` makes other transactions that lock this tenant wait until the commit.
    """
    rows = prepared.execute(_READ.format(lock=_LOCK if lock else ""), [namespace, tenant])
    row = rows[0] if rows else (None, None, None, None)
    tenant_limits, namespace_limits, quota, policy = row[:4]  # The lock adds a column.

    path = f"{tenant}/{namespace}"
    own_limits = {tenant: tenant_limits or {}, path: namespace_limits or {}}
    return LimitSettings(own_limits, {path: quota or {}}), policy


def write(tenant: str, namespace: str, values: Values) -> None:
    """Replace the limits of a namespace, or of the tenant if `namespace` is empty."""
    if namespace:
        Namespace.objects.filter(tenant=tenant, name=namespace).update(limits=values or None)
    else:
        Tenant.objects.filter(name=tenant).update(limits=values or None)


class LimitCache:
    """The settings of all tenants and namespaces, for the checks that cannot afford a query."""

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        self.latest = LimitSettings({}, {})

    def refresh(self) -> LimitSettings:
        tenants = Tenant.objects.filter(limits__isnull=False)
        own_limits: dict[str, Any] = dict(tenants.values_list("name", "limits"))

        quotas = {}
        rows = Namespace.objects.filter(Q(limits__isnull=False) | Q(quota__isnull=False))
        for tenant, name, values, quota in rows.values_list("tenant", "name", "limits", "quota"):
            path = f"{tenant}/{name}"
            own_limits[path] = values or {}
            quotas[path] = quota or {}

        self.latest = LimitSettings(own_limits, quotas)
        return self.latest


cache = LimitCache()


# Use
#
# What a split or a migration will create counts from its request on, so nothing can refuse its completion.

Use = dict[str, dict[Limit, int]]
"""Amounts by path and limit."""

_IN_NAMESPACE = "JOIN scalable_namespace AS namespace ON namespace.id = {}.namespace_id"
_TOPICS = f"scalable_topic AS topic {_IN_NAMESPACE.format('topic')}"
_SUBSCRIPTIONS = f"{_TOPICS} JOIN scalable_subscription AS subscription ON subscription.topic_id = topic.id"
_MIGRATIONS = (
    f"scalable_topicmigration AS migration {_IN_NAMESPACE.format('migration')} AND migration.ended_at IS NULL"
)
# Usually there is no operation and no division. The subquery finds that out once, from a partial index, and
# then spares a lookup for each topic or subscription.
_PLANNED_SEGMENTS = """
JOIN scalable_operation AS operation
  ON operation.topic_id = topic.id AND operation.outcome IS NULL AND operation.phase = 'PLANNED'
 AND (SELECT true FROM scalable_operation WHERE outcome IS NULL ORDER BY topic_id LIMIT 1)
CROSS JOIN jsonb_array_elements(operation.plan -> 'children') AS child
"""
_SEGMENTS = "topic.active_segments + topic.sealed_segments"
_DIVISIONS = """
JOIN scalable_assignment ON subscription_id = subscription.id AND hash_start > 0
 AND (SELECT true FROM scalable_assignment WHERE hash_start > 0 ORDER BY subscription_id LIMIT 1)
"""
_MIGRATED_SEGMENTS = "(details ->> 'segments')::integer + jsonb_array_length(details -> 'partitions')"
_MIGRATED_SUBSCRIPTIONS = "(SELECT count(*) FROM jsonb_object_keys(details -> 'observed_modes'))"
_PROPERTY_BYTES = "(SELECT sum(octet_length(key || value)) FROM jsonb_each_text(topic.properties))"

_AMOUNTS: Mapping[Limit, list[tuple[str, str]]] = {
    "namespaces": [("1", "scalable_namespace AS namespace")],
    "topics": [("1", _TOPICS), ("1", _MIGRATIONS)],
    "segments": [(_SEGMENTS, _TOPICS), ("1", _TOPICS + _PLANNED_SEGMENTS), (_MIGRATED_SEGMENTS, _MIGRATIONS)],
    "subscriptions": [("1", _SUBSCRIPTIONS), (_MIGRATED_SUBSCRIPTIONS, _MIGRATIONS)],
    "cursors": [
        (_SEGMENTS, _SUBSCRIPTIONS),
        ("1", _SUBSCRIPTIONS + _DIVISIONS),
        ("1", _SUBSCRIPTIONS + _PLANNED_SEGMENTS),
        (f"({_MIGRATED_SEGMENTS}) * {_MIGRATED_SUBSCRIPTIONS}", _MIGRATIONS),
    ],
    "grants": [("1", "(SELECT tenant, namespace AS name FROM scalable_grant) AS namespace")],
    "producerNames": [("1", f"{_TOPICS} JOIN segment_producer ON incarnation = topic.id")],
    "consumerSessions": [
        ("1", f"{_SUBSCRIPTIONS} JOIN scalable_consumerregistration ON subscription_id = subscription.id")
    ],
    "segmentsPerTopic": [("topic.active_segments", _TOPICS)],
    "propertyBytesPerTopic": [(_PROPERTY_BYTES, _TOPICS)],
}
"""For each limit, the expressions that add up to its use, each with the rows that it covers."""
COUNTED = tuple(_AMOUNTS)


def count(names: Collection[Limit], *, tenant: str | None) -> Use:
    """Count the use of some of the `COUNTED` limits in one tenant and its namespaces, or in all tenants."""
    where = "" if tenant is None else "WHERE namespace.tenant = %(tenant)s"
    # Limits that cover the same rows share one pass over them.
    amounts_by_rows = defaultdict(list)
    for name in names:
        function = "max" if name in PER_TOPIC else "sum"
        for expression, rows in _AMOUNTS[name]:
            amounts_by_rows[rows].append(f"'{name}', {function}({expression})")

    statement = " UNION ALL ".join(
        f"SELECT namespace.tenant, namespace.name, json_build_object({', '.join(amounts)})"
        f" FROM {rows} {where} GROUP BY 1, 2"
        for rows, amounts in amounts_by_rows.items()
    )

    use: Use = defaultdict(dict)
    for tenant_name, namespace, found in prepared.execute(statement, {"tenant": tenant}):
        for path, name in product(limits.paths(tenant_name, namespace), found):
            so_far = use[path].get(name, 0)
            added = int(found[name] or 0)
            use[path][name] = max(so_far, added) if name in PER_TOPIC else so_far + added

    return use


def list_topic_ids(tenant: str) -> list[int]:
    return list(Topic.objects.filter(namespace__tenant=tenant).values_list("pk", flat=True))


def list_tenants() -> list[str]:
    return list(Tenant.objects.values_list("name", flat=True))


def count_reserve(tenant: str, namespace: str) -> tuple[int, int]:
    """Count a namespace's topics created beyond a limit, and the subscriptions that may need one."""
    topics = Topic.objects.filter(namespace__tenant=tenant, namespace__name=namespace)
    subscriptions = Subscription.objects.filter(topic__in=topics, type__in=["QUEUE", "STREAM"])
    return topics.filter(uses_reserve=True).count(), subscriptions.count()


def mark_reserve(incarnation: int) -> None:
    Topic.objects.filter(pk=incarnation).update(uses_reserve=True)


def write_node_use(node_id: uuid.UUID, use: Use) -> None:
    Node.objects.filter(pk=node_id).update(limit_use=use)


def read_node_use() -> Use:
    """Return the use of the limits that apply per node, each from the node that has the highest."""
    cutoff = heartbeat_cutoff(settings.SCALABLE_NODE_TIMEOUT_SECONDS)
    live_nodes = Node.objects.filter(heartbeat_at__gte=cutoff)

    use: Use = defaultdict(dict)
    for node_use in live_nodes.values_list("limit_use", flat=True):
        for path, amounts in (node_use or {}).items():
            for name, amount in amounts.items():
                use[path][name] = max(amount, use[path].get(name, 0))
    return use
