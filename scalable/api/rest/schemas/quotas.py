"""Request and response types for quotas and usage."""

from dataclasses import asdict
from typing import Annotated, Any, Literal

from msgspec import UNSET, Meta, UnsetType, structs

from scalable.api.core.parsing import Body
from scalable.api.rest.schemas.common import MAX_BIGINT
from scalable.domain.quotas import UNLIMITED, QuotaAction
from scalable.services.policies import MAX_SECONDS
from scalable.services.quotas import NamespaceReport, TopicReport, to_json

Bytes = Annotated[int, Meta(ge=UNLIMITED, le=MAX_BIGINT)]
Seconds = Annotated[int, Meta(ge=UNLIMITED, le=MAX_SECONDS)]
Limit = Literal["storage", "backlog", "total_storage", "disk"]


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


class NamespaceQuotaBody(QuotaBody):
    """The default limits of each topic. `totalStorageBytes` limits all topics together."""

    total_storage_bytes: Bytes | UnsetType | None = UNSET


class EffectiveQuotaBody(Body):
    """The limits in effect. Null means no limit."""

    storage_bytes: int | None
    backlog_bytes: int | None
    action: QuotaAction
    message_ttl_seconds: int | None
    subscription_expiry_seconds: int | None
    total_storage_bytes: int | None


class SubscriptionUsageBody(Body):
    """The backlog that counts towards the quota, and the messages deleted before they were acknowledged."""

    backlog_bytes: int
    missed_messages: int


class TopicUsageBody(Body):
    """A topic's size and largest backlog, and the counts of what its limits have deleted."""

    storage_bytes: int
    backlog_bytes: int
    dropped_messages: int
    expired_messages: int
    trimmed_messages: int
    expired_subscriptions: int
    subscriptions: dict[str, SubscriptionUsageBody]


class NamespaceUsageBody(Body):
    """The size of a namespace and of its 20 largest topics, in bytes."""

    storage_bytes: int
    largest_topics: dict[str, int]


class QuotaStatusBody(Body):
    """A topic's own and effective limits, its usage, and the limits that now reject producers."""

    quota: QuotaBody
    effective: EffectiveQuotaBody
    usage: TopicUsageBody
    blocked_by: list[Limit]


class NamespaceQuotaStatusBody(Body):
    """A namespace's limits, its usage, and the limits that now reject all its producers."""

    quota: NamespaceQuotaBody
    usage: NamespaceUsageBody
    blocked_by: list[Limit]


def serialize_topic_report(report: TopicReport) -> dict[str, Any]:
    backlogs = {name: backlog.size_bytes for name, backlog in report.usage.backlogs.items()}
    return {
        "quota": to_json(report.topic.override),
        "effective": to_json(asdict(report.topic.quota)),
        "usage": {
            "storageBytes": report.usage.storage_bytes,
            "backlogBytes": report.usage.largest_backlog.size_bytes,
            **to_json(report.topic.counters),
            "subscriptions": {
                name: {"backlogBytes": backlogs.get(name, 0), "missedMessages": missed}
                for name, missed in report.missed_messages.items()
            },
        },
        "blockedBy": report.blocked_by,
    }


def serialize_namespace_report(report: NamespaceReport) -> dict[str, Any]:
    return {
        "quota": to_json(report.override),
        "usage": {"storageBytes": report.storage_bytes, "largestTopics": report.largest_topics},
        "blockedBy": report.blocked_by,
    }
