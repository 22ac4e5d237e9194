"""Issue and redeem the tokens of single-use login links."""

import hashlib
import secrets

from django.contrib.auth.models import User
from django.db import transaction

from scalable.metadata.access import login_links as metadata
from scalable.services.audit import log as audit_log


def issue(*, user: User, ttl_seconds: float) -> str:
    """Return a new token, which replaces the user's previous one."""
    token = secrets.token_urlsafe(24)
    metadata.replace(user, _digest(token), ttl_seconds=ttl_seconds)
    return token


@transaction.atomic
def redeem(*, token: str) -> User | None:
    """Use up a token and return its user. Return None if the token is invalid or the user is inactive."""
    user = metadata.take(_digest(token))
    if user is None or not user.is_active:
        return None
    audit_log.record("login.link", f"users/{user.username}", actor=f"user:{user.username}")
    return user


def _digest(token: str) -> str:
    return hashlib.sha256(token.encode(errors="replace")).hexdigest()
