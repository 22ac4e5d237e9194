"""Give verified callers their roles, and check the permissions of those roles."""

import threading
import time
from copy import copy
from typing import Any

import jwt
from django.conf import settings
from django.db import Error, transaction

from scalable import events
from scalable.domain.access import (
    FROM_GRANTS,
    INSTALLATION,
    SYSTEM_ROLE,
    Permission,
    Scope,
    Subject,
    allowed,
    allowed_as_worker,
    find_username,
    implied,
    reject_workers_role,
    validate_role,
)
from scalable.domain.errors import Forbidden, PermissionTemporary, Unauthenticated
from scalable.domain.units import format_time
from scalable.metadata import access
from scalable.metadata.access import AccessRules
from scalable.services.access import identity
from scalable.services.access.identity import LOCAL_ALGORITHM, Claims
from scalable.utils import log_context

# Rule cache
#
# Each process caches the rules, so that authorization needs no query. An AccessChanged event invalidates the
# cache. Events can be lost, so the cache also checks the stored version every few seconds.


class RuleCache:
    """A thread-safe cache of grants and token revocations."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.clear()

    def clear(self) -> None:
        self._rules = AccessRules()
        self._read_at: float | None = None
        self._grant_ends_at: float | None = None

        # The rules are stale while they have not seen every invalidation.
        self._invalidations = 0
        self._invalidations_seen = -1

        self._failure_count = 0
        self._last_failure = Error()

    @property
    def fresh(self) -> AccessRules | None:
        """The cached rules, or None if they need a refresh. Never blocks."""
        if self._read_at is None or self._invalidations_seen != self._invalidations:
            return None
        if self._has_grant_ended():
            return None
        age_seconds = time.monotonic() - self._read_at
        return self._rules if age_seconds <= settings.SCALABLE_ACCESS_RESYNC_SECONDS else None

    @property
    def latest(self) -> AccessRules:
        """The cached rules, even if stale. They grant nothing before the first load."""
        return self._rules

    def current(self) -> AccessRules:
        """Return the rules, refreshing them if they are stale."""
        return self.fresh or self._load(accept_cached=True)

    def refresh(self) -> AccessRules:
        """Reload the rules if the stored version differs."""
        return self._load(accept_cached=False)

    def invalidate(self) -> None:
        """Mark the cached rules as stale."""
        self._invalidations += 1

    def _has_grant_ended(self) -> bool:
        """The end of a grant needs no event and no write, so that no failure can delay it."""
        ends_at = self._grant_ends_at
        return ends_at is not None and time.monotonic() >= ends_at

    def _load(self, *, accept_cached: bool) -> AccessRules:
        """Refresh under the lock and share a failure with all waiting threads.

        Otherwise each thread would wait for its own timeout, one after another, while the database is
        down.
        """
        failures_before_wait = self._failure_count
        with self._lock:
            if accept_cached and (cached := self.fresh):
                return cached
            if self._failure_count != failures_before_wait:
                raise copy(self._last_failure)

            try:
                return self._refresh()
            except Error as error:
                self._last_failure = copy(error)
                self._failure_count += 1
                raise

    def _refresh(self) -> AccessRules:
        # Take both before the query, so that a change during the query leaves the rules stale.
        invalidations = self._invalidations
        started_at = time.monotonic()

        version = access.read_rules_version()
        if version is None or version != self._rules.version or self._has_grant_ended():
            self._rules = access.read_rules()
            valid_seconds = self._rules.valid_seconds
            self._grant_ends_at = None if valid_seconds is None else started_at + valid_seconds

        self._read_at = started_at
        self._invalidations_seen = invalidations
        return self._rules


rules = RuleCache()


def publish_rules_change() -> None:
    """Invalidate this process's cache now, and the cache of every process after the commit.

    If a request made the change, it also reloads this process's rules. The reload is then charged to that
    request's tenant, and not to the tenant of the next request.
    """
    rules.invalidate()
    if log_context.current().actor:
        transaction.on_commit(rules.refresh, robust=True)
    events.publish(events.AccessChanged())


def handle_event(event: events.Event) -> None:
    """Invalidate the cache on AccessChanged. Registered as a listener at startup."""
    if isinstance(event, events.AccessChanged):
        rules.invalidate()


# Tokens and permissions

ANYWHERE = Scope()


def build_subject(claims: Claims, *, known: AccessRules | None = None) -> Subject:
    """Give a caller its roles. Pass the rules as `known` to avoid a query.

    Otherwise the cache is refreshed before a caller is rejected, so a new mapping applies immediately.

    Raises Unauthenticated if the caller needs a mapping and has none.
    """
    all_mappings = (known or rules.current()).mappings if claims.names else {}
    mappings = frozenset(all_mappings[name] for name in claims.names if name in all_mappings)
    roles = [role for role in (claims.role, *(mapping.role for mapping in mappings)) if role]

    if not roles:
        if known is None:
            return build_subject(claims, known=rules.refresh())
        ((kind, name),) = claims.names
        raise Unauthenticated(problem=f"the {kind} name {name!r} is not mapped to a role")

    return Subject(
        roles[0],
        superuser=any(role in settings.SCALABLE_SUPERUSER_ROLES for role in roles),
        system=SYSTEM_ROLE in roles,
        token_id=claims.token_id,
        expires_at_seconds=claims.expires_at_seconds,
        mappings=mappings,
        issued_at_seconds=claims.issued_at_seconds,
    )


def check_revoked(*, subject: Subject, known: AccessRules | None = None) -> None:
    """Raise Unauthenticated if the token is revoked or the user inactive. `known` rules avoid a query."""
    if find_username(subject.role) and subject.role in (known or rules.current()).inactive:
        raise Unauthenticated(problem="the user is deactivated")
    if subject.token_id and subject.token_id in (known or rules.current()).revoked:
        raise Unauthenticated(problem="the token was revoked")

    if subject.issued_at_seconds is not None:
        cutoff = (known or rules.current()).cutoffs.get(subject.role)
        if cutoff is not None and subject.issued_at_seconds <= cutoff:
            raise Unauthenticated(problem="the token ended when its user was deactivated or deleted")

    for mapping in subject.mappings:
        if (known or rules.current()).mappings.get((mapping.kind, mapping.name)) != mapping:
            raise Unauthenticated(
                problem=f"the {mapping.kind} {mapping.name} has lost the role {mapping.role}"
            )


def authenticate(*, token: str) -> Subject:
    """Return the subject of a valid, unrevoked token. Raises Unauthenticated or ProviderUnavailable."""
    return accept(identity.read_token(token))


def accept(claims: Claims) -> Subject:
    """Return the subject of a verified credential. Raises Unauthenticated if it is revoked or has no role."""
    subject = build_subject(claims)
    check_revoked(subject=subject)
    return subject


def has_permission(
    *, subject: Subject, permission: Permission, scope: Scope = ANYWHERE, known: AccessRules | None = None
) -> bool:
    """Return whether the subject has a permission. Pass the rules as `known` to avoid a query."""
    if not needs_rules(subject, permission):
        return allowed(subject, permission, scope, {})

    known = known or rules.current()
    grants = known.grants_of(subject)
    if allowed(subject, permission, scope, grants):
        return True
    return allowed_as_worker(permission, grants, known.worker_grants.get(scope, {}))


def needs_rules(subject: Subject, permission: Permission) -> bool:
    """Return whether the check depends on grants. Superusers and the system role need none."""
    return permission in FROM_GRANTS and not (subject.superuser or subject.system)


def require(
    *,
    subject: Subject | None,
    permission: Permission,
    scope: Scope = ANYWHERE,
    known: AccessRules | None = None,
) -> Subject:
    """Return the subject if it has the permission in the scope.

    Unless `known` is passed, the cache is refreshed before access is denied. A grant made through another
    node therefore takes effect immediately.

    Raises Unauthenticated or Forbidden.
    """
    if subject is None:
        raise Unauthenticated(problem="no credentials were provided")
    if has_permission(subject=subject, permission=permission, scope=scope, known=known):
        return subject
    if known is None and needs_rules(subject, permission):
        return require(subject=subject, permission=permission, scope=scope, known=rules.refresh())
    raise Forbidden(role=subject.role, permission=permission.value)


def require_lasting(
    *, subject: Subject, permission: Permission, scope: Scope, until_ms: int | None = None
) -> None:
    """Require a permission that lasts for ever, or until `until_ms`. Call this before giving anyone access.

    Raises PermissionTemporary or Forbidden.
    """
    if not needs_rules(subject, permission):
        require(subject=subject, permission=permission, scope=scope)
        return

    known = rules.refresh()
    lasting = known.lasting_until(until_ms)
    if has_permission(subject=subject, permission=permission, scope=scope, known=lasting):
        return

    require(subject=subject, permission=permission, scope=scope, known=known)
    own = [grant for grant in known.temporary if grant.role in subject.roles]
    relevant = [grant for grant in own if grant.scope in scope.enclosing]
    # There is none if the subject has the permission as one of a topic's workers.
    end_ms = max(
        (grant.ends_at_ms for grant in relevant if permission in implied(grant.actions)), default=None
    )
    until = "a grant ends" if end_ms is None else format_time(end_ms)
    raise PermissionTemporary(role=subject.role, permission=permission.value, until=until)


def check_current(*, subject: Subject, known: AccessRules) -> None:
    """Raise Unauthenticated unless a subject that authenticated earlier would still be the same today.

    Background work outlives the request that started it, and calls this to stop with its caller's access.
    A token that has merely expired passes, because its holder is expected to renew it.
    """
    check_revoked(subject=subject, known=known)

    has_expired = subject.expires_at_seconds is not None and subject.expires_at_seconds <= time.time()
    if has_expired and access.is_token_revoked(subject.token_id):  # The rules omit expired tokens.
        raise Unauthenticated(problem="the token was revoked")

    username = find_username(subject.role)
    if username and subject.superuser and subject.roles.isdisjoint(settings.SCALABLE_SUPERUSER_ROLES):
        user = access.find_user(username)
        if user is None or not user.superuser:
            raise Unauthenticated(problem="the user is no longer a superuser")


def visible_scopes(*, subject: Subject) -> frozenset[Scope] | None:
    """Return the scopes in which the subject has a grant, or None if it can see all scopes."""
    if subject.superuser or subject.system:
        return None
    return frozenset(rules.current().grants_of(subject)) - {INSTALLATION}


def list_administered(*, subject: Subject) -> list[str] | None:
    """Return the tenants and namespaces on which the subject is granted `admin`, or None for a superuser."""
    if subject.superuser:
        return None
    return [
        "/".join(filter(None, (scope.tenant, scope.namespace)))
        for scope, permissions in rules.current().grants_of(subject).items()
        if Permission.ADMIN in permissions and not scope.topic
    ]


def sign(claims: dict[str, Any]) -> str:
    """Return a JWT signed with the installation's secret. A user's token also gets its time of issue."""
    if find_username(str(claims.get("sub"))):
        claims = {"iat": time.time(), **claims}
    return jwt.encode(claims, jwt.Key.load(settings.SCALABLE_TOKEN_SECRET, LOCAL_ALGORITHM))


def mint_token(*, role: str, ttl_seconds: float | None = None, token_id: str = "") -> str:
    """Create a bearer token without recording it in the database.

    A token without `ttl_seconds` never expires. A token without `token_id` cannot be revoked.

    Raises InvalidName.
    """
    claims: dict[str, object] = {"sub": reject_workers_role(validate_role(role))}
    if ttl_seconds is not None:
        claims["exp"] = int(time.time() + ttl_seconds)
    if token_id:
        claims["jti"] = token_id
    return sign(claims)
