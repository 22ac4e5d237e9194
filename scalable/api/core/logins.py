"""Audit logins and logouts, and count attempts across all nodes."""

import logging
import math
import time
from functools import cache
from typing import Any

from django.conf import settings
from django.contrib.auth import BACKEND_SESSION_KEY
from django.contrib.auth.models import User
from django.contrib.auth.signals import user_logged_in, user_logged_out
from django.http import HttpRequest
from limits import RateLimitItem, RateLimitItemPerSecond
from limits.errors import StorageError
from limits.storage import RedisStorage
from limits.strategies import FixedWindowRateLimiter

from scalable.domain.access import user_role
from scalable.domain.errors import TooManyRequests
from scalable.services import audit
from scalable.utils.valkey import ValkeyUrl

logger = logging.getLogger(__name__)

# Audit

METHODS = {"ModelBackend": "password", "ProviderBackend": "oidc"}
"""By backend. The service that redeems a login link records its own event."""


def audit_logins() -> None:
    """Record this process's logins and logouts in the audit log."""
    user_logged_in.connect(_on_login, dispatch_uid="scalable_logins")
    user_logged_out.connect(_on_logout, dispatch_uid="scalable_logouts")


def _on_login(*, request: HttpRequest, user: User, **_: Any) -> None:
    _, _, backend_name = request.session[BACKEND_SESSION_KEY].rpartition(".")
    method = METHODS.get(backend_name)
    if method and _is_from_client(request):
        audit.record("login", f"users/{user}", actor=user_role(user.username), after={"method": method})


def _on_logout(*, request: HttpRequest, user: User | None, **_: Any) -> None:
    if user is not None and _is_from_client(request):
        audit.record("logout", f"users/{user}", actor=user_role(user.username))


def _is_from_client(request: HttpRequest) -> bool:
    """Code can also start or end a session, with a request that no view has handled."""
    return request.resolver_match is not None


# Attempts

WINDOW_SECONDS = 300
REDIS_TIMEOUT_SECONDS = 0.5


def get_limiter() -> FixedWindowRateLimiter:
    """Return the counters in Redis. Their methods raise StorageError while it is down."""
    return _create_limiter(settings.SCALABLE_REDIS_URL)


@cache
def _create_limiter(url: str) -> FixedWindowRateLimiter:
    storage = RedisStorage(
        "redis://",  # The pool has the address.
        ValkeyUrl.parse(url).create_pool(timeout_seconds=REDIS_TIMEOUT_SECONDS, retries=1),
        key_prefix=f"{settings.SCALABLE_REDIS_PREFIX}login",
        wrap_exceptions=True,
    )
    return FixedWindowRateLimiter(storage)


def per_window(attempts: int) -> RateLimitItem:
    return RateLimitItemPerSecond(attempts, WINDOW_SECONDS)


def count_attempt(key: str, *, allowed: int) -> None:
    """Raise TooManyRequests after `allowed` attempts in one window, unless Redis is down."""
    limiter = get_limiter()
    limit = per_window(allowed)
    try:
        if not limiter.hit(limit, key):
            reset_at = limiter.get_window_stats(limit, key).reset_time
            wait_seconds = math.ceil(reset_at - time.time())
            raise TooManyRequests(limit=allowed, retry_after_seconds=max(1, wait_seconds))
    except StorageError as error:
        logger.warning("Could not count an attempt: %s", error.storage_error)
