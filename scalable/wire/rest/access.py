"""Tenants, namespaces, users, grants, tokens and audit events."""

from typing import Any, Literal, NotRequired, TypedDict

from scalable.wire.described import PolicyOverrideJson
from scalable.wire.rest.common import Page

Action = Literal["produce", "consume", "read", "inspect", "lookup", "admin", "replicate", "metrics"]
MappingKind = Literal["group", "certificate", "token"]


class RoleGrant(TypedDict):
    """A role's direct grant. `scope` is `tenant`, `tenant/namespace` or `tenant/namespace/topic`."""

    role: str
    scope: str
    actions: list[Action]


class GrantPage(Page):
    """A page of grants, ordered by role and scope.

    `tenantAdmins` has the first `limit` matching admin roles of tenants, which need no grant.
    """

    grants: list[RoleGrant]
    tenantAdmins: NotRequired[list[RoleGrant]]
    total: int


class TemporaryGrant(RoleGrant):
    """Permissions that a role has until `endsAtMs`, in addition to its standing grant on the scope."""

    endsAtMs: int


class TemporaryGrantPage(Page):
    """A page of the temporary grants in force, ordered by role and scope."""

    grants: list[TemporaryGrant]
    total: int


class IssuedToken(TypedDict):
    """A new token. The server cannot show it again."""

    id: str
    role: str
    token: str
    expiresAtMs: int | None


class TokenInfo(TypedDict):
    """The metadata of an issued token.

    The token is revoked with its `issuer`, which is a token's id, a role or empty, and with each of the
    `issuerMappings`, which have the form `KIND/NAME`.

    `ttlSeconds` is the whole lifetime. `expiresSoon` is true in its last tenth, for at most 14 days.
    `lastUsedAtMs` is accurate to about a minute, and null if no use has been recorded. An open connection
    counts as use. `lastRefusedAtMs` is when the token was last presented after its expiry.
    `endedWithUser` is true if the token cannot work because its user was deactivated or deleted.
    """

    id: str
    role: str
    createdBy: str
    createdAtMs: int
    expiresAtMs: int | None
    revokedAtMs: int | None
    issuer: str
    issuerMappings: list[str]
    ttlSeconds: int | None
    expiresSoon: bool
    lastUsedAtMs: int | None
    lastRefusedAtMs: int | None
    endedWithUser: NotRequired[bool]


class TokenPage(Page):
    """A page of tokens."""

    tokens: list[TokenInfo]
    total: int


class Tenant(TypedDict):
    """A tenant's admin roles and allowed clusters (Pulsar's TenantInfo)."""

    adminRoles: list[str]
    allowedClusters: list[str]


class Namespace(TypedDict):
    """A namespace and its policies. A null policy means that the server default applies."""

    scalableTopicAutoScalePolicy: PolicyOverrideJson | None
    retentionSeconds: int | None
    sessionGraceSeconds: float | None
    deleted: bool
    createdAtMs: int


class EffectiveGrant(TypedDict):
    """The granted and implied permissions on a tenant, namespace or topic."""

    scope: str
    permissions: list[str]


class Identity(TypedDict):
    """The caller. A superuser needs no grants. `readOnly` is true if the node rejects all changes.

    `roles` has `role` and the roles of the caller's groups. `grants` combines their permissions.
    `binaryUrl` is where Pulsar's clients can reach this node, with TLS if it has both listeners.
    """

    role: str
    roles: list[str]
    superuser: bool
    readOnly: bool
    binaryUrl: str | None
    grants: list[EffectiveGrant]


class NamespacePage(Page):
    """A page of namespaces, each as `tenant/namespace`."""

    namespaces: list[str]


class User(TypedDict):
    """A console user. Grants refer to `role`. Only an active user can log in.

    An `external` user logs in through the identity provider, which sent `groups` at the last login.
    Those give the user `mappedRoles`. `superuser` is also true if one of these is a superuser role.
    """

    username: str
    role: str
    displayName: str
    external: bool
    groups: list[str]
    mappedRoles: list[str]
    superuser: bool
    active: bool
    createdAtMs: int
    lastLoginAtMs: int | None


class UserPage(Page):
    """A page of users, ordered by name."""

    users: list[User]
    total: int


class RoleMapping(TypedDict):
    """Gives a role to the members of a group, or to the holder of a certificate or an external token."""

    kind: MappingKind
    name: str
    role: str


class RoleMappingPage(Page):
    """A page of role mappings, ordered by kind and name."""

    mappings: list[RoleMapping]
    total: int


class AuditEvent(TypedDict):
    """A change, a denied attempt or a read of messages. `outcome` is `done` or an error code.

    `address` is the client's IP address, or empty for the server's own actions.
    `actorName` is the current name of a user of the identity provider, and null for other actors.
    `tokenId` is the id of the token that the actor used, or empty.
    """

    eventId: int
    atMs: int
    actor: str
    actorName: str | None
    action: str
    target: str
    before: Any
    after: Any
    requestId: str
    outcome: str
    address: str
    tokenId: str


class AuditEventPage(Page):
    """A page of audit events, newest first."""

    events: list[AuditEvent]


class TopicRead(TypedDict):
    """A role that has read a topic in this many `hours`. The last of those hours began at `lastAtMs`."""

    actor: str
    actorName: str | None
    hours: int
    lastAtMs: int


class TopicReadPage(Page):
    """Who has read a topic's messages, starting with the latest."""

    reads: list[TopicRead]
