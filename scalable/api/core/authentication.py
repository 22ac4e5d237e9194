"""Who asks over REST: a bearer token or the dashboard's session; and whether the door lets them in.

Who shows a door nothing that could let him in, as far as the head of a request tells.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, ClassVar

from django.conf import settings
from django.http import parse_cookie
from rest_framework.authentication import BaseAuthentication, get_authorization_header
from rest_framework.exceptions import MethodNotAllowed
from rest_framework.permissions import BasePermission
from rest_framework.request import Request

from scalable.api.core.access_log import ACTOR
from scalable.api.core.endpoint import Endpoint
from scalable.api.core.errors import AUTHENTICATE_HEADER
from scalable.api.core.throttling import counted_address, rates
from scalable.domain.access import Scope, Subject, role_of_user
from scalable.domain.errors import Unauthenticated
from scalable.services.access import authorization
from scalable.services.access.acl_cache import rules
from scalable.utils import log_context

if TYPE_CHECKING:
    from django.contrib.auth.models import AbstractBaseUser, AnonymousUser
    from rest_framework.views import APIView

SCHEME = b"bearer"


class TokenUser:
    """What Django calls a user, for a request that came with a token."""

    is_authenticated: ClassVar[bool] = True
    is_active: ClassVar[bool] = True

    def __init__(self, subject: Subject) -> None:
        self.subject = subject

    def __str__(self) -> str:
        return self.subject.role


class BearerAuthentication(BaseAuthentication):
    """`Authorization: Bearer <token>`; raises Unauthenticated when there is a token that is no good."""

    def authenticate(self, request: Request) -> tuple[TokenUser, str] | None:
        parts = get_authorization_header(request).split()
        if not parts or parts[0].lower() != SCHEME:
            return None
        try:
            return _user_of(parts)
        except Unauthenticated:
            rates.take(f"address {counted_address(request.META.get('REMOTE_ADDR', ''))}")
            raise

    def authenticate_header(self, request: Request) -> str:
        return AUTHENTICATE_HEADER


def _user_of(header: list[bytes]) -> tuple[TokenUser, str]:
    if len(header) != 2:
        raise Unauthenticated(problem="the header is not 'Bearer <token>'")
    token = header[1].decode("latin-1")
    return TokenUser(authorization.authenticate(token=token)), token


def subject_of_user(user: "TokenUser | AbstractBaseUser | AnonymousUser") -> Subject | None:
    """The subject behind a request's or a session's user; None when nobody logged in."""
    if isinstance(user, TokenUser):
        return user.subject
    if not user.is_authenticated or not user.is_active:
        return None
    role = role_of_user(user.get_username())
    return Subject(role, superuser=bool(getattr(user, "is_superuser", False)))


class HasPermission(BasePermission):
    """The subject has the right that the view's door of this method names; no door, no entry."""

    def has_permission(self, request: Request, view: "APIView") -> bool:
        subject = subject_of_user(request.user)
        if subject is None:
            raise Unauthenticated(problem="there is none")
        rates.take(f"role {subject.role}")
        doors: Mapping[str, Endpoint] = getattr(view, "doors", {})
        door = doors.get("GET" if request.method == "HEAD" else str(request.method))
        if door is None:
            raise MethodNotAllowed(str(request.method))
        log_context.name_actor(subject.role)
        getattr(request._request, "scope", {})[ACTOR] = subject.role
        authorization.require(subject=subject, right=door.right, scope=Scope.of_path(view.kwargs, door.level))
        return True


def subject_of(request: Request) -> Subject:
    """The subject of a request that a door has let in; raises Unauthenticated without one."""
    subject = subject_of_user(request.user)
    if subject is None:
        raise Unauthenticated(problem="there is none")
    return subject


def actor_of(request: Request) -> str:
    """The name under which a change is recorded."""
    subject = subject_of_user(request.user)
    return subject.role if subject else ""


DOORS = "/admin/v2/"
"""Below it there are doors alone, which ask who enters before they read anything."""


def is_unauthenticated(scope: Mapping[str, Any]) -> bool:
    """True when a door will refuse the request, whatever its body; nothing is waited for.

    The session behind a cookie is in the database, so who has a cookie is judged by the door alone.
    """
    if not scope["path"].startswith(DOORS):
        return False
    shown = _header_of(scope, b"authorization").split()
    if shown and shown[0].lower() == SCHEME:
        return len(shown) != 2 or not _holds(shown[1].decode("latin-1"))
    return settings.SESSION_COOKIE_NAME not in parse_cookie(_header_of(scope, b"cookie").decode("latin-1"))


def _holds(token: str) -> bool:
    """Tell whether a token was signed, has not expired, and is not known to be revoked."""
    try:
        authorization.check_revoked(subject=authorization.read_token(token=token), known=rules.latest)
    except Unauthenticated:
        return False
    return True


def _header_of(scope: Mapping[str, Any], name: bytes) -> bytes:
    """All values of a header with commas between, as Django has them; `name` in lower case."""
    return b",".join(value for key, value in scope["headers"] if key == name)
