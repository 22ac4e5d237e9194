"""Django's database session backend with stricter key validation."""

import re

from django.contrib.sessions.backends import db

_KEY = re.compile("[a-z0-9]{32}")


class SessionStore(db.SessionStore):
    """Treats a malformed cookie as no session instead of sending it to the database.

    Django salts session data with the class name, so do not rename this class.
    """

    def _validate_session_key(self, key: object) -> bool:
        return isinstance(key, str) and _KEY.fullmatch(key) is not None
