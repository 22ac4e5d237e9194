"""Compare a document with a namespace's state, and list the changes that would make them agree."""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from msgspec import UNSET

from scalable.domain.access import EVERY_ROLE, Permission, has_wildcard
from scalable.domain.autoscale import policy
from scalable.domain.configuration.changes import MAX_CHANGES, Change
from scalable.domain.configuration.documents import omissions
from scalable.domain.configuration.documents.model import (
    Document,
    Entry,
    NamespaceState,
    RoleGrants,
    SubscriptionEntry,
    TopicState,
    strip_state,
)
from scalable.domain.configuration.documents.paths import Path, errors_at, invalid_at
from scalable.domain.configuration.settings import (
    EXCLUSIVE,
    GRANT,
    NEW_SUBSCRIPTION,
    NEW_TOPIC,
    POLICY,
    PROPERTIES,
    REPLICATED,
    RETENTION,
    ROLES,
    Setting,
    SettingLevel,
    list_settings,
)
from scalable.domain.names import TopicName
from scalable.domain.subscriptions import dead_letters
from scalable.domain.subscriptions.assignment import SubscriptionType

WarningKind = Literal[
    "no_role",
    "access_not_copied",
    "properties_not_copied",
    "left_to_consumer",
    "grants_not_compared",
    "keeps_replicate",
    "wildcard_role",
    "revokes_admin",
    "needs_superuser",
    "other_type",
    "left_to_worker",
    "left_to_replication",
    "starts_replicating",
    "unreplicated",
]
WARNINGS: Mapping[WarningKind, str] = {
    "no_role": "Only administrators can use a new subscription without a role, and it collects a backlog",
    "access_not_copied": "Grants and subscription roles are copied only on request from another namespace",
    "properties_not_copied": "Properties are copied only on request from another namespace",
    "left_to_consumer": "Subscriptions are not copied without their roles. Their consumers will create these",
    "grants_not_compared": "Grants were not compared, because this role lacks the admin permission",
    "keeps_replicate": "These roles keep their replicate permission, which a file never revokes",
    "wildcard_role": "In these roles, * is no wildcard, and a new grant to them is refused",
    "revokes_admin": "These roles lose their admin grant on the namespace, which applying a file needs",
    "needs_superuser": "These settings differ but stay as they are, because they need a superuser",
    "other_type": "These subscriptions keep their type and holdsPruning, which a file cannot change",
    "left_to_worker": "These dead-letter topics can be configured once a worker has created them",
    "left_to_replication": "This namespace counts as a standby, so these are left to replication",
    "starts_replicating": "These become replicated here. If a peer already has them, apply as a standby",
    "unreplicated": "These new subscriptions are not replicated, so they collect a backlog on the standby",
}
"""The names that a warning concerns follow its text."""

_INHERITED_BY_SUBSCRIPTIONS = [setting for setting in list_settings("subscription") if setting.is_inherited]
"""A subscription that a document lists without one of these inherits it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PlanOptions:
    """`copy_access` applies grants and subscription roles although the document is another namespace's.

    `copy_properties` does so for the topics' properties, which often name the environment.
    """

    role: str
    copy_access: bool = False
    copy_properties: bool = False
    is_standby: bool = False
    is_superuser: bool = False
    policy_defaults: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Plan:
    """A subscription is named `topic/subscription`. `omitted_grants` is None if the grants are unknown."""

    changes: list[Change]
    warnings: Mapping[WarningKind, list[str]]
    omitted_subscriptions: list[str]
    omitted_grants: list[omissions.OmittedGrant] | None
    omitted_fields: list[str]


def make_plan(document: Document, state: NamespaceState, options: PlanOptions) -> Plan:
    """Raises InvalidDocument if the document does not fit the state."""
    _check_policies(document, state, options.policy_defaults)

    planner = _Planner(document, state, options)
    planner.compare_namespace(document.own)
    for name, entry in document.topics.items():
        planner.compare_topic(name, entry)
    planner.warn_of_access()

    if len(planner.changes) > MAX_CHANGES:
        raise invalid_at(("topics",), f"they need over {MAX_CHANGES:,} changes; apply some of them first")
    return Plan(
        planner.changes,
        planner.warnings,
        omissions.list_omitted_subscriptions(document, state),
        omissions.list_omitted_grants(state, compared=planner.compared_grants),
        omissions.list_omitted_fields(document, state, with_roles=planner.takes_access),
    )


def _check_policies(document: Document, state: NamespaceState, defaults: Mapping[str, Any]) -> None:
    """Validate each policy that changes, together with what it will inherit."""
    stored = strip_state(POLICY, state.values.get(POLICY))
    inherited = document.own.objects.get(POLICY, stored)
    if inherited != stored:
        with errors_at(POLICY.name):
            policy.validate(policy.resolve(None, inherited, defaults=defaults).policy)

    for name, entry in document.topics.items():
        own = entry.objects.get(POLICY)
        topic = state.topics.get(name)
        has_changed = topic is None or own != strip_state(POLICY, topic.values.get(POLICY))
        if own and (has_changed or inherited != stored):
            with errors_at("topics", name, POLICY.name):
                policy.validate(policy.resolve(own, inherited, defaults=defaults).policy)


def _list_wanted(entry: Entry, level: SettingLevel) -> dict[Setting, Any]:
    """Return the value of everything in the sections that are present. An omitted setting inherits."""
    settings = {} if entry.settings is None else {**dict.fromkeys(list_settings(level)), **entry.settings}
    return settings | {setting: strip_state(setting, value) for setting, value in entry.objects.items()}


def _list_wildcard_roles(document: Document) -> list[str]:
    roles: set[str] = set()
    for entry in (document.own, *document.topics.values()):
        roles.update(entry.grants or ())
        for subscription in (entry.subscriptions or {}).values():
            roles.update(role for role in subscription.values.get(ROLES, ()) if role != EVERY_ROLE)
    return sorted(filter(has_wildcard, roles))


class _Planner:
    """Collects the changes and warnings.

    Attributes:
        compared_grants: The topics whose grants the document manages, with "" for the namespace.
        takes_access: Whether the document's grants and subscription roles apply here.
    """

    def __init__(self, document: Document, state: NamespaceState, options: PlanOptions) -> None:
        self.changes: list[Change] = []
        self.warnings: dict[WarningKind, list[str]] = defaultdict(list)
        self.compared_grants: set[str] = set()
        self._document = document
        self._state = state
        self._options = options
        self._is_copy = document.namespace != state.name
        self.takes_access = options.copy_access or not self._is_copy

    def compare_namespace(self, entry: Entry) -> None:
        for setting, new in _list_wanted(entry, "namespace").items():
            old = strip_state(setting, self._state.values.get(setting))
            if new == old:
                continue

            # An operator's limit must not keep a team from using files. Asking to change it is still refused.
            is_forbidden = setting.permission is Permission.SUPERUSER and not self._options.is_superuser
            if is_forbidden and (self._is_copy or setting not in (entry.settings or {})):
                self.warnings["needs_superuser"].append(setting.name)
            else:
                self._add(None, setting, new, old)

        self._compare_grants(None, entry.grants)

    def compare_topic(self, name: str, entry: Entry) -> None:
        topic = self._state.topics.get(name)
        if topic:
            self._update_topic(topic, entry)
        elif entry.is_created_by_worker or (
            not self.takes_access and self._is_default_for_dead_letters(name)
        ):
            # Workers get the permission to write to a dead-letter topic only by creating it.
            self.warnings["left_to_worker"].append(name)
            return
        else:
            topic = TopicState(TopicName(self._state.name.tenant, self._state.name.namespace, name))
            self._create_topic(topic, entry)

        self._compare_grants(topic, entry.grants)

        for subscription, wanted in (entry.subscriptions or {}).items():
            self._compare_subscription(topic, subscription, wanted)

    def warn_of_access(self) -> None:
        if self.takes_access and (roles := _list_wildcard_roles(self._document)):
            self.warnings["wildcard_role"] = roles
        if self._state.grants is None:
            self.warnings["grants_not_compared"].append(self._options.role)
        elif roles := self._list_unlisted_peers(self._state.grants):
            self.warnings["keeps_replicate"] = roles

    def _list_unlisted_peers(self, grants: Mapping[str, RoleGrants]) -> list[str]:
        roles = set()
        for topic, stored in grants.items():
            entry = self._document.topics.get(topic) if topic else self._document.own
            listed = (entry and entry.grants) or {}
            for role, actions in stored.items():
                if Permission.REPLICATE in set(actions).difference(listed.get(role, ())):
                    roles.add(role)
        return sorted(roles)

    def _is_default_for_dead_letters(self, name: str) -> bool:
        topic = TopicName(self._state.name.tenant, self._state.name.namespace, name)
        for source in dead_letters.possible_sources(topic):
            entry = self._document.topics.get(source.name)
            subscription = name.removeprefix(f"{source.name}-").removesuffix(dead_letters.TOPIC_SUFFIX)
            if entry and subscription in (entry.subscriptions or {}):
                return True
        return False

    def _create_topic(self, topic: TopicState, entry: Entry) -> None:
        values = {**(entry.settings or {}), **entry.objects}
        properties = values.pop(PROPERTIES, None)
        is_copied = properties and self._admit_properties(topic)
        self._add(topic, NEW_TOPIC, {"properties": properties if is_copied else {}})

        for setting, new in values.items():
            # A new dead-letter topic gets a retention by itself, which an explicit null removes.
            if new is not None or (setting is RETENTION and topic.holds_dead_letters):
                self._add(topic, setting, new)

    def _update_topic(self, topic: TopicState, entry: Entry) -> None:
        wanted = _list_wanted(entry, "topic")
        if topic.holds_dead_letters and RETENTION not in (entry.settings or {}):
            wanted.pop(RETENTION, None)

        for setting, new in wanted.items():
            old = strip_state(setting, topic.values.get(setting))
            if new != old and (setting is not PROPERTIES or self._admit_properties(topic)):
                self._add(topic, setting, new, old)

    def _compare_grants(self, topic: TopicState | None, wanted: RoleGrants | None) -> None:
        if wanted is None or not self._admit_access() or self._state.grants is None:
            return

        name = topic.name.name if topic else ""
        self.compared_grants.add(name)
        stored = self._state.grants.get(name, {})
        for role in sorted({*stored, *wanted}):
            old = stored.get(role)
            kept = self._state.find_kept_actions(name, role).intersection(old or ())
            new = sorted(kept.union(wanted.get(role, ()))) or None
            if new != old:
                self._add(topic, GRANT, new, old, role=role)
            if topic is None and Permission.ADMIN in set(old or ()).difference(new or ()):
                self.warnings["revokes_admin"].append(role)

    def _compare_subscription(self, topic: TopicState, name: str, entry: SubscriptionEntry) -> None:
        label = f"{topic.name.name}/{name}"
        stored = topic.subscriptions.get(name)
        kind = entry.fixed.get("type", stored.fixed["type"] if stored else SubscriptionType.STREAM)
        _check_type(entry, kind, ("topics", topic.name.name, "subscriptions", name))

        wanted = {**dict.fromkeys(_INHERITED_BY_SUBSCRIPTIONS), **entry.values}
        if ROLES in wanted and not self._admit_access():
            del wanted[ROLES]

        if stored is None:
            self._create_subscription(topic, name, SubscriptionEntry(wanted, entry.fixed))
            return

        if not entry.fixed.items() <= stored.fixed.items():
            self.warnings["other_type"].append(label)
            wanted.pop(EXCLUSIVE, None)
            wanted.pop(REPLICATED, None)

        for setting, new in wanted.items():
            old = stored.values.get(setting)
            if new != old and (setting is not REPLICATED or self._admit_replication(label, enable=new)):
                self._add(topic, setting, new, old, subscription=name)

    def _create_subscription(self, topic: TopicState, name: str, entry: SubscriptionEntry) -> None:
        label = f"{topic.name.name}/{name}"
        if not self.takes_access:
            # It would belong to no role, and so lock out the application that is about to create it.
            self.warnings["left_to_consumer"].append(label)
            return
        if entry.values.get(REPLICATED) and not self._admit_replication(label, enable=True):
            return

        if self._options.is_standby:
            self.warnings["unreplicated"].append(label)
        if ROLES not in entry.values:
            self.warnings["no_role"].append(label)

        values = {setting.name: value for setting, value in entry.values.items() if not setting.is_removable}
        self._add(topic, NEW_SUBSCRIPTION, {**entry.fixed, **values}, subscription=name)

        for setting, new in entry.values.items():
            if setting.is_removable and new is not None:
                self._add(topic, setting, new, subscription=name)

    def _admit_access(self) -> bool:
        """Return whether the document's grants and roles apply here, and warn if they do not."""
        if not self.takes_access:
            self.warnings["access_not_copied"] = [self._document.namespace.path]
        return self.takes_access

    def _admit_properties(self, topic: TopicState) -> bool:
        """Consumers select topics by their properties, so another namespace's could cut them off."""
        is_admitted = self._options.copy_properties or not self._is_copy
        if not is_admitted:
            self.warnings["properties_not_copied"].append(topic.name.name)
        return is_admitted

    def _admit_replication(self, label: str, *, enable: bool) -> bool:
        """A subscription that a standby replicates by itself would conflict or merge with the original."""
        if self._options.is_standby:
            self.warnings["left_to_replication"].append(label)
        elif enable:
            self.warnings["starts_replicating"].append(label)
        return not self._options.is_standby

    def _add(
        self, topic: TopicState | None, setting: Setting, new: Any, old: Any = UNSET, **member: Any
    ) -> None:
        scope, incarnation = (topic.name, topic.incarnation) if topic else (self._state.name, None)
        self.changes.append(Change(scope, setting, new, old, incarnation=incarnation, **member))


def _check_type(entry: SubscriptionEntry, kind: str, path: Path) -> None:
    if entry.values.get(EXCLUSIVE) and kind != SubscriptionType.STREAM:
        raise invalid_at((*path, EXCLUSIVE.name), "only a STREAM subscription can be exclusive")
    if entry.values.get(REPLICATED) and kind == SubscriptionType.CHECKPOINT:
        raise invalid_at((*path, REPLICATED.name), "a CHECKPOINT subscription cannot be replicated")
