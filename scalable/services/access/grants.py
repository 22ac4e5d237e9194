"""Grant and revoke permissions on tenants, namespaces and topics."""

from collections.abc import Collection

from django.conf import settings
from django.db import transaction

from scalable.domain.access import (
    GRANTABLE,
    INSTALLATION,
    Grants,
    Permission,
    Scope,
    Subject,
    TemporaryGrant,
    has_wildcard,
    implied,
    refuse_wildcard,
    validate_role,
)
from scalable.domain.diagnosis.problems import StatusFilter
from scalable.domain.errors import (
    AccessQuotaExceeded,
    AlreadyExists,
    ChangeConflict,
    InvalidParameter,
    NamespaceDeleting,
    TenantProtected,
)
from scalable.domain.names import NamespaceName, validate_part
from scalable.metadata import access, namespaces, temporary_grants, topics
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.diagnosis.problems import filter_by_status
from scalable.metadata.topics import Page, TopicFilter
from scalable.services import audit, limits, preconditions, versions
from scalable.services.access import authorization
from scalable.services.access.authorization import rules, visible_scopes

# Grants

ROLES_PER_SCOPE = 1_000


def list_grants(*, scope: Scope) -> dict[str, frozenset[Permission]]:
    """Return the permissions granted directly on a scope, by role.

    Raises TenantNotFound or NamespaceNotFound.
    """
    _check_exists(scope)
    return access.grants_at(scope)


def effective_grants(*, scope: Scope) -> dict[str, frozenset[Permission]]:
    """Return the direct and inherited permissions on a scope, by role.

    Raises TenantNotFound or NamespaceNotFound.
    """
    _check_exists(scope)
    merged: dict[str, frozenset[Permission]] = {}
    for enclosing in scope.enclosing:
        for role, actions in access.grants_at(enclosing).items():
            merged[role] = merged.get(role, frozenset()) | actions
    return dict(sorted(merged.items()))


def search_grants(*, search: str, limit: int, offset: int = 0) -> tuple[list[access.GrantRecord], int]:
    """Return a page of the grants whose role or scope contains `search`, and their total."""
    return access.list_grants(search=search, limit=limit, offset=offset)


def search_tenant_admins(*, search: str, limit: int) -> list[access.GrantRecord]:
    """Return the first admin roles of tenants whose role or tenant contains `search`."""
    return access.list_tenant_admins(search=search, limit=limit)


def check_grantor(*, subject: Subject, scope: Scope, role: str, actions: Collection[str]) -> None:
    """Raise Forbidden if the subject lacks `replicate` and would add it to a role's grant.

    Only a superuser can grant `metrics`. Raises InvalidName for a new grant to a role with `*`, and
    UpgradeIncomplete for `inspect`.
    """
    if Permission.METRICS in actions:
        authorization.require(subject=subject, permission=Permission.SUPERUSER)

    permission = Permission.REPLICATE
    if permission in actions and permission not in access.grants_at(scope).get(role, ()):
        authorization.require(subject=subject, permission=permission, scope=scope)

    if Permission.INSPECT in actions:
        versions.require_upgraded("0.10.0", feature="The inspect permission")

    if has_wildcard(role) and not access.has_grant(scope, role):
        refuse_wildcard(role)


def require_lasting_grantor(
    *, subject: Subject, scope: Scope, role: str, actions: Collection[str], until_ms: int | None = None
) -> None:
    """Raise PermissionTemporary or Forbidden unless the subject's own right to grant lasts this long."""
    if subject.superuser:
        return

    authorization.require_lasting(
        subject=subject, permission=Permission.ADMIN, scope=scope, until_ms=until_ms
    )
    permission = Permission.REPLICATE
    if permission in actions and permission not in access.grants_at(scope).get(role, ()):
        authorization.require_lasting(subject=subject, permission=permission, scope=scope, until_ms=until_ms)


def grant(
    *,
    scope: Scope,
    role: str,
    actions: Collection[str],
    actor: str,
    limited: bool = True,
    expected: Collection[str] | None = None,
) -> None:
    """Replace a role's permissions on a scope.

    Nested scopes inherit the grant. A topic does not have to exist yet. Unless `limited` is set, the grant
    may exceed the limits of its tenant and namespace. `expected` has the permissions that the role must have
    been granted there.

    Raises InvalidName, InvalidParameter, TenantNotFound, NamespaceNotFound, NamespaceDeleting,
    TenantProtected, AccessQuotaExceeded, LimitExceeded, AlreadyExists or ChangeConflict.
    """
    permissions = _parse_grant(scope, role, actions)

    with transaction.atomic():
        _lock_scope(scope)
        if expected is not None:
            _check_unchanged(scope, role, expected)
        if not access.has_grant(scope, role):
            _check_quota(scope, limited=limited)
        before = access.grants_at(scope).get(role)
        _put(scope, role, permissions, before, actor)
        authorization.publish_rules_change()


def revoke(*, scope: Scope, role: str, actor: str) -> None:
    """Remove a role's direct grant on a scope, if it has one.

    Raises TenantNotFound or NamespaceNotFound.
    """
    _check_exists(scope)
    remove(scope=scope, role=role, actor=actor)


def remove(*, scope: Scope, role: str, actor: str) -> None:
    """Like `revoke`, but the scope does not have to exist."""
    with transaction.atomic():
        before = access.grants_at(scope).get(role)
        if access.delete_grant(scope, role):
            audit.record("grant.remove", _audit_target(scope, role), actor=actor, before=_actions(before))
            authorization.publish_rules_change()


def lock(*, scope: Scope, role: str) -> None:
    """Keep others from setting or removing a role's grant until the commit."""
    _lock_scope(scope)
    access.lock_role_grants(role)


def delete_within(*, scope: Scope) -> None:
    """Delete all grants within a deleted scope, so that they do not apply if it is recreated."""
    if access.delete_grants_within(scope):
        authorization.publish_rules_change()


def _put(
    scope: Scope,
    role: str,
    permissions: frozenset[Permission],
    before: frozenset[Permission] | None,
    actor: str,
) -> None:
    access.put_grant(scope, role, permissions)
    audit.record(
        "grant.set",
        _audit_target(scope, role),
        actor=actor,
        before=_actions(before),
        after=_actions(permissions),
    )


def _audit_target(scope: Scope, role: str) -> str:
    parts = () if scope == INSTALLATION else (scope.tenant, scope.namespace, scope.topic)
    return "/".join(filter(None, (*parts, "permissions", role)))


def _actions(permissions: Collection[Permission] | None) -> dict[str, list[str]] | None:
    if permissions is None:
        return None
    return {"actions": sorted(permission.value for permission in permissions)}


def _parse_grant(scope: Scope, role: str, actions: Collection[str]) -> frozenset[Permission]:
    permissions = _parse_actions(actions, scope)
    _check_names(scope, role)
    if scope.is_system and permissions != {Permission.METRICS}:
        raise TenantProtected(tenant=scope.tenant)
    return permissions


def _check_names(scope: Scope, role: str) -> None:
    validate_role(role)
    for field, value in (("tenant", scope.tenant), ("namespace", scope.namespace), ("topic", scope.topic)):
        if value:
            validate_part(value, field)


def _check_exists(scope: Scope) -> None:
    access.read_tenant(scope.tenant)
    if scope.namespace:
        namespaces.read(scope.tenant, scope.namespace)


def _lock_scope(scope: Scope) -> None:
    """Lock the tenant and the namespace, so that a concurrent deletion cannot miss a new grant."""
    access.prevent_tenant_deletion(scope.tenant)
    if scope.namespace:
        namespace = namespaces.lock(scope.tenant, scope.namespace)
        if namespace.deleting:
            raise NamespaceDeleting(namespace=str(namespace))

    # A write locks the version of the access rules, and the transaction may check a limit after that.
    limits.lock_tenant(scope.tenant)


def _check_unchanged(scope: Scope, role: str, expected: Collection[str]) -> None:
    access.lock_role_grants(role)  # A revocation does not lock the scope.
    _compare(role, access.grants_at(scope).get(role, ()), expected)


def _compare(role: str, permissions: Collection[Permission], expected: Collection[str]) -> None:
    present = sorted(permissions)
    if set(present) == set(expected):
        return

    listed = ", ".join(present)
    if not expected:
        raise AlreadyExists(problem=f"Role {role} already has a grant there: {listed}")
    problem = f"someone else has changed it to {listed}" if present else "someone else has revoked it"
    raise ChangeConflict(change=f"the grant of {role}", problem=problem)


def _check_quota(scope: Scope, *, limited: bool) -> None:
    if access.count_grants_at(scope) >= ROLES_PER_SCOPE:
        raise AccessQuotaExceeded(kind="grants per scope", limit=ROLES_PER_SCOPE)

    free_count = settings.SCALABLE_MAX_GRANTS - access.count_grants()
    if free_count <= 0:
        raise AccessQuotaExceeded(kind="grants", limit=settings.SCALABLE_MAX_GRANTS)
    if limited:
        limits.check_grant(scope, free=free_count)


def _parse_actions(actions: Collection[str], scope: Scope) -> frozenset[Permission]:
    if Permission.METRICS in actions:
        if scope != INSTALLATION or len(set(actions)) > 1:
            problem = "metrics is granted on its own, on the installation (/)"
            raise InvalidParameter(parameter="actions", value=sorted(actions), problem=problem)
        return frozenset({Permission.METRICS})

    grantable = {permission.value for permission in GRANTABLE}
    unknown = sorted(set(actions) - grantable)
    if unknown or not actions:
        problem = f"choose from {', '.join(sorted(grantable))}" if unknown else "specify at least one action"
        raise InvalidParameter(parameter="actions", value=unknown, problem=problem)
    return frozenset(map(Permission, actions))


# Temporary grants
#
# Their audit events have actions of their own, because a topic's history offers to restore a `grant.set`.

MAX_TEMPORARY_PER_NAMESPACE = 1_000
ENDED_PER_TRANSACTION = 100
END_ACTOR = "grant-end"


def grant_temporarily(
    *,
    scope: Scope,
    role: str,
    actions: Collection[str],
    seconds: float,
    subject: Subject,
    expected: Collection[str] | None = None,
) -> None:
    """Replace a role's temporary grant on a scope, to which `expected` also refers. A standing grant stays.

    Raises UpgradeIncomplete, PermissionTemporary or an error of `grant`.
    """
    permissions = _parse_grant(scope, role, actions)
    refuse_wildcard(role)
    versions.require_upgraded("0.10.0", feature="A grant with an end")

    now_ms = milliseconds(database_now())
    wanted = TemporaryGrant(scope, role, permissions, now_ms + round(seconds * 1000))
    require_lasting_grantor(
        subject=subject, scope=scope, role=role, actions=actions, until_ms=wanted.ends_at_ms
    )

    with transaction.atomic():
        _lock_scope(scope)
        before = temporary_grants.lock(scope, role)
        # The request's precondition has the action of its endpoint.
        preconditions.check("grant.set", _audit_target(scope, role), after=_describe_temporary(wanted))

        if before is None:
            _check_temporary_quota(scope)
        elif before.ends_at_ms <= now_ms:
            end_temporary([before], actor=END_ACTOR)
            before = None
        if expected is not None:
            _compare(role, before.actions if before else (), expected)

        temporary_grants.put(wanted)
        audit.record(
            "grant.set_temporary",
            _audit_target(scope, role),
            actor=subject.role,
            before=_describe_temporary(before) if before else None,
            after=_describe_temporary(wanted),
        )
        authorization.publish_rules_change()


@transaction.atomic
def revoke_temporary(*, scope: Scope, role: str, actor: str, with_standing: bool) -> None:
    """End a role's temporary grant on a scope, if it has one. Raises TenantNotFound or NamespaceNotFound."""
    _check_exists(scope)
    temporary = temporary_grants.lock(scope, role)
    if with_standing:
        remove(scope=scope, role=role, actor=actor)
    if temporary:
        end_temporary([temporary], actor=actor)


@transaction.atomic
def remove_ended() -> None:
    """Remove and audit a page of the grants that have ended. Every node may call this at once."""
    end_temporary(temporary_grants.lock_ended(limit=ENDED_PER_TRANSACTION), actor=END_ACTOR)


def end_temporary(locked: Collection[TemporaryGrant], *, actor: str) -> None:
    if not locked:
        return

    temporary_grants.delete(locked)
    for ended in locked:
        target = _audit_target(ended.scope, ended.role)
        audit.record("grant.end", target, actor=actor, before=_describe_temporary(ended))
    authorization.publish_rules_change()


def list_temporary(*, subject: Subject, scope: Scope | None, search: str) -> list[TemporaryGrant]:
    """Return the grants in force on a scope, for a topic also the inherited ones. Raises Forbidden.

    Without a scope, return the subject's own, and those on the scopes that it administers.
    """
    known = rules.refresh()

    def is_listed(grant: TemporaryGrant) -> bool:
        if scope is not None:
            return grant.scope in (scope.enclosing if scope.topic else [scope])
        if subject.superuser or grant.role in subject.roles:
            return True
        return authorization.has_permission(
            subject=subject, permission=Permission.ADMIN, scope=grant.scope, known=known
        )

    if scope is not None and not subject.superuser:
        authorization.require(subject=subject, permission=Permission.ADMIN, scope=scope, known=known)

    text = search.lower()
    listed = filter(is_listed, known.temporary)
    return [grant for grant in listed if text in grant.role.lower() or text in grant.scope.path.lower()]


def _check_temporary_quota(scope: Scope) -> None:
    limits_and_counts = {
        "temporary grants per namespace": (MAX_TEMPORARY_PER_NAMESPACE, temporary_grants.count(beside=scope)),
        "temporary grants": (settings.SCALABLE_MAX_GRANTS, temporary_grants.count()),
    }
    for kind, (limit, count) in limits_and_counts.items():
        if count >= limit:
            raise AccessQuotaExceeded(kind=kind, limit=limit)


def _describe_temporary(grant: TemporaryGrant) -> dict[str, object]:
    return {"actions": sorted(map(str, grant.actions)), "endsAtMs": grant.ends_at_ms}


# What a caller can see


def own_grants(*, subject: Subject) -> Grants:
    """Return the subject's current grants, including implied permissions."""
    granted = rules.refresh().grants_of(subject)
    return {scope: implied(permissions) for scope, permissions in granted.items()}


def search_namespaces(*, subject: Subject, search: str = "", limit: int, offset: int = 0) -> list[str]:
    """Return a page of the namespaces in which the subject has any permission, as `tenant/namespace`."""
    return access.list_visible_namespaces(
        visible_scopes(subject=subject), search=search, limit=limit, offset=offset
    )


def search_topics(
    *,
    subject: Subject,
    namespace: NamespaceName | None,
    criteria: TopicFilter,
    status: StatusFilter | None = None,
    limit: int,
    offset: int = 0,
) -> Page:
    """Return a page of the topics that the subject can look up.

    A missing namespace and a forbidden one both produce an empty page.
    """
    rows = access.visible_topics(visible_scopes(subject=subject), namespace)
    if status is not None:
        rows = filter_by_status(rows, status)
    return topics.summarize(rows, criteria=criteria, limit=limit, offset=offset)
