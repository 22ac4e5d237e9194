"""URL patterns of the REST API."""

from django.urls import URLPattern, path

from scalable.api.rest.views import (
    access,
    attached,
    audit,
    autoscale,
    cluster,
    discovery,
    docs,
    jobs,
    load,
    messages,
    migration,
    namespaces,
    nodes,
    operations,
    peers,
    producers,
    pulsar_tools,
    quotas,
    readers,
    redrive,
    replicated_subscriptions,
    replication_inbound,
    replication_rules,
    retention,
    segments,
    stats,
    storage,
    subscriptions,
    tenants,
    topics,
    topology,
    transactions,
    users,
)
from scalable.api.rest.views.base import EndpointView

TOPICS = "admin/v2/scalable"
TOPIC = f"{TOPICS}/<str:tenant>/<str:namespace>/<str:topic>"
SUBSCRIPTION = f"{TOPIC}/subscriptions/<str:subscription>"
SUMMARIES = "admin/v2/scalable-topics"
TENANT = "admin/v2/tenants/<str:tenant>"
NAMESPACE = "admin/v2/namespaces/<str:tenant>/<str:namespace>"
TRANSACTIONS = "admin/v2/transactions"
TRANSACTION = f"{TRANSACTIONS}/<str:transaction_id>"
CLUSTER = "admin/v2/scalable-cluster"
SCHEDULE = "admin/v2/schedules/<str:schedule>"
ATTACHMENTS = "admin/v2/scalable-attachments"
LOAD = "admin/v2/scalable-load"
SEGMENT = "admin/v2/segments/<str:tenant>/<str:namespace>/<str:topic>/<str:descriptor>"
SEGMENT_SUBSCRIPTION = f"{SEGMENT}/subscription/<str:subscription>"
TOPIC_RULE = f"{TOPIC}/replication/peers/<str:peer>"
NAMESPACE_RULE = f"{NAMESPACE}/replication/peers/<str:peer>"


def _permissions(
    name: str, root: str, list_view: type[EndpointView], role_view: type[EndpointView]
) -> tuple[URLPattern, URLPattern]:
    return (
        path(f"{root}/permissions", list_view.as_view(), name=f"{name}-permissions"),
        path(f"{root}/permissions/<str:role>", role_view.as_view(), name=f"{name}-role-permissions"),
    )


urlpatterns: list[URLPattern] = [
    # Topics
    path(SUMMARIES, discovery.TopicSearchView.as_view(), name="topic-search"),
    path(f"{TOPICS}/<str:tenant>/<str:namespace>", topics.TopicsView.as_view(), name="topics"),
    path(
        f"{SUMMARIES}/<str:tenant>/<str:namespace>",
        topics.TopicSummariesView.as_view(),
        name="topic-summaries",
    ),
    path(TOPIC, topics.TopicView.as_view(), name="topic"),
    path(f"{TOPIC}/properties", topics.PropertiesView.as_view(), name="properties"),
    path(f"{TOPIC}/locate", topics.LocateView.as_view(), name="locate"),
    path(f"{TOPIC}/lineage", topics.LineageView.as_view(), name="lineage"),
    path(f"{TOPIC}/prunedSegments", topics.PrunedSegmentsView.as_view(), name="pruned-segments"),
    # Migrations from Pulsar
    path(f"{TOPIC}/migrate", migration.MigrateView.as_view(), name="migrate"),
    path(f"{TOPIC}/migration", migration.MigrationView.as_view(), name="migration"),
    path(f"{TOPIC}/migration/cutOver", migration.CutOverView.as_view(), name="cut-over-migration"),
    path(f"{TOPIC}/migration/resume", migration.ResumeMigrationView.as_view(), name="resume-migration"),
    path(f"{TOPIC}/migration/cancel", migration.CancelMigrationView.as_view(), name="cancel-migration"),
    path("admin/v2/scalable-migrations", migration.MigrationsView.as_view(), name="migrations"),
    # Splits, merges and rebuckets
    path(f"{TOPIC}/split/<str:segment_id>", operations.SplitView.as_view(), name="split"),
    path(f"{TOPIC}/merge", operations.MergeView.as_view(), name="merge"),
    path(f"{TOPIC}/rebucket/<str:segment_id>", operations.RebucketView.as_view(), name="rebucket"),
    path(
        f"{TOPIC}/merge/<str:segment_id>/<str:other_segment_id>",
        operations.MergePairView.as_view(),
        name="merge-pair",
    ),
    path(f"{TOPIC}/operations", operations.OperationsView.as_view(), name="operations"),
    path(f"{TOPIC}/operations/<str:operation_id>", operations.OperationView.as_view(), name="operation"),
    path(f"{TOPIC}/operations/<str:operation_id>/abort", operations.AbortView.as_view(), name="abort"),
    path(f"{TOPIC}/operations/<str:operation_id>/retry", operations.RetryView.as_view(), name="retry"),
    path("admin/v2/scalable-operations", operations.OperationSearchView.as_view(), name="operation-search"),
    # Policies
    path("admin/v2/scalable-decisions", autoscale.DecisionSearchView.as_view(), name="decision-search"),
    path(f"{TOPIC}/autoScalePolicy/simulate", autoscale.SimulationView.as_view(), name="policy-simulation"),
    path(
        f"{NAMESPACE}/scalableTopicAutoScalePolicy/preview",
        autoscale.NamespacePolicyPreviewView.as_view(),
        name="namespace-policy-preview",
    ),
    path(f"{TOPIC}/decisions", autoscale.DecisionsView.as_view(), name="decisions"),
    path(f"{TOPIC}/decisions/preview", autoscale.DecisionPreviewView.as_view(), name="decision-preview"),
    path(f"{TOPIC}/autoScalePolicy", autoscale.PolicyView.as_view(), name="policy"),
    path(
        f"{TOPIC}/autoScalePolicy/effective", autoscale.EffectivePolicyView.as_view(), name="effective-policy"
    ),
    path(
        f"{NAMESPACE}/scalableTopicAutoScalePolicy/effective",
        autoscale.EffectiveNamespacePolicyView.as_view(),
        name="effective-namespace-policy",
    ),
    path(
        f"{NAMESPACE}/scalableTopicAutoScalePolicy",
        autoscale.NamespacePolicyView.as_view(),
        name="namespace-policy",
    ),
    path(f"{TOPIC}/retentionPolicy", retention.TopicRetentionView.as_view(), name="retention"),
    path(
        f"{NAMESPACE}/retentionPolicy", retention.NamespaceRetentionView.as_view(), name="namespace-retention"
    ),
    path(f"{TOPIC}/sessionGrace", retention.TopicSessionGraceView.as_view(), name="session-grace"),
    path(
        f"{NAMESPACE}/sessionGrace",
        retention.NamespaceSessionGraceView.as_view(),
        name="namespace-session-grace",
    ),
    path(f"{TOPIC}/storagePolicy", storage.TopicStorageView.as_view(), name="storage-policy"),
    path(
        f"{NAMESPACE}/storagePolicy", storage.NamespaceStorageView.as_view(), name="namespace-storage-policy"
    ),
    path(f"{TOPIC}/quota", quotas.TopicQuotaView.as_view(), name="quota"),
    path(f"{NAMESPACE}/quota", quotas.NamespaceQuotaView.as_view(), name="namespace-quota"),
    # Subscriptions
    path(f"{TOPIC}/stats", subscriptions.TopicStatsView.as_view(), name="topic-stats"),
    path(f"{TOPIC}/subscriptions", subscriptions.SubscriptionsView.as_view(), name="subscriptions"),
    path(SUBSCRIPTION, subscriptions.SubscriptionView.as_view(), name="subscription"),
    path(f"{SUBSCRIPTION}/assignments", subscriptions.AssignmentsView.as_view(), name="assignments"),
    path(f"{SUBSCRIPTION}/seek", subscriptions.SeekView.as_view(), name="seek"),
    path(f"{SUBSCRIPTION}/checkpoint", readers.HoldCheckpointView.as_view(), name="hold-checkpoint"),
    path(
        f"{SUBSCRIPTION}/replication",
        replicated_subscriptions.SubscriptionReplicationView.as_view(),
        name="subscription-replication",
    ),
    path(f"{SUBSCRIPTION}/skip-all", subscriptions.SkipAllView.as_view(), name="skip-all"),
    path(f"{SUBSCRIPTION}/skip", subscriptions.SkipView.as_view(), name="skip"),
    path(f"{SUBSCRIPTION}/deadLetterTopic", redrive.DeadLetterTopicView.as_view(), name="dead-letter-topic"),
    path(f"{SUBSCRIPTION}/redrive", redrive.RedriveView.as_view(), name="redrive"),
    path(f"{SUBSCRIPTION}/peek", subscriptions.PeekView.as_view(), name="peek"),
    # Stats
    path(f"{TOPIC}/stats/summary", stats.StatsSummaryView.as_view(), name="stats-summary"),
    path(f"{TOPIC}/stats/history", stats.StatsHistoryView.as_view(), name="stats-history"),
    path("admin/v2/scalable-stats", stats.ClusterStatsView.as_view(), name="cluster-stats"),
    path("admin/v2/scalable-stats/history", stats.ClusterHistoryView.as_view(), name="cluster-stats-history"),
    path(
        "admin/v2/scalable-subscriptions", stats.SubscriptionSearchView.as_view(), name="subscription-search"
    ),
    # Messages
    path(f"{TOPIC}/messages", messages.MessagesView.as_view(), name="messages"),
    path(
        f"{TOPIC}/segments/<str:segment_id>/skipCorruptBatch",
        messages.SkipCorruptBatchView.as_view(),
        name="skip-corrupt-batch",
    ),
    # Producers
    path(f"{TOPIC}/producers", producers.ProducersView.as_view(), name="producers"),
    path(f"{TOPIC}/producers/<str:producer>", producers.ProducerView.as_view(), name="producer"),
    # Segments
    path(f"{TOPIC}/verifyCheckpoint", segments.VerifyCheckpointView.as_view(), name="verify-checkpoint"),
    path(f"{TOPIC}/alignCheckpoint", readers.AlignCheckpointView.as_view(), name="align-checkpoint"),
    path(
        f"{TOPIC}/exportCheckpoint",
        replicated_subscriptions.ExportCheckpointView.as_view(),
        name="export-checkpoint",
    ),
    path(
        f"{TOPIC}/importCheckpoint",
        replicated_subscriptions.ImportCheckpointView.as_view(),
        name="import-checkpoint",
    ),
    path(
        f"{TOPIC}/replication/progress",
        replicated_subscriptions.ExchangeProgressView.as_view(),
        name="replication-progress",
    ),
    path(f"{TOPIC}/positions", segments.PositionsView.as_view(), name="positions"),
    path(f"{TOPIC}/segments/<str:segment_id>/batches", segments.BatchesView.as_view(), name="batches"),
    path(
        f"{TOPIC}/segments/<str:segment_id>/stats", segments.SegmentStatsView.as_view(), name="segment-stats"
    ),
    path(SEGMENT, segments.SegmentView.as_view(), name="segment"),
    path(f"{SEGMENT}/terminate", segments.TerminateSegmentView.as_view(), name="segment-terminate"),
    path(SEGMENT_SUBSCRIPTION, segments.SegmentSubscriptionView.as_view(), name="segment-subscription"),
    path(f"{SEGMENT_SUBSCRIPTION}/backlog", segments.SegmentBacklogView.as_view(), name="segment-backlog"),
    path(f"{SEGMENT_SUBSCRIPTION}/seek", segments.SegmentSeekView.as_view(), name="segment-seek"),
    path(f"{SEGMENT_SUBSCRIPTION}/skip-all", segments.SegmentSkipAllView.as_view(), name="segment-skip-all"),
    # Load
    path(f"{TOPIC}/backlogs", topology.BacklogsView.as_view(), name="backlogs"),
    path(f"{TOPIC}/loadMap", topology.LoadMapView.as_view(), name="load-map"),
    path(
        f"{TOPIC}/segments/<str:segment_id>/splitPoints",
        topology.SplitPointsView.as_view(),
        name="split-points",
    ),
    path(f"{TOPIC}/loads", load.LoadsView.as_view(), name="loads"),
    path(f"{TOPIC}/loadHistory", load.LoadHistoryView.as_view(), name="load-history"),
    path(f"{LOAD}/reports", load.LoadReportView.as_view(), name="load-reports"),
    path(f"{LOAD}/loadHistory", load.RollupReportView.as_view(), name="load-history-reports"),
    path(f"{LOAD}/progress", load.LoadProgressView.as_view(), name="load-progress"),
    # Attached Pulsar clusters
    path(ATTACHMENTS, attached.AttachedClustersView.as_view(), name="attached-clusters"),
    path(f"{ATTACHMENTS}/<str:cluster>", attached.AttachedClusterView.as_view(), name="attached-cluster"),
    path(f"{TOPIC}/attachment", attached.AttachmentView.as_view(), name="attachment"),
    # Transactions
    path(TRANSACTIONS, transactions.TransactionsView.as_view(), name="transactions"),
    path(TRANSACTION, transactions.TransactionView.as_view(), name="transaction"),
    path(f"{TRANSACTION}/commit", transactions.CommitTransactionView.as_view(), name="commit-transaction"),
    path(f"{TRANSACTION}/abort", transactions.AbortTransactionView.as_view(), name="abort-transaction"),
    # Replicated messages
    path(f"{TOPIC}/replication/open", replication_inbound.OpenReplicaView.as_view(), name="replica-open"),
    path(f"{TOPIC}/replication/messages", replication_inbound.ShipmentView.as_view(), name="shipment"),
    path(
        f"{TOPIC}/replication/sources/<str:lineage>",
        replication_rules.SourceView.as_view(),
        name="replication-source",
    ),
    path(
        f"{NAMESPACE}/replication/sources/<str:lineage>",
        replication_rules.NamespaceSourceView.as_view(),
        name="namespace-replication-source",
    ),
    # Peers and replication rules
    path("admin/v2/installation", peers.InstallationView.as_view(), name="installation"),
    path("admin/v2/peers", peers.PeersView.as_view(), name="peers"),
    path("admin/v2/peers/<str:peer>", peers.PeerView.as_view(), name="peer"),
    path(
        "admin/v2/scalable-replication",
        replication_rules.ReplicationView.as_view(),
        name="replication-status",
    ),
    path(TOPIC_RULE, replication_rules.RuleView.as_view(), name="replication-rule"),
    path(f"{TOPIC_RULE}/pause", replication_rules.PauseView.as_view(), name="replication-pause"),
    path(f"{TOPIC_RULE}/resume", replication_rules.ResumeView.as_view(), name="replication-resume"),
    path(f"{TOPIC_RULE}/gaps", replication_rules.GapsView.as_view(), name="replication-gaps"),
    path(NAMESPACE_RULE, replication_rules.NamespaceRuleView.as_view(), name="namespace-replication-rule"),
    path(
        f"{NAMESPACE_RULE}/pause",
        replication_rules.NamespacePauseView.as_view(),
        name="namespace-replication-pause",
    ),
    path(
        f"{NAMESPACE_RULE}/resume",
        replication_rules.NamespaceResumeView.as_view(),
        name="namespace-replication-resume",
    ),
    path(
        f"{NAMESPACE_RULE}/gaps",
        replication_rules.NamespaceGapsView.as_view(),
        name="namespace-replication-gaps",
    ),
    # Tenants and namespaces
    path("admin/v2/namespaces", discovery.NamespaceSearchView.as_view(), name="namespace-search"),
    path("admin/v2/tenants", tenants.TenantsView.as_view(), name="tenants"),
    path(TENANT, tenants.TenantView.as_view(), name="tenant"),
    path(
        "admin/v2/namespaces/<str:tenant>", tenants.TenantNamespacesView.as_view(), name="tenant-namespaces"
    ),
    path(NAMESPACE, namespaces.NamespaceView.as_view(), name="namespace"),
    # Access control
    path("admin/v2/identity", discovery.IdentityView.as_view(), name="identity"),
    *_permissions("tenant", TENANT, access.TenantPermissionsView, access.TenantRolePermissionsView),
    *_permissions(
        "namespace", NAMESPACE, access.NamespacePermissionsView, access.NamespaceRolePermissionsView
    ),
    *_permissions("topic", TOPIC, access.TopicPermissionsView, access.TopicRolePermissionsView),
    path("admin/v2/grants", access.GrantSearchView.as_view(), name="grant-search"),
    path("admin/v2/users", users.UsersView.as_view(), name="users"),
    path("admin/v2/users/<str:username>", users.UserView.as_view(), name="user"),
    path("admin/v2/tokens", access.TokensView.as_view(), name="tokens"),
    path("admin/v2/tokens/<str:token_id>", access.TokenView.as_view(), name="token"),
    path("admin/v2/audit", audit.AuditView.as_view(), name="audit"),
    # Cluster
    path(f"{CLUSTER}/health", cluster.HealthView.as_view(), name="health"),
    path(f"{CLUSTER}/restarts", cluster.RestartsView.as_view(), name="restarts"),
    path("admin/v2/schedules", cluster.SchedulesView.as_view(), name="schedules"),
    path(f"{SCHEDULE}/pause", cluster.PauseScheduleView.as_view(), name="pause-schedule"),
    path(f"{SCHEDULE}/resume", cluster.ResumeScheduleView.as_view(), name="resume-schedule"),
    path(f"{SCHEDULE}/run", cluster.RunScheduleView.as_view(), name="run-schedule"),
    path("admin/v2/nodes", nodes.NodesView.as_view(), name="nodes"),
    path("admin/v2/nodes/<str:node_id>/topics", nodes.LedTopicsView.as_view(), name="led-topics"),
    path("metrics", nodes.MetricsView.as_view(), name="metrics"),
    path("admin/v2/jobs", jobs.JobsView.as_view(), name="jobs"),
    path("admin/v2/jobs/<str:job_id>", jobs.JobView.as_view(), name="job"),
    path("admin/v2/jobs/<str:job_id>/cancel", jobs.CancelJobView.as_view(), name="cancel-job"),
    path("admin/v2/jobs/<str:job_id>/files/<str:file>", jobs.JobFileView.as_view(), name="job-file"),
    # Apache Pulsar's tools
    path("admin/v2/clusters", pulsar_tools.ClusterNamesView.as_view(), name="cluster-names"),
    path(
        "admin/v2/brokers/configuration/runtime",
        pulsar_tools.BrokerConfigurationView.as_view(),
        name="broker-configuration",
    ),
    path("admin/v2/brokers/health", pulsar_tools.BrokerHealthView.as_view(), name="broker-health"),
    path("admin/v2/brokers/version", pulsar_tools.BrokerVersionView.as_view(), name="broker-version"),
    path(f"{NAMESPACE}/retention", pulsar_tools.PulsarRetentionView.as_view(), name="retention-minutes"),
    # API documentation
    path("openapi.json", docs.SchemaView.as_view(), name="openapi"),
]


def is_topic_route(entry: URLPattern) -> bool:
    """Return whether SCALABLE_TOPICS_ENABLED=false disables this route."""
    route = str(entry.pattern)
    has_topic_prefix = not route.startswith(CLUSTER) and route.startswith(
        (TOPICS, SUMMARIES, LOAD, TRANSACTIONS, "admin/v2/segments")
    )
    return (
        has_topic_prefix
        or route.startswith(NAMESPACE_RULE)
        or "scalableTopic" in route
        or route.endswith(("/retention", "/retentionPolicy", "/sessionGrace", "/quota", "/storagePolicy"))
    )
