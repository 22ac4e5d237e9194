"""Manage the users who log in to the console."""

import hashlib
import re
import secrets
import unicodedata
from dataclasses import replace

from django.contrib.auth.hashers import check_password, make_password
from django.contrib.auth.models import User
from django.contrib.auth.password_validation import validate_password
from django.core.exceptions import ValidationError
from django.db import transaction

from scalable.domain.access import SYSTEM_ROLE, Subject, user_role
from scalable.domain.errors import (
    AccessQuotaExceeded,
    ExternalUser,
    InvalidParameter,
    UserNotFound,
    UserProtected,
    WeakPassword,
    WrongPassword,
)
from scalable.domain.identity import MAX_USERNAME_LENGTH, is_external_user
from scalable.domain.names import validate_part
from scalable.domain.tokens import TokenRecord, UserChange
from scalable.metadata import access, idempotency, identity, subscriptions, temporary_grants
from scalable.metadata.access import UserRecord
from scalable.services import audit
from scalable.services.access import authorization, grants, tenants, tokens
from scalable.services.access.identity import Claims, group_names
from scalable.storage.registry import get_storage

# Users

MAX_USERS = 10_000
_USERNAME = re.compile(r"[\w.@+-]{1,150}")


def create_user(*, username: str, password: str, superuser: bool = False) -> None:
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
        if access.count_local_users() >= MAX_USERS:
            raise AccessQuotaExceeded(kind="users", limit=MAX_USERS)
        user = access.insert_user(username, password_hash=password_hash, superuser=superuser)
        audit.record("user.create", f"users/{username}", after=_flags(user))


def update_user(
    *,
    username: str,
    password: str | None = None,
    superuser: bool | None = None,
    active: bool | None = None,
    keep_issued: bool = False,
    actor: str,
) -> None:
    """Change the values that are not None. A new password logs the user out. See also `_apply_status`.

    Raises InvalidName, WeakPassword, UserNotFound, UserProtected or ExternalUser.
    """
    is_external = is_external_user(validate_part(username, "username"))
    if is_external and (password is not None or superuser):
        raise ExternalUser(username=username, problem="it cannot have a password or be made a superuser")
    if superuser is False or active is False:
        _prevent_lockout(username, actor)

    password_hash = None if password is None else _hash_password(password)
    with transaction.atomic():
        if is_external and active is False and len(username) <= MAX_USERNAME_LENGTH:
            identity.lock_external_user(username)  # A user of the API may never have logged in.

        before = access.lock_user(username)
        after = replace(
            before,
            superuser=before.superuser if superuser is None else superuser,
            active=before.active if active is None else active,
        )
        if after == before and password is None:
            return

        access.update_user(after, password_hash=password_hash)
        _apply_status(before=before, after=after, keep_issued=keep_issued, actor=actor)
        audit.record(
            "user.change",
            f"users/{username}",
            actor=actor,
            before=_flags(before),
            after=_flags(after) | {"passwordChanged": password is not None},
        )


def _apply_status(*, before: UserRecord, after: UserRecord, keep_issued: bool, actor: str) -> None:
    """End what a user's previous status allowed. The caller has locked and changed the user.

    A deactivation ends the user's logins and tokens. Like the loss of superuser status, it also revokes the
    tokens that the user has issued, unless `keep_issued` is set.
    """
    role = user_role(after.username)
    is_deactivated = before.active and not after.active
    is_demoted = before.superuser and not after.superuser

    if is_deactivated or is_demoted:
        ending_tokens = _lock_ending_tokens(role, loses_own=is_deactivated, keep_issued=keep_issued)
        if keep_issued:
            if is_deactivated:
                access.bypass_role_tokens(role)
            access.clear_issuer(role)  # A user has no issuer to inherit.
        tokens.revoke_locked(ending_tokens, actor=actor)

    if before.active != after.active:
        # A reactivation does this too, because a login may have been in progress during the deactivation.
        access.delete_logins(after.username)
        access.cut_off_tokens(role)
        access.change_rules_version()
        authorization.publish_rules_change()


def _lock_ending_tokens(role: str, *, loses_own: bool, keep_issued: bool) -> list[TokenRecord]:
    own_tokens = access.lock_tokens(roles=[role] if loses_own else [])
    # Kept tokens need their locks too, because they get another issuer.
    issued_tokens = tokens.lock_issued(issuers=[role, *(token.token_id for token in own_tokens)])
    return own_tokens if keep_issued else own_tokens + issued_tokens


def list_ending_tokens(*, username: str, change: UserChange, keep_issued: bool = False) -> list[TokenRecord]:
    """Return the valid tokens that a change of the user would revoke. Raises InvalidName or UserNotFound."""
    user = access.find_user(validate_part(username, "username"))
    if user is None and not is_external_user(username):  # A user of the API may never have logged in.
        raise UserNotFound(username=username)

    if change == "demote" and not (user and user.superuser):
        return []
    if change == "deactivate" and user and not user.active:
        return []

    role = user_role(username)
    is_kept = keep_issued and change != "delete"
    return tokens.preview(
        lambda: _lock_ending_tokens(role, loses_own=change != "demote", keep_issued=is_kept)
    )


def change_password(*, role: str, current: str, new: str) -> str:
    """Change the password of the user that has this role, and return its hash. This ends all sessions.

    Raises UserNotFound, ExternalUser, WrongPassword or WeakPassword.
    """
    username = role.removeprefix(user_role(""))
    if username == role:
        raise UserNotFound(username=role)
    if is_external_user(username):
        raise ExternalUser(username=username, problem="it has no password here")

    old_hash = access.read_password_hash(username)
    if not check_password(current, old_hash):
        raise WrongPassword
    new_hash = _hash_password(new)

    with transaction.atomic():
        user = access.lock_user(username)
        if access.read_password_hash(username) != old_hash:  # Do not undo a concurrent reset.
            raise WrongPassword
        access.update_user(user, password_hash=new_hash)
        audit.record("user.password", f"users/{username}", actor=role)
    return new_hash


def delete_user(*, username: str, actor: str) -> None:
    """Delete a user, and revoke the grants and tokens of the user's role and the tokens that it issued.

    Raises InvalidName, UserNotFound or UserProtected.
    """
    _prevent_lockout(username, actor)
    with transaction.atomic():
        user = access.lock_user(validate_part(username, "username"))
        access.delete_user(username)
        delete_role(role=user_role(username), actor=actor)
        audit.record("user.delete", f"users/{username}", actor=actor, before=_flags(user))


def exists(*, username: str) -> bool:
    return bool(access.select_usernames([username]))


def list_users(*, search: str = "", limit: int, offset: int = 0) -> tuple[list[UserRecord], int]:
    """Return a page of the users whose name contains `search`, ordered by name, and their total."""
    return access.list_users(search=search, limit=limit, offset=offset)


def resolve_rights(user: UserRecord) -> Subject:
    """Return the roles that the current mappings give to the groups of a user's last login."""
    subject = authorization.build_subject(Claims(user_role(user.username), group_names(list(user.groups))))
    return replace(subject, superuser=subject.superuser or user.superuser)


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


# The role of a deleted user


def delete_role(*, role: str, actor: str) -> None:
    """Remove all access of a role, so that a new user with the same name inherits nothing."""
    with transaction.atomic():
        # Lock all rows first. Any write locks the row that holds the version of the access rules, and locking
        # another row after that can deadlock.
        locked_tenants = access.lock_tenants_for_role(role)
        owned_subscriptions = subscriptions.lock_for_role(role)
        temporary = temporary_grants.lock_of_role(role)
        granted_scopes = access.lock_role_grants(role)
        ending_tokens = _lock_ending_tokens(role, loses_own=True, keep_issued=False)

        for tenant in locked_tenants:
            if role in tenant.admin_roles:
                admin_roles = [other for other in tenant.admin_roles if other != role]
                tenants.update_tenant(tenant=tenant.name, admin_roles=admin_roles, actor=actor)
        for scope in granted_scopes:
            grants.remove(scope=scope, role=role, actor=actor)
        grants.end_temporary(temporary, actor=actor)

        for subscription in owned_subscriptions:
            roles = sorted(set(subscription.roles) - {role})
            # A subscription without roles would take those of its copy on a peer.
            subscriptions.write_roles(subscription.subscription_id, roles or [SYSTEM_ROLE])

        tokens.revoke_locked(ending_tokens, actor=actor)
        access.change_rules_version()  # The rules list the inactive users by role.
        authorization.publish_rules_change()

        access.cut_off_tokens(role)
        access.clear_issuer(role)
        get_storage().delete_role_producers(role)
        idempotency.delete_role_keys(role)  # Idempotency keys come last in the lock order.


# Login links


def issue_login_link(*, user: User, ttl_seconds: float) -> str:
    """Return a new token, which replaces the user's previous one."""
    token = secrets.token_urlsafe(24)
    access.replace_login_link(user, _digest(token), ttl_seconds=ttl_seconds)
    return token


@transaction.atomic
def redeem_login_link(*, token: str) -> User | None:
    """Use up a token and return its user. Return None if the token is invalid or the user is inactive."""
    user = access.take_login_link(_digest(token))
    if user is None or not user.is_active:
        return None
    audit.record("login.link", f"users/{user.username}", actor=f"user:{user.username}")
    return user


def _digest(token: str) -> str:
    return hashlib.sha256(token.encode(errors="replace")).hexdigest()
