"""Errors of authentication, authorization, console users and stored credentials."""

from scalable.domain.errors.base import (
    Conflict,
    InvalidRequest,
    NotAllowed,
    NotFound,
    PreconditionFailed,
    ScalableError,
    TemporaryFailure,
)


class TokenNotFound(NotFound):
    code = "token_not_found"
    message_template = "Token {token_id} does not exist."
    hint_template = "List the tokens to check the ID. A token's ID is its 'jti' claim."
    token_id: str


class AccessQuotaExceeded(PreconditionFailed):
    code = "access_quota_exceeded"
    message_template = "The limit of {limit} {kind} has been reached."
    hint_template = (
        "For grants, revoke unused ones or replace topic grants with a namespace grant. "
        "For tokens, set a time to live: a revoked token counts until it expires. "
        "For users, delete unused accounts."
    )
    kind: str
    limit: int


class Unauthenticated(ScalableError):
    code = "unauthenticated"
    http_status = 401
    message_template = "Authentication failed: {problem}."
    hint_template = (
        "Send 'Authorization: Bearer <token>'. WebSockets also accept the subprotocol 'bearer.<token>'."
    )
    problem: str


class Forbidden(NotAllowed):
    code = "forbidden"
    message_template = "Role {role} lacks the {permission} permission."
    hint_template = "Ask an administrator for the {permission} permission, or act as a role that has it."
    role: str
    permission: str


class PermissionTemporary(Forbidden):
    code = "permission_temporary"
    message_template = (
        "Role {role} has the {permission} permission only until {until}, and cannot give access beyond that."
    )
    hint_template = "Give a grant an earlier end. For lasting access, ask a role whose permission has no end."
    until: str


class SubscriptionForbidden(Forbidden):
    code = "subscription_forbidden"
    message_template = "Subscription {subscription} does not belong to role {role}."
    hint_template = (
        "Use another subscription. Alternatively, one of its roles or an administrator can run "
        "`scalable-topics subscriptions set-roles`."
    )
    permission: str = "admin"
    subscription: str


class CrossSiteRequest(NotAllowed):
    code = "cross_site_request"
    message_template = "The request failed the cross-site request forgery check: {problem}."
    hint_template = "Send the 'csrftoken' cookie value in the X-CSRFToken header, or use a bearer token."
    problem: str


class UserNotFound(NotFound):
    code = "user_not_found"
    message_template = "User {username} does not exist."
    hint_template = "List the users to check the name. Omit the 'user:' prefix of the role."
    username: str


class UserExists(Conflict):
    code = "user_exists"
    message_template = "User {username} already exists."
    hint_template = "Choose another name, or update the existing user."
    username: str


class UserInactive(Conflict):
    code = "user_inactive"
    message_template = "User {username} is deactivated, so a token for this user would never work."
    hint_template = "Activate the user first, or choose another role."
    username: str


class UserProtected(Conflict):
    code = "user_protected"
    message_template = "User {username} cannot delete, deactivate or demote their own account."
    hint_template = "Ask another superuser to make this change."
    username: str


class ExternalUser(Conflict):
    code = "external_user"
    message_template = "User {username} logs in through the identity provider, so {problem}."
    hint_template = "Change passwords at the provider. To make a superuser, map a group to the role admin."
    username: str
    problem: str


class LoginRefused(NotAllowed):
    code = "login_refused"
    message_template = "User {username} cannot log in: {problem}."
    hint_template = "Ask an administrator for access."
    username: str
    problem: str


class ProviderUnavailable(TemporaryFailure):
    code = "provider_unavailable"
    message_template = "The identity provider is unreachable or busy."
    hint_template = "Try again shortly. The node's log has the cause."


class MappingNotFound(NotFound):
    code = "mapping_not_found"
    message_template = "The {kind} {name} is not mapped to a role."
    hint_template = "List the role mappings to check the name."
    kind: str
    name: str


class WrongPassword(NotAllowed):
    code = "wrong_password"
    message_template = "The current password is incorrect."
    hint_template = "If you have forgotten it, ask a superuser to set a new one."


class WeakPassword(InvalidRequest):
    code = "weak_password"
    message_template = "The password was rejected. {problem}."
    hint_template = "Choose another password."
    problem: str


class SecretKeyRequired(PreconditionFailed):
    code = "secret_key_required"
    message_template = (
        "The server cannot store credentials because it has no secret key to encrypt them with."
    )
    hint_template = "Set SCALABLE_SECRET_KEY to the same value for all server processes."


class CredentialUnreadable(PreconditionFailed):
    code = "credential_unreadable"
    message_template = "A stored credential was encrypted with a secret key that the server no longer has."
    hint_template = "Set SCALABLE_SECRET_KEY_FALLBACK to the previous key, or save the credential again."
