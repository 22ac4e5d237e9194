"""The one declaration of each setting. Files, previews, the console and the timeline all read it."""

from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass, replace
from functools import partial
from typing import Annotated, Any, Literal

import msgspec

from scalable.domain import visible_fields
from scalable.domain.access import (
    GRANTABLE,
    MAX_SUBSCRIPTION_ROLES,
    Permission,
    reject_workers_role,
    validate_role,
)
from scalable.domain.autoscale.policy import parse_override
from scalable.domain.configuration.values import (
    Choice,
    Fields,
    MessageParts,
    Names,
    Quantity,
    Switch,
    ValueType,
    convert,
)
from scalable.domain.diagnosis.problems import ProblemKind, Thresholds
from scalable.domain.errors import InvalidParameter, UnknownField
from scalable.domain.keyspace import KEYSPACE_SIZE
from scalable.domain.properties import SERVER_PROPERTIES, Properties
from scalable.domain.quotas import UNLIMITED
from scalable.domain.schemas import DEFAULT_STRATEGY, Strategy
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.suggestions import DEFAULT_MIN_CONSUMERS, MAX_CONSUMERS
from scalable.domain.units import COUNT, DURATION, PERCENT, SIZE

MAX_SECONDS = 100 * 366 * 24 * 3600
MAX_BYTES = 2**63 - 1
MAX_THRESHOLD = 2**31 - 1
MAX_MESSAGES_PER_SECOND = 10_000_000

SettingLevel = Literal["namespace", "topic", "subscription"]
Group = Literal[
    "time",
    "quota",
    "threshold",
    "storage",
    "schema",
    "clients",
    "consumers",
    "privacy",
    "subscription",
    "other",
]


@dataclass(frozen=True, eq=False, repr=False)
class Setting:
    """Something that a change can set. The value None means that it is not set, so that it is inherited."""

    name: str
    label: str
    help: str
    type: ValueType

    _: KW_ONLY
    may_cause: tuple[ProblemKind, ...]
    """The kinds of problems that a change can cause. Only those name the change as a lead."""

    group: Group = "other"
    levels: tuple[SettingLevel, ...] = ("namespace", "topic")
    permission: Permission = Permission.ADMIN
    is_for_all_topics: bool = False
    """Whether attached topics have it too. This server stores and applies it, and Pulsar never sees it."""

    is_optional: bool = False
    """Whether a setting that only subscriptions have can be removed. A file that omits it leaves it alone."""

    default: Any = None
    server_default: str = ""
    """The server's setting that replaces `default`."""

    column: str = ""
    key: str = ""
    """The key in the column's JSON object, if several settings share the column."""

    action: str = ""
    """The second part of the audit action, such as `quota` in `topic.quota`."""
    field: str = ""
    """The value's name in audit events and in the setting's own endpoint. Empty if it is the whole object."""

    def __repr__(self) -> str:
        return self.name

    @property
    def is_inherited(self) -> bool:
        """A setting that only subscriptions have has nothing to inherit."""
        return self.levels != ("subscription",)

    @property
    def is_removable(self) -> bool:
        return self.is_inherited or self.is_optional

    def permission_at(self, level: SettingLevel) -> Permission:
        """A subscription's settings belong to its roles, which can also pause or delete it."""
        is_of_subscription = level == "subscription" and level in self.levels
        return Permission.CONSUME if is_of_subscription else self.permission

    def validate(self, value: object) -> Any:
        """Return a plain value in its normal form. Raises InvalidParameter, or a policy's or name's error."""
        return self._check(self.type.validate, value)

    def parse(self, readable: object) -> Any:
        """Like `validate`, for a value from a file. There, a duration or size must have a unit."""
        return self._check(self.type.parse, readable)

    def _check(self, check: Callable[[object], Any], value: object) -> Any:
        try:
            return None if value is None else check(value)
        except ValueError as error:
            raise InvalidParameter(parameter=self.name, value=str(value)[:100], problem=str(error)) from None

    def format(self, value: Any) -> Any:
        """Return a value for a file. `parse` converts it back exactly."""
        return None if value is None else self.type.format(value)

    def describe(self, value: Any) -> str:
        return "none" if value is None else self.type.describe(value)

    def read(self, row: Mapping[str, Any]) -> Any:
        """Return the value that a namespace, topic or subscription sets, given its columns."""
        value = row.get(self.column)
        if self.key:
            value = (value or {}).get(self.key)
        return None if value in ("", {}, [], ()) else value

    def complete(self, value: Any, stored: Any) -> Any:
        """Return what is stored once `value` has replaced `stored`."""
        if not isinstance(self.type, Fields):
            return value

        kept = {key: stored[key] for key in self.type.kept if key in (stored or {})}
        return {**kept, **(value or {})} or None


SETTINGS: dict[str, Setting] = {}
"""The settings with simple values, by name and in the order in which they are shown."""


def _declare(name: str, label: str, explanation: str, value_type: ValueType, **options: Any) -> Setting:
    if key := options.get("key"):
        options["field"] = key[0] + key.title().replace("_", "")[1:]

    SETTINGS[name] = Setting(name, label, explanation, value_type, **options)
    return SETTINGS[name]


# Retention and quotas

_TIME = Quantity("duration", DURATION, MAX_SECONDS)
_SIZE_LIMIT = Quantity("size", SIZE, MAX_BYTES, unlimited="no limit")
_OF_SPACE: tuple[ProblemKind, ...] = ("quota", "capacity", "replication")
"""What is kept decides what fills up, and what a peer misses or keeps differently."""
_declare_quota = partial(
    _declare, may_cause=_OF_SPACE, group="quota", default=UNLIMITED, column="quota", action="quota"
)

RETENTION = _declare(
    "retention",
    "Retention",
    "How long to keep messages that every subscription has acknowledged.",
    replace(_TIME, minimum=0, unlimited="forever"),
    may_cause=_OF_SPACE,
    group="time",
    server_default="SCALABLE_RETENTION_SECONDS",
    column="retention_seconds",
    action="retention",
    field="retentionSeconds",
)
MESSAGE_TTL = _declare_quota(
    "messageTtl",
    "Message TTL",
    "Deletes messages of this age, even if they are unacknowledged.",
    replace(_TIME, unlimited="no limit"),
    group="time",
    key="message_ttl_seconds",
)
SUBSCRIPTION_EXPIRY = _declare_quota(
    "subscriptionExpiry",
    "Subscription expiry",
    "Deletes a subscription that has had no consumer for this long.",
    replace(_TIME, unlimited="never"),
    may_cause=("quota", "capacity"),
    group="time",
    key="subscription_expiry_seconds",
)
SESSION_GRACE = _declare(
    "sessionGrace",
    "Reconnect grace period",
    "How long a disconnected consumer keeps its segments.",
    replace(_TIME, minimum=0, is_whole=False),
    may_cause=("lag",),
    group="time",
    server_default="SCALABLE_SESSION_GRACE_SECONDS",
    column="session_grace_seconds",
    action="session_grace",
    field="sessionGraceSeconds",
)
TOTAL_STORAGE_QUOTA = _declare_quota(
    "totalStorageQuota",
    "Namespace storage",
    "Rejects producers when all topics together reach this size.",
    _SIZE_LIMIT,
    levels=("namespace",),
    permission=Permission.SUPERUSER,
    key="total_storage_bytes",
)
STORAGE_QUOTA = _declare_quota(
    "storageQuota", "Topic storage", "The maximum stored size of a topic.", _SIZE_LIMIT, key="storage_bytes"
)
BACKLOG_QUOTA = _declare_quota(
    "backlogQuota", "Backlog", "The maximum backlog of each subscription.", _SIZE_LIMIT, key="backlog_bytes"
)
QUOTA_ACTION = _declare_quota(
    "quotaAction",
    "Action at a limit",
    "Applies to topic storage and backlog. Dropping deletes unacknowledged messages.",
    Choice({"reject": "Reject producers", "drop_oldest": "Drop oldest"}),
    default="reject",
    key="action",
)


# Problem thresholds. Most cannot be zero, which would make a problem of every topic.


def _declare_threshold(
    name: str, label: str, explanation: str, quantity: Quantity, *, key: str, **options: Any
) -> Setting:
    return _declare(
        name,
        label,
        explanation,
        replace(quantity, maximum=min(quantity.maximum, MAX_THRESHOLD), unlimited="off"),
        group="threshold",
        default=getattr(Thresholds(), key),
        column="thresholds",
        key=key,
        action="thresholds",
        **options,
    )


LAG_THRESHOLD = _declare_threshold(
    "lagThreshold",
    "Lag",
    "The age of a subscription's oldest unacknowledged message.",
    _TIME,
    key="lag_seconds",
    is_for_all_topics=True,
    may_cause=("lag",),
    levels=("namespace", "topic", "subscription"),
)
_declare_threshold(
    "blockedThreshold",
    "Blocking transaction",
    "How long messages wait behind an open transaction.",
    replace(_TIME, minimum=0),
    key="blocked_seconds",
    may_cause=("transaction",),
)
_declare_threshold(
    "overloadThreshold",
    "Overload",
    "How long a segment is overloaded and cannot be split.",
    replace(_TIME, minimum=0),
    key="overload_seconds",
    is_for_all_topics=True,
    may_cause=("overload",),
)
_declare_threshold(
    "deadLetterThreshold",
    "Dead letters",
    "The unhandled messages of a dead-letter topic.",
    Quantity("count", COUNT, MAX_THRESHOLD),
    key="dead_letters",
    is_for_all_topics=True,
    may_cause=("dead_letters",),
)
_declare_threshold(
    "quotaThreshold",
    "Quota use",
    "The used share of a size limit.",
    Quantity("percent", PERCENT, 100),
    key="quota_percent",
    may_cause=("quota", "capacity"),
)
_declare_threshold(
    "replicationLagThreshold",
    "Replication lag",
    "The age of the oldest message that waits for a peer.",
    _TIME,
    key="replication_lag_seconds",
    may_cause=("replication",),
)
_declare_threshold(
    "idleThreshold",
    "No messages",
    "How long a topic receives no message.",
    # Writes are recorded every 30 seconds, and remembered for 30 days.
    replace(_TIME, minimum=60, maximum=30 * 86_400),
    key="idle_seconds",
    may_cause=("idle",),
)

# The limits of the suggested consumers

_declare_consumer_limit = partial(
    _declare,
    may_cause=("lag",),
    group="consumers",
    levels=("namespace", "topic", "subscription"),
    column="consumer_limits",
    action="consumer_limits",
)

MIN_CONSUMERS = _declare_consumer_limit(
    "minConsumers",
    "Minimum consumers",
    "The fewest consumers to suggest for a subscription. With 0, an idle one scales to zero.",
    Quantity("count", COUNT, MAX_CONSUMERS, minimum=0),
    default=DEFAULT_MIN_CONSUMERS,
    key="min_consumers",
)
_declare_consumer_limit(
    "maxConsumers",
    "Maximum consumers",
    "The most consumers to suggest for a subscription. It also caps the minimum and scaling windows.",
    Quantity("count", COUNT, MAX_CONSUMERS, unlimited="no limit"),
    default=UNLIMITED,
    key="max_consumers",
)

# Storage, schemas and clients

STORAGE_BACKEND = _declare(
    "storageBackend",
    "Storage backend",
    "Where new messages are stored. Stored messages stay where they are.",
    Choice({"postgres": "PostgreSQL", "pulsar": "Apache Pulsar"}),
    group="storage",
    server_default="SCALABLE_STORAGE_BACKEND",
    may_cause=("storage", "capacity"),
    column="storage_backend",
    action="storage",
    field="backend",
)
DELETION_PROTECTION = _declare(
    "deletionProtection",
    "Deletion protection",
    "While it is on, nobody can delete a topic, even by force. Retention and quotas still delete messages.",
    Switch(),
    group="storage",
    default=False,
    may_cause=(),
    is_for_all_topics=True,
    column="deletion_protection",
    action="deletion_protection",
    field="enabled",
)
VISIBLE_FIELDS = _declare(
    "visibleFields",
    "Visible fields",
    "The only parts of a message that a role with the inspect permission sees.",
    MessageParts(),
    group="privacy",
    default=[visible_fields.NONE],
    may_cause=(),
    column="visible_fields",
    action="visible_fields",
    field="visibleFields",
)
SCHEMA_STRATEGY = _declare(
    "schemaStrategy",
    "Schema strategy",
    "Which new schema versions a topic accepts.",
    Choice(
        {
            strategy.value: strategy.replace("_", " ").capitalize()
            for strategy in Strategy
            if strategy is not Strategy.UNDEFINED
        }
    ),
    group="schema",
    default=DEFAULT_STRATEGY.value,
    may_cause=("replication",),
    column="schema_strategy",
    action="schema_strategy",
    field="strategy",
)
AUTO_CREATE_TOPICS = _declare(
    "autoCreateTopics",
    "Automatic creation of topics",
    "Whether a client's lookup creates a missing topic.",
    Switch(),
    group="clients",
    levels=("namespace",),
    server_default="SCALABLE_AUTO_CREATE_TOPICS",
    may_cause=(),
    column="auto_create_topics",
    action="auto_create_topics",
    field="enabled",
)
DEDUPLICATION = _declare(
    "deduplication",
    "Deduplication",
    "Whether Pulsar's producers are deduplicated by sequence id.",
    Switch(),
    group="clients",
    levels=("namespace",),
    default=False,
    may_cause=("replication",),
    column="deduplication",
    action="deduplication",
    field="enabled",
)

# The settings that only subscriptions have

_declare_for_subscription = partial(
    _declare, group="subscription", levels=("subscription",), permission=Permission.CONSUME
)

ROLES = _declare_for_subscription(
    "roles",
    "Roles",
    "The roles that may use the subscription, besides administrators.",
    Names(lambda role: reject_workers_role(validate_role(role)), MAX_SUBSCRIPTION_ROLES),
    may_cause=("lag",),
    column="roles",
    action="roles",
    field="roles",
)
EXCLUSIVE = _declare_for_subscription(
    "exclusive",
    "Whole segments",
    "Whether consumers get whole segments instead of sharing them by key.",
    Switch(),
    default=False,
    may_cause=("lag",),
    column="exclusive",
    action="exclusive",
    field="exclusive",
)
REPLICATED = _declare_for_subscription(
    "replicated",
    "Replicated",
    "Whether acknowledgements are shared with the topic's peers.",
    Switch(),
    default=False,
    may_cause=("replication", "lag"),
    column="replicated",
    action="replication",
    field="replicated",
)
RATE_LIMIT = _declare_for_subscription(
    "rateLimit",
    "Rate limit",
    "The most messages per second for all consumers together. Each key stays in order.",
    Quantity("count", COUNT, MAX_MESSAGES_PER_SECOND),
    is_optional=True,
    may_cause=("lag", "quota", "overload"),
    column="rate_limit",
    action="rate_limit",
    field="messagesPerSecond",
)


# What else a change can set. These have their own forms, and their own sections in a file.


class NewTopic(msgspec.Struct, forbid_unknown_fields=True):
    segments: Annotated[int, msgspec.Meta(ge=1, le=KEYSPACE_SIZE)] = 1
    properties: Properties = {}


class NewSubscription(msgspec.Struct, forbid_unknown_fields=True, rename="camel"):
    """It starts at the earliest message."""

    type: SubscriptionType = SubscriptionType.STREAM
    roles: list[str] = []
    exclusive: bool = False
    holds_pruning: bool = True
    replicated: bool = False


def _check_action(action: str) -> str:
    if action not in GRANTABLE:
        raise ValueError(f"choose from {', '.join(sorted(GRANTABLE))}")
    return action


POLICY = Setting(
    "autoScalePolicy",
    "Autoscaling policy",
    "When segments split and merge.",
    Fields(parse_override, kept=("oneTimeSchedules",)),
    may_cause=("autoscaling", "overload"),
    is_for_all_topics=True,
    column="auto_scale_policy",
    action="policy",
)
PROPERTIES = Setting(
    "properties",
    "Properties",
    "Labels for finding and watching topics.",
    Fields(partial(convert, shape=Properties), kept=SERVER_PROPERTIES),
    levels=("topic",),
    may_cause=(),
    column="properties",
    action="properties",
)
GRANT = Setting(
    "grant",
    "Grant",
    "The permissions of one role.",
    Names(_check_action, len(GRANTABLE)),
    may_cause=("lag", "idle"),
    is_for_all_topics=True,
    field="actions",
)
NEW_TOPIC = Setting(
    "topic",
    "Topic",
    "Creates the topic.",
    Fields(partial(convert, shape=NewTopic)),
    may_cause=(),
    levels=("topic",),
)
NEW_SUBSCRIPTION = Setting(
    "subscription",
    "Subscription",
    "Creates the subscription.",
    Fields(partial(convert, shape=NewSubscription)),
    may_cause=("lag", "quota"),
    levels=("subscription",),
    permission=Permission.CONSUME,
)

CHANGEABLE = SETTINGS | {
    setting.name: setting for setting in (POLICY, PROPERTIES, GRANT, NEW_TOPIC, NEW_SUBSCRIPTION)
}


def list_settings(level: SettingLevel) -> list[Setting]:
    """Return the `SETTINGS` of namespaces, topics or subscriptions."""
    return [setting for setting in SETTINGS.values() if level in setting.levels]


def find_setting(name: str) -> Setting:
    """Raises UnknownField."""
    if name not in CHANGEABLE:
        raise UnknownField(field=name[:100], known=list(CHANGEABLE))
    return CHANGEABLE[name]
