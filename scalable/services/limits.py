"""Set, report and enforce the limits of tenants and namespaces. See docs/design/security.md#tenant-isolation.

`scalable/node/limits.py` enforces the limits on rates and connections, and the audit log enforces its own.
"""

import threading
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import product
from typing import Any

from cachetools import TTLCache, cached
from django.conf import settings
from django.db import transaction

from scalable.domain import limits
from scalable.domain.access import SYSTEM_TENANT, Scope
from scalable.domain.autoscale import policy as policy_rules
from scalable.domain.errors import LimitExceeded, TenantProtected
from scalable.domain.errors.limits import LIMIT_REMEDY
from scalable.domain.limits import MAX_VALUE, Limit
from scalable.domain.names import NamespaceName, SettingScope, TopicName, is_attached
from scalable.domain.partitions import is_non_partitioned
from scalable.domain.quotas import UNLIMITED
from scalable.domain.subscriptions import dead_letters
from scalable.metadata import access, namespaces
from scalable.metadata import limits as limit_metadata
from scalable.metadata.limits import LimitSettings, Use
from scalable.metadata.topics import TopicRecord, find_name
from scalable.services import audit
from scalable.storage.registry import get_storage

# Settings and reports

SPLIT_LIMITS: tuple[Limit, ...] = ("segments", "cursors")


@dataclass(frozen=True, slots=True)
class LimitUse:
    """One limit of a tenant or namespace. `limit` is None if there is none."""

    path: str
    name: Limit
    limit: int | None
    used: int
    is_default: bool

    @property
    def ratio(self) -> float:
        return self.used / self.limit if self.limit else 0.0


def get_limits(*, tenant: str, namespace: str = "") -> list[LimitUse]:
    """Return the limits of a namespace, or else of the tenant. Raises TenantNotFound or NamespaceNotFound."""
    if namespace:
        namespaces.read(tenant, namespace)
    else:
        access.read_tenant(tenant)

    path = limits.paths(tenant, namespace)[0]
    stored, _ = limit_metadata.read(tenant, namespace)
    used = limit_metadata.count(limit_metadata.COUNTED, tenant=tenant)[path]
    if not namespace:
        used["storageBytes"] = sum(measure_tenant(tenant).values())
    return _compare(stored, path, used | limit_metadata.read_node_use()[path])


def list_fullest(count: int) -> list[LimitUse]:
    """Return the limits in the installation that are closest to being reached."""
    stored = limit_metadata.cache.refresh()
    use = limit_metadata.count(limit_metadata.COUNTED, tenant=None)
    for path, amounts in limit_metadata.read_node_use().items():
        use[path] |= amounts
    for tenant in list_storage_limits(stored):
        use[tenant]["storageBytes"] = sum(measure_tenant(tenant).values())

    used_limits = []
    for path, amounts in use.items():
        if _is_limited(_get_tenant(path)):
            used_limits += [limit for limit in _compare(stored, path, amounts) if limit.ratio]
    return sorted(used_limits, key=lambda limit: -limit.ratio)[:count]


def list_split_limits(*, min_ratio: float) -> list[LimitUse]:
    """Return the limits that can refuse a split and are at least this full, fullest first."""
    stored = limit_metadata.cache.refresh()
    use = limit_metadata.count(SPLIT_LIMITS, tenant=None)

    full_limits = []
    for path, amounts in use.items():
        full_limits += [limit for limit in _compare(stored, path, amounts) if limit.ratio >= min_ratio]
    return sorted(full_limits, key=lambda limit: (-limit.ratio, limit.path))


def list_storage_limits(stored: LimitSettings) -> dict[str, int]:
    """Return the `storageBytes` of each tenant that has this limit."""
    tenants = limit_metadata.list_tenants()
    return {tenant: limit for tenant in tenants if (limit := stored.get_storage_bytes(tenant))}


def measure_tenant(tenant: str) -> Mapping[int, int]:
    """Return the stored bytes of each topic in a tenant, by incarnation."""
    return get_storage().topic_sizes(incarnations=limit_metadata.list_topic_ids(tenant))


def _compare(stored: LimitSettings, path: str, used: limits.Values) -> list[LimitUse]:
    """Return each limit of a tenant or namespace, together with its use."""
    overrides = stored.own.get(path, {})
    is_limited = _is_limited(_get_tenant(path))

    uses = []
    for name in limit_metadata.get_defaults(path):
        limit = stored.get(path, name) if is_limited else MAX_VALUE
        uses.append(
            LimitUse(
                path=path,
                name=name,
                limit=limit if limit < MAX_VALUE else None,
                used=used.get(name, 0),
                is_default=name not in overrides,
            )
        )
    return uses


def _get_tenant(path: str) -> str:
    return path.partition("/")[0]


@transaction.atomic
def set_limits(*, tenant: str, namespace: str = "", changes: Mapping[str, int | None]) -> None:
    """Change limits of a namespace, or else of the tenant. A value of None restores that limit's default.

    Raises TenantNotFound, NamespaceNotFound, TenantProtected or InvalidParameter.
    """
    before = _lock_limits(tenant, namespace)
    defaults = limit_metadata.get_defaults(limits.paths(tenant, namespace)[0])

    # A limit that is reset gets a placeholder, so that its name is validated too.
    named = {name: UNLIMITED if value is None else value for name, value in changes.items()}
    merged = {**before, **limits.validate(named, defaults)}
    reset_names = {name for name, value in changes.items() if value is None}

    after = {name: value for name, value in merged.items() if name not in reset_names}
    _store_limits(tenant, namespace, before=before, after=after)


@transaction.atomic
def reset_limits(*, tenant: str, namespace: str = "") -> None:
    """Restore all default limits. Raises TenantNotFound, NamespaceNotFound or TenantProtected."""
    _store_limits(tenant, namespace, before=_lock_limits(tenant, namespace), after={})


def _lock_limits(tenant: str, namespace: str) -> Mapping[Limit, int]:
    """Lock the namespace, or else the tenant, and return its own limits."""
    if tenant == SYSTEM_TENANT:
        raise TenantProtected(tenant=tenant)

    if namespace:
        namespaces.lock(tenant, namespace)
    else:
        access.lock_tenant(tenant)

    stored, _ = limit_metadata.read(tenant, namespace)
    return stored.own[limits.paths(tenant, namespace)[0]]


def _store_limits(
    tenant: str, namespace: str, *, before: Mapping[Limit, int], after: Mapping[Limit, int]
) -> None:
    path = limits.paths(tenant, namespace)[0]
    limit_metadata.write(tenant, namespace, after)
    level = "namespace" if namespace else "tenant"
    audit.record(f"{level}.limits", path, before=_to_json(before), after=_to_json(after))
    transaction.on_commit(limit_metadata.cache.refresh, robust=True)


def _to_json(values: limits.Values) -> dict[str, int]:
    return {str(name): value for name, value in values.items()}


# Counts
#
# A transaction makes its change, takes the tenant's lock and counts. The lock lasts until the commit, so the
# next transaction counts this change too. A refusal rolls the change back.

RESERVE_TOPICS = 100
"""The reserve's room for dead-letter topics whose subscriptions have been deleted."""
RECOUNT_SECONDS = 5
TOTAL_ORDER_REMEDY = (
    "The topic is non-partitioned, and a split would end the order across its keys."
    " If no consumer needs that order, first raise maxSegments in the topic's autoscale policy."
)
MAX_SEGMENTS_REMEDY = "Use fewer segments, or first raise maxSegments in the namespace's autoscale policy."

refusals: Counter[str] = Counter()
"""The number of requests that this process refused with LimitExceeded, by limit."""


def lock_tenant(tenant: str) -> None:
    """Take the tenant's lock early, in a transaction that will take a lock that comes after it."""
    limit_metadata.read(tenant, lock=True)


def check_namespace(tenant: str) -> None:
    """Raise LimitExceeded if the namespace that this transaction has created is one too many."""
    _check_counts(tenant, "", "namespaces")


def check_new_topic(name: TopicName, *, segments: int, properties: Mapping[str, str]) -> None:
    """Raise LimitExceeded if a new topic has too many segments or property bytes. This takes no lock."""
    if (segments > 1 or properties) and _is_limited(name.tenant):
        stored, policy = limit_metadata.read(name.tenant, name.namespace)
        _check_property_bytes(stored, name, properties)
        if segments > 1:
            max_segments = _resolve_max_segments(None, policy)
            _check(name, "maxSegments", segments, max_segments, remedy=MAX_SEGMENTS_REMEDY)
            _check(name, "segmentsPerTopic", segments, _get_segment_limit(stored, name, max_segments))


def get_max_initial_segments(name: TopicName) -> int:
    """Return the most segments that `check_new_topic` accepts."""
    stored, policy = limit_metadata.read(name.tenant, name.namespace)
    max_segments = _resolve_max_segments(None, policy)
    return min(max_segments, _get_segment_limit(stored, name, max_segments))


def check_topic(topic: TopicRecord, *, is_for_dead_letters: bool) -> None:
    """Raise LimitExceeded if the topic that this transaction has created does not fit.

    A subscription needs its dead-letter topic to move past a failing message, so each has one in reserve.
    """
    name = topic.name
    try:
        _check_counts(name.tenant, name.namespace, "topics", "segments")
    except LimitExceeded:
        if not is_for_dead_letters or len(topic.layout.segments) > 1:
            raise

        taken_count, entitled_count = limit_metadata.count_reserve(name.tenant, name.namespace)
        if not entitled_count or taken_count >= entitled_count + RESERVE_TOPICS:
            raise
        limit_metadata.mark_reserve(topic.incarnation)


def check_migration(name: TopicName) -> None:
    """Raise LimitExceeded if the topic of the migration that this transaction has saved does not fit."""
    _check_counts(name.tenant, name.namespace, "topics", "segments", "subscriptions", "cursors")


def check_subscription(name: TopicName, *, is_for_dead_letters: bool = False) -> None:
    """Raise LimitExceeded if the subscription that this transaction has created does not fit."""
    factor = limits.DEAD_LETTER_FACTOR if is_for_dead_letters else 1
    _check_counts(name.tenant, name.namespace, "subscriptions", "cursors", factor=factor)


def check_operation(topic: TopicRecord, *, active_segments: int) -> None:
    """Raise LimitExceeded if the split or rebucket that this transaction has requested does not fit.

    `active_segments` is the topic's number once all its operations have finished.
    """
    name = topic.name
    is_held_at_one = (topic.auto_scale_policy or {}).get("maxSegments") == 1
    if is_held_at_one and is_non_partitioned(topic.properties) and len(topic.layout.active) == 1:
        _check(name, "maxSegments", active_segments, 1, remedy=TOTAL_ORDER_REMEDY)

    stored = _check_counts(name.tenant, name.namespace, *SPLIT_LIMITS)
    if stored is None:
        return

    # This limit never refuses an operation that adds no segments, even if the topic is above it.
    if active_segments > max(len(topic.layout.active), _get_plain_segment_limit(stored, name)):
        max_segments = _resolve_max_segments(topic.auto_scale_policy, topic.namespace_policy)
        _check(name, "segmentsPerTopic", active_segments, _get_segment_limit(stored, name, max_segments))


def count_free_cursors(incarnation: int) -> int:
    """Return how many key ranges a topic's subscriptions can add.

    The caller holds subscription locks, so this takes no other. Simultaneous divisions can exceed the limit.
    """
    name = find_name(incarnation)
    if name is None or not _is_limited(name.tenant):
        return MAX_VALUE

    stored, _ = limit_metadata.read(name.tenant, name.namespace)
    allowed = {path: stored.get(path, "cursors") for path in limits.paths(name.tenant, name.namespace)}
    if min(allowed.values()) == MAX_VALUE:
        return MAX_VALUE

    use = limit_metadata.count(["cursors"], tenant=name.tenant)
    return max(0, min(limit - use[path].get("cursors", 0) for path, limit in allowed.items()))


def check_grant(scope: Scope, *, free: int) -> None:
    """Raise LimitExceeded unless one more grant fits. The installation has room for `free` more."""
    if _is_limited(scope.tenant):
        stored, _ = limit_metadata.read(scope.tenant, scope.namespace, lock=True)
        use = limit_metadata.count(["grants"], tenant=scope.tenant)
        for path in limits.paths(scope.tenant, scope.namespace):
            needed = use[path].get("grants", 0) + 1
            _check(path, "grants", needed, share(stored.get(path, "grants"), free))


def share(limit: int, free: int) -> int:
    """Lower a limit when a resource that all tenants share runs out. A lifted limit stays lifted."""
    return limit if limit == MAX_VALUE else min(limit, limits.SHARED_LIMIT_FACTOR * free)


def check_properties(topic: TopicRecord, properties: Mapping[str, str]) -> None:
    """Raise LimitExceeded if a topic's properties would grow beyond the limit."""
    name = topic.name
    has_grown = _measure_properties(properties) > _measure_properties(topic.properties)
    if has_grown and _is_limited(name.tenant):
        stored, _ = limit_metadata.read(name.tenant, name.namespace)
        _check_property_bytes(stored, name, properties)


def check_max_segments(scope: SettingScope, max_segments: int) -> None:
    """Raise LimitExceeded if only an operator may raise `maxSegments` this far."""
    if _is_limited(scope.tenant):
        stored, _ = limit_metadata.read(scope.tenant, scope.namespace)
        _check(scope, "segmentsPerTopic", max_segments, _get_plain_segment_limit(stored, scope))


def check_client(name: TopicName, limit: Limit) -> None:
    """Raise LimitExceeded if there is no room for the state of a new producer or consumer.

    Clients connect too often to lock and count each time, so this uses a count that is a few seconds old.
    """
    if _is_limited(name.tenant):
        use = _count_clients(name.tenant, limit)
        for path in limits.paths(name.tenant, name.namespace):
            allowed = limit_metadata.cache.latest.get(path, limit)
            if limit == "producerNames" and dead_letters.is_dead_letter_topic(name):
                allowed = limits.with_reserve(allowed)
            needed = use.get(path, {}).get(limit, 0) + 1
            _check(path, limit, needed, allowed)


client_counts: TTLCache[Any, Use] = TTLCache(1_000, RECOUNT_SECONDS)


@cached(client_counts, lock=threading.Lock())
def _count_clients(tenant: str, limit: Limit) -> Use:
    return limit_metadata.count([limit], tenant=tenant)


def _check_counts(tenant: str, namespace: str, *names: Limit, factor: int = 1) -> LimitSettings | None:
    if not _is_limited(tenant):
        return None

    stored, _ = limit_metadata.read(tenant, namespace, lock=True)
    paths = limits.paths(tenant, namespace)

    # Counting takes longest where an operator has lifted the limits, so skip it there.
    limited_names = [name for name in names if any(stored.get(path, name) < MAX_VALUE for path in paths)]
    if limited_names:
        # This statement sees what the lock waited for.
        use = limit_metadata.count(limited_names, tenant=tenant)
        for name, path in product(limited_names, paths):
            _check(path, name, use[path].get(name, 0), stored.get(path, name) * factor)
    return stored


def _get_plain_segment_limit(stored: LimitSettings, scope: TopicName | NamespaceName) -> int:
    """Return `segmentsPerTopic`, regardless of any autoscale policy."""
    return min(stored.get(path, "segmentsPerTopic") for path in limits.paths(scope.tenant, scope.namespace))


def _get_segment_limit(stored: LimitSettings, scope: TopicName | NamespaceName, max_segments: int) -> int:
    """Return `segmentsPerTopic`. Its default yields to a higher `max_segments`, which an operator has set."""
    namespace_path, tenant_path = limits.paths(scope.tenant, scope.namespace)
    limit = stored.get(namespace_path, "segmentsPerTopic")
    if stored.find_chosen(namespace_path, "segmentsPerTopic") is None:
        limit = max(limit, max_segments)
    return min(limit, stored.get(tenant_path, "segmentsPerTopic"))


def _resolve_max_segments(topic: Mapping[str, Any] | None, namespace: Mapping[str, Any] | None) -> int:
    effective = policy_rules.resolve(topic, namespace, defaults=settings.SCALABLE_POLICY_DEFAULTS)
    return effective.policy.max_segments


def _check_property_bytes(stored: LimitSettings, name: TopicName, properties: Mapping[str, str]) -> None:
    limit = min(
        stored.get(path, "propertyBytesPerTopic") for path in limits.paths(name.tenant, name.namespace)
    )
    _check(name, "propertyBytesPerTopic", _measure_properties(properties), limit)


def _measure_properties(properties: Mapping[str, str]) -> int:
    return sum(len(f"{key}{value}".encode()) for key, value in properties.items())


def _check(resource: object, name: str, needed: int, limit: int, remedy: str = LIMIT_REMEDY) -> None:
    if needed > limit:
        refusals[name] += 1
        raise LimitExceeded(
            resource=str(resource), limit_name=name, limit=limit, needed=needed, remedy=remedy
        )


def _is_limited(tenant: str) -> bool:
    """The server fills the system tenant itself, and Pulsar decides what an attached one holds."""
    return bool(tenant) and tenant != SYSTEM_TENANT and not is_attached(tenant)
