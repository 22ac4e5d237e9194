"""Tell who depends on a topic or a grant."""

import threading
import time
from collections.abc import Collection, Mapping
from dataclasses import astuple, replace
from functools import cache

from django.conf import settings

from scalable.domain.access import (
    Permission,
    Scope,
    Subject,
    index_worker_grants,
    workers_role,
)
from scalable.domain.names import TopicName
from scalable.metadata import access, dependents
from scalable.metadata.access import AccessRules, TopicSelector
from scalable.metadata.dependents import Uses, Write, Writer
from scalable.services.access import authorization

STORE_SECONDS = 1.0
RESOLUTION_SECONDS = 30.0
MAX_NOTED_WRITES = 50_000
MAX_EXPIRED_WRITERS = 10_000
MAX_APPLICATION_ROLES = 1_000
MAX_EXAMINED_USES = 10_000

# Recording


class NotedWrites:
    """Collects writes in memory, from any thread. A task of the node stores them, so no publish waits.

    A new writer is stored at once, and a steady one only once in each period of `RESOLUTION_SECONDS`.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._unstored: set[Write] = set()
        self._seen_in_period: set[Write] = set()
        self._period_started_at = time.monotonic()

    def note(self, incarnation: int, subject: Subject, permission: Permission = Permission.PRODUCE) -> None:
        write = Write(incarnation, subject.role, subject.mappings, permission)
        if write in self._seen_in_period:
            return

        with self._lock:
            if len(self._unstored) < MAX_NOTED_WRITES:
                self._unstored.add(write)
                self._seen_in_period.add(write)

    def store(self) -> None:
        """Store the noted writes with one statement. If it fails, they stay for the next call."""
        with self._lock:
            writes = set(self._unstored)
            if time.monotonic() - self._period_started_at >= RESOLUTION_SECONDS:
                self._seen_in_period.clear()
                self._period_started_at = time.monotonic()

        if writes:
            dependents.record_writes(writes)
            with self._lock:
                self._unstored -= writes


writes = NotedWrites()


def expire_writers() -> None:
    dependents.delete_expired_writers(limit=MAX_EXPIRED_WRITERS)


# Reading


def search_writers(
    *,
    subject: Subject,
    selector: TopicSelector,
    role: str,
    application: str,
    sort: dependents.WriterSort,
    descending: bool,
    limit: int,
    offset: int,
) -> list[Writer]:
    """Return a page of the writers of the topics that the subject can look up.

    With an `application`, the selector chooses its subscriptions, whose roles may write anywhere.
    """
    scopes = authorization.visible_scopes(subject=subject)
    topics = selector.select(scopes)
    roles = {role} if role else None

    if application:
        owners = set(dependents.list_application_roles(topics, application, limit=MAX_APPLICATION_ROLES))
        roles = roles & owners if roles else owners
        topics = access.visible_topics(scopes)
    return dependents.list_writers(
        topics, roles=roles, sort=sort, descending=descending, limit=limit, offset=offset
    )


GrantsByRole = Mapping[str, Mapping[Scope, Collection[Permission]]]


class ProposedGrants:
    """Compares the present rules with those in which some scopes give some roles only these permissions.

    The caller must administer the scopes. Raises TenantNotFound.
    """

    def __init__(self, grants_by_role: GrantsByRole) -> None:
        self._grants_by_role = grants_by_role
        # What only a temporary grant would keep running stops a little later.
        self._before = authorization.rules.refresh().lasting_until(None)
        self._after = _replace_grants(self._before, grants_by_role)

    def find_lost_uses(self, role: str) -> Uses:
        """Return what would stop within the scopes of a role's proposed grants."""
        # A topic's workers use their shared grant under their own roles.
        is_shared = role.startswith(workers_role(""))
        topics = access.visible_topics(self._grants_by_role[role])
        uses = dependents.list_uses(topics, role=None if is_shared else role, limit=MAX_EXAMINED_USES)

        is_lost = cache(self._is_lost)  # The subscriptions of a topic share the answer.
        lost = [use for use in uses.listed if is_lost(use.topic, use.permission, frozenset(use.roles))]
        return Uses(lost, uses.is_complete)

    def may_administer(self, subject: Subject, scope: Scope) -> bool:
        return authorization.has_permission(
            subject=subject, permission=Permission.ADMIN, scope=scope, known=self._after
        )

    def _is_lost(self, topic: TopicName, permission: Permission, roles: Collection[str]) -> bool:
        scope = Scope(*astuple(topic))
        subjects = [Subject(role, superuser=role in settings.SCALABLE_SUPERUSER_ROLES) for role in roles]

        def is_allowed(rules: AccessRules) -> bool:
            return any(
                authorization.has_permission(subject=subject, permission=permission, scope=scope, known=rules)
                for subject in subjects
            )

        return is_allowed(self._before) and not is_allowed(self._after)


def _replace_grants(rules: AccessRules, grants_by_role: GrantsByRole) -> AccessRules:
    all_grants = dict(rules.grants)
    for role, grants in grants_by_role.items():
        own_grants = dict(rules.grants.get(role, {}))
        for scope, permissions in grants.items():
            own_grants[scope] = frozenset(permissions)
            if not scope.namespace and role in access.read_tenant(scope.tenant).admin_roles:
                own_grants[scope] |= {Permission.ADMIN}
        all_grants[role] = own_grants

    return replace(rules, grants=all_grants, worker_grants=index_worker_grants(all_grants))
