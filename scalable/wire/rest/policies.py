"""Retention, quotas, limits and other inherited settings."""

from typing import Literal, TypedDict

from scalable.domain.quotas import QuotaAction, QuotaLimit
from scalable.domain.storage import StorageBackend, StorageSource


class EffectiveValue(TypedDict):
    """The value in effect, in seconds, and the level that sets it."""

    value: float
    source: Literal["topic", "namespace", "default"]


class RetentionSetting(TypedDict):
    """The retention set at this level (null if inherited) and the value in effect."""

    retentionSeconds: int | None
    effective: EffectiveValue


class SessionGraceSetting(TypedDict):
    """The session grace set at this level (null if inherited) and the value in effect."""

    sessionGraceSeconds: float | None
    effective: EffectiveValue


class StoragePolicy(TypedDict):
    """The backend for new batches, the level that selects it, and the retained bytes in each backend."""

    backend: StorageBackend
    source: StorageSource
    pulsarConfigured: bool
    postgresBytes: int
    pulsarBytes: int


class Quota(TypedDict, total=False):
    """The limits that a topic sets. A missing key is inherited, and -1 means no limit."""

    storageBytes: int | None
    backlogBytes: int | None
    action: QuotaAction | None
    messageTtlSeconds: int | None
    subscriptionExpirySeconds: int | None


class NamespaceQuota(Quota, total=False):
    """The default limits of each topic. `totalStorageBytes` limits all topics together."""

    totalStorageBytes: int | None


class EffectiveQuota(TypedDict):
    """The limits in effect. Null means no limit."""

    storageBytes: int | None
    backlogBytes: int | None
    action: QuotaAction
    messageTtlSeconds: int | None
    subscriptionExpirySeconds: int | None
    totalStorageBytes: int | None


class SubscriptionUsage(TypedDict):
    """The backlog that counts towards the quota, and the messages deleted before they were acknowledged."""

    backlogBytes: int
    missedMessages: int


class TopicUsage(TypedDict):
    """A topic's size and largest backlog, and the counts of what its limits have deleted."""

    storageBytes: int
    backlogBytes: int
    droppedMessages: int
    expiredMessages: int
    trimmedMessages: int
    expiredSubscriptions: int
    subscriptions: dict[str, SubscriptionUsage]


class NamespaceUsage(TypedDict):
    """The size of a namespace and of its 20 largest topics, in bytes."""

    storageBytes: int
    largestTopics: dict[str, int]


class QuotaStatus(TypedDict):
    """A topic's own and effective limits, its usage, and the limits that now reject producers."""

    quota: Quota
    effective: EffectiveQuota
    usage: TopicUsage
    blockedBy: list[QuotaLimit]


class NamespaceQuotaStatus(TypedDict):
    """A namespace's limits, its usage, and the limits that now reject all its producers."""

    quota: NamespaceQuota
    usage: NamespaceUsage
    blockedBy: list[QuotaLimit]


class LimitUse(TypedDict):
    """A limit and its use. `limit` is null if there is none, and `isDefault` is false if it was set here.

    The use of a limit that applies per node is that of the busiest node.
    """

    limit: int | None
    used: int
    isDefault: bool


class Limits(TypedDict):
    """The limits of a tenant or namespace, by name."""

    limits: dict[str, LimitUse]
