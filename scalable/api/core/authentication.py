"""Authenticate REST requests by bearer token or session, and check their permissions."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, ClassVar

from django.conf import settings
from django.http import parse_cookie
from rest_framework.authentication import BaseAuthentication, get_authorization_header
from rest_framework.exceptions import MethodNotAllowed
from rest_framework.permissions import BasePermission
from rest_framework.request import Request
from rest_framework.throttling import BaseThrottle

from scalable.api.core.access_log import ACTOR_KEY
from scalable.api.core.endpoint import Endpoint
from scalable.api.core.errors import AUTHENTICATE_HEADER
from scalable.api.core.throttling import address_key, request_buckets
from scalable.domain.access import Scope, Subject, user_role
from scalable.domain.errors import Unauthenticated
from scalable.services.access import authorization
from scalable.services.access.authorization import rules
from scalable.utils import log_context

if TYPE_CHECKING:
    from django.contrib.auth.models import AbstractBaseUser, AnonymousUser
    from rest_framework.views import APIView

SCHEME = b"bearer"
API_PREFIX = "/admin/v2/"
"""Every view under this prefix authenticates before it reads the body."""


class TokenUser:
    """The `request.user` of a request with a bearer token."""

    is_authenticated: ClassVar[bool] = True
    is_active: ClassVar[bool] = True

    def __init__(self, subject: Subject) -> None:
        self.subject = subject

    def __str__(self) -> str:
        return self.subject.role


class BearerAuthentication(BaseAuthentication):
    """Verifies `Authorization: Bearer <token>`. Invalid tokens are rate-limited by client address."""

    def authenticate(self, request: Request) -> tuple[TokenUser, str] | None:
        parts = get_authorization_header(request).split()
        if not parts or parts[0].lower() != SCHEME:
            return None
        try:
            return _authenticate_header(parts)
        except Unauthenticated:
            request_buckets.take(f"address {address_key(request.META.get('REMOTE_ADDR', ''))}")
            raise

    def authenticate_header(self, request: Request) -> str:
        return AUTHENTICATE_HEADER


def _authenticate_header(header: list[bytes]) -> tuple[TokenUser, str]:
    if len(header) != 2:
        raise Unauthenticated(problem="the header must have the form 'Bearer <token>'")
    token = header[1].decode("latin-1")
    return TokenUser(authorization.authenticate(token=token)), token


def user_to_subject(user: "TokenUser | AbstractBaseUser | AnonymousUser") -> Subject | None:
    """Return the user's subject, or None for an anonymous or inactive user."""
    if isinstance(user, TokenUser):
        return user.subject
    if not user.is_authenticated or not user.is_active:
        return None
    role = user_role(user.get_username())
    return Subject(role, superuser=bool(getattr(user, "is_superuser", False)))


class RoleThrottle(BaseThrottle):
    """Limits the request rate of each role, and raises TooManyRequests when it is exceeded.

    DRF's built-in throttles store a timestamp per request, which is too slow at 1,000 requests per second.
    """

    def allow_request(self, request: Request, view: "APIView") -> bool:
        if (subject := user_to_subject(request.user)) is not None:
            request_buckets.take(f"role {subject.role}")
        return True


class HasPermission(BasePermission):
    """Requires the permission that the endpoint declares. Undeclared methods are rejected."""

    def has_permission(self, request: Request, view: "APIView") -> bool:
        subject = user_to_subject(request.user)
        if subject is None:
            raise Unauthenticated(problem="no token was provided")
        endpoints: Mapping[str, Endpoint] = getattr(view, "endpoints", {})
        endpoint = endpoints.get("GET" if request.method == "HEAD" else str(request.method))
        if endpoint is None:
            raise MethodNotAllowed(str(request.method))
        log_context.set_actor(subject.role)
        getattr(request._request, "scope", {})[ACTOR_KEY] = subject.role
        authorization.require(
            subject=subject,
            permission=endpoint.permission,
            scope=Scope.from_path(view.kwargs, endpoint.level),
        )
        return True


def get_subject(request: Request) -> Subject:
    """Return the request's subject. Raises Unauthenticated if it has none."""
    subject = user_to_subject(request.user)
    if subject is None:
        raise Unauthenticated(problem="no token was provided")
    return subject


def has_bearer_token(scope: Mapping[str, Any]) -> bool:
    """Return whether the request presents a token. Its session cookie is then ignored."""
    return _get_header(scope, b"authorization").lower().split()[:1] == [SCHEME]


def is_unauthenticated(scope: Mapping[str, Any]) -> bool:
    """Return whether the headers alone show that authentication will fail.

    This runs on the event loop and cannot query the database, so any session cookie passes.
    """
    if not scope["path"].startswith(API_PREFIX):
        return False
    parts = _get_header(scope, b"authorization").split()
    if parts and parts[0].lower() == SCHEME:
        return len(parts) != 2 or not _is_valid_token(parts[1].decode("latin-1"))
    return settings.SESSION_COOKIE_NAME not in parse_cookie(_get_header(scope, b"cookie").decode("latin-1"))


def _is_valid_token(token: str) -> bool:
    """Check a token's signature and expiry, and look it up in the cached revocations."""
    try:
        authorization.check_revoked(subject=authorization.read_token(token=token), known=rules.latest)
    except Unauthenticated:
        return False
    return True


def _get_header(scope: Mapping[str, Any], name: bytes) -> bytes:
    """Join all values of a header with commas, as Django does. `name` must be lowercase."""
    return b",".join(value for key, value in scope["headers"] if key == name)
