"""Decide whose share of the node a client uses.

A share follows from the role's grants, and never from a URL or a frame, in which a client can name any
tenant. A role with grants in several tenants gets the share of that combination. Otherwise one tenant could
draw another's role into its own share by giving it a grant.
"""

from functools import lru_cache
from uuid import UUID
from weakref import WeakValueDictionary

from scalable.domain.access import Subject
from scalable.node.fairness import Caller, Share
from scalable.services.access.authorization import rules

MAX_CACHED_CALLERS = 10_000
UNTRUSTED_WEIGHT = 1 / 4

ANONYMOUS = Share("(anonymous)", weight=UNTRUSTED_WEIGHT)
WITHOUT_GRANTS = Share("(no grants)", weight=UNTRUSTED_WEIGHT)
PROBES = Share("(probes)", weight=UNTRUSTED_WEIGHT)

_shares: WeakValueDictionary[frozenset[str], Share] = WeakValueDictionary()


def anonymous(address: str, share: Share = ANONYMOUS) -> Caller:
    """Return the caller of a client that has not authenticated. Its address takes the place of the role."""
    return Caller(address or "unknown", share)


def of(subject: Subject) -> Caller:
    """Return the caller of an authenticated client, according to the cached access rules."""
    return _find_caller(subject, rules.latest.stamp)


@lru_cache(maxsize=MAX_CACHED_CALLERS)
def _find_caller(subject: Subject, stamp: UUID | None) -> Caller:
    if subject.superuser or subject.system:
        names = frozenset({f"(role {subject.role})"})
    else:
        names = frozenset(scope.tenant or "(metrics)" for scope in rules.latest.grants_of(subject))
    if not names:
        return Caller(subject.role, WITHOUT_GRANTS)
    return Caller(subject.role, _shares.setdefault(names, Share(",".join(sorted(names)))))
