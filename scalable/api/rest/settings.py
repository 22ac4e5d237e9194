"""The settings that topics inherit from namespaces: retention, session grace, storage and quotas."""

from dataclasses import asdict
from math import ceil
from typing import Annotated, Any, Literal, cast

from msgspec import UNSET, Meta, UnsetType, field, structs

from scalable.api.core.parsing import Body
from scalable.api.rest.common import BACKEND_CHANGE_ERRORS, MAX_BIGINT, NAMESPACE, TOPIC
from scalable.api.rest.router import Options, Router
from scalable.domain.access import Permission, Subject
from scalable.domain.capabilities import Capability
from scalable.domain.configuration.settings import (
    AUTO_CREATE_TOPICS,
    DEDUPLICATION,
    MAX_SECONDS,
    RETENTION,
    SESSION_GRACE,
)
from scalable.domain.errors import InvalidParameter, NamespaceNotFound, TopicNotFound
from scalable.domain.names import NamespaceName, SettingScope, TopicName
from scalable.domain.quotas import UNLIMITED, QuotaAction
from scalable.pulsar.client import is_configured
from scalable.services import policies
from scalable.services import quotas as quota_service
from scalable.services import storage as storage_service
from scalable.services.backends import policies as stored_policies
from scalable.services.policies import InheritedSetting
from scalable.services.quotas import NamespaceReport, TopicReport
from scalable.services.storage import StorageReport
from scalable.wire import rest

api = Router("Topics", needs=Capability.SETTINGS)

Bytes = Annotated[int, Meta(ge=UNLIMITED, le=MAX_BIGINT)]
Seconds = Annotated[int, Meta(ge=UNLIMITED, le=MAX_SECONDS)]


# Retention and session grace


@api.get(f"{TOPIC}/retentionPolicy", Permission.LOOKUP, errors=[TopicNotFound], namespace_too=True)
def get_retention(scope: SettingScope) -> rest.RetentionSetting:
    """Get the retention of a topic."""
    retention = policies.get_setting(scope=scope, setting=RETENTION)
    seconds = None if retention.override is None else int(retention.override)
    return {"retentionSeconds": seconds, "effective": _serialize_effective(retention)}


def _serialize_effective(setting: InheritedSetting) -> rest.EffectiveValue:
    return {"value": setting.effective.value, "source": setting.effective.source.value}


class RetentionBody(Body):
    """How long to keep messages after every subscription has consumed them. -1 keeps them forever."""

    retention_seconds: Annotated[int, Meta(ge=-1, le=MAX_SECONDS)]


@api.post(
    f"{TOPIC}/retentionPolicy",
    Permission.ADMIN,
    errors=[TopicNotFound, *BACKEND_CHANGE_ERRORS],
    audit="topic.retention",
    needs=Capability.POLICIES,
    namespace_too=True,
)
def set_retention(scope: SettingScope, body: RetentionBody, subject: Subject) -> None:
    """Set the retention of a topic."""
    stored_policies.set_retention(scope, body.retention_seconds, subject)


@api.delete(
    f"{TOPIC}/retentionPolicy",
    Permission.ADMIN,
    errors=[TopicNotFound, *BACKEND_CHANGE_ERRORS],
    audit="topic.retention",
    needs=Capability.POLICIES,
    namespace_too=True,
)
def remove_retention(scope: SettingScope, subject: Subject) -> None:
    """Remove the retention override of a topic."""
    stored_policies.set_retention(scope, None, subject)


@api.get(f"{TOPIC}/sessionGrace", Permission.LOOKUP, errors=[TopicNotFound], namespace_too=True)
def get_session_grace(scope: SettingScope) -> rest.SessionGraceSetting:
    """Get the session grace of a topic."""
    grace = policies.get_setting(scope=scope, setting=SESSION_GRACE)
    return {"sessionGraceSeconds": grace.override, "effective": _serialize_effective(grace)}


class SessionGraceBody(Body):
    """How long a disconnected consumer keeps its segments."""

    session_grace_seconds: Annotated[float, Meta(ge=0, le=MAX_SECONDS)]


@api.post(
    f"{TOPIC}/sessionGrace",
    Permission.ADMIN,
    errors=[TopicNotFound],
    audit="topic.session_grace",
    namespace_too=True,
)
def set_session_grace(scope: SettingScope, body: SessionGraceBody) -> None:
    """Set the session grace of a topic."""
    policies.set_setting(scope=scope, setting=SESSION_GRACE, value=body.session_grace_seconds)


@api.delete(
    f"{TOPIC}/sessionGrace",
    Permission.ADMIN,
    errors=[TopicNotFound],
    audit="topic.session_grace",
    namespace_too=True,
)
def remove_session_grace(scope: SettingScope) -> None:
    """Remove the session grace override of a topic."""
    policies.set_setting(scope=scope, setting=SESSION_GRACE, value=None)


# Storage backend


@api.get(f"{TOPIC}/storagePolicy", Permission.LOOKUP, errors=[TopicNotFound], namespace_too=True)
def get_storage_policy(scope: SettingScope) -> rest.StoragePolicy:
    """Get the storage backend of a topic and its size in each backend."""
    return serialize_storage_policy(storage_service.get_policy(scope=scope))


def serialize_storage_policy(report: StorageReport) -> rest.StoragePolicy:
    return {
        "backend": report.policy.backend,
        "source": report.policy.source,
        "pulsarConfigured": is_configured(),
        "postgresBytes": report.postgres_bytes,
        "pulsarBytes": report.pulsar_bytes,
    }


# Quotas


@api.get(f"{TOPIC}/quota", Permission.LOOKUP, errors=[TopicNotFound])
def get_quota(topic: TopicName) -> rest.QuotaStatus:
    """Get the quota and usage of a topic."""
    return serialize_topic_quota(quota_service.get_quota(name=topic))


def serialize_topic_quota(report: TopicReport) -> rest.QuotaStatus:
    backlogs = dict(report.usage.backlogs)
    quota = report.topic.quota
    counters = report.topic.counters

    return {
        "quota": cast("rest.Quota", quota_service.to_json(report.topic.override)),
        "effective": {
            "storageBytes": quota.storage_bytes,
            "backlogBytes": quota.backlog_bytes,
            "action": quota.action,
            "messageTtlSeconds": quota.message_ttl_seconds,
            "subscriptionExpirySeconds": quota.subscription_expiry_seconds,
            "totalStorageBytes": quota.total_storage_bytes,
        },
        "usage": {
            "storageBytes": report.usage.storage_bytes,
            "backlogBytes": report.usage.largest_backlog_bytes,
            "droppedMessages": counters["dropped_messages"],
            "expiredMessages": counters["expired_messages"],
            "trimmedMessages": counters["trimmed_messages"],
            "expiredSubscriptions": counters["expired_subscriptions"],
            "subscriptions": {
                name: {"backlogBytes": backlogs.get(name, 0), "missedMessages": missed_messages}
                for name, missed_messages in report.missed_messages.items()
            },
        },
        "blockedBy": report.blocked_by,
    }


class QuotaBody(Body):
    """A topic's limits. An omitted field is unchanged, null inherits, and -1 means no limit."""

    storage_bytes: Bytes | UnsetType | None = UNSET
    backlog_bytes: Bytes | UnsetType | None = UNSET
    action: QuotaAction | UnsetType | None = UNSET
    message_ttl_seconds: Seconds | UnsetType | None = UNSET
    subscription_expiry_seconds: Seconds | UnsetType | None = UNSET

    @property
    def changes(self) -> dict[str, Any]:
        return {name: value for name, value in structs.asdict(self).items() if value is not UNSET}


@api.post(
    f"{TOPIC}/quota",
    Permission.ADMIN,
    errors=[TopicNotFound, *BACKEND_CHANGE_ERRORS],
    audit="topic.quota",
    needs=Capability.POLICIES,
)
def set_quota(topic: TopicName, body: QuotaBody, subject: Subject) -> None:
    """Set size limits, message TTL or subscription expiry for a topic."""
    stored_policies.set_quota(topic, body.changes, subject)


@api.delete(
    f"{TOPIC}/quota",
    Permission.ADMIN,
    errors=[TopicNotFound, *BACKEND_CHANGE_ERRORS],
    audit="topic.quota",
    needs=Capability.POLICIES,
)
def remove_quota(topic: TopicName, subject: Subject) -> None:
    """Remove all quota settings of a topic."""
    stored_policies.set_quota(topic, None, subject)


@api.get(f"{NAMESPACE}/quota", Permission.LOOKUP, errors=[NamespaceNotFound], tag="Tenants and namespaces")
def get_namespace_quota(namespace: NamespaceName) -> rest.NamespaceQuotaStatus:
    """Get the quota and usage of a namespace."""
    return serialize_namespace_quota(quota_service.get_namespace_quota(**asdict(namespace)))


def serialize_namespace_quota(report: NamespaceReport) -> rest.NamespaceQuotaStatus:
    return {
        "quota": cast("rest.NamespaceQuota", quota_service.to_json(report.override)),
        "usage": {"storageBytes": report.storage_bytes, "largestTopics": dict(report.largest_topics)},
        "blockedBy": report.blocked_by,
    }


class NamespaceQuotaBody(QuotaBody):
    """The default limits of each topic. `totalStorageBytes` limits all topics together."""

    total_storage_bytes: Bytes | UnsetType | None = UNSET


@api.post(
    f"{NAMESPACE}/quota",
    Permission.ADMIN,
    errors=[NamespaceNotFound, *BACKEND_CHANGE_ERRORS],
    audit="namespace.quota",
    needs=Capability.POLICIES,
    tag="Tenants and namespaces",
)
def set_namespace_quota(namespace: NamespaceName, body: NamespaceQuotaBody, subject: Subject) -> None:
    """Set size limits, message TTL or subscription expiry for a namespace."""
    stored_policies.set_quota(namespace, body.changes, subject)


@api.delete(
    f"{NAMESPACE}/quota",
    Permission.ADMIN,
    errors=[NamespaceNotFound, *BACKEND_CHANGE_ERRORS],
    audit="namespace.quota",
    needs=Capability.POLICIES,
    tag="Tenants and namespaces",
)
def remove_namespace_quota(namespace: NamespaceName, subject: Subject) -> None:
    """Remove all quota settings of a namespace."""
    stored_policies.set_quota(namespace, None, subject)


# Switches of a namespace, with Pulsar's paths

AUTO_CREATION_PATH = f"{NAMESPACE}/autoTopicCreation"
DEDUPLICATION_PATH = f"{NAMESPACE}/deduplication"
_SWITCH: Options = {"errors": [NamespaceNotFound], "tag": "Tenants and namespaces", "needs_topics": False}
_SET_AUTO_CREATION: Options = {**_SWITCH, "audit": "namespace.auto_create_topics"}
_SET_DEDUPLICATION: Options = {**_SWITCH, "audit": "namespace.deduplication"}


class AutoCreationBody(Body):
    """Pulsar's AutoTopicCreationOverride. A new topic always has one segment and no partitions."""

    allow_auto_topic_creation: bool
    topic_type: Literal["non-partitioned"] | None = "non-partitioned"
    default_num_partitions: Literal[0] | None = None


@api.get(AUTO_CREATION_PATH, Permission.LOOKUP, **_SWITCH)
def get_auto_creation(namespace: NamespaceName) -> AutoCreationBody | None:
    """Get whether a client's lookup creates a missing topic (204 if the server's default applies)."""
    enabled = policies.get_setting(scope=namespace, setting=AUTO_CREATE_TOPICS).override
    return None if enabled is None else AutoCreationBody(allow_auto_topic_creation=enabled)


@api.post(AUTO_CREATION_PATH, Permission.ADMIN, **_SET_AUTO_CREATION)
def set_auto_creation(namespace: NamespaceName, body: AutoCreationBody) -> None:
    """Set whether a client's lookup creates a missing topic."""
    policies.set_setting(scope=namespace, setting=AUTO_CREATE_TOPICS, value=body.allow_auto_topic_creation)


@api.delete(AUTO_CREATION_PATH, Permission.ADMIN, **_SET_AUTO_CREATION)
def remove_auto_creation(namespace: NamespaceName) -> None:
    """Let the server's default decide whether topics are created automatically."""
    policies.set_setting(scope=namespace, setting=AUTO_CREATE_TOPICS, value=None)


@api.get(DEDUPLICATION_PATH, Permission.LOOKUP, **_SWITCH)
def get_deduplication(namespace: NamespaceName) -> bool | None:
    """Get whether Pulsar producers are deduplicated by sequence id (204 if it is not set)."""
    enabled: bool | None = policies.get_setting(scope=namespace, setting=DEDUPLICATION).override
    return enabled


@api.post(DEDUPLICATION_PATH, Permission.ADMIN, **_SET_DEDUPLICATION)
def set_deduplication(namespace: NamespaceName, body: bool) -> None:
    """Set whether Pulsar producers that connect from now on are deduplicated by sequence id."""
    policies.set_setting(scope=namespace, setting=DEDUPLICATION, value=body)


@api.delete(DEDUPLICATION_PATH, Permission.ADMIN, **_SET_DEDUPLICATION)
def remove_deduplication(namespace: NamespaceName) -> None:
    """Remove a namespace's deduplication policy, which turns it off."""
    policies.set_setting(scope=namespace, setting=DEDUPLICATION, value=None)


# Endpoints that only Apache Pulsar's admin client and CLI need


class PulsarRetentionBody(Body):
    """Pulsar's RetentionPolicies. -1 means unlimited. The size must be -1 unless the time is 0."""

    retention_time_in_minutes: Annotated[int, Meta(ge=UNLIMITED, le=MAX_SECONDS // 60)]
    retention_size_in_mb: Annotated[int, Meta(ge=UNLIMITED, le=MAX_BIGINT)] = field(
        name="retentionSizeInMB", default=UNLIMITED
    )


@api.get(f"{NAMESPACE}/retention", Permission.LOOKUP, errors=[NamespaceNotFound], tag="Pulsar tools")
def get_pulsar_retention(namespace: NamespaceName) -> PulsarRetentionBody | None:
    """Get a namespace's retention override in minutes (204 if there is none)."""
    seconds = policies.get_setting(scope=namespace, setting=RETENTION).override
    return None if seconds is None else serialize_retention(seconds)


def serialize_retention(seconds: float) -> PulsarRetentionBody:
    """Round up, so that a client that writes the value back does not shorten the retention."""
    minutes = UNLIMITED if seconds == UNLIMITED else ceil(seconds / 60)
    return PulsarRetentionBody(
        retention_time_in_minutes=minutes, retention_size_in_mb=UNLIMITED if minutes else 0
    )


@api.post(
    f"{NAMESPACE}/retention",
    Permission.ADMIN,
    errors=[NamespaceNotFound],
    audit="namespace.retention",
    tag="Pulsar tools",
)
def set_pulsar_retention(namespace: NamespaceName, body: PulsarRetentionBody) -> None:
    """Set a namespace's retention in minutes."""
    policies.set_setting(scope=namespace, setting=RETENTION, value=parse_retention_seconds(body))


def parse_retention_seconds(body: PulsarRetentionBody) -> int:
    minutes = body.retention_time_in_minutes
    if minutes and body.retention_size_in_mb != UNLIMITED:
        problem = "it must be -1, because retention is time-based; set a storage quota to limit the size"
        raise InvalidParameter(
            parameter="retentionSizeInMB", value=body.retention_size_in_mb, problem=problem
        )
    return UNLIMITED if minutes == UNLIMITED else minutes * 60


@api.delete(
    f"{NAMESPACE}/retention",
    Permission.ADMIN,
    errors=[NamespaceNotFound],
    audit="namespace.retention",
    tag="Pulsar tools",
)
def remove_pulsar_retention(namespace: NamespaceName) -> None:
    """Remove a namespace's retention override."""
    policies.set_setting(scope=namespace, setting=RETENTION, value=None)
