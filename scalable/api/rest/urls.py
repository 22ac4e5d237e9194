"""Every REST door, by its path; the dashboard and the API are told apart by the prefix `/admin/v2/`.

REST doors of tenants, namespaces and single segments, and of the questions about a topic's layout.

The roots of all REST paths.
"""

from django.urls import URLPattern, path

from scalable.api.rest.views import (
    access,
    audit,
    autoscale,
    docs,
    jobs,
    load,
    namespaces,
    operations,
    segments,
    subscriptions,
    tenants,
    topics,
)
from scalable.api.rest.views import nodes as metrics
from scalable.api.rest.views import segments as segment_stats
from scalable.api.rest.views import topics as properties
from scalable.api.rest.views.base import EndpointView

TOPICS = "admin/v2/scalable"
TOPIC = f"{TOPICS}/<str:tenant>/<str:namespace>/<str:topic>"
SUBSCRIPTION = f"{TOPIC}/subscriptions/<str:subscription>"
FIGURES = "admin/v2/scalable-topics"
TENANT = "admin/v2/tenants/<str:tenant>"
NAMESPACE = "admin/v2/namespaces/<str:tenant>/<str:namespace>"
LOAD = "admin/v2/scalable-load"
SEGMENT = "admin/v2/segments/<str:tenant>/<str:namespace>/<str:topic>/<str:descriptor>"


SEGMENT_SUBSCRIPTION = f"{SEGMENT}/subscription/<str:subscription>"

_admin_patterns: list[URLPattern] = [
    path("admin/v2/tenants", tenants.TenantsView.as_view(), name="tenants"),
    path(TENANT, tenants.TenantView.as_view(), name="tenant"),
    path(
        "admin/v2/namespaces/<str:tenant>", tenants.TenantNamespacesView.as_view(), name="tenant-namespaces"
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
    path(f"{TOPIC}/locate", topics.LocateView.as_view(), name="locate"),
    path(f"{TOPIC}/lineage", topics.LineageView.as_view(), name="lineage"),
    path(f"{TOPIC}/prunedSegments", topics.HistoryView.as_view(), name="pruned-segments"),
    path(f"{TOPIC}/operations/<str:operation_id>/retry", operations.RetryView.as_view(), name="retry"),
    path(f"{TOPIC}/migrate", topics.MigrateView.as_view(), name="migrate"),
    path(
        f"{TOPIC}/segments/<str:segment_id>/stats",
        segment_stats.SegmentStatsView.as_view(),
        name="segment-stats",
    ),
    path(SEGMENT, segment_stats.SegmentView.as_view(), name="segment"),
    path(f"{SEGMENT}/terminate", segment_stats.TerminateSegmentView.as_view(), name="segment-terminate"),
    path(SEGMENT_SUBSCRIPTION, segment_stats.SegmentSubscriptionView.as_view(), name="segment-subscription"),
    path(
        f"{SEGMENT_SUBSCRIPTION}/backlog", segment_stats.SegmentBacklogView.as_view(), name="segment-backlog"
    ),
    path(f"{SEGMENT_SUBSCRIPTION}/seek", segment_stats.SegmentSeekView.as_view(), name="segment-seek"),
    path(
        f"{SEGMENT_SUBSCRIPTION}/skip-all",
        segment_stats.SegmentSkipAllView.as_view(),
        name="segment-skip-all",
    ),
]


def _permissions(
    name: str, root: str, every: type[EndpointView], one: type[EndpointView]
) -> tuple[URLPattern, URLPattern]:
    return (
        path(f"{root}/permissions", every.as_view(), name=f"{name}-permissions"),
        path(f"{root}/permissions/<str:role>", one.as_view(), name=f"{name}-role-permissions"),
    )


urlpatterns: list[URLPattern] = [
    *_admin_patterns,
    path(f"{TOPICS}/<str:tenant>/<str:namespace>", properties.NamespaceView.as_view(), name="namespace"),
    path(f"{FIGURES}/<str:tenant>/<str:namespace>", properties.TopicSummariesView.as_view(), name="figures"),
    path(TOPIC, properties.TopicView.as_view(), name="topic"),
    path(f"{TOPIC}/properties", properties.PropertiesView.as_view(), name="properties"),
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
    path(f"{TOPIC}/decisions", autoscale.DecisionsView.as_view(), name="decisions"),
    path(
        f"{TOPIC}/decisions/preview",
        autoscale.DecisionPreviewView.as_view(),
        name="decision-preview",
    ),
    path(f"{TOPIC}/autoScalePolicy", autoscale.PolicyView.as_view(), name="policy"),
    path(
        f"{TOPIC}/autoScalePolicy/effective",
        autoscale.EffectivePolicyView.as_view(),
        name="effective-policy",
    ),
    path(f"{TOPIC}/loads", load.LoadsView.as_view(), name="loads"),
    path(f"{TOPIC}/tiles", load.LoadHistoryView.as_view(), name="tiles"),
    path(f"{TOPIC}/positions", segments.PositionsView.as_view(), name="positions"),
    path(f"{TOPIC}/segments/<str:segment_id>/batches", segments.BatchesView.as_view(), name="batches"),
    path(f"{TOPIC}/stats", subscriptions.TopicStatsView.as_view(), name="topic-stats"),
    path(f"{TOPIC}/subscriptions", subscriptions.SubscriptionsView.as_view(), name="subscriptions"),
    path(SUBSCRIPTION, subscriptions.SubscriptionView.as_view(), name="subscription"),
    path(f"{SUBSCRIPTION}/assignments", subscriptions.AssignmentsView.as_view(), name="assignments"),
    path(f"{SUBSCRIPTION}/seek", subscriptions.SeekView.as_view(), name="seek"),
    path(f"{SUBSCRIPTION}/skip-all", subscriptions.SkipAllView.as_view(), name="skip-all"),
    path(f"{SUBSCRIPTION}/skip", subscriptions.SkipView.as_view(), name="skip"),
    path(f"{SUBSCRIPTION}/peek", subscriptions.PeekView.as_view(), name="peek"),
    path(f"{LOAD}/reports", load.LoadReportView.as_view(), name="load-reports"),
    path(f"{LOAD}/tiles", load.RollupReportView.as_view(), name="tile-reports"),
    path("admin/v2/nodes", metrics.NodesView.as_view(), name="nodes"),
    path("admin/v2/nodes/<str:node_id>/topics", metrics.LedTopicsView.as_view(), name="led-topics"),
    path("admin/v2/jobs", jobs.JobsView.as_view(), name="jobs"),
    path("admin/v2/jobs/<str:job_id>", jobs.JobView.as_view(), name="job"),
    path("admin/v2/jobs/<str:job_id>/cancel", jobs.CancelJobView.as_view(), name="cancel-job"),
    path("admin/v2/jobs/<str:job_id>/files/<str:file>", jobs.JobFileView.as_view(), name="job-file"),
    path(f"{TOPIC}/lifetimes", namespaces.TopicLifetimesView.as_view(), name="lifetimes"),
    path(NAMESPACE, namespaces.NamespaceLifeView.as_view(), name="namespace-life"),
    path(f"{NAMESPACE}/lifetimes", namespaces.NamespaceLifetimesView.as_view(), name="namespace-lifetimes"),
    path("metrics", metrics.MetricsView.as_view(), name="metrics"),
    *_permissions("tenant", TENANT, access.TenantPermissionsView, access.TenantRolePermissionsView),
    *_permissions(
        "namespace",
        NAMESPACE,
        access.NamespacePermissionsView,
        access.NamespaceRolePermissionsView,
    ),
    *_permissions("topic", TOPIC, access.TopicPermissionsView, access.TopicRolePermissionsView),
    path("admin/v2/audit", audit.AuditView.as_view(), name="audit"),
    path("admin/v2/tokens", access.TokensView.as_view(), name="tokens"),
    path("admin/v2/tokens/<str:token_id>", access.TokenView.as_view(), name="token"),
    path("openapi.json", docs.DescriptionView.as_view(), name="openapi"),
    path("docs", docs.PagesView.as_view(), name="docs"),
]


def is_of_topics(entry: URLPattern) -> bool:
    """True for the doors of scalable topics themselves, as Pulsar has them, and those beside them."""
    route = str(entry.pattern)
    of_their_own = route.startswith((TOPICS, FIGURES, LOAD, "admin/v2/segments"))
    return of_their_own or "scalableTopic" in route or route.endswith("/lifetimes")
