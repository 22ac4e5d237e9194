"""Queries for tenants, grants, service tokens and console users."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime
from uuid import UUID, uuid4

from django.contrib.auth import SESSION_KEY, get_user_model
from django.contrib.auth.models import User
from django.contrib.sessions.models import Session
from django.db import connection
from django.db.models import Exists, F, OuterRef, Q, QuerySet, Value
from django.db.models.functions import Concat

from scalable.db import prepared
from scalable.domain.access import (
    SYSTEM_TENANT,
    Grants,
    Permission,
    Scope,
    Subject,
    TemporaryGrant,
    add_temporary,
    index_worker_grants,
    user_role,
)
from scalable.domain.errors import TenantNotFound, TokenNotFound, UserExists, UserNotFound
from scalable.domain.identity import ExternalName, RoleMapping, is_external_user
from scalable.domain.names import NamespaceName, TopicName
from scalable.domain.tokens import TokenFilter, TokenRecord
from scalable.metadata import temporary_grants
from scalable.metadata.clock import ClockTimestamp, milliseconds, optional_milliseconds, seconds_from_now
from scalable.metadata.clock_steps import read_last_step
from scalable.metadata.identity import IS_EXTERNAL_USER, read_mappings
from scalable.metadata.name_search import match_topic
from scalable.models import LoginLink, Namespace, Topic
from scalable.models.access import (
    AccessStamp,
    Grant,
    ServiceToken,
    Tenant,
    TokenCutoff,
    read_actions,
    to_action_columns,
)

# Tenants


@dataclass(frozen=True, slots=True)
class TenantRecord:
    """A tenant and its admin roles."""

    name: str
    admin_roles: tuple[str, ...]
    created_at_ms: int


def insert_tenant(name: str, admin_roles: Sequence[str]) -> bool:
    """Create a tenant unless it exists. Return whether it was created."""
    _, created = Tenant.objects.get_or_create(
        name=name, defaults={"admin_roles": list(admin_roles), "created_at": ClockTimestamp()}
    )
    return created


def read_tenant(name: str) -> TenantRecord:
    """Return a tenant or raise TenantNotFound."""
    row = Tenant.objects.filter(name=name).first()
    if row is None:
        raise TenantNotFound(tenant=name)
    return _tenant_record(row)


def lock_tenant(name: str) -> TenantRecord:
    """Lock and return a tenant, or raise TenantNotFound.

    The lock blocks the creation of namespaces and grants in the tenant.
    """
    row = Tenant.objects.select_for_update().filter(name=name).first()
    if row is None:
        raise TenantNotFound(tenant=name)
    return _tenant_record(row)


def lock_tenants_for_role(role: str) -> list[TenantRecord]:
    """Lock, in name order, the tenants in which a role is an admin or has a grant."""
    granting_tenants = Grant.objects.filter(role=role).values("tenant")
    is_affected = Q(admin_roles__contains=[role]) | Q(name__in=granting_tenants)
    rows = Tenant.objects.select_for_update().filter(is_affected).order_by("name")
    return [_tenant_record(row) for row in rows]


def prevent_tenant_deletion(name: str) -> None:
    """Prevent a tenant from being deleted until the transaction ends, or raise TenantNotFound."""
    rows = Tenant.objects.select_for_update(no_key=True).filter(name=name)
    if not list(rows.values_list("name")):
        raise TenantNotFound(tenant=name)


def set_admin_roles(name: str, admin_roles: Sequence[str]) -> None:
    Tenant.objects.filter(name=name).update(admin_roles=list(admin_roles))


def delete_tenant(name: str) -> None:
    """Delete a tenant that has no namespaces or grants. The caller must hold its lock."""
    Tenant.objects.filter(name=name).delete()


def count_tenant_namespaces(name: str) -> int:
    return Namespace.objects.filter(tenant=name).count()


def list_tenants(*, only: Collection[str] | None, limit: int, offset: int) -> tuple[list[TenantRecord], int]:
    """Return a page of tenants in name order, and the total count. `only` filters by name."""
    rows = Tenant.objects.order_by("name")
    if only is not None:
        rows = rows.filter(name__in=list(only))
    return [_tenant_record(row) for row in rows[offset : offset + limit]], rows.count()


def list_tenant_namespaces(
    name: str, *, only: Collection[str] | None, limit: int, offset: int
) -> tuple[list[str], int]:
    """Return a page of a tenant's namespace names, and the total count. `only` filters by name."""
    rows = Namespace.objects.filter(tenant=name).order_by("name")
    if only is not None:
        rows = rows.filter(name__in=list(only))
    return list(rows.values_list("name", flat=True)[offset : offset + limit]), rows.count()


def _tenant_record(row: Tenant) -> TenantRecord:
    return TenantRecord(row.name, tuple(row.admin_roles), milliseconds(row.created_at))


# Grants and cached access rules


@dataclass(frozen=True, slots=True)
class AccessRules:
    """A snapshot of the grants and revoked tokens, with its version."""

    version: UUID | None = None
    grants: dict[str, Grants] = field(default_factory=dict)
    """Grants by role. A tenant's admin roles have the admin permission on that tenant."""
    revoked: frozenset[str] = frozenset()
    """The ids of revoked tokens that have not expired."""
    inactive: frozenset[str] = frozenset()
    """The roles of the deactivated users."""
    mappings: dict[ExternalName, RoleMapping] = field(default_factory=dict, kw_only=True)
    cutoffs: dict[str, float] = field(default_factory=dict, kw_only=True)
    """By a user's role, the Unix time up to which its tokens are invalid."""
    worker_grants: Mapping[Scope, Grants] = field(default_factory=dict, kw_only=True)
    standing_grants: dict[str, Grants] = field(default_factory=dict, kw_only=True)
    """`grants` without those in `temporary`."""
    temporary: Sequence[TemporaryGrant] = field(default=(), kw_only=True)
    valid_seconds: float | None = field(default=None, kw_only=True)
    """How long after the snapshot the first temporary grant ends."""
    has_ended_grants: bool = field(default=False, kw_only=True)
    """Whether the database still has grants that the snapshot leaves out, because they have ended."""

    def lasting_until(self, end_ms: int | None) -> AccessRules:
        """Leave out the grants that end earlier. With None, leave out all that have an end."""
        kept = [grant for grant in self.temporary if end_ms is not None and grant.ends_at_ms >= end_ms]
        if len(kept) == len(self.temporary):
            return self

        grants = add_temporary(self.standing_grants, kept)
        return replace(self, grants=grants, worker_grants=index_worker_grants(grants), temporary=kept)

    def grants_of(self, subject: Subject) -> Grants:
        """Return the combined grants of all the subject's roles."""
        if not subject.mappings:
            return self.grants.get(subject.role, {})
        return _CombinedGrants([self.grants.get(role, {}) for role in subject.roles])


class _CombinedGrants(Grants):
    """A view of several roles' grants. A copy would make each check linear in their number."""

    def __init__(self, parts: Sequence[Grants]) -> None:
        self._parts = parts

    def __getitem__(self, scope: Scope) -> frozenset[Permission]:
        permission_sets = [part[scope] for part in self._parts if scope in part]
        if not permission_sets:
            raise KeyError(scope)
        return frozenset().union(*permission_sets)

    def __iter__(self) -> Iterator[Scope]:
        return iter(set[Scope]().union(*self._parts))

    def __len__(self) -> int:
        return len(set[Scope]().union(*self._parts))

    def __bool__(self) -> bool:
        return any(self._parts)


@dataclass(frozen=True, slots=True)
class GrantRecord:
    """A role's direct grant on a scope."""

    scope: Scope
    role: str
    actions: frozenset[Permission]


def read_rules_version() -> UUID | None:
    """Return the current version of the access rules."""
    return AccessStamp.objects.values_list("stamp", flat=True).first()


def change_rules_version() -> None:
    """Make every process reload the rules after a change that no trigger observes."""
    AccessStamp.objects.update(stamp=uuid4())


def read_rules() -> AccessRules:
    """Read all access rules.

    The version is read first, so a concurrent change makes the result look stale and it is reloaded.
    """
    version = read_rules_version()

    rows = Grant.objects.values_list("tenant", "namespace", "topic", "role", "actions", "exact_actions")
    grants_by_role: defaultdict[str, dict[Scope, frozenset[Permission]]] = defaultdict(dict)
    for tenant, namespace, topic, role, actions, exact_actions in rows.iterator():
        grants_by_role[role][Scope(tenant, namespace, topic)] = _to_permissions(actions, exact_actions)

    for tenant, roles in Tenant.objects.exclude(admin_roles=[]).values_list("name", "admin_roles"):
        for role in roles:
            scopes = grants_by_role[role]
            scopes[Scope(tenant)] = scopes.get(Scope(tenant), frozenset()) | {Permission.ADMIN}

    stored = temporary_grants.read_all()
    remaining_seconds = {grant: seconds for grant, seconds in stored if seconds > 0}
    grants = add_temporary(grants_by_role, remaining_seconds)

    inactive_usernames = User.objects.filter(is_active=False).values_list("username", flat=True)
    return AccessRules(
        version=version,
        grants=grants,
        standing_grants=dict(grants_by_role),
        temporary=list(remaining_seconds),
        valid_seconds=min(remaining_seconds.values(), default=None),
        has_ended_grants=len(remaining_seconds) < len(stored),
        revoked=_revoked_token_ids(),
        inactive=frozenset(map(user_role, inactive_usernames)),
        mappings=read_mappings(),
        worker_grants=index_worker_grants(grants),
        cutoffs={row.role: row.changed_at.timestamp() for row in TokenCutoff.objects.all()},
    )


def _to_permissions(actions: list[str], exact_actions: list[str] | None) -> frozenset[Permission]:
    return frozenset(map(Permission, read_actions(actions, exact_actions)))


def _revoked_token_ids() -> frozenset[str]:
    unexpired = Q(expires_at=None) | Q(expires_at__gt=ClockTimestamp())
    tokens = ServiceToken.objects.filter(unexpired, revoked_at__isnull=False)
    return frozenset(tokens.values_list("token_id", flat=True))


def grants_at(scope: Scope) -> dict[str, frozenset[Permission]]:
    """Return each role's permissions on this scope, excluding inherited ones."""
    rows = _filter_scope(scope).order_by("role").values_list("role", "actions", "exact_actions")
    return {role: _to_permissions(actions, exact_actions) for role, actions, exact_actions in rows}


def list_grants(*, search: str, limit: int, offset: int) -> tuple[list[GrantRecord], int]:
    """Return a page of the grants whose role or scope contains `search`, and their total."""
    rows = (
        Grant.objects.annotate(path=Concat("tenant", Value("/"), "namespace", Value("/"), "topic"))
        .filter(Q(role__icontains=search) | Q(path__icontains=search))
        .order_by("role", "tenant", "namespace", "topic")
    )

    records = [
        GrantRecord(
            Scope(row.tenant, row.namespace, row.topic),
            row.role,
            _to_permissions(row.actions, row.exact_actions),
        )
        for row in rows[offset : offset + limit]
    ]
    return records, rows.count()


def list_tenant_admins(*, search: str, limit: int) -> list[GrantRecord]:
    """Return the first admin roles whose name or tenant contains `search`, as grants on their tenants."""
    rows = Tenant.objects.filter(Q(admin_roles__icontains=search) | Q(name__icontains=search))
    admins = sorted(
        (role, tenant)
        for tenant, roles in rows.exclude(admin_roles=[]).values_list("name", "admin_roles")
        for role in roles
        if search.lower() in role.lower() or search.lower() in tenant.lower()
    )
    return [
        GrantRecord(Scope(tenant), role, frozenset({Permission.ADMIN})) for role, tenant in admins[:limit]
    ]


def count_grants() -> int:
    return Grant.objects.count()


def count_role_grants(role: str, *, tenant: str, namespace: str) -> int:
    return Grant.objects.filter(role=role, tenant=tenant, namespace=namespace).count()


def list_role_topics(roles: Collection[str], *, tenant: str, namespace: str) -> list[tuple[str, str]]:
    """Return (role, topic) for each grant of these roles on a topic of the namespace."""
    if not roles:
        return []

    statement = """
    SELECT role, topic FROM scalable_grant
    WHERE role = ANY(%s::text[]) AND tenant = %s AND namespace = %s AND topic <> '' ORDER BY topic, role
    """
    return prepared.execute(statement, [list(roles), tenant, namespace], prepare=False)


def count_grants_at(scope: Scope) -> int:
    return _filter_scope(scope).count()


def has_grant(scope: Scope, role: str) -> bool:
    return _filter_scope(scope).filter(role=role).exists()


def put_grant(scope: Scope, role: str, actions: Iterable[Permission]) -> None:
    """Create or replace a role's grant on a scope."""
    columns = to_action_columns(action.value for action in actions)
    if not _filter_scope(scope).filter(role=role).update(**columns):
        Grant.objects.create(
            tenant=scope.tenant,
            namespace=scope.namespace,
            topic=scope.topic,
            role=role,
            created_at=ClockTimestamp(),
            **columns,
        )


def delete_grant(scope: Scope, role: str) -> bool:
    """Delete a role's grant on a scope. Return whether it existed."""
    deleted, _ = _filter_scope(scope).filter(role=role).delete()
    return bool(deleted)


def lock_role_grants(role: str) -> list[Scope]:
    """Lock all grants of a role and return their scopes."""
    rows = Grant.objects.select_for_update().filter(role=role).order_by("pk")
    return [Scope(row.tenant, row.namespace, row.topic) for row in rows]


def delete_grants_within(scope: Scope) -> bool:
    """Delete the grants on a scope and on everything inside it. Return whether there were any."""
    parts = {column: name for column, name in asdict(scope).items() if name or column == "tenant"}
    within = " AND ".join(f"{column} = %({column})s" for column in parts)

    # DELETE locks rows in an arbitrary order. Lock them by primary key first to avoid deadlocks.
    tables = ("scalable_temporarygrant", "scalable_grant")
    locks = (f"ARRAY(SELECT id FROM {table} WHERE {within} ORDER BY id FOR UPDATE)" for table in tables)
    (locked_ids,) = prepared.execute(f"SELECT {', '.join(locks)}", parts)

    for table, ids in zip(tables, locked_ids, strict=True):
        if ids:
            prepared.execute(f"DELETE FROM {table} WHERE {within}", parts, prepare=False)
    return any(locked_ids)


def _filter_scope(scope: Scope) -> QuerySet[Grant]:
    return Grant.objects.filter(tenant=scope.tenant, namespace=scope.namespace, topic=scope.topic)


# Service tokens
#
# The tokens themselves are never stored.


def insert_token(
    token_id: str,
    *,
    role: str,
    created_by: str,
    expires_at: datetime | None,
    issuer: str = "",
    issuer_mappings: Iterable[ExternalName] = (),
) -> None:
    ServiceToken.objects.create(
        token_id=token_id,
        role=role,
        created_by=created_by,
        issuer=issuer,
        issuer_mappings=_mapping_keys(issuer_mappings),
        created_at=ClockTimestamp(),
        expires_at=expires_at,
    )


def insert_external_token(token_id: str, *, role: str, created_by: str) -> None:
    """Record a token that was signed outside this server, unless it is already recorded."""
    row = ServiceToken(token_id=token_id, role=role, created_by=created_by, created_at=ClockTimestamp())
    ServiceToken.objects.bulk_create([row], ignore_conflicts=True)


def token_exists(token_id: str) -> bool:
    return ServiceToken.objects.filter(token_id=token_id).exists()


def is_token_revoked(token_id: str) -> bool:
    return ServiceToken.objects.filter(token_id=token_id, revoked_at__isnull=False).exists()


def count_tokens() -> int:
    return ServiceToken.objects.count()


def list_tokens(criteria: TokenFilter, *, limit: int, offset: int) -> tuple[list[TokenRecord], int]:
    """Return a page of the matching tokens, and their total."""
    has_expired = Q(expires_at__lte=ClockTimestamp())
    is_revoked = Q(revoked_at__isnull=False) | Q(is_cut_off=True)
    statuses = {
        None: Q(),
        "active": ~is_revoked & ~has_expired,
        "expired": ~is_revoked & has_expired,
        "revoked": is_revoked,
    }

    # A token that was issued while its user was deactivated has no revocation, but never works.
    inactive = User.objects.filter(is_active=False).annotate(role=Concat(Value(user_role("")), "username"))
    cutoffs = TokenCutoff.objects.filter(role=OuterRef("role"), changed_at__gte=OuterRef("created_at"))
    is_cut_off = Exists(cutoffs) | Exists(inactive.filter(role=OuterRef("role")))

    rows = ServiceToken.objects.annotate(is_cut_off=is_cut_off).filter(statuses[criteria.status])
    if text := criteria.search:
        rows = rows.filter(
            Q(role__icontains=text) | Q(token_id__icontains=text) | Q(created_by__icontains=text)
        )

    orders = {
        "created": F("pk").asc(),
        "role": F("role").asc(),
        "expires": F("expires_at").asc(nulls_last=True),
        "lastUsed": F("last_used_at").asc(nulls_first=True),
    }
    rows = rows.order_by(orders[criteria.sort], "pk")
    if criteria.descending:
        rows = rows.reverse()
    page = rows[offset : offset + limit]
    return [replace(_token_record(row), is_cut_off=row.is_cut_off) for row in page], rows.count()


def list_latest_used_tokens(*, since: datetime) -> list[TokenRecord]:
    """Of each role's unrevoked tokens that were used since then, return the one that expires last."""
    rows = ServiceToken.objects.filter(last_used_at__gte=since, revoked_at=None)
    latest = rows.order_by("role", F("expires_at").desc(nulls_first=True), "-pk").distinct("role")
    return [_token_record(row) for row in latest]


def list_refused_tokens(*, since: datetime) -> list[TokenRecord]:
    """Return the unrevoked tokens that were refused since then, with the latest refusal first."""
    rows = ServiceToken.objects.filter(last_refused_at__gte=since, revoked_at=None)
    return [_token_record(row) for row in rows.order_by("-last_refused_at", "pk")]


def revoke_token(token_id: str) -> tuple[TokenRecord, bool]:
    """Revoke a token permanently, or raise TokenNotFound.

    Return the token and whether this call revoked it.
    """
    unrevoked = ServiceToken.objects.filter(token_id=token_id, revoked_at=None)
    revoked_count = unrevoked.update(revoked_at=ClockTimestamp())

    row = ServiceToken.objects.filter(token_id=token_id).first()
    if row is None:
        raise TokenNotFound(token_id=token_id)
    return _token_record(row), bool(revoked_count)


def lock_tokens(
    *, token_ids: Collection[str] = (), roles: Collection[str] = (), issuers: Collection[str] = ()
) -> list[TokenRecord]:
    """Lock and return the tokens that match any argument."""
    matches = Q(token_id__in=list(token_ids)) | Q(role__in=list(roles)) | Q(issuer__in=list(issuers))
    return _lock_tokens(ServiceToken.objects.filter(matches))


def lock_mapped_tokens(name: ExternalName) -> list[TokenRecord]:
    """Lock and return the tokens whose issuer was a superuser through the mapping of this name."""
    return _lock_tokens(ServiceToken.objects.filter(issuer_mappings__contains=_mapping_keys([name])))


def lock_tokens_of_lost_names(issuer: str, *, kept: Iterable[ExternalName]) -> list[TokenRecord]:
    """Lock and return the tokens that a user issued through the mapping of a name that is not `kept`."""
    rows = ServiceToken.objects.filter(issuer=issuer)
    return _lock_tokens(rows.exclude(issuer_mappings__contained_by=_mapping_keys(kept)))


def lock_permanent_tokens(*, role: str, created_by: str) -> list[TokenRecord]:
    """Lock and return the unrevoked tokens that have neither an expiry nor an issuer."""
    rows = ServiceToken.objects.filter(role=role, created_by=created_by)
    return _lock_tokens(rows.filter(issuer="", expires_at=None, revoked_at=None))


def _lock_tokens(rows: QuerySet[ServiceToken]) -> list[TokenRecord]:
    """Lock and return tokens, oldest first. Only one transaction at a time can hold any.

    Row locks are not enough. A revocation descends from issuer to token, and a concurrent rotation could
    move a token up to a level that the revocation has already read.
    """
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_xact_lock('scalable_servicetoken'::regclass::integer, 0)")
    return [_token_record(row) for row in rows.select_for_update().order_by("pk")]


def _mapping_keys(names: Iterable[ExternalName]) -> list[str]:
    return sorted(f"{kind}/{name}" for kind, name in names)


def clear_issuer(issuer: str) -> None:
    ServiceToken.objects.filter(issuer=issuer).update(issuer="")


def bypass_token(token_id: str) -> None:
    """Let the tokens that this one issued inherit its issuer and mappings."""
    _bypass(_bypassable_tokens().filter(token_id=token_id))


def bypass_role_tokens(role: str) -> None:
    """Like `bypass_token` for all tokens of a user. Tokens issued by them then outlive the user."""
    _bypass(ServiceToken.objects.filter(role=role))


def _bypassable_tokens() -> QuerySet[ServiceToken]:
    """Exclude the tokens through which a user's deactivation finds others.

    What a `user:NAME` token issues for another role ends with that token's issuer and with the user, but
    could inherit only one of them. And the id of an external token is any text, even a user's role.
    """
    for_others = ServiceToken.objects.filter(issuer=OuterRef("token_id")).exclude(role=OuterRef("role"))
    rows = ServiceToken.objects.exclude(Exists(for_others), role__startswith=user_role(""))
    return rows.exclude(token_id__startswith=user_role(""))


def _bypass(rows: QuerySet[ServiceToken]) -> None:
    """Make the tokens that were issued by one of `rows` inherit the issuer and the mappings of that row.

    For example, if A issued B and B issued C, bypassing B makes A the issuer of C.
    """
    origins = {token.token_id: (token.issuer, token.issuer_mappings) for token in _lock_tokens(rows)}
    issued_tokens = _lock_tokens(ServiceToken.objects.filter(issuer__in=rows.values("token_id")))

    # A token is younger than its issuer, so one pass resolves a chain of bypassed tokens.
    for token in issued_tokens:
        issuer, inherited_mappings = origins[token.issuer]
        mappings = sorted({*inherited_mappings, *token.issuer_mappings})
        if token.token_id in origins:
            origins[token.token_id] = issuer, tuple(mappings)
        else:
            row = ServiceToken.objects.filter(token_id=token.token_id)
            row.update(issuer=issuer, issuer_mappings=mappings)


def cut_off_tokens(role: str) -> None:
    """Invalidate the tokens that a user has been given so far.

    The cutoff comes from this process's clock, like the time in the tokens that the process signs.
    """
    previous_cutoffs = TokenCutoff.objects.filter(role=role).values_list("changed_at", flat=True)
    times = [datetime.now(UTC), *previous_cutoffs]
    # A token from before the clock was set back looks as if it were issued later.
    if step := read_last_step():
        times.append(step.from_time)

    TokenCutoff.objects.update_or_create(role=role, defaults={"changed_at": max(times)})


def delete_expired_tokens(*, before: datetime) -> int:
    """Bypass and delete tokens that expired before `before`, and return the count. Needs a transaction."""
    rows = _bypassable_tokens().filter(expires_at__lt=before)
    _bypass(rows)
    return rows.delete()[0]


def _token_record(row: ServiceToken) -> TokenRecord:
    return TokenRecord(
        row.token_id,
        row.role,
        row.created_by,
        milliseconds(row.created_at),
        optional_milliseconds(row.expires_at),
        optional_milliseconds(row.revoked_at),
        row.issuer,
        tuple(row.issuer_mappings),
        optional_milliseconds(row.last_used_at),
        optional_milliseconds(row.refused_since),
        optional_milliseconds(row.last_refused_at),
    )


# Console users


@dataclass(frozen=True, slots=True)
class UserRecord:
    """A user without the password hash. Only an active user can log in."""

    username: str
    superuser: bool
    active: bool
    created_at_ms: int
    last_login_at_ms: int | None
    display_name: str = ""
    groups: tuple[str, ...] = ()
    """An external user's groups at the last login."""


def insert_user(username: str, *, password_hash: str, superuser: bool) -> UserRecord:
    """Create an active user, or raise UserExists."""
    fields = {"password": password_hash, "is_superuser": superuser, "is_staff": superuser}
    row, created = User.objects.get_or_create(username=username, defaults=fields)
    if not created:
        raise UserExists(username=username)
    return _user_record(row)


def lock_user(username: str) -> UserRecord:
    """Lock a user, or raise UserNotFound."""
    user = find_user(username, lock=True)
    if user is None:
        raise UserNotFound(username=username)
    return user


def find_user(username: str, *, lock: bool = False) -> UserRecord | None:
    rows = User.objects.filter(username=username)
    row = (rows.select_for_update() if lock else rows).first()
    return None if row is None else _user_record(row)


def select_usernames(names: Collection[str]) -> set[str]:
    """Return those of the names that belong to a user."""
    return set(User.objects.filter(username__in=names).values_list("username", flat=True))


def read_password_hash(username: str) -> str:
    """Return a user's password hash, or raise UserNotFound."""
    password_hash = User.objects.filter(username=username).values_list("password", flat=True).first()
    if password_hash is None:
        raise UserNotFound(username=username)
    return password_hash


def update_user(user: UserRecord, *, password_hash: str | None) -> None:
    """Store the user's flags, and the password hash unless it is None."""
    password = {} if password_hash is None else {"password": password_hash}
    User.objects.filter(username=user.username).update(
        is_superuser=user.superuser, is_staff=user.superuser, is_active=user.active, **password
    )


def delete_user(username: str) -> None:
    User.objects.filter(username=username).delete()


def count_local_users() -> int:
    return User.objects.exclude(IS_EXTERNAL_USER).count()


def list_users(*, search: str, limit: int, offset: int) -> tuple[list[UserRecord], int]:
    """Return a page of the users whose name or role contains `search`, and their total."""
    name = search.lower().removeprefix(user_role(""))
    matches = Q(username__icontains=name) | Q(profile__display_name__icontains=search)
    rows = User.objects.select_related("profile").filter(matches).order_by("username")
    return [_user_record(row) for row in rows[offset : offset + limit]], rows.count()


def _user_record(row: User) -> UserRecord:
    profile = getattr(row, "profile", None) if is_external_user(row.username) else None
    return UserRecord(
        row.username,
        row.is_superuser,
        row.is_active,
        milliseconds(row.date_joined),
        optional_milliseconds(row.last_login),
        profile.display_name if profile else row.username,
        tuple(profile.groups) if profile else (),
    )


# Login links


def replace_login_link(user: User, digest: str, *, ttl_seconds: float) -> None:
    LoginLink.objects.update_or_create(
        user=user, defaults={"digest": digest, "expires_at": seconds_from_now(ttl_seconds)}
    )


def take_login_link(digest: str) -> User | None:
    """Delete a valid link and return its user. The row lock lets only one concurrent transaction succeed."""
    unexpired = LoginLink.objects.filter(digest=digest, expires_at__gt=ClockTimestamp())
    link = unexpired.select_for_update().first()
    if link is None:
        return None

    user = link.user
    link.delete()
    return user


# Console logins


@dataclass(frozen=True, slots=True)
class LoginState:
    """The user behind a valid login session."""

    role: str
    superuser: bool
    auth_hash: str


def delete_logins(username: str) -> None:
    """Delete a user's sessions and login link. Django does not index sessions by user, so this reads all."""
    user_id = str(User.objects.get(username=username).pk)

    unexpired = Session.objects.filter(expire_date__gt=ClockTimestamp()).iterator()
    keys = [row.pk for row in unexpired if row.get_decoded().get(SESSION_KEY) == user_id]
    Session.objects.filter(pk__in=keys).delete()
    LoginLink.objects.filter(user_id=user_id).delete()


def find_valid_logins(users: Mapping[str, str]) -> dict[str, LoginState]:
    """Return the unexpired sessions of active users. `users` maps session keys to user ids."""
    sessions = Session.objects.filter(session_key__in=list(users), expire_date__gt=ClockTimestamp())
    unexpired_keys = set(sessions.values_list("session_key", flat=True))

    states_by_user_id = {}
    for user in get_user_model()._default_manager.filter(pk__in=set(users.values()), is_active=True):
        role = user_role(user.get_username())
        states_by_user_id[str(user.pk)] = LoginState(role, user.is_superuser, user.get_session_auth_hash())

    return {
        session_key: states_by_user_id[user_id]
        for session_key, user_id in users.items()
        if session_key in unexpired_keys and user_id in states_by_user_id
    }


# Visible namespaces and topics
#
# A set of None stands for all scopes.


@dataclass(frozen=True, slots=True)
class TopicSelector:
    """Selects one topic or else a namespace, and narrows the result to names that match `search`."""

    topic: TopicName | None
    namespace: NamespaceName | None
    search: str

    def select(self, scopes: Collection[Scope] | None) -> QuerySet[Topic]:
        if self.topic is None:
            rows = visible_topics(scopes, self.namespace)
        else:
            namespace = NamespaceName(self.topic.tenant, self.topic.namespace)
            rows = visible_topics(scopes, namespace).filter(name=self.topic.name)
        return rows.filter(match_topic(self.search)) if self.search else rows


def list_visible_namespaces(
    scopes: Collection[Scope] | None, *, search: str, limit: int, offset: int
) -> list[str]:
    """Return a page of the namespaces that overlap a scope, as `tenant/namespace`."""
    rows = visible_namespaces(scopes)
    matches = rows.annotate(path=_path()).filter(path__icontains=search).order_by("tenant", "name")
    return [str(row) for row in matches[offset : offset + limit]]


def visible_namespaces(scopes: Collection[Scope] | None) -> QuerySet[Namespace]:
    """Return the namespaces that overlap a scope."""
    return Namespace.objects.all() if scopes is None else _overlapping(scopes)


def whole_namespaces(scopes: Collection[Scope] | None) -> QuerySet[Namespace]:
    """Return the namespaces that lie in a scope. A topic's scope does not select its namespace."""
    return visible_namespaces(None if scopes is None else [scope for scope in scopes if not scope.topic])


def visible_topics(
    scopes: Collection[Scope] | None, namespace: NamespaceName | None = None
) -> QuerySet[Topic]:
    """Return the topics in the scopes. System topics are included only if `namespace` selects them."""
    if namespace is None:
        rows = Topic.objects.exclude(namespace__tenant=SYSTEM_TENANT)
    else:
        # With a single id, PostgreSQL can read a sorted page from the per-namespace indexes.
        selected = Namespace.objects.filter(tenant=namespace.tenant, name=namespace.namespace)
        rows = Topic.objects.filter(namespace=selected.values("pk")[:1])

    if scopes is None:
        return rows

    topics_by_namespace = defaultdict(list)
    for scope in scopes:
        if scope.topic and not scope.is_system:
            topics_by_namespace[scope.tenant, scope.namespace].append(scope.topic)

    by_topic = (
        Q(namespace__tenant=tenant, namespace__name=namespace, name__in=topic_names)
        for (tenant, namespace), topic_names in topics_by_namespace.items()
    )
    by_namespace = Q(namespace__in=_overlapping([scope for scope in scopes if not scope.topic]))
    return rows.filter(Q(by_namespace, *by_topic, _connector=Q.OR))


def visible_topic_names(
    scopes: Collection[Scope] | None, incarnations: Collection[int]
) -> dict[int, TopicName]:
    """Return the names of the topics that exist and lie in the scopes, by incarnation."""
    rows = visible_topics(scopes).filter(pk__in=incarnations)
    parts = rows.values_list("pk", "namespace__tenant", "namespace__name", "name")
    return {key: TopicName(tenant, namespace, name) for key, tenant, namespace, name in parts}


def _overlapping(scopes: Collection[Scope]) -> QuerySet[Namespace]:
    tenants = {scope.tenant for scope in scopes if not scope.namespace}
    paths = {f"{scope.tenant}/{scope.namespace}" for scope in scopes if scope.namespace}
    rows = Namespace.objects.exclude(tenant=SYSTEM_TENANT).alias(full_name=_path())
    return rows.filter(Q(tenant__in=tenants) | Q(full_name__in=paths))


def _path() -> Concat:
    return Concat("tenant", Value("/"), "name")
