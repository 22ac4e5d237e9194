"""Admin operations for the users who log in to the console."""

from __future__ import annotations

from scalable.client.admin import results
from scalable.client.admin.http import Json, RestClient, join_path, page_items

USER_ROOT = "/admin/v2/users"


class UserAdmin(RestClient):
    """User methods of `Admin`. They require a superuser."""

    def list_users(self, search: str = "", *, limit: int = 100, offset: int = 0) -> list[results.User]:
        """Return the console's users, ordered by name.

        Args:
            search: Filter by part of the username, ignoring case.
            limit: The page size.
            offset: The number of results to skip.
        """
        params: Json = {"search": search, "limit": limit, "offset": offset}
        return page_items(self._json("GET", USER_ROOT, params=params), "users")

    def create_user(self, username: str, password: str, *, superuser: bool = False) -> None:
        """Create a console user with the role `user:USERNAME`.

        Args:
            username: At most 150 letters, digits and the characters `@.+-_`.
            password: At least 12 characters.
            superuser: Whether the user has all permissions without grants.

        Raises:
            UserExists: The name is taken.
            WeakPassword: The password is too short or too common.
        """
        self._call("PUT", _user_path(username), json={"password": password, "superuser": superuser})

    def update_user(
        self,
        username: str,
        *,
        password: str | None = None,
        superuser: bool | None = None,
        active: bool | None = None,
    ) -> None:
        """Change a user. Omitted values are unchanged.

        Args:
            username: The user's name.
            password: A new password. Setting it logs the user out.
            superuser: Whether the user has all permissions without grants.
            active: Whether the user can log in. Grants and tokens are not affected.

        Raises:
            UserNotFound: The user does not exist.
            UserProtected: The change would lock the caller out.
            WeakPassword: The password is too short or too common.
        """
        changes = {"password": password, "superuser": superuser, "active": active}
        self._call("POST", _user_path(username), json=changes)

    def delete_user(self, username: str) -> None:
        """Delete a user, and revoke the grants and tokens of the user's role.

        Raises:
            UserNotFound: The user does not exist.
            UserProtected: The user is the caller.
        """
        self._call("DELETE", _user_path(username))


def _user_path(username: str) -> str:
    return f"{USER_ROOT}/{join_path(username)}"
