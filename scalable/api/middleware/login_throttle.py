"""Throttle console logins across all nodes, and audit failed attempts."""

import hashlib
import unicodedata
from collections.abc import Callable, Mapping
from typing import Any

from django.conf import settings
from django.contrib.auth.signals import user_login_failed
from django.db import Error
from django.http import HttpRequest, HttpResponse, HttpResponseBase
from django.shortcuts import render, resolve_url

from scalable.api.core.logins import get_counter
from scalable.api.core.throttling import address_key
from scalable.domain.errors import TooManyRequests, Unauthenticated
from scalable.services import audit
from scalable.services.access import users

MAX_USERNAME_LENGTH = 255
UNKNOWN_USER = "(unknown)"


class LoginThrottleMiddleware:
    """Limits login attempts per address, and per username and address.

    An attempt is counted before its password is checked, so concurrent attempts cannot exceed the limit.
    A successful login resets the username's counter.
    """

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        self._get_response = get_response
        self._counter = get_counter()

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        if request.method != "POST" or request.path != resolve_url(settings.LOGIN_URL):
            return self._get_response(request)

        username = request.POST.get("username", "")
        address = address_key(str(request.META.get("REMOTE_ADDR", "")))
        if wait_seconds := self._count_attempt(username, address):
            return _throttled_response(request, wait_seconds)

        response = self._get_response(request)
        if response.status_code == 302 and _is_logged_in_as(request, username):
            self._counter.reset(_user_key(username, address), allowed=settings.SCALABLE_LOGIN_ATTEMPTS)
        return response

    def _count_attempt(self, username: str, address: str) -> int:
        """Return the seconds until the next attempt is allowed, or 0 if this one is."""
        limits = {
            f"address:{address}": settings.SCALABLE_LOGIN_ATTEMPTS_PER_ADDRESS,
            _user_key(username, address): settings.SCALABLE_LOGIN_ATTEMPTS,
        }
        waits = {key: self._counter.count(key, allowed=allowed) for key, allowed in limits.items()}
        exceeded_keys = [key for key, wait_seconds in waits.items() if wait_seconds]
        if not exceeded_keys:
            return 0

        # Audit once per window. The address comes first, so trying more usernames cannot flood the log.
        is_audited = self._counter.count(f"audit/{exceeded_keys[0]}", allowed=1) > 0
        if not is_audited:
            _record_denied(username, TooManyRequests.code)
        return max(waits.values())


def audit_failed_logins() -> None:
    """Record this process's failed logins in the audit log."""
    user_login_failed.connect(_on_login_failed, dispatch_uid="scalable_failed_logins")


def _on_login_failed(*, credentials: Mapping[str, Any], **_: Any) -> None:
    _record_denied(str(credentials.get("username", "")), Unauthenticated.code)


def _record_denied(username: str, outcome: str) -> None:
    """Record the typed name only if it is a user's, because anything else may be a password."""
    name = _normalize("".join(filter(str.isprintable, username)))
    try:
        is_user = users.exists(username=name)
    except Error:
        is_user = False
    audit.record_denied(action="login", target=f"users/{name if is_user else UNKNOWN_USER}", outcome=outcome)


def _user_key(username: str, address: str) -> str:
    digest = hashlib.sha256(_normalize(username).encode()).hexdigest()
    return f"user:{digest}:{address}"


def _is_logged_in_as(request: HttpRequest, username: str) -> bool:
    """A redirect alone proves nothing, because any user who is already logged in can get one."""
    return "link_token" not in request.POST and request.user.get_username() == _normalize(username)


def _normalize(username: str) -> str:
    """Normalize like Django's login form, so that equivalent spellings share a counter."""
    return unicodedata.normalize("NFKC", username.strip()[:MAX_USERNAME_LENGTH])


def _throttled_response(request: HttpRequest, wait_seconds: int) -> HttpResponse:
    if "text/html" in request.headers.get("Accept", ""):
        context = {
            "wait_seconds": wait_seconds,
            "username": request.POST.get("username", "")[:MAX_USERNAME_LENGTH],
            "next": request.POST.get("next", ""),
        }
        response = render(request, "webui/login.html", context, status=429)
    else:
        text = f"Too many attempts to log in. Try again in {wait_seconds} seconds.\n"
        response = HttpResponse(text, status=429, content_type="text/plain")

    response["Retry-After"] = str(wait_seconds)
    return response
