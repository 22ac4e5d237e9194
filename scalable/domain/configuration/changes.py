"""A change of one setting, and what it means for the present configuration."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple

from msgspec import UNSET

from scalable.domain.access import validate_role
from scalable.domain.configuration.pulsar_policies import BROKER_DEFAULT, RankedPolicies, is_pulsar_policy
from scalable.domain.configuration.settings import (
    GRANT,
    NEW_SUBSCRIPTION,
    NEW_TOPIC,
    POLICY,
    PROPERTIES,
    RETENTION,
    SETTINGS,
    Setting,
    SettingLevel,
)
from scalable.domain.errors import InvalidParameter
from scalable.domain.names import NamespaceName, SettingScope, TopicName, validate_part
from scalable.domain.replication import reject_reserved
from scalable.domain.retention import INFINITE_RETENTION_SECONDS, Resolved, resolve

MAX_CHANGES = 10_000

Status = Literal["pending", "unchanged", "conflict", "applied", "failed"]


class Address(NamedTuple):
    """Where one value is set."""

    scope: SettingScope
    setting: Setting
    subscription: str | None = None
    role: str | None = None


@dataclass(frozen=True, slots=True)
class Change:
    """Sets one value of a namespace, a topic, a topic's `subscription` or a `role`'s grant.

    The values are plain, and None means "not set". If `old` or the topic's `incarnation` is given and is no
    longer true, the change conflicts. It fails if the topic's `epoch` is given and has changed.
    """

    scope: SettingScope
    setting: Setting
    new: Any
    old: Any = UNSET
    subscription: str | None = None
    role: str | None = None
    incarnation: int | None = None
    epoch: int | None = None

    @property
    def address(self) -> Address:
        return Address(self.scope, self.setting, self.subscription, self.role)

    @property
    def topic(self) -> TopicName:
        """The scope of a change that namespaces cannot have."""
        assert isinstance(self.scope, TopicName)
        return self.scope

    @property
    def level(self) -> SettingLevel:
        return level_of(self.scope) if self.subscription is None else "subscription"

    @property
    def is_creation(self) -> bool:
        return self.setting in {NEW_TOPIC, NEW_SUBSCRIPTION}

    def __str__(self) -> str:
        member = self.subscription or self.role
        return f"{self.setting.name} of {self.scope.path}" + (f" ({member})" if member else "")

    def validated(self) -> Change:
        """Check all that does not depend on the state, and bring the new value into its normal form."""
        name = self.setting.name
        lacks_topic = self.subscription is not None and not isinstance(self.scope, TopicName)
        if lacks_topic or self.level not in self.setting.levels:
            problem = f"it applies to a {' or '.join(self.setting.levels)}"
            raise InvalidParameter(parameter="setting", value=name, problem=problem)
        if self.epoch is not None and (self.level == "namespace" or self.setting in {GRANT, NEW_TOPIC}):
            raise InvalidParameter(
                parameter="epoch", value=self.epoch, problem="it applies to a topic's settings"
            )
        if (self.setting is GRANT) != (self.role is not None):
            raise InvalidParameter(
                parameter="role", value=self.role, problem="grants, and only they, have a role"
            )
        if self.new is None and (self.is_creation or not self.setting.is_removable):
            raise InvalidParameter(parameter=name, value=None, problem="a change cannot remove it")

        if self.role is not None:
            validate_role(self.role)
        if self.subscription is not None:
            reject_reserved(validate_part(self.subscription, "subscription"))
        return replace(self, new=self.setting.validate(self.new))

    def merged(self, stored: Any) -> Change:
        """Apply a change of some fields of a policy or of properties to what others have stored since.

        If someone has changed one of the same fields differently, the result still conflicts.
        """
        if self.setting not in {POLICY, PROPERTIES} or not (self.old is None or isinstance(self.old, dict)):
            return self

        present = stored or {}
        old, new = (self.setting.complete(value, stored) or {} for value in (self.old, self.new))
        edits = {name: new.get(name) for name in self.list_edited_fields(stored)}
        if old == present or any(present.get(name) not in (old.get(name), edits[name]) for name in edits):
            return self

        fields = {name: value for name, value in (present | edits).items() if value is not None}
        return replace(self, old=stored, new=fields or None)

    def list_edited_fields(self, stored: Any) -> list[str]:
        """For a change of a policy or of properties that has its old value."""
        old, new = (self.setting.complete(value, stored) or {} for value in (self.old, self.new))
        return [name for name in old | new if old.get(name) != new.get(name)]


def level_of(scope: SettingScope) -> Literal["namespace", "topic"]:
    return "topic" if isinstance(scope, TopicName) else "namespace"


def namespace_of(scope: SettingScope) -> NamespaceName:
    return NamespaceName(scope.tenant, scope.namespace)


def parse_scope(text: str) -> SettingScope:
    """Parse `tenant/namespace` or a topic's name. Raises InvalidName."""
    return NamespaceName.parse(text) if text.count("/") == 1 else TopicName.resolve(text)


@dataclass(frozen=True, slots=True)
class Configuration:
    """What some topics and their namespaces set. `ids` has those that exist."""

    values: Mapping[Address, Any]
    ids: Mapping[SettingScope, int]
    defaults: Mapping[Setting, Any]
    in_pulsar: Mapping[SettingScope, RankedPolicies] = field(default_factory=dict)
    """What was read from Pulsar for attached topics and namespaces. `after` leaves it as it is."""

    def get(self, address: Address) -> Any:
        return self.values.get(address)

    def resolve(self, address: Address) -> Resolved[Any]:
        """Return the value in effect for a topic or namespace, and where it is set."""
        own = self.get(address) if isinstance(address.scope, TopicName) else None
        inherited = self.get(Address(namespace_of(address.scope), address.setting))
        is_in_pulsar = is_pulsar_policy(address.scope, address.setting)
        defaults = self.in_pulsar[address.scope].brokers if is_in_pulsar else self.defaults
        return resolve(own, inherited, defaults.get(address.setting))

    def resolve_inherited(self, address: Address) -> Resolved[Any]:
        """Like `resolve`, for an address that sets no value itself. It can be a subscription's."""
        return self.resolve(address._replace(subscription=None))

    def after(self, changes: Iterable[Change]) -> Configuration:
        values = dict(self.values)
        for change in changes:
            stored = self.get(change.address)
            if not (change.is_creation and stored):
                values[change.address] = change.setting.complete(change.new, stored)
        return replace(self, values=values)

    def judge(self, change: Change) -> Status:
        """Return whether a change is pending, is not needed, or conflicts with another's change."""
        if change.incarnation not in {None, self.ids.get(change.scope)}:
            return "conflict"

        stored = self.get(change.address)
        if change.is_creation:
            return "unchanged" if stored else "pending"
        if change.setting is RETENTION and change.old is UNSET and change.scope not in self.ids:
            return "pending"  # A new dead-letter topic starts with a retention, which None then removes.
        if change.setting.complete(change.new, stored) == stored:
            return "unchanged"
        return "pending" if change.old is UNSET or _is_expected(change, stored) else "conflict"

    def describe(self, address: Address) -> str:
        """Put a value into words, such as "14 days" or "1 day (default)"."""
        setting = address.setting
        value = self.get(address)
        if value and setting is NEW_TOPIC:
            return "topic"
        if value and setting is NEW_SUBSCRIPTION:
            return f"{value['type'].lower()} subscription"
        if value is not None or not setting.is_inherited or setting.name not in SETTINGS:
            return setting.describe(value)

        inherited = self.resolve_inherited(address)
        if inherited.source != "default":
            source = f"from the {inherited.source}"
        elif not is_pulsar_policy(address.scope, setting):
            source = "default"
        elif inherited.value is None:
            return BROKER_DEFAULT
        else:
            source = BROKER_DEFAULT
        return f"{setting.describe(inherited.value)} ({source})"

    def explain(self, address: Address) -> str:
        """Return the help of a setting."""
        if is_pulsar_policy(address.scope, address.setting):
            return self.in_pulsar[address.scope].explain(address.setting)
        return address.setting.help


def _is_expected(change: Change, stored: Any) -> bool:
    old = change.old
    if isinstance(old, list):
        old = sorted(old, key=str) or None
    elif old is None or isinstance(old, dict):
        old = change.setting.complete(old, stored)
    return bool(old == stored)


# The order of a list


def order_safely(changes: Iterable[Change], before: Configuration, after: Configuration) -> list[Change]:
    """Order changes so that no state on the way deletes what both `before` and `after` keep.

    The changes that are sure to keep more come first. Otherwise a new value could combine with an old one
    that is about to go, such as the action "drop oldest" with a low limit.
    """

    def find_position(change: Change) -> tuple[bool, tuple[int, int]]:
        # A new topic has nothing to lose, and should start with the namespace's new settings. Grants come
        # last, because the caller may give up its own.
        is_late = change.scope not in before.ids or change.setting is GRANT
        return is_late, _find_stage(change, before, after)

    return sorted(changes, key=find_position)


_TOPICS, _KEEP_MORE, _SUBSCRIPTIONS, _KEEP_LESS, _POLICIES, _GRANTS = range(6)


def _find_stage(change: Change, before: Configuration, after: Configuration) -> tuple[int, int]:
    """Return a change's stage, and its place within the stage."""
    setting = change.setting
    if setting is NEW_TOPIC:
        return _TOPICS, 0
    if setting is NEW_SUBSCRIPTION:
        # It must hold its messages before retention gets shorter, and must not meet the old backlog quota.
        return _SUBSCRIPTIONS, 0 if change.new["holdsPruning"] else 1
    if setting is POLICY:
        # A topic's policy is validated together with its namespace's.
        return _POLICIES, 0 if change.level == "namespace" else 1
    if setting is GRANT:
        # A permission that moves to another scope must not be missing in between.
        only_adds = set(before.get(change.address) or ()) <= set(change.new or ())
        return _GRANTS, 0 if only_adds else 1
    if change.level == "subscription":
        return _SUBSCRIPTIONS, 2

    old = before.resolve(change.address).value
    new = after.resolve(change.address).value
    if old is None or new is None:  # The default of Pulsar's brokers is unknown.
        keeps_more = False
    elif setting is RETENTION:
        # A longer time does not always keep more: only 0 spares a topic that has no subscription yet.
        keeps_more = new == INFINITE_RETENTION_SECONDS
    else:
        keeps_more = setting.type.rank(new) > setting.type.rank(old)
    stage = _KEEP_MORE if keeps_more else _KEEP_LESS

    # A topic must not inherit a value that is not meant for it.
    if change.level == "namespace":
        return stage, 1
    return stage, 2 if change.new is None else 0
