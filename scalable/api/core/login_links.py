"""The authentication backend for login links."""

from typing import Any

from django.contrib.auth.backends import BaseBackend, ModelBackend
from django.contrib.auth.models import User
from django.http import HttpRequest

from scalable.services.access import users


class LoginLinkBackend(BaseBackend):
    """Accepts the `link_token` credential."""

    def authenticate(self, request: HttpRequest | None, **credentials: Any) -> User | None:
        token = credentials.get("link_token")
        return users.redeem_login_link(token=token) if token else None

    def get_user(self, user_id: int) -> User | None:
        return ModelBackend().get_user(user_id)
