"""Create, update, list and delete the users who log in to the console."""

import re
import unicodedata
from dataclasses import replace

from django.contrib.auth.hashers import make_password
from django.contrib.auth.password_validation import validate_password
from django.core.exceptions import ValidationError
from django.db import transaction

from scalable.domain.access import user_role
from scalable.domain.errors import AccessQuotaExceeded, InvalidParameter, UserProtected, WeakPassword
from scalable.domain.names import validate_part
from scalable.metadata.access import users as metadata
from scalable.metadata.access.users import UserRecord
from scalable.services.access import roles
from scalable.services.audit import log as audit_log

MAX_USERS = 10_000
_USERNAME = re.compile(r"[\w.@+-]{1,150}")


def create_user(*, username: str, password: str, superuser: bool = False, actor: str) -> None:
    """Create a user with the role `user:USERNAME`.

    Raises InvalidName, InvalidParameter, WeakPassword, UserExists or AccessQuotaExceeded.
    """
    validate_part(username, "username")
    # The login form normalizes names, so a user with another spelling could never log in.
    if not _USERNAME.fullmatch(username) or not unicodedata.is_normalized("NFKC", username):
        problem = "use at most 150 letters, digits and the characters @ . + - _"
        raise InvalidParameter(parameter="username", value=username, problem=problem)
    password_hash = _hash_password(password)
    with transaction.atomic():
        if metadata.count() >= MAX_USERS:
            raise AccessQuotaExceeded(kind="users", limit=MAX_USERS)
        user = metadata.insert(username, password_hash=password_hash, superuser=superuser)
        audit_log.record("user.create", f"users/{username}", actor=actor, after=_flags(user))


def update_user(
    *,
    username: str,
    password: str | None = None,
    superuser: bool | None = None,
    active: bool | None = None,
    actor: str,
) -> None:
    """Change the values that are not None. A new password or a deactivation logs the user out.

    Raises InvalidName, WeakPassword, UserNotFound or UserProtected.
    """
    if superuser is False or active is False:
        _prevent_lockout(username, actor)
    password_hash = None if password is None else _hash_password(password)
    with transaction.atomic():
        before = metadata.lock(validate_part(username, "username"))
        after = replace(
            before,
            superuser=before.superuser if superuser is None else superuser,
            active=before.active if active is None else active,
        )
        if after == before and password is None:
            return
        metadata.update(after, password_hash=password_hash)
        audit_log.record(
            "user.change",
            f"users/{username}",
            actor=actor,
            before=_flags(before),
            after=_flags(after) | {"passwordChanged": password is not None},
        )


def delete_user(*, username: str, actor: str) -> None:
    """Delete a user, and revoke the grants and tokens of the user's role.

    Raises InvalidName, UserNotFound or UserProtected.
    """
    _prevent_lockout(username, actor)
    with transaction.atomic():
        user = metadata.lock(validate_part(username, "username"))
        metadata.delete(username)
        roles.delete(roles=[user_role(username)], actor=actor)
        audit_log.record("user.delete", f"users/{username}", actor=actor, before=_flags(user))


def list_users(*, search: str = "", limit: int, offset: int = 0) -> tuple[list[UserRecord], int]:
    """Return a page of the users whose name contains `search`, ordered by name, and their total."""
    return metadata.page(search=search, limit=limit, offset=offset)


def _prevent_lockout(username: str, actor: str) -> None:
    if actor == user_role(username):
        raise UserProtected(username=username)


def _hash_password(password: str) -> str:
    try:
        validate_password(password)
    except ValidationError as error:
        raise WeakPassword(problem=" ".join(error.messages).removesuffix(".")) from error
    return make_password(password)


def _flags(user: UserRecord) -> dict[str, bool]:
    return {"active": user.active, "superuser": user.superuser}
