"""Console sessions: Django's database backend with stricter key validation, and lookups outside a view."""

import re
from collections.abc import Mapping
from typing import Any

from django.conf import settings
from django.contrib.auth import SESSION_KEY, get_user
from django.contrib.sessions.backends import db
from django.http import HttpRequest, parse_cookie

from scalable.api.core.authentication import user_to_subject
from scalable.domain.access import Subject
from scalable.node.connections import Login

_KEY = re.compile("[a-z0-9]{32}")


class SessionStore(db.SessionStore):
    """Treats a malformed cookie as no session instead of sending it to the database.

    Django salts session data with the class name, so do not rename this class.
    """

    def _validate_session_key(self, key: object) -> bool:
        return isinstance(key, str) and _KEY.fullmatch(key) is not None


def get_session_key(scope: Mapping[str, Any]) -> str | None:
    """Return the session cookie of a request or handshake, if it is well-formed."""
    cookies = b"; ".join(value for name, value in scope["headers"] if name.lower() == b"cookie")
    key = parse_cookie(cookies.decode("latin-1")).get(settings.SESSION_COOKIE_NAME, "")
    return key if _KEY.fullmatch(key) else None


def read_login(*, session_key: str) -> tuple[Subject, Login] | None:
    """Return a session's user and login, or None if nobody is logged in."""
    request = HttpRequest()
    request.session = SessionStore(session_key)

    user = get_user(request)
    subject = user_to_subject(user)
    if subject is None or user.is_anonymous:
        return None

    user_id = str(request.session[SESSION_KEY])
    return subject, Login(session_key, user_id, user.get_session_auth_hash())
