"""Request and response types for console users."""

from typing import Annotated, Any

from msgspec import Meta

from scalable.api.core.parsing import Body
from scalable.api.rest.schemas.audit import FilterText
from scalable.api.rest.schemas.common import Page, PageQuery
from scalable.domain.access import user_role
from scalable.metadata.access import UserRecord

Password = Annotated[str, Meta(max_length=1024, pattern=r"^[^\x00]*$")]


class ListUsersQuery(PageQuery):
    """`search` matches part of the username, ignoring case."""

    search: FilterText = ""


class CreateUserBody(Body):
    """A new user. The password needs at least 12 characters."""

    password: Password
    superuser: bool = False


class UpdateUserBody(Body):
    """Changes to a user. An omitted or null field is unchanged."""

    password: Password | None = None
    superuser: bool | None = None
    active: bool | None = None


class UserBody(Body):
    """A console user. Grants refer to `role`. Only an active user can log in."""

    username: str
    role: str
    superuser: bool
    active: bool
    created_at_ms: int
    last_login_at_ms: int | None


class UserPage(Page):
    """A page of users, ordered by name."""

    users: list[UserBody]
    total: int


def serialize_user(user: UserRecord) -> dict[str, Any]:
    return {
        "username": user.username,
        "role": user_role(user.username),
        "superuser": user.superuser,
        "active": user.active,
        "createdAtMs": user.created_at_ms,
        "lastLoginAtMs": user.last_login_at_ms,
    }
