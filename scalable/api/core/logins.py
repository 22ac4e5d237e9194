"""Audit logins and logouts, and count attempts across all nodes."""

import logging
import math
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from typing import Any, TypeVar

from django.conf import settings
from django.contrib.auth import BACKEND_SESSION_KEY
from django.contrib.auth.models import User
from django.contrib.auth.signals import user_logged_in, user_logged_out
from django.http import HttpRequest
from limits import RateLimitItemPerSecond
from limits.errors import StorageError
from limits.storage import RedisStorage

from scalable.domain.access import user_role
from scalable.domain.errors import TooManyRequests
from scalable.services import audit
from scalable.utils.valkey import ValkeyUrl

T = TypeVar("T")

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
MAX_LOCAL_WINDOWS = 20_000


@dataclass(slots=True)
class _Window:
    """What this process knows about the attempts with one key."""

    ends_at: float
    """In monotonic seconds."""
    shared: int = 0
    """The count that Valkey last reported."""
    unshared: int = 0
    """The attempts that Valkey has failed to count."""


class AttemptCounter:
    """Counts attempts in fixed windows, for all nodes in Valkey.

    While Valkey fails, this process continues from the last count that it has seen. Its own attempts still
    count after Valkey is back, so a failover gives nobody a second allowance.
    """

    def __init__(self, url: str) -> None:
        self._pool = ValkeyUrl.parse(url).create_pool(timeout_seconds=REDIS_TIMEOUT_SECONDS, retries=1)
        self._storage = RedisStorage(
            "redis://",  # The pool has the address.
            self._pool,
            key_prefix=f"{settings.SCALABLE_REDIS_PREFIX}login",
            wrap_exceptions=True,
        )
        self._windows: OrderedDict[str, _Window] = OrderedDict()
        """The least recently used comes first."""
        self._lock = threading.Lock()

    def count(self, key: str, *, allowed: int) -> int:
        """Count an attempt. Return 0 if it is allowed, or else the seconds until the next one is."""
        name = _counter_name(key, allowed)
        shared_count = self._try_valkey(lambda: self._storage.incr(name, WINDOW_SECONDS))

        with self._lock:
            window = self._find_window(name)
            if shared_count is None:
                window.unshared += 1
            else:
                window.shared = shared_count
            if window.shared + window.unshared <= allowed:
                return 0

        wait_seconds = window.ends_at - time.monotonic()
        is_shared_limit = shared_count is not None and shared_count > allowed
        if is_shared_limit and (expires_at := self._try_valkey(lambda: self._storage.get_expiry(name))):
            wait_seconds = expires_at - time.time()
        return max(1, math.ceil(wait_seconds))

    def reset(self, key: str, *, allowed: int) -> None:
        name = _counter_name(key, allowed)
        with self._lock:
            self._windows.pop(name, None)
        self._try_valkey(lambda: self._storage.clear(name))

    def _find_window(self, name: str) -> _Window:
        now = time.monotonic()
        window = self._windows.pop(name, None)
        if window is None or window.ends_at <= now:
            window = _Window(ends_at=now + WINDOW_SECONDS)

        self._windows[name] = window
        if len(self._windows) > MAX_LOCAL_WINDOWS:
            self._windows.popitem(last=False)
        return window

    def _try_valkey(self, call: Callable[[], T]) -> T | None:
        try:
            return call()
        except StorageError as error:
            logger.warning("Cannot share login counters (%s). Counting in this process", error.storage_error)
            # A primary that has become a replica keeps its connections.
            self._pool.disconnect(inuse_connections=False)
            return None


def _counter_name(key: str, allowed: int) -> str:
    return RateLimitItemPerSecond(allowed, WINDOW_SECONDS).key_for(key)


def get_counter() -> AttemptCounter:
    return _create_counter(settings.SCALABLE_REDIS_URL)


_create_counter = cache(AttemptCounter)


def count_attempt(key: str, *, allowed: int) -> None:
    """Raise TooManyRequests after `allowed` attempts in one window."""
    if wait_seconds := get_counter().count(key, allowed=allowed):
        raise TooManyRequests(limit=allowed, retry_after_seconds=wait_seconds)
