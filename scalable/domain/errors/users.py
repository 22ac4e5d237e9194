"""Errors about console users."""

from __future__ import annotations

from scalable.domain.errors.base import ScalableError


class UserNotFound(ScalableError):
    """User {username} does not exist."""

    code = "user_not_found"
    hint_template = "List the users to check the name. Omit the 'user:' prefix of the role."
    username: str


class UserExists(ScalableError):
    """User {username} already exists."""

    code = "user_exists"
    hint_template = "Choose another name, or update the existing user."
    username: str


class UserProtected(ScalableError):
    """User {username} cannot delete, deactivate or demote their own account."""

    code = "user_protected"
    hint_template = "Ask another superuser to make this change."
    username: str


class WeakPassword(ScalableError):
    """The password was rejected. {problem}."""

    code = "weak_password"
    hint_template = "Choose another password."
    problem: str
