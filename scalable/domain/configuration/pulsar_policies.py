"""The retention, TTL and backlog quota that Pulsar stores, as this server's settings.

Pulsar takes each policy from the first of four levels that sets it: the topic's *local* value, the topic's
*global* value (`isGlobal=true`, which Pulsar shares with other clusters), the namespace, and the brokers'
default. Here, the first two together are the topic's own value. Only namespaces have a backlog quota.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import reduce
from typing import Annotated, Any, Literal, NamedTuple, Self

import msgspec
from msgspec.structs import replace

from scalable.domain.configuration.settings import (
    BACKLOG_QUOTA,
    MESSAGE_TTL,
    QUOTA_ACTION,
    RETENTION,
    Setting,
)
from scalable.domain.effects import Effect, unknown_effect
from scalable.domain.errors import InvalidParameter
from scalable.domain.names import SettingScope, TopicName, is_attached
from scalable.domain.quotas import UNLIMITED

TOPIC_POLICIES = (RETENTION, MESSAGE_TTL)
QUOTA_SETTINGS = (BACKLOG_QUOTA, QUOTA_ACTION)
"""Pulsar stores these two as one policy."""
PULSAR_POLICIES = (*TOPIC_POLICIES, *QUOTA_SETTINGS)

BROKER_DEFAULT = "the brokers' default"
MAX_INTEGER = 2**31 - 1

_EVICTION = "consumer_backlog_eviction"
_REJECTION = "producer_exception"
_HOLD = "producer_request_hold"

RemoteAction = Annotated[str, msgspec.Meta(pattern=r"^[a-z_]{1,64}\Z")]
PolicyName = Literal["retention", "ttl_seconds", "backlog_quota"]
_POLICY_NAMES: dict[Setting, PolicyName] = {
    RETENTION: "retention",
    MESSAGE_TTL: "ttl_seconds",
    BACKLOG_QUOTA: "backlog_quota",
    QUOTA_ACTION: "backlog_quota",
}


def is_stored_here(scope: SettingScope, setting: Setting) -> bool:
    """This server stores all settings of a local topic or namespace, but only a few of an attached one."""
    return setting.is_for_all_topics or not is_attached(scope.tenant)


def list_pulsar_policies(scope: SettingScope) -> tuple[Setting, ...]:
    """Return the settings of a topic or namespace that Pulsar, and not this server, stores."""
    policies = TOPIC_POLICIES if isinstance(scope, TopicName) else PULSAR_POLICIES
    return tuple(setting for setting in policies if not is_stored_here(scope, setting))


def is_pulsar_policy(scope: SettingScope, setting: Setting) -> bool:
    return setting in list_pulsar_policies(scope)


class Retention(msgspec.Struct, frozen=True):
    minutes: int = msgspec.field(name="retentionTimeInMinutes", default=0)
    size_mib: int = msgspec.field(name="retentionSizeInMB", default=0)


class BacklogQuota(msgspec.Struct, frozen=True, rename="camel"):
    """The defaults are those with which Pulsar is shipped."""

    limit_size: int = UNLIMITED
    limit_time: int = UNLIMITED
    policy: RemoteAction = _HOLD

    @property
    def evicts(self) -> bool:
        return self.policy == _EVICTION and (self.limit_size >= 0 or self.limit_time > 0)


class Policies(msgspec.Struct, frozen=True):
    """What one level sets. `backlog_quota` is the one by size. This server only reads `age_quota`."""

    retention: Retention | None = None
    ttl_seconds: int | None = None
    backlog_quota: BacklogQuota | None = None
    age_quota: BacklogQuota | None = None

    def get(self, setting: Setting) -> Any:
        if setting is RETENTION and self.retention:
            return UNLIMITED if self.retention.minutes < 0 else self.retention.minutes * 60
        if setting is MESSAGE_TTL and self.ttl_seconds is not None:
            return self.ttl_seconds if self.ttl_seconds > 0 else UNLIMITED
        if setting is BACKLOG_QUOTA and self.backlog_quota:
            return max(self.backlog_quota.limit_size, UNLIMITED)
        if setting is QUOTA_ACTION and self.backlog_quota:
            return "drop_oldest" if self.backlog_quota.policy == _EVICTION else "reject"
        return None

    def over(self, lower: Policies) -> Policies:
        """Take the policies that are not set from a lower level."""
        return Policies(
            self.retention or lower.retention,
            lower.ttl_seconds if self.ttl_seconds is None else self.ttl_seconds,
            self.backlog_quota or lower.backlog_quota,
            self.age_quota or lower.age_quota,
        )

    @property
    def rejecting_age_seconds(self) -> int | None:
        """The age of a backlog at which Pulsar rejects producers."""
        quota = self.age_quota
        return quota.limit_time if quota and quota.limit_time > 0 and quota.policy != _EVICTION else None

    @property
    def retention_limit_mib(self) -> int | None:
        """The size at which a segment loses messages that the retention's time would keep."""
        retention = self.retention
        return retention.size_mib if retention and retention.minutes and retention.size_mib >= 0 else None

    def describe_replay_harm(self, storage_bytes: int) -> str | None:
        """Complete "It may", if a backlog of all that a topic stores could exceed the backlog quota."""
        if not self.backlog_quota or not 0 <= self.backlog_quota.limit_size < storage_bytes:
            return None
        consequence = "drops messages" if self.backlog_quota.policy == _EVICTION else "rejects producers"
        return f"exceed the namespace's backlog quota, at which Pulsar {consequence}"

    def with_value(self, setting: Setting, value: Any, inherited: Policies) -> Self:
        """Set a valid value, and keep the rest of the policy that is in force. Raises InvalidParameter."""
        if value == self.get(setting):
            return self
        check_value(setting, value, has_quota=self.backlog_quota is not None)
        if value is None:
            return replace(self, **{_POLICY_NAMES[setting]: None})

        in_force = self.over(inherited)
        if setting is RETENTION:
            minutes = UNLIMITED if value == UNLIMITED else value // 60
            # Pulsar refuses a retention of which only the time or only the size is 0.
            size_mib = (in_force.retention_limit_mib or UNLIMITED) if minutes else 0
            return replace(self, retention=Retention(minutes, size_mib))
        if setting is MESSAGE_TTL:
            return replace(self, ttl_seconds=0 if value == UNLIMITED else value)

        quota = in_force.backlog_quota or BacklogQuota()
        if setting is BACKLOG_QUOTA:
            return replace(self, backlog_quota=replace(quota, limit_size=value))
        policy = _EVICTION if value == "drop_oldest" else _REJECTION
        return replace(self, backlog_quota=replace(quota, policy=policy))


def check_value(setting: Setting, value: Any, *, has_quota: bool) -> None:
    """Raise InvalidParameter for a valid value of a setting, or a removal, that Pulsar cannot store."""
    if setting is RETENTION and value not in {None, UNLIMITED} and value % 60:
        problem = "Pulsar counts whole minutes"
    elif setting is MESSAGE_TTL and value is not None and value > MAX_INTEGER:
        problem = f"Pulsar takes at most {MAX_INTEGER:,} seconds"
    elif setting is QUOTA_ACTION and value is not None and not has_quota:
        problem = "Pulsar stores it with a backlog quota, so set one too"
    elif setting is QUOTA_ACTION and value is None and has_quota:
        problem = "Pulsar stores one with each backlog quota, so choose one, or remove the quota"
    else:
        return
    raise InvalidParameter(parameter=setting.name, value=value, problem=problem)


# The levels


class TopicPolicies(NamedTuple):
    local_values: Policies
    global_values: Policies

    @property
    def own(self) -> Policies:
        return self.local_values.over(self.global_values)


class Write(NamedTuple):
    """One request to Pulsar. It sets or removes the `policy`, in which two states of one level differ."""

    policy: PolicyName
    old: Policies
    new: Policies
    is_global: bool = False
    is_for_partitions: bool = False


@dataclass(frozen=True, slots=True)
class RankedPolicies:
    """The levels that apply to a topic, or without `topic` to a namespace.

    `brokers` lacks the defaults that the cluster's token may not read. While a migrated topic has its old
    `partitions`, those obey the classic topic's values instead of the topic's.
    """

    brokers: Policies
    namespace: Policies
    topic: TopicPolicies | None = None
    partitions: TopicPolicies | None = None

    @property
    def own(self) -> Policies:
        return self.topic.own if self.topic else self.namespace

    @property
    def inherited(self) -> Policies:
        return self.namespace.over(self.brokers) if self.topic else self.brokers

    @property
    def in_force(self) -> Policies:
        return self.own.over(self.inherited)

    def get_global(self, setting: Setting) -> Any:
        levels = [level.global_values for level in (self.topic, self.partitions) if level]
        return reduce(Policies.over, levels, Policies()).get(setting)

    def get_deviation(self, setting: Setting) -> Any:
        """Return the value in force in the old partitions, if it is not the topic's."""
        value = self.partitions.own.over(self.inherited).get(setting) if self.partitions else None
        return None if value == self.in_force.get(setting) else value

    def explain(self, setting: Setting) -> str:
        """Return the help of a setting, whose meaning differs a little from a local one's."""
        in_force = self.in_force
        sentences = [_HELPS[setting]]

        if setting is RETENTION and in_force.retention_limit_mib is not None:
            sentences.append(f"It also keeps at most {in_force.retention_limit_mib:,} MiB per segment.")
        if setting is QUOTA_ACTION and in_force.backlog_quota and in_force.backlog_quota.policy == _HOLD:
            sentences.append("At present, rejected producers wait and retry instead of failing.")
        if (global_value := self.get_global(setting)) is not None:
            sentences.append(
                f"The topic has a global value ({setting.describe(global_value)}), "
                "which applies in each cluster that sets no other."
            )
        if (deviation := self.get_deviation(setting)) is not None:
            value = setting.describe(deviation)
            sentences.append(f"The old partitions have another value ({value}) until this is changed.")
        return " ".join(sentences)

    def describe_replay_limits(self) -> str:
        """Say what the retention and the TTL leave of a replay."""
        retention, ttl = (self.in_force.get(setting) for setting in TOPIC_POLICIES)
        sentences = ["Pulsar replays only what it still stores."]

        if retention == 0:
            sentences.append("The topic has no retention, so Pulsar soon deletes acknowledged messages.")
        elif retention not in {None, UNLIMITED}:
            sentences.append(f"The topic's retention is {RETENTION.describe(retention)}.")
        if ttl not in {None, UNLIMITED}:
            sentences.append(f"The topic's TTL expires messages older than {MESSAGE_TTL.describe(ttl)}.")
        return " ".join(sentences)

    def list_writes(self, wanted: Policies) -> Iterator[Write]:
        """Yield the requests that turn `own` into `wanted`."""
        local_values, global_values = self.topic or (self.namespace, Policies())

        for policy in dict.fromkeys(_POLICY_NAMES.values()):
            value = getattr(wanted, policy)
            if value == getattr(self.own, policy):
                continue

            # The global value goes first, so that it is not in force in between.
            if value is None and getattr(global_values, policy) is not None:
                yield Write(policy, global_values, replace(global_values, **{policy: None}), is_global=True)
            if value != getattr(local_values, policy):
                yield Write(policy, local_values, replace(local_values, **{policy: value}))

    def list_partition_writes(self, wanted: Policies, settings: Iterable[Setting]) -> Iterator[Write]:
        """Yield the requests that give the old partitions these settings of `wanted`."""
        if self.partitions is None:
            return

        policies = {_POLICY_NAMES[setting] for setting in settings}
        for write in RankedPolicies(self.brokers, self.namespace, self.partitions).list_writes(wanted):
            if write.policy in policies:
                yield write._replace(is_for_partitions=True)


_HELPS = {
    RETENTION: "How long Pulsar keeps acknowledged messages and sealed segments.",
    MESSAGE_TTL: "Pulsar acknowledges messages of this age for every subscription.",
    BACKLOG_QUOTA: "The maximum backlog in each segment, so a split raises the limit of a topic.",
    QUOTA_ACTION: "Applies to the backlog quota. Dropping skips unacknowledged messages.",
}


# Previews

_HARM = {
    RETENTION: "delete acknowledged messages, and sealed segments that Pulsar does not know to be in use",
    MESSAGE_TTL: "expire messages that subscriptions have not acknowledged",
    BACKLOG_QUOTA: "reject producers or drop unacknowledged messages, depending on the action at the limit",
}
_ACTION_HARM = {"reject": "reject producers", "drop_oldest": "drop unacknowledged messages"}


def list_effects(setting: Setting, old: Any, new: Any) -> Iterator[Effect]:
    """Yield the harm of replacing the value in force. None is a default that could not be read."""
    if setting is QUOTA_ACTION:
        if new == old:
            return
        harm = _ACTION_HARM.get(new, _HARM[BACKLOG_QUOTA])
    elif new == UNLIMITED or (None not in {old, new} and UNLIMITED < old <= new):
        return
    else:
        harm = _HARM[setting]

    if None in {old, new}:
        harm += f". That depends on {BROKER_DEFAULT}, which the cluster's token may not read"
    yield _uncounted(harm)


def list_removal_effects(setting: Setting, present: RankedPolicies) -> Iterator[Effect]:
    """Yield what goes with a removed value."""
    if (global_value := present.get_global(setting)) is not None:
        removal = f"remove the topic's global value ({setting.describe(global_value)})"
        yield unknown_effect(detail=f"affect other clusters, because it must {removal}")

    old_mib, new_mib = present.in_force.retention_limit_mib, present.inherited.retention_limit_mib
    if setting is RETENTION and new_mib is not None and (old_mib is None or new_mib < old_mib):
        yield _uncounted(f"delete acknowledged messages beyond the inherited {new_mib:,} MiB per segment")


def list_action_effects(new_size: int | None, present: RankedPolicies) -> Iterator[Effect]:
    """Yield what setting or removing only the size of a backlog quota does to its action."""
    wanted = present.own.with_value(BACKLOG_QUOTA, new_size, present.inherited).over(present.inherited)
    if wanted.backlog_quota is None:
        yield Effect("notice", detail=f"also returns '{QUOTA_ACTION.label}' to {BROKER_DEFAULT}")
        return

    old_quota = present.in_force.backlog_quota
    if old_quota and old_quota.policy == wanted.backlog_quota.policy:
        return

    action = wanted.get(QUOTA_ACTION)
    name = f"{QUOTA_ACTION.describe(action)} ({wanted.backlog_quota.policy})"
    yield Effect("notice", detail=f"also sets '{QUOTA_ACTION.label}' to {name}")
    if wanted.get(BACKLOG_QUOTA) != UNLIMITED:
        yield from list_effects(QUOTA_ACTION, present.in_force.get(QUOTA_ACTION), action)


def _uncounted(harm: str) -> Effect:
    """Pulsar has no call that would count what a policy deletes."""
    return unknown_effect(detail=f"{harm}. Nothing was counted, and Pulsar has no undo")
