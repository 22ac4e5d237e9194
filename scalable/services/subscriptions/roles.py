"""Decide who may consume or change a subscription: its roles, and the administrators of its topic.

These checks add to the consume permission, which the caller has verified. A `subject` of None is the server.
"""

from collections.abc import Collection
from dataclasses import astuple, replace

from django.db import transaction

from scalable.domain.access import (
    MAX_SUBSCRIPTION_ROLES,
    Permission,
    Scope,
    Subject,
    is_among,
    reject_workers_role,
    validate_role,
)
from scalable.domain.errors import InvalidParameter, SubscriptionForbidden
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.dead_letters import REDRIVE_PREFIX
from scalable.metadata import subscriptions
from scalable.metadata.access import AccessRules
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services import audit
from scalable.services.access import authorization


def may_use(subject: Subject, scope: Scope, roles: Collection[str], known: AccessRules | None = None) -> bool:
    """Return whether the subject has one of a subscription's `roles`, or administers the topic `scope`.

    Pass `known` to decide by those access rules instead of the cached ones.
    """
    return is_among(subject, roles) or authorization.has_permission(
        subject=subject, permission=Permission.ADMIN, scope=scope, known=known
    )


def require(subject: Subject | None, name: TopicName, subscription: str, roles: Collection[str]) -> None:
    """Raise SubscriptionForbidden unless the subject may use it. Without roles, only administrators may.

    Services call this through `access_subscription`.
    """
    if subject is not None and not _may_use(subject, name, roles):
        raise SubscriptionForbidden(role=subject.role, subscription=subscription)


@transaction.atomic
def adopt(name: TopicName, subscription: SubscriptionRecord, roles: Collection[str]) -> SubscriptionRecord:
    """Give a subscription to these roles, unless it has some by now. Raises SubscriptionNotFound."""
    locked = subscriptions.lock(subscription.subscription_id)
    return locked if locked.roles else _write(name, locked, _parse(roles))


def choose(
    subject: Subject | None, name: TopicName, subscription: str, roles: Collection[str], *, joining: bool
) -> tuple[str, ...]:
    """Return the roles of a new subscription: the requested `roles` and the subject's own.

    An administrator may be preparing the subscription for others, and is added only if `joining` it.

    Raises InvalidName, InvalidParameter or SubscriptionForbidden.
    """
    if subject is None:
        return _parse(roles)

    is_admin = _may_use(subject, name, ())  # Only an administrator may use a subscription without roles.
    # A redrive reads dead letters through such a subscription. Its consumer could make the redrive skip some.
    if subscription.startswith(REDRIVE_PREFIX) and not is_admin:
        raise SubscriptionForbidden(role=subject.role, subscription=subscription)
    if subscription.startswith(REDRIVE_PREFIX) and (roles or joining):
        authorization.require_lasting(
            subject=subject, permission=Permission.ADMIN, scope=Scope(*astuple(name))
        )
    return _parse(roles if is_admin and not joining else [subject.role, *roles])


def assign(
    subject: Subject | None, name: TopicName, locked: SubscriptionRecord, roles: Collection[str]
) -> SubscriptionRecord:
    """Replace a subscription's roles. The nodes then disconnect the consumers of the removed ones.

    Raises InvalidName or InvalidParameter.
    """
    new_roles = _parse(roles)
    check_replacement(subject, name, locked.roles, new_roles)

    if new_roles == locked.roles:
        return locked
    updated = _write(name, locked, new_roles)
    authorization.publish_rules_change()
    return updated


def check_replacement(
    subject: Subject | None, name: TopicName, old_roles: Collection[str], new_roles: Collection[str]
) -> None:
    """Raise InvalidParameter or PermissionTemporary unless the subject may replace the roles like this."""
    if not new_roles:
        raise InvalidParameter(parameter="roles", value=[], problem="specify at least one role")
    # Otherwise a role could acknowledge messages and then pass the subscription off as another role's.
    if subject is not None and not _may_use(subject, name, new_roles):
        problem = f"only an administrator or another of its roles can remove {subject.role}"
        raise InvalidParameter(parameter="roles", value=list(new_roles), problem=problem)

    # A subscription's roles have no end.
    if subject is not None and not set(new_roles) <= set(old_roles):
        permission = Permission.CONSUME if is_among(subject, old_roles) else Permission.ADMIN
        authorization.require_lasting(subject=subject, permission=permission, scope=Scope(*astuple(name)))


def _may_use(subject: Subject, name: TopicName, roles: Collection[str]) -> bool:
    """Like `may_use`, but refresh the rules before a denial, so that a new admin grant applies at once."""
    scope = Scope(*astuple(name))
    return may_use(subject, scope, roles) or may_use(subject, scope, roles, authorization.rules.refresh())


def _parse(roles: Collection[str]) -> tuple[str, ...]:
    valid_roles = sorted({reject_workers_role(validate_role(role)) for role in roles})
    if len(valid_roles) > MAX_SUBSCRIPTION_ROLES:
        problem = f"a subscription can have at most {MAX_SUBSCRIPTION_ROLES} roles"
        raise InvalidParameter(parameter="roles", value=len(valid_roles), problem=problem)
    return tuple(valid_roles)


def _write(name: TopicName, locked: SubscriptionRecord, roles: tuple[str, ...]) -> SubscriptionRecord:
    subscriptions.write_roles(locked.subscription_id, roles)
    audit.record(
        "subscription.roles",
        f"{name}/subscriptions/{locked.name}",
        before={"roles": list(locked.roles)},
        after={"roles": list(roles)},
    )
    return replace(locked, roles=roles)
