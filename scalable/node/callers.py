"""Decide whose allocation of the node a client uses.

An allocation follows from the role's grants, and never from a URL or a frame, in which a client can name any
tenant. A role with grants in several tenants gets the allocation of that combination. Otherwise one tenant
could draw another's role into its own allocation by giving it a grant.
"""

from functools import lru_cache
from uuid import UUID
from weakref import WeakValueDictionary

from scalable.domain.access import Subject
from scalable.node.fairness import Caller, TenantAllocation
from scalable.services.access.authorization import rules

MAX_CACHED_CALLERS = 10_000
UNTRUSTED_WEIGHT = 1 / 4

ANONYMOUS = TenantAllocation("(anonymous)", weight=UNTRUSTED_WEIGHT)
WITHOUT_GRANTS = TenantAllocation("(no grants)", weight=UNTRUSTED_WEIGHT)
PROBES = TenantAllocation("(probes)", weight=UNTRUSTED_WEIGHT)

_allocations: WeakValueDictionary[frozenset[str], TenantAllocation] = WeakValueDictionary()


def anonymous(address: str, allocation: TenantAllocation = ANONYMOUS) -> Caller:
    """Return the caller of a client that has not authenticated. Its address takes the place of the role."""
    return Caller(address or "unknown", allocation)


def of(subject: Subject) -> Caller:
    """Return the caller of an authenticated client, according to the cached access rules."""
    return _find_caller(subject, rules.latest.version)


@lru_cache(maxsize=MAX_CACHED_CALLERS)
def _find_caller(subject: Subject, version: UUID | None) -> Caller:
    """The `version` of the access rules is only a part of the cache's key."""
    if subject.superuser or subject.system:
        names = frozenset({f"(role {subject.role})"})
    else:
        names = frozenset(scope.tenant or "(metrics)" for scope in rules.latest.grants_of(subject))
    if not names:
        return Caller(subject.role, WITHOUT_GRANTS)

    allocation = _allocations.setdefault(names, TenantAllocation(",".join(sorted(names))))
    return Caller(subject.role, allocation)
