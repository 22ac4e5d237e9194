"""Queries for the users who log in to the console."""

from dataclasses import dataclass

from django.contrib.auth.models import User

from scalable.domain.errors import UserExists, UserNotFound
from scalable.metadata.clock import milliseconds, optional_milliseconds


@dataclass(frozen=True, slots=True)
class UserRecord:
    """A user without the password hash. Only an active user can log in."""

    username: str
    superuser: bool
    active: bool
    created_at_ms: int
    last_login_at_ms: int | None


def insert(username: str, *, password_hash: str, superuser: bool) -> UserRecord:
    """Create an active user, or raise UserExists."""
    fields = {"password": password_hash, "is_superuser": superuser, "is_staff": superuser}
    row, created = User.objects.get_or_create(username=username, defaults=fields)
    if not created:
        raise UserExists(username=username)
    return _to_record(row)


def lock(username: str) -> UserRecord:
    """Lock a user, or raise UserNotFound."""
    row = User.objects.select_for_update().filter(username=username).first()
    if row is None:
        raise UserNotFound(username=username)
    return _to_record(row)


def update(user: UserRecord, *, password_hash: str | None) -> None:
    """Store the user's flags, and the password hash unless it is None."""
    password = {} if password_hash is None else {"password": password_hash}
    User.objects.filter(username=user.username).update(
        is_superuser=user.superuser, is_staff=user.superuser, is_active=user.active, **password
    )


def delete(username: str) -> None:
    User.objects.filter(username=username).delete()


def count() -> int:
    return User.objects.count()


def page(*, search: str, limit: int, offset: int) -> tuple[list[UserRecord], int]:
    """Return a page of the users whose name contains `search`, and their total."""
    rows = User.objects.filter(username__icontains=search).order_by("username")
    return [_to_record(row) for row in rows[offset : offset + limit]], rows.count()


def _to_record(row: User) -> UserRecord:
    return UserRecord(
        row.username,
        row.is_superuser,
        row.is_active,
        milliseconds(row.date_joined),
        optional_milliseconds(row.last_login),
    )
