"""Django models for the metadata store.

The database enforces the invariants of the segment DAG. Rules that Django cannot express as constraints
are triggers, defined in `sql/triggers.sql`. Business logic is in `scalable.domain`.
"""

from scalable.models.access import (
    AccessStamp,
    Grant,
    LoginLink,
    ServiceToken,
    TemporaryGrant,
    Tenant,
    TokenCutoff,
)
from scalable.models.attached import AttachedCluster, AttachedTopic
from scalable.models.audit import AuditEvent, IdempotentRequest
from scalable.models.autoscale import Decision, Evaluation, PolicyDefaults, RetiredCount
from scalable.models.classic_topics import ClassicNamespace, ClassicTopic
from scalable.models.cluster import Clock, Heartbeat, Process, Release, Schedule
from scalable.models.controller import ClientConnection, ControllerLease, Node, TopicMove
from scalable.models.dependents import TopicWriter
from scalable.models.diagnosis import EndedProblem, Problem, Silence
from scalable.models.identity import ExternalProfile, MappedRole
from scalable.models.jobs import SparkJob
from scalable.models.load import (
    LoadProgress,
    LoadRollup,
    LoadWatermark,
    PendingRollup,
    ReporterLease,
    SegmentLoad,
)
from scalable.models.losses import MessageLoss
from scalable.models.migration import InPlaceMigration, MigrationPage, TopicMigration
from scalable.models.operations import Operation, OperationClaim
from scalable.models.producers import ProducerLease
from scalable.models.replication import (
    Installation,
    OriginProgress,
    Peer,
    ReplicationGap,
    ReplicationLink,
    ReplicationRule,
    ReplicationSource,
    SubscriptionReplication,
)
from scalable.models.reports.capacity import CapacityOutlook, CapacityReport, CapacityUsage
from scalable.models.reports.daily import DailyReport, LoadGap, TopicReport, TopicVerdict
from scalable.models.reports.periods import RecordedDay, RecordedTopic, RecordedUsage
from scalable.models.reports.usage_history import DeletedTopicStats, UsageStep
from scalable.models.schemas import TopicSchema
from scalable.models.stats import (
    ConsumerPeriod,
    StatsGap,
    SubscriptionDelta,
    SubscriptionStats,
    TopicDelta,
    TopicGap,
    TopicStats,
)
from scalable.models.subscriptions import (
    Assignment,
    ConsumerRegistration,
    PauseVersion,
    PendingKey,
    RateBooking,
    SegmentSuspects,
    Subscription,
)
from scalable.models.topics import (
    KnownConsumer,
    Namespace,
    PrunedSegment,
    QuotaStamp,
    Resubscription,
    Segment,
    Topic,
    TopicTombstone,
    WritePause,
)
from scalable.models.webhooks import AnnouncedProblem, Webhook, WebhookDelivery, WebhookOrigin

__all__ = [
    "AccessStamp",
    "AnnouncedProblem",
    "Assignment",
    "AttachedCluster",
    "AttachedTopic",
    "AuditEvent",
    "CapacityOutlook",
    "CapacityReport",
    "CapacityUsage",
    "ClassicNamespace",
    "ClassicTopic",
    "ClientConnection",
    "Clock",
    "ConsumerPeriod",
    "ConsumerRegistration",
    "ControllerLease",
    "DailyReport",
    "Decision",
    "DeletedTopicStats",
    "EndedProblem",
    "Evaluation",
    "ExternalProfile",
    "Grant",
    "Heartbeat",
    "IdempotentRequest",
    "InPlaceMigration",
    "Installation",
    "KnownConsumer",
    "LoadGap",
    "LoadProgress",
    "LoadRollup",
    "LoadWatermark",
    "LoginLink",
    "MappedRole",
    "MessageLoss",
    "MigrationPage",
    "Namespace",
    "Node",
    "Operation",
    "OperationClaim",
    "OriginProgress",
    "PauseVersion",
    "Peer",
    "PendingKey",
    "PendingRollup",
    "PolicyDefaults",
    "Problem",
    "Process",
    "ProducerLease",
    "PrunedSegment",
    "QuotaStamp",
    "RateBooking",
    "RecordedDay",
    "RecordedTopic",
    "RecordedUsage",
    "Release",
    "ReplicationGap",
    "ReplicationLink",
    "ReplicationRule",
    "ReplicationSource",
    "ReporterLease",
    "Resubscription",
    "RetiredCount",
    "Schedule",
    "Segment",
    "SegmentLoad",
    "SegmentSuspects",
    "ServiceToken",
    "Silence",
    "SparkJob",
    "StatsGap",
    "Subscription",
    "SubscriptionDelta",
    "SubscriptionReplication",
    "SubscriptionStats",
    "TemporaryGrant",
    "Tenant",
    "TokenCutoff",
    "Topic",
    "TopicDelta",
    "TopicGap",
    "TopicMigration",
    "TopicMove",
    "TopicReport",
    "TopicSchema",
    "TopicStats",
    "TopicTombstone",
    "TopicVerdict",
    "TopicWriter",
    "UsageStep",
    "Webhook",
    "WebhookDelivery",
    "WebhookOrigin",
    "WritePause",
]
