"""Queries for login links."""

from django.contrib.auth.models import User

from scalable.metadata.clock import ClockTimestamp, seconds_from_now
from scalable.models import LoginLink


def replace(user: User, digest: str, *, ttl_seconds: float) -> None:
    LoginLink.objects.update_or_create(
        user=user, defaults={"digest": digest, "expires_at": seconds_from_now(ttl_seconds)}
    )


def take(digest: str) -> User | None:
    """Delete a valid link and return its user. The row lock lets only one concurrent transaction succeed."""
    link = (
        LoginLink.objects.select_for_update().filter(digest=digest, expires_at__gt=ClockTimestamp()).first()
    )
    if link is None:
        return None
    user = link.user
    link.delete()
    return user
