"""The caller's identity, grants, tokens and console users."""

import time
from collections.abc import Collection, Mapping
from dataclasses import astuple
from typing import Annotated, cast

from django.conf import settings
from msgspec import UNSET, Meta, UnsetType, structs

from scalable.api.core.parsing import Body, Query
from scalable.api.rest.common import NAMESPACE, TENANT, TOPIC, CreateOnlyQuery, FilterText, PageQuery
from scalable.api.rest.router import Reply, Router
from scalable.domain.access import (
    GRANTABLE,
    INSTALLATION,
    Grants,
    Level,
    Permission,
    Scope,
    Subject,
    TemporaryGrant,
    user_role,
)
from scalable.domain.errors import (
    AccessQuotaExceeded,
    AlreadyExists,
    ChangeConflict,
    ExternalUser,
    LimitExceeded,
    NamespaceDeleting,
    NamespaceNotFound,
    PermissionTemporary,
    TenantNotFound,
    TenantProtected,
    TokenNotFound,
    UpgradeIncomplete,
    UserExists,
    UserInactive,
    UserNotFound,
    UserProtected,
    WeakPassword,
)
from scalable.domain.identity import is_external_user
from scalable.domain.names import TOPIC_SCHEME, NamespaceName, TopicName, validate_part
from scalable.domain.tokens import TokenFilter, TokenRecord, TokenSort, TokenStatus, UserChange
from scalable.metadata.access import GrantRecord, UserRecord
from scalable.services.access import grants, tokens, users
from scalable.services.access.tokens import IssuedToken
from scalable.wire import rest

api = Router("Access", needs_topics=False)

USER = "admin/v2/users/<str:username>"

CONFLICTS = (AlreadyExists, ChangeConflict)
GRANT_ERRORS = (
    NamespaceDeleting,
    TenantProtected,
    AccessQuotaExceeded,
    LimitExceeded,
    UpgradeIncomplete,
    PermissionTemporary,
    *CONFLICTS,
)
MAX_GRANT_SECONDS = 366 * 24 * 3600
MIN_TTL_SECONDS = 0.001
MAX_TTL_SECONDS = 100 * 366 * 24 * 3600

Permissions = dict[str, list[rest.Action]]
"""The granted actions, by role."""
Actions = Annotated[
    list[rest.Action],
    Meta(min_length=1, max_length=len(GRANTABLE), description="A new grant to a role with `*` is refused."),
]
Password = Annotated[str, Meta(max_length=1024, pattern=r"^[^\x00]*$")]


@api.get("admin/v2/identity", Permission.AUTHENTICATED)
def get_identity(subject: Subject) -> rest.Identity:
    """Get the caller's role and permissions."""
    return serialize_identity(subject, grants.own_grants(subject=subject))


def serialize_identity(subject: Subject, grants: Grants) -> rest.Identity:
    return {
        "role": subject.role,
        "roles": sorted(subject.roles),
        "superuser": subject.superuser,
        "readOnly": settings.SCALABLE_READ_ONLY,
        "binaryUrl": settings.SCALABLE_BINARY_TLS_URL or settings.SCALABLE_BINARY_URL or None,
        "grants": [{"scope": scope.path, "permissions": sorted(grants[scope])} for scope in sorted(grants)],
    }


# Grants


class GrantQuery(CreateOnlyQuery):
    """With `createOnly`, the role must have no grant here. With `expected`, it must have those actions.

    With `ttlSeconds`, the grant is temporary. It replaces only the role's temporary grant here, to which the
    conditions then refer, and leaves its standing grant alone.
    """

    expected: list[str] = []
    ttl_seconds: Annotated[int, Meta(ge=1, le=MAX_GRANT_SECONDS)] | UnsetType = UNSET


class RevokeGrantQuery(Query):
    """`temporary` revokes only the role's temporary grant, or if false only its standing one."""

    temporary: bool | UnsetType = UNSET


UNCONDITIONAL = GrantQuery()
REVOKE_ALL = RevokeGrantQuery()


@api.get("admin/v2/permissions", Permission.SUPERUSER)
def get_installation_permissions() -> Permissions:
    """List the permissions on the installation."""
    return _serialize_permissions(grants.list_grants(scope=INSTALLATION))


@api.post(
    "admin/v2/permissions/<str:role>",
    Permission.SUPERUSER,
    errors=[AccessQuotaExceeded, UpgradeIncomplete, *CONFLICTS],
    audit="grant.set",
)
def grant_on_installation(
    role: str, body: Actions, subject: Subject, query: GrantQuery = UNCONDITIONAL
) -> None:
    """Replace a role's permissions on the installation (only metrics)."""
    _grant(INSTALLATION, role, query, body, subject)


@api.delete("admin/v2/permissions/<str:role>", Permission.SUPERUSER, audit="grant.remove")
def revoke_on_installation(role: str, subject: Subject, query: RevokeGrantQuery = REVOKE_ALL) -> None:
    """Revoke a role's permissions on the installation."""
    _revoke(INSTALLATION, role, query, subject)


@api.get(
    f"{TENANT}/permissions", Permission.ADMIN, level=Level.TENANT, errors=[TenantNotFound], attached=True
)
def get_tenant_permissions(tenant: str) -> Permissions:
    """List the permissions on a tenant."""
    return _serialize_permissions(grants.list_grants(scope=Scope(tenant)))


def _serialize_permissions(granted: Mapping[str, Collection[Permission]]) -> Permissions:
    return {role: _serialize_actions(actions) for role, actions in granted.items()}


def _serialize_actions(actions: Collection[Permission]) -> list[rest.Action]:
    return cast("list[rest.Action]", sorted(actions))  # Only these permissions can be granted.


@api.post(
    f"{TENANT}/permissions/<str:role>",
    Permission.ADMIN,
    level=Level.TENANT,
    errors=[*GRANT_ERRORS, TenantNotFound],
    audit="grant.set",
    attached=True,
)
def grant_on_tenant(
    tenant: str, role: str, body: Actions, subject: Subject, query: GrantQuery = UNCONDITIONAL
) -> None:
    """Replace a role's permissions on a tenant."""
    _grant(Scope(tenant), role, query, body, subject)


def _grant(scope: Scope, role: str, query: GrantQuery, actions: Actions, subject: Subject) -> None:
    grants.check_grantor(subject=subject, scope=scope, role=validate_part(role, "role"), actions=actions)
    expected = () if query.create_only else query.expected or None

    if query.ttl_seconds is UNSET:
        grants.require_lasting_grantor(subject=subject, scope=scope, role=role, actions=actions)
        grants.grant(scope=scope, role=role, actions=actions, actor=subject.role, expected=expected)
    else:
        grants.grant_temporarily(
            scope=scope,
            role=role,
            actions=actions,
            seconds=query.ttl_seconds,
            subject=subject,
            expected=expected,
        )


@api.delete(
    f"{TENANT}/permissions/<str:role>",
    Permission.ADMIN,
    level=Level.TENANT,
    errors=[TenantNotFound],
    audit="grant.remove",
    attached=True,
)
def revoke_on_tenant(tenant: str, role: str, subject: Subject, query: RevokeGrantQuery = REVOKE_ALL) -> None:
    """Revoke a role's permissions on a tenant."""
    _revoke(Scope(tenant), role, query, subject)


def _revoke(scope: Scope, role: str, query: RevokeGrantQuery, subject: Subject) -> None:
    validate_part(role, "role")
    if query.temporary is False:
        grants.revoke(scope=scope, role=role, actor=subject.role)
    else:
        grants.revoke_temporary(
            scope=scope, role=role, actor=subject.role, with_standing=query.temporary is UNSET
        )


@api.get(
    f"{NAMESPACE}/permissions",
    Permission.ADMIN,
    level=Level.NAMESPACE,
    errors=[TenantNotFound, NamespaceNotFound],
    attached=True,
)
def get_namespace_permissions(namespace: NamespaceName) -> Permissions:
    """List the permissions on a namespace."""
    return _serialize_permissions(grants.list_grants(scope=Scope(*astuple(namespace))))


@api.post(
    f"{NAMESPACE}/permissions/<str:role>",
    Permission.ADMIN,
    level=Level.NAMESPACE,
    errors=[*GRANT_ERRORS, TenantNotFound, NamespaceNotFound],
    audit="grant.set",
    attached=True,
)
def grant_on_namespace(
    namespace: NamespaceName, role: str, body: Actions, subject: Subject, query: GrantQuery = UNCONDITIONAL
) -> None:
    """Replace a role's permissions on a namespace."""
    _grant(Scope(*astuple(namespace)), role, query, body, subject)


@api.delete(
    f"{NAMESPACE}/permissions/<str:role>",
    Permission.ADMIN,
    level=Level.NAMESPACE,
    errors=[TenantNotFound, NamespaceNotFound],
    audit="grant.remove",
    attached=True,
)
def revoke_on_namespace(
    namespace: NamespaceName, role: str, subject: Subject, query: RevokeGrantQuery = REVOKE_ALL
) -> None:
    """Revoke a role's permissions on a namespace."""
    _revoke(Scope(*astuple(namespace)), role, query, subject)


class TopicPermissionsQuery(Query):
    """`inherited=false` omits the grants on the topic's namespace and tenant."""

    inherited: bool = True


@api.get(
    f"{TOPIC}/permissions",
    Permission.ADMIN,
    errors=[TenantNotFound, NamespaceNotFound],
    attached=True,
    needs_topics=True,
)
def get_topic_permissions(topic: TopicName, query: TopicPermissionsQuery) -> Permissions:
    """List the permissions on a topic, including inherited ones."""
    read = grants.effective_grants if query.inherited else grants.list_grants
    return _serialize_permissions(read(scope=Scope(*astuple(topic))))


@api.post(
    f"{TOPIC}/permissions/<str:role>",
    Permission.ADMIN,
    errors=[*GRANT_ERRORS, TenantNotFound, NamespaceNotFound],
    audit="grant.set",
    attached=True,
    needs_topics=True,
)
def grant_on_topic(
    topic: TopicName, role: str, body: Actions, subject: Subject, query: GrantQuery = UNCONDITIONAL
) -> None:
    """Replace a role's permissions on a topic."""
    _grant(Scope(*astuple(topic)), role, query, body, subject)


@api.delete(
    f"{TOPIC}/permissions/<str:role>",
    Permission.ADMIN,
    errors=[TenantNotFound, NamespaceNotFound],
    audit="grant.remove",
    attached=True,
    needs_topics=True,
)
def revoke_on_topic(
    topic: TopicName, role: str, subject: Subject, query: RevokeGrantQuery = REVOKE_ALL
) -> None:
    """Revoke a role's permissions on a topic."""
    _revoke(Scope(*astuple(topic)), role, query, subject)


class SearchGrantsQuery(PageQuery):
    """`search` matches part of the role or the scope, ignoring case."""

    search: FilterText = ""


@api.get("admin/v2/grants", Permission.SUPERUSER)
def search_grants(query: SearchGrantsQuery) -> rest.GrantPage:
    """Search the grants in all tenants."""
    records, total = grants.search_grants(search=query.search, limit=query.fetch_limit, offset=query.offset)
    tenant_admins = grants.search_tenant_admins(search=query.search, limit=query.limit)
    return {
        "grants": query.page(records, serialize_grant),
        "tenantAdmins": query.page(tenant_admins, serialize_grant),
        "nextOffset": query.next_offset(records),
        "total": total,
    }


def serialize_grant(grant: GrantRecord | TemporaryGrant) -> rest.RoleGrant:
    return {
        "role": grant.role,
        "scope": grant.scope.path,
        "actions": _serialize_actions(grant.actions),
    }


class TemporaryGrantsQuery(SearchGrantsQuery):
    """`scope` needs `admin` there, and selects the grants on it. A topic also has the inherited ones.

    Without it, the list has the caller's own grants, and those on the scopes that the caller administers.
    """

    scope: FilterText = ""


# The other lists leave these grants out, because a script that copies them would drop their ends.
@api.get("admin/v2/temporary-grants", Permission.AUTHENTICATED)
def list_temporary_grants(query: TemporaryGrantsQuery, subject: Subject) -> rest.TemporaryGrantPage:
    """List the grants that have an end."""
    path = query.scope.removeprefix(TOPIC_SCHEME)
    scope = INSTALLATION if path == "/" else Scope(*path.split("/", 2))
    matches = grants.list_temporary(subject=subject, scope=scope if path else None, search=query.search)

    records = matches[query.offset : query.offset + query.fetch_limit]
    return {
        "grants": query.page(records, _serialize_temporary),
        "nextOffset": query.next_offset(records),
        "total": len(matches),
    }


def _serialize_temporary(grant: TemporaryGrant) -> rest.TemporaryGrant:
    return {**serialize_grant(grant), "endsAtMs": grant.ends_at_ms}


# Tokens


class CreateTokenBody(Body):
    """A request for a token. Without `ttlSeconds`, the token never expires."""

    role: Annotated[str, Meta(min_length=1, max_length=255)]
    ttl_seconds: Annotated[float, Meta(ge=MIN_TTL_SECONDS, le=MAX_TTL_SECONDS)] | None = None


@api.post(
    "admin/v2/tokens",
    Permission.SUPERUSER,
    errors=[AccessQuotaExceeded, UserInactive],
    audit="token.issue",
    replayable=False,
)
def mint_token(body: CreateTokenBody, subject: Subject) -> Reply[rest.IssuedToken]:
    """Create a token for a role."""
    issued = tokens.issue_token(
        role=body.role, ttl_seconds=body.ttl_seconds, actor=subject.role, issuer=subject
    )
    return Reply(serialize_issued_token(issued), {"Cache-Control": "no-store"})


def serialize_issued_token(issued: IssuedToken) -> rest.IssuedToken:
    return {
        "id": issued.token_id,
        "role": issued.role,
        "token": issued.token,
        "expiresAtMs": issued.expires_at_ms,
    }


class ListTokensQuery(PageQuery):
    """`search` matches part of the role, the id or the creator, ignoring case.

    Without `sort`, the newest token comes first.
    """

    search: FilterText = ""
    status: TokenStatus | None = None
    sort: TokenSort | None = None
    descending: bool = False


@api.get("admin/v2/tokens", Permission.SUPERUSER)
def list_tokens(query: ListTokensQuery) -> rest.TokenPage:
    """List the metadata of issued tokens."""
    is_descending = query.descending or query.sort is None
    criteria = TokenFilter(query.search, query.status, query.sort or "created", is_descending)
    records, total = tokens.list_tokens(criteria=criteria, limit=query.fetch_limit, offset=query.offset)
    return serialize_token_page(query, records, total)


def serialize_token_page(query: PageQuery, records: list[TokenRecord], total: int) -> rest.TokenPage:
    return {
        "tokens": query.page(records, serialize_token),
        "nextOffset": query.next_offset(records),
        "total": total,
    }


def serialize_token(record: TokenRecord) -> rest.TokenInfo:
    return {
        "id": record.token_id,
        "role": record.role,
        "createdBy": record.created_by,
        "createdAtMs": record.created_at_ms,
        "expiresAtMs": record.expires_at_ms,
        "revokedAtMs": record.revoked_at_ms,
        "issuer": record.issuer,
        "issuerMappings": list(record.issuer_mappings),
        "ttlSeconds": record.lifetime_seconds,
        "expiresSoon": record.is_expiring(round(time.time() * 1000)),
        "lastUsedAtMs": record.last_used_at_ms,
        "lastRefusedAtMs": record.last_refused_at_ms,
        "endedWithUser": record.is_cut_off,
    }


class RevokeQuery(Query):
    """`role` is required to revoke a token that this server has no record of.

    `keepIssued` keeps the tokens that were issued with this one. They inherit its issuer and mappings.
    """

    role: str = ""
    keep_issued: bool = False


@api.delete(
    "admin/v2/tokens/<str:token_id>", Permission.SUPERUSER, errors=[TokenNotFound], audit="token.revoke"
)
def revoke_token(token_id: str, query: RevokeQuery, subject: Subject) -> None:
    """Revoke a token and those issued with it, and end their work."""
    tokens.revoke_token(
        token_id=token_id,
        role=query.role,
        actor=subject.role,
        keep_issued=query.keep_issued,
        caller_token_id=subject.token_id,
    )


@api.get("admin/v2/tokens/<str:token_id>/endingTokens", Permission.SUPERUSER, errors=[TokenNotFound])
def preview_token_revocation(token_id: str, query: PageQuery, subject: Subject) -> rest.TokenPage:
    """List the valid tokens that would be revoked with this one, most recently used first."""
    records = tokens.list_issued(token_id=token_id, caller_token_id=subject.token_id)
    return serialize_token_page(query, records[query.offset :], len(records))


# Console users


class ListUsersQuery(PageQuery):
    """`search` matches part of the username, the role or the display name, ignoring case."""

    search: FilterText = ""


@api.get("admin/v2/users", Permission.SUPERUSER)
def list_users(query: ListUsersQuery) -> rest.UserPage:
    """List the console's users."""
    records, total = users.list_users(search=query.search, limit=query.fetch_limit, offset=query.offset)
    return {
        "users": query.page(records, serialize_user),
        "nextOffset": query.next_offset(records),
        "total": total,
    }


def serialize_user(user: UserRecord) -> rest.User:
    rights = users.resolve_rights(user)
    return {
        "username": user.username,
        "role": user_role(user.username),
        "displayName": user.display_name,
        "external": is_external_user(user.username),
        "groups": list(user.groups),
        "mappedRoles": sorted({mapping.role for mapping in rights.mappings}),
        "superuser": rights.superuser,
        "active": user.active,
        "createdAtMs": user.created_at_ms,
        "lastLoginAtMs": user.last_login_at_ms,
    }


class CreateUserBody(Body):
    """A new user. The password needs at least 12 characters."""

    password: Password
    superuser: bool = False


@api.put(
    USER, Permission.SUPERUSER, errors=[UserExists, WeakPassword, AccessQuotaExceeded], audit="user.create"
)
def create_user(username: str, body: CreateUserBody) -> None:
    """Create a console user."""
    users.create_user(username=username, **structs.asdict(body))


class UpdateUserBody(Body):
    """Changes to a user. An omitted or null field is unchanged.

    A user who is deactivated or loses superuser status also loses the tokens that they issued for other
    roles, unless `keepIssued` is set.
    """

    password: Password | None = None
    superuser: bool | None = None
    active: bool | None = None
    keep_issued: bool = False


@api.post(
    USER,
    Permission.SUPERUSER,
    errors=[UserNotFound, UserProtected, WeakPassword, ExternalUser],
    audit="user.change",
)
def update_user(username: str, body: UpdateUserBody, subject: Subject) -> None:
    """Change a user's password or status."""
    users.update_user(username=username, actor=subject.role, **structs.asdict(body))


class UserChangeQuery(PageQuery):
    """`change` is what would happen to the user. `keepIssued` has no effect on a deletion."""

    change: UserChange = "deactivate"
    keep_issued: bool = False


@api.get(f"{USER}/endingTokens", Permission.SUPERUSER, errors=[UserNotFound])
def preview_user_change(username: str, query: UserChangeQuery) -> rest.TokenPage:
    """List the valid tokens that a change of a user would revoke, most recently used first."""
    records = users.list_ending_tokens(username=username, change=query.change, keep_issued=query.keep_issued)
    return serialize_token_page(query, records[query.offset :], len(records))


@api.delete(USER, Permission.SUPERUSER, errors=[UserNotFound, UserProtected], audit="user.delete")
def delete_user(username: str, subject: Subject) -> None:
    """Delete a user and revoke the user's grants and tokens."""
    users.delete_user(username=username, actor=subject.role)
