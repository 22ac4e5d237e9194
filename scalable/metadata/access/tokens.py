"""Queries for service token metadata. The tokens themselves are never stored."""

from collections.abc import Collection
from dataclasses import dataclass
from datetime import datetime

from scalable.domain.errors import TokenNotFound
from scalable.metadata.clock import ClockTimestamp, milliseconds, optional_milliseconds
from scalable.models.access import ServiceToken


@dataclass(frozen=True, slots=True)
class TokenRecord:
    """Metadata of a token. `token_id` is its `jti` claim."""

    token_id: str
    role: str
    created_by: str
    created_at_ms: int
    expires_at_ms: int | None
    revoked_at_ms: int | None


def insert(token_id: str, *, role: str, created_by: str, expires_at: datetime | None) -> None:
    ServiceToken.objects.create(
        token_id=token_id,
        role=role,
        created_by=created_by,
        created_at=ClockTimestamp(),
        expires_at=expires_at,
    )


def insert_external(token_id: str, *, role: str, created_by: str) -> None:
    """Record a token that was signed outside this server, unless it is already recorded."""
    row = ServiceToken(token_id=token_id, role=role, created_by=created_by, created_at=ClockTimestamp())
    ServiceToken.objects.bulk_create([row], ignore_conflicts=True)


def exists(token_id: str) -> bool:
    return ServiceToken.objects.filter(token_id=token_id).exists()


def count() -> int:
    return ServiceToken.objects.count()


def page(*, limit: int, offset: int) -> list[TokenRecord]:
    """Return a page of tokens, newest first."""
    return [_to_record(row) for row in ServiceToken.objects.order_by("-pk")[offset : offset + limit]]


def revoke(token_id: str) -> tuple[TokenRecord, bool]:
    """Revoke a token permanently, or raise TokenNotFound.

    Return the token and whether this call revoked it.
    """
    revoked = ServiceToken.objects.filter(token_id=token_id, revoked_at=None).update(
        revoked_at=ClockTimestamp()
    )
    row = ServiceToken.objects.filter(token_id=token_id).first()
    if row is None:
        raise TokenNotFound(token_id=token_id)
    return _to_record(row), bool(revoked)


def lock_for_roles(roles: Collection[str]) -> list[str]:
    """Lock the unrevoked tokens of these roles and return their ids."""
    rows = ServiceToken.objects.select_for_update().filter(role__in=list(roles), revoked_at=None)
    return list(rows.order_by("pk").values_list("token_id", flat=True))


def delete_expired(*, before: datetime) -> int:
    """Delete tokens that expired before `before` and return the count. Must run in a transaction."""
    rows = ServiceToken.objects.filter(expires_at__lt=before)
    list(rows.select_for_update().order_by("pk").values_list("pk"))  # Lock in a consistent order.
    return rows.delete()[0]


def _to_record(row: ServiceToken) -> TokenRecord:
    return TokenRecord(
        row.token_id,
        row.role,
        row.created_by,
        milliseconds(row.created_at),
        optional_milliseconds(row.expires_at),
        optional_milliseconds(row.revoked_at),
    )
