"""Permissions, scopes and the authorization check.

A grant on a tenant applies to all of its namespaces, and a grant on a namespace to all of its topics. The
check compares names only, so it never reveals whether a resource exists.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import StrEnum

from scalable.domain.errors import InvalidName
from scalable.domain.identity import RoleMapping
from scalable.domain.names import validate_part

SYSTEM_TENANT = "system"
"""The tenant reserved for internal topics."""
ADMIN_ROLE = "admin"
SYSTEM_ROLE = "system"
EVERY_ROLE = "*"
"""Among the roles of a subscription, this stands for every role that may consume the topic."""
READ_ACTION = "topic.read"
"""The audit action of reading a topic's messages."""
MAX_SUBSCRIPTION_ROLES = 32


def user_role(name: str) -> str:
    """Return the role that represents a console user in grants."""
    return f"user:{name}"


def find_username(role: str) -> str | None:
    """Return the name in a `user_role`, or None for any other role."""
    return role.removeprefix(user_role("")) if role.startswith(user_role("")) else None


def workers_role(topic: str) -> str:
    """Return the role that stands for a topic's workers in grants on other topics of its namespace."""
    return f"topic:{topic}"


def reject_workers_role(role: str) -> str:
    """Return `role`, or raise InvalidName if it is a `workers_role`, which no token can have."""
    if role.startswith(workers_role("")):
        raise InvalidName(field="role", value=role, problem="it stands for the workers of a topic")
    return role


def validate_role(role: str) -> str:
    """Return `role`, or raise InvalidName. Surrounding spaces are rejected to prevent look-alike roles."""
    if role != role.strip():
        raise InvalidName(field="role", value=role, problem="it begins or ends with a space")
    return validate_part(role, "role")


def has_wildcard(role: str) -> bool:
    """Return whether a role looks like a pattern. A grant applies only to the role with exactly its name."""
    return "*" in role


def refuse_wildcard(role: str) -> None:
    """Raise InvalidName if a role that is to get permissions looks like a pattern."""
    if has_wildcard(role):
        raise InvalidName(field="role", value=role, problem="* is no wildcard here, so name each role")


def validate_mapped_role(role: str) -> str:
    """Return `role`, or raise InvalidName if an external name cannot stand for it."""
    if role.startswith(user_role("")):
        raise InvalidName(field="role", value=role, problem="it belongs to a user")
    return reject_workers_role(validate_role(role))


class Permission(StrEnum):
    """A permission that an endpoint can require. The grantable ones are scoped; the others are global."""

    PRODUCE = "produce"
    CONSUME = "consume"
    READ = "read"
    """Read messages without a subscription, and peek at any subscription."""
    INSPECT = "inspect"
    """Read messages with only their visible fields."""
    LOOKUP = "lookup"
    ADMIN = "admin"
    REPLICATE = "replicate"
    """Configure replication, and write messages on behalf of a peer. Admin does not imply it."""
    SUPERUSER = "superuser"
    SYSTEM = "system"
    METRICS = "metrics"
    """Read the installation's metrics and health. It is the only permission granted on `INSTALLATION`."""
    TRANSACT = "produce or consume"
    """Held by a role that may produce or consume anywhere. For requests that name no topic."""
    AUTHENTICATED = "authenticated"
    """Held by any authenticated caller. For responses that are not sensitive or are filtered per caller."""


GRANTABLE = frozenset(
    {
        Permission.PRODUCE,
        Permission.CONSUME,
        Permission.READ,
        Permission.INSPECT,
        Permission.LOOKUP,
        Permission.ADMIN,
        Permission.REPLICATE,
    }
)
"""The permissions that can be granted on a tenant, a namespace or a topic."""
FROM_GRANTS = GRANTABLE | {Permission.METRICS, Permission.TRANSACT}

_IMPLIED = {
    Permission.PRODUCE: frozenset({Permission.PRODUCE, Permission.LOOKUP}),
    Permission.CONSUME: frozenset(
        {Permission.CONSUME, Permission.READ, Permission.INSPECT, Permission.LOOKUP}
    ),
    Permission.READ: frozenset({Permission.READ, Permission.INSPECT, Permission.LOOKUP}),
    Permission.INSPECT: frozenset({Permission.INSPECT, Permission.LOOKUP}),
    Permission.LOOKUP: frozenset({Permission.LOOKUP}),
    Permission.ADMIN: GRANTABLE - {Permission.REPLICATE},
    Permission.REPLICATE: frozenset({Permission.REPLICATE, Permission.LOOKUP}),
    Permission.METRICS: frozenset({Permission.METRICS}),
}


class Level(StrEnum):
    """The granularity of a scope."""

    TENANT = "tenant"
    NAMESPACE = "namespace"
    TOPIC = "topic"


@dataclass(frozen=True, slots=True, order=True)
class Scope:
    """A tenant, namespace or topic. An empty part matches everything at its level."""

    tenant: str = ""
    namespace: str = ""
    topic: str = ""

    @classmethod
    def from_path(cls, path: Mapping[str, str], level: Level = Level.TOPIC) -> Scope:
        """Build a scope from unvalidated URL path parameters, down to `level`."""
        depth = list(Level).index(level) + 1
        return cls(*(path.get(part.value, "") for part in list(Level)[:depth]))

    @property
    def is_system(self) -> bool:
        return self.tenant == SYSTEM_TENANT

    @property
    def path(self) -> str:
        """`tenant/namespace/topic`, or as much of it as the scope has. The installation's path is `/`."""
        if self == INSTALLATION:
            return "/"
        return "/".join(filter(None, (self.tenant, self.namespace, self.topic)))

    @property
    def enclosing(self) -> tuple[Scope, ...]:
        """The scopes whose grants apply to this one, from the tenant down to the scope itself."""
        parts = (self.tenant, self.namespace, self.topic)
        return tuple(Scope(*parts[:depth]) for depth, part in enumerate(parts, start=1) if part)


INSTALLATION = Scope(SYSTEM_TENANT)
"""Holds the grants of the metrics permission. They give no access to the tenant itself."""

Grants = Mapping[Scope, frozenset[Permission]]
"""A role's granted permissions by scope."""


@dataclass(frozen=True, slots=True)
class TemporaryGrant:
    """Permissions that a role has until an end, in addition to its *standing* grant, which has no end."""

    scope: Scope
    role: str
    actions: frozenset[Permission]
    ends_at_ms: int


def add_temporary(standing: Mapping[str, Grants], temporary: Collection[TemporaryGrant]) -> dict[str, Grants]:
    """Return all grants by role."""
    extended = {grant.role: dict(standing.get(grant.role, {})) for grant in temporary}
    for grant in temporary:
        scopes = extended[grant.role]
        scopes[grant.scope] = scopes.get(grant.scope, frozenset()) | grant.actions
    return {**standing, **extended}


@dataclass(frozen=True, slots=True)
class Subject:
    """An authenticated caller. `system` is true for internal components such as the load pipeline."""

    role: str
    superuser: bool = False
    system: bool = False
    token_id: str = ""
    """The token's `jti` claim. A token without one cannot be revoked individually."""
    expires_at_seconds: float | None = None
    """The expiry of the token or certificate in Unix seconds, or None if it never expires."""
    mappings: frozenset[RoleMapping] = frozenset()
    """The mappings that gave the caller a role. Removing one revokes the subject."""
    issued_at_seconds: float | None = None
    """The `iat` claim of a user's token, or 0 if it has none. None for all other credentials."""

    @property
    def roles(self) -> frozenset[str]:
        """The roles whose permissions the caller has. Only `role` appears in the audit log."""
        return frozenset((self.role, *(mapping.role for mapping in self.mappings)))

    @property
    def mapped_roles(self) -> tuple[str, ...]:
        return tuple(mapping.role for mapping in self.mappings)

    @property
    def identity(self) -> tuple[str, bool, bool, frozenset[RoleMapping]]:
        """What stays the same when the caller renews its token."""
        return self.role, self.superuser, self.system, self.mappings


def allowed(subject: Subject, permission: Permission, scope: Scope, grants: Grants) -> bool:
    """Return whether `subject` has `permission` in `scope`, based on its role's `grants`."""
    match permission:
        case Permission.AUTHENTICATED:
            return True
        case Permission.SUPERUSER:
            return subject.superuser
        case Permission.SYSTEM:
            return subject.system
        case Permission.METRICS:
            return subject.superuser or subject.system or permission in grants.get(INSTALLATION, ())
        case Permission.TRANSACT:
            transactional = {Permission.PRODUCE, Permission.CONSUME, Permission.ADMIN}
            return (
                subject.superuser
                or subject.system
                or any(permissions & transactional for permissions in grants.values())
            )

    if scope.is_system:
        return subject.system or (subject.superuser and permission is Permission.LOOKUP)
    if subject.superuser or (subject.system and permission is Permission.LOOKUP):
        return True
    return any(permission in implied(grants.get(outer, frozenset())) for outer in scope.enclosing)


def index_worker_grants(by_role: Mapping[str, Grants]) -> Mapping[Scope, Grants]:
    """Return what the workers of other topics may do in each topic.

    For example, `result[retries][orders]` has the permissions of the workers of `orders` in `retries`.
    """
    prefix = workers_role("")
    index: dict[Scope, dict[Scope, frozenset[Permission]]] = {}
    for role, grants in by_role.items():
        if not role.startswith(prefix):
            continue

        for scope, permissions in grants.items():
            if scope.topic:
                source = Scope(scope.tenant, scope.namespace, role.removeprefix(prefix))
                index.setdefault(scope, {})[source] = permissions
    return index


def allowed_as_worker(permission: Permission, grants: Grants, worker_grants: Grants) -> bool:
    """Return whether a topic's entry in `index_worker_grants` gives the holder of `grants` a permission.

    A topic's workers are the roles that may both produce to it and consume it.
    """

    def is_worker(source: Scope) -> bool:
        granted = frozenset().union(*(grants.get(outer, ()) for outer in source.enclosing))
        return {Permission.PRODUCE, Permission.CONSUME} <= implied(granted)

    return any(permission in implied(given) and is_worker(source) for source, given in worker_grants.items())


def is_among(subject: Subject, roles: Collection[str]) -> bool:
    """Return whether the roles of a subscription include the subject."""
    return EVERY_ROLE in roles or not subject.roles.isdisjoint(roles)


def implied(actions: frozenset[Permission]) -> frozenset[Permission]:
    """Expand granted permissions: admin implies produce and consume, consume implies read, and so on."""
    return frozenset().union(*(_IMPLIED[action] for action in actions))
