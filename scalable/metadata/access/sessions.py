"""Bulk validation of dashboard login sessions."""

from collections.abc import Mapping
from dataclasses import dataclass

from django.contrib.auth import get_user_model
from django.contrib.sessions.models import Session

from scalable.domain.access import user_role
from scalable.metadata.clock import ClockTimestamp


@dataclass(frozen=True, slots=True)
class SessionState:
    """The user behind a valid login session."""

    role: str
    superuser: bool
    auth_hash: str


def find_valid_sessions(users: Mapping[str, str]) -> dict[str, SessionState]:
    """Return the unexpired sessions of active users. `users` maps session keys to user ids."""
    keys = Session.objects.filter(session_key__in=list(users), expire_date__gt=ClockTimestamp())
    unexpired = set(keys.values_list("session_key", flat=True))
    active = get_user_model()._default_manager.filter(pk__in=set(users.values()), is_active=True)
    states = {
        str(user.pk): SessionState(
            user_role(user.get_username()), user.is_superuser, user.get_session_auth_hash()
        )
        for user in active
    }
    return {key: states[user] for key, user in users.items() if key in unexpired and user in states}
