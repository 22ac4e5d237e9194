"""Refuse a list of changes before any of it is made."""

from dataclasses import astuple

from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.capabilities import Capability
from scalable.domain.configuration.changes import Address, Change, Configuration, level_of, namespace_of
from scalable.domain.configuration.pulsar_policies import check_value, is_pulsar_policy
from scalable.domain.configuration.settings import (
    BACKLOG_QUOTA,
    DELETION_PROTECTION,
    EXCLUSIVE,
    GRANT,
    NEW_SUBSCRIPTION,
    NEW_TOPIC,
    POLICY,
    PROPERTIES,
    RATE_LIMIT,
    REPLICATED,
    ROLES,
    STORAGE_BACKEND,
    VISIBLE_FIELDS,
)
from scalable.domain.errors import (
    NamespaceDeleting,
    SubscriptionNotFound,
    SubscriptionTypeMismatch,
    TopicNotFound,
)
from scalable.domain.names import TopicName
from scalable.metadata import namespaces, subscriptions
from scalable.metadata.configuration.overrides import Overrides
from scalable.services import capabilities, limits, policies, storage, versions
from scalable.services.access import authorization, grants
from scalable.services.attached.policies import authorize_change
from scalable.services.subscriptions import rate_limits, roles


def authorize(change: Change, subject: Subject, *, is_observer: bool) -> None:
    """Require what the setting's own endpoint requires. This reveals nothing about the target."""
    permission = change.setting.permission_at(change.level)
    if is_observer and change.setting is not GRANT:  # Only administrators may read grants.
        permission = Permission.LOOKUP
    elif permission is Permission.SUPERUSER:  # An administrator may repeat the present value.
        permission = Permission.ADMIN
    authorization.require(subject=subject, permission=permission, scope=Scope(*astuple(change.scope)))

    if not change.setting.is_for_all_topics:
        capabilities.require(_find_capability(change), Scope(*astuple(change.scope)))


def _find_capability(change: Change) -> Capability:
    if is_pulsar_policy(change.scope, change.setting):
        return Capability.POLICIES
    if change.setting is RATE_LIMIT:
        return Capability.LIMIT_RATE
    return Capability.CREATE_SUBSCRIPTION if change.setting is NEW_SUBSCRIPTION else Capability.SETTINGS


def check(
    change: Change, subject: Subject, before: Configuration, after: Configuration, *, is_observer: bool
) -> None:
    """Check an authorized change against the states before and after its whole list.

    An observer's change is not checked against limits, because the error would reveal those of the tenant.
    """
    needs_topic = isinstance(change.scope, TopicName) and change.setting is not GRANT
    if needs_topic and not after.get(Address(change.scope, NEW_TOPIC)):
        raise TopicNotFound(topic=str(change.scope))
    if change.subscription is not None:
        _check_subscription(change, change.subscription, None if is_observer else subject, before, after)
    if before.judge(change) != "pending":
        return

    if change.setting.permission is Permission.SUPERUSER:
        authorization.require(subject=subject, permission=Permission.SUPERUSER)
    if change.setting is VISIBLE_FIELDS and not is_observer:  # It is what a grant of inspect gives.
        scope = Scope(*astuple(change.scope))
        authorization.require_lasting(subject=subject, permission=Permission.ADMIN, scope=scope)
    if is_pulsar_policy(change.scope, change.setting):
        if not is_observer:
            authorize_change(change.scope, subject)
        has_quota = after.get(Address(change.scope, BACKLOG_QUOTA)) is not None
        check_value(change.setting, change.new, has_quota=has_quota)
    elif change.new is not None:
        _check_value(change, subject, before, after, limited=not is_observer)


def _check_value(
    change: Change, subject: Subject, before: Configuration, after: Configuration, *, limited: bool
) -> None:
    scope = change.scope
    value = after.get(change.address)

    if change.role is not None:
        target = Scope(*astuple(scope))
        grants.check_grantor(subject=subject, scope=target, role=change.role, actions=value)
        grants.require_lasting_grantor(subject=subject, scope=target, role=change.role, actions=value)
    elif change.setting is NEW_TOPIC and limited:
        # The limit on segments depends on the namespace's policy, which the list may change.
        limits.check_new_topic(change.topic, segments=1, properties=value["properties"])
    elif change.setting is RATE_LIMIT and change.subscription:
        record = subscriptions.find_by_name(change.topic, change.subscription)
        rate_limits.require_limitable(change.topic, change.subscription, record)
    elif change.setting is PROPERTIES:
        PROPERTIES.validate(value)  # The server's own properties count too.
    elif change.setting is STORAGE_BACKEND:
        storage.validate_backend(scope.tenant, value)
    elif change.setting is VISIBLE_FIELDS:
        versions.require_upgraded("0.10.0", feature=f"The setting {VISIBLE_FIELDS.name}")
    elif change.setting is DELETION_PROTECTION and value:
        # Do not promise what comes too late for some of the topics.
        if namespaces.read(scope.tenant, scope.namespace).deleting:
            raise NamespaceDeleting(namespace=str(namespace_of(scope)))
    elif change.setting is POLICY:
        inherited = after.get(Address(namespace_of(scope), POLICY))
        stored = Overrides(POLICY.column, level_of(scope), before.ids.get(scope, 0), None, inherited)
        stored = stored.with_own(before.get(change.address))
        policies.admit_policy(scope, value, stored, limited=limited and not subject.superuser)


def _check_subscription(
    change: Change, name: str, subject: Subject | None, before: Configuration, after: Configuration
) -> None:
    """Without a `subject`, it does not matter to which roles the subscription belongs."""
    address = Address(change.scope, NEW_SUBSCRIPTION, name)
    if not after.get(address):
        raise SubscriptionNotFound(subscription=name)

    present_roles = before.get(Address(change.scope, ROLES, name)) or ()
    if before.get(address):
        roles.require(subject, change.topic, name, present_roles)

    wanted = change.new if change.is_creation else {change.setting.name: change.new}
    if change.is_creation:
        roles.choose(subject, change.topic, name, wanted["roles"], joining=False)
    elif change.setting is ROLES:
        roles.check_replacement(subject, change.topic, present_roles, change.new)

    kind = after.get(address)["type"]
    required_kind = wanted.get("type", kind)
    if wanted.get(EXCLUSIVE.name):
        required_kind = "STREAM"
    elif wanted.get(REPLICATED.name) and kind == "CHECKPOINT":
        required_kind = "STREAM or QUEUE"
    if kind != required_kind:
        raise SubscriptionTypeMismatch(subscription=name, current_type=kind, requested_type=required_kind)
