"""Issue, list and revoke service tokens."""

import time
import uuid
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from datetime import timedelta

from django.conf import settings
from django.db import transaction

from scalable.domain.access import Subject, find_username, reject_workers_role, validate_role
from scalable.domain.errors import AccessQuotaExceeded, TokenNotFound, Unauthenticated, UserInactive
from scalable.domain.identity import ExternalName
from scalable.domain.names import validate_part
from scalable.domain.tokens import IN_USE_MS, MAX_TOKEN_ID_LENGTH, TokenFilter, TokenRecord
from scalable.metadata import access
from scalable.metadata import identity as identity_metadata
from scalable.metadata.clock import MAX_TIME_MS, database_now, milliseconds, to_datetime
from scalable.services import audit
from scalable.services.access import authorization

KEPT_AFTER_EXPIRY = timedelta(days=30)


@dataclass(frozen=True, slots=True)
class IssuedToken:
    """A new token. Its value is not stored and cannot be retrieved later."""

    token_id: str
    role: str
    token: str
    expires_at_ms: int | None


def issue_token(
    *,
    role: str,
    ttl_seconds: float | None = None,
    actor: str,
    issuer: Subject | None = None,
    enforce_quota: bool = True,
) -> IssuedToken:
    """Issue a revocable token. Without `ttl_seconds` it never expires.

    It is revoked together with the token or the user of `issuer`, or a mapping that made it a superuser.
    `enforce_quota=False` is for the tokens that the server needs to start.

    Raises InvalidName, Unauthenticated, UserInactive or AccessQuotaExceeded.
    """
    reject_workers_role(validate_role(role))
    token_id = str(uuid.uuid4())
    expires_at_seconds = None if ttl_seconds is None else int(time.time() + ttl_seconds)

    with transaction.atomic():
        issuer_mappings = [] if issuer is None else _lock_superuser_mappings(issuer)
        issuer_name = "" if issuer is None else _lock_issuer(issuer)
        _reject_inactive_user(role)
        if enforce_quota:
            _enforce_quota()

        access.insert_token(
            token_id,
            role=role,
            created_by=actor,
            issuer=issuer_name,
            issuer_mappings=issuer_mappings,
            expires_at=None if expires_at_seconds is None else to_datetime(expires_at_seconds * 1000),
        )
        after = {"role": role, "expiresAt": expires_at_seconds, "issuer": issuer_name}
        audit.record("token.issue", f"tokens/{token_id}", actor=actor, after=after)

    return _sign(token_id, role, expires_at_seconds)


def _reject_inactive_user(role: str) -> None:
    username = find_username(role)
    user = access.find_user(username) if username else None
    if user and not user.active:
        raise UserInactive(username=user.username)


def reuse_token(*, role: str, actor: str) -> IssuedToken:
    """Sign the actor's permanent token for a role again. Issue one if there is none, or it was revoked."""
    with transaction.atomic():
        if records := access.lock_permanent_tokens(role=role, created_by=actor):
            return _sign(records[0].token_id, role, None)
        return issue_token(role=role, actor=actor, enforce_quota=False)


def _sign(token_id: str, role: str, expires_at_seconds: int | None) -> IssuedToken:
    claims: dict[str, object] = {"sub": role, "jti": token_id}
    expires_at_ms = None
    if expires_at_seconds is not None:
        claims["exp"] = expires_at_seconds
        # A peer needs the lifetime for its warning. With `iat`, a clock set back would invalidate the token.
        claims["ttl"] = expires_at_seconds - int(time.time())
        expires_at_ms = expires_at_seconds * 1000
    return IssuedToken(token_id, role, authorization.sign(claims), expires_at_ms)


def _lock_superuser_mappings(subject: Subject) -> list[ExternalName]:
    names = sorted(
        mapping.external_name
        for mapping in subject.mappings
        if mapping.role in settings.SCALABLE_SUPERUSER_ROLES
    )
    for name in names:
        identity_metadata.lock_mapping(*name)
    return names


def _lock_issuer(subject: Subject) -> str:
    """Return the name under which the subject issues tokens, or raise Unauthenticated.

    The locks make a concurrent revocation either find the new token, or come first and prevent it.
    """
    if username := find_username(subject.role):
        access.find_user(username, lock=True)
    is_recorded = bool(access.lock_tokens(token_ids=[subject.token_id]))
    authorization.check_current(subject=subject, known=authorization.rules.refresh())

    # A deactivation finds the user's recorded tokens, but not those from an external issuer.
    is_revocable = is_recorded or (not username and 0 < len(subject.token_id) <= MAX_TOKEN_ID_LENGTH)
    return subject.token_id if is_revocable else subject.role


def find_issued(*, token: str) -> Subject | None:
    """Return the token's subject if the token is valid and recorded in the database, otherwise None."""
    try:
        subject = authorization.authenticate(token=token)
    except Unauthenticated:
        return None
    return subject if subject.token_id and access.token_exists(subject.token_id) else None


def list_tokens(
    *, criteria: TokenFilter | None = None, limit: int, offset: int = 0
) -> tuple[list[TokenRecord], int]:
    """Return a page of the matching tokens, by default newest first, and their total."""
    return access.list_tokens(criteria or TokenFilter(), limit=limit, offset=offset)


def list_latest_in_use(*, now_ms: int) -> list[TokenRecord]:
    """Return the token in use that each role can rely on for longest. The first to expire comes first."""
    latest = access.list_latest_used_tokens(since=to_datetime(now_ms - IN_USE_MS))
    return sorted(latest, key=lambda token: token.expires_at_ms or MAX_TIME_MS)


def preview(lock_ending: Callable[[], list[TokenRecord]]) -> list[TokenRecord]:
    """Return the valid tokens among those that a change would lock and revoke."""
    with transaction.atomic():
        records = lock_ending()
        # Release the locks. An enclosing transaction may go on to lock users and grants, which come first.
        transaction.set_rollback(True)
    return _select_valid(records)


def _select_valid(records: Iterable[TokenRecord]) -> list[TokenRecord]:
    """Return the tokens that still work, each once, with the most recently used first."""
    now_ms = milliseconds(database_now())
    valid = {record for record in records if record.revoked_at_ms is None and not record.has_expired(now_ms)}
    return sorted(valid, key=lambda record: (-(record.last_used_at_ms or 0), record.role, record.token_id))


def revoke_token(
    *, token_id: str, role: str = "", actor: str, keep_issued: bool = False, caller_token_id: str = ""
) -> TokenRecord:
    """Revoke a token and, unless `keep_issued` is set, those issued with it. Their connections then close.

    With `keep_issued`, those tokens inherit this one's issuer and mappings.
    Pass `role` to revoke a token from an external issuer. That revocation is kept indefinitely. The caller's
    own token is kept, so that a new token can revoke the one that issued it.

    Raises TokenNotFound or InvalidName.
    """
    if len(token_id) > MAX_TOKEN_ID_LENGTH or not token_id.isprintable():
        raise TokenNotFound(token_id=token_id[:MAX_TOKEN_ID_LENGTH])

    with transaction.atomic():
        if role and not access.token_exists(token_id):
            validate_part(role, "role")
            access.insert_external_token(token_id, role=role, created_by=actor)

        access.lock_tokens(token_ids=[token_id])
        issued = lock_issued(issuers=[token_id], except_id=caller_token_id)
        if keep_issued:
            access.bypass_token(token_id)
        else:
            revoke_locked(issued, actor=actor)
        return _revoke(token_id, actor)


def list_issued(*, token_id: str, caller_token_id: str = "") -> list[TokenRecord]:
    """Return the valid tokens that `revoke_token` would revoke together with this one."""
    if len(token_id) > MAX_TOKEN_ID_LENGTH or not token_id.isprintable():
        raise TokenNotFound(token_id=token_id[:MAX_TOKEN_ID_LENGTH])
    return preview(lambda: lock_issued(issuers=[token_id], except_id=caller_token_id))


def lock_issued(*, issuers: Collection[str], except_id: str = "") -> list[TokenRecord]:
    """Lock and return the tokens that these tokens or users have issued, directly or through other tokens."""
    issued: dict[str, TokenRecord] = {}
    while issuers:
        generation = {record.token_id: record for record in access.lock_tokens(issuers=issuers)}
        new_ids = generation.keys() - issued.keys() - {except_id}
        issued |= {token_id: generation[token_id] for token_id in sorted(new_ids)}
        issuers = new_ids
    return list(issued.values())


def lock_with_issued(records: list[TokenRecord]) -> list[TokenRecord]:
    """Given locked tokens, lock those that they have issued too, and return both."""
    return records + lock_issued(issuers=[record.token_id for record in records])


def revoke_locked(records: Iterable[TokenRecord], *, actor: str) -> None:
    for record in records:
        if record.revoked_at_ms is None:
            _revoke(record.token_id, actor)


def _revoke(token_id: str, actor: str) -> TokenRecord:
    revoked, is_new = access.revoke_token(token_id)
    if is_new:
        before = {"role": revoked.role, "issuer": revoked.issuer}
        audit.record("token.revoke", f"tokens/{token_id}", actor=actor, before=before)
        authorization.publish_rules_change()
    return revoked


def _enforce_quota() -> None:
    if access.count_tokens() >= settings.SCALABLE_MAX_TOKENS:
        access.delete_expired_tokens(before=database_now() - KEPT_AFTER_EXPIRY)
        if access.count_tokens() >= settings.SCALABLE_MAX_TOKENS:
            raise AccessQuotaExceeded(kind="tokens", limit=settings.SCALABLE_MAX_TOKENS)
