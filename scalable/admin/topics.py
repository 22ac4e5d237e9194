"""Read-only Django admin pages for topics and nodes. Their actions call the services."""

from collections.abc import Callable
from typing import Any

from django.conf import settings
from django.contrib import admin, messages
from django.db.models import Model, QuerySet
from django.http import HttpRequest
from django.urls import reverse
from django.utils.html import format_html

from scalable.admin.base import CappedPaginator, ReadOnlyAdmin
from scalable.admin.site import get_actor, site
from scalable.domain.errors import ScalableError
from scalable.domain.names import TopicName
from scalable.models.controller import Node
from scalable.models.operations import Operation
from scalable.models.subscriptions import ConsumerRegistration, Subscription
from scalable.models.topics import Segment, Topic
from scalable.services import audit
from scalable.services.operations import requests

MAX_SELECTED_ROWS = 100


class TopicDataAdmin(ReadOnlyAdmin):
    """A large table that is hidden if topics are disabled."""

    paginator = CappedPaginator
    show_full_result_count = False
    list_select_related = ("topic__namespace",)

    def has_view_permission(self, request: HttpRequest, obj: Model | None = None) -> bool:
        return bool(settings.SCALABLE_TOPICS_ENABLED)

    def has_operate_permission(self, request: HttpRequest, obj: Model | None = None) -> bool:
        return not settings.SCALABLE_READ_ONLY

    def get_search_results(self, request: HttpRequest, queryset: QuerySet[Any], search_term: str) -> Any:
        """Also find full topic names, whose parts are stored in separate columns."""
        words = search_term.removeprefix("topic://").replace("/", " ")
        return super().get_search_results(request, queryset, words)


def _topic_fields(prefix: str = "") -> list[str]:
    return [f"{prefix}{field}" for field in ("name", "namespace__name", "namespace__tenant")]


def _topic_name(topic: Topic) -> TopicName:
    return TopicName(topic.namespace.tenant, topic.namespace.name, topic.name)


def _apply(
    request: HttpRequest,
    queryset: QuerySet[Any],
    verb: str,
    service: Callable[..., object],
    arguments: Callable[[Any], dict[str, Any]],
) -> None:
    """Call a service for each selected row. A rejected row is reported and does not stop the others."""
    rows = list(queryset[: MAX_SELECTED_ROWS + 1])
    if len(rows) > MAX_SELECTED_ROWS:
        messages.error(request, f"Select at most {MAX_SELECTED_ROWS} rows. Nothing was changed.")
        return

    actor = get_actor(request)
    accepted_count = 0
    for row in rows:
        name = _topic_name(row.topic)
        try:
            service(name=name, actor=actor, **arguments(row))
            accepted_count += 1
        except ScalableError as error:
            audit.record_denied(action=f"operation.{verb}", target=str(name), outcome=error.code, actor=actor)
            messages.error(request, format_html("{}: {} {}", name.path, error.reason, error.hint))

    if accepted_count:
        messages.success(
            request, f"{verb.capitalize()} requested for {accepted_count} of {len(rows)} selected."
        )


@admin.register(Topic, site=site)
class TopicAdmin(TopicDataAdmin):
    creation_hint = "Create topics in the console or with `scalable-topics topics create TOPIC`."
    list_display = ("name", "namespace", "epoch", "active_segments", "sealed_segments", "created_at", "links")
    list_select_related = ("namespace",)
    search_fields = _topic_fields()

    @admin.display(description="Open")
    def links(self, topic: Topic) -> str:
        return format_html(
            '<a class="underline" href="{}">Segments</a> · <a class="underline" href="{}">Console</a>',
            reverse("admin:scalable_segment_changelist", query={"topic__id__exact": topic.pk}),
            reverse("webui:topic-overview", args=[topic.namespace.tenant, topic.namespace.name, topic.name]),
        )


@admin.register(Segment, site=site)
class SegmentAdmin(TopicDataAdmin):
    creation_hint = "Splits and merges create segments. Select a segment in the list to split it."
    list_display = ("segment_id", "topic", "hash_range", "state", "parent_ids", "child_ids", "created_at")
    list_filter = ("state",)
    search_fields = ("=segment_id", *_topic_fields("topic__"))
    actions = ("split",)

    @admin.display(ordering="hash_start")
    def hash_range(self, segment: Segment) -> str:
        return f"{segment.hash_start:04x}-{segment.hash_end:04x}"

    @admin.action(description="Split selected segments in half", permissions=["operate"])
    def split(self, request: HttpRequest, queryset: QuerySet[Segment]) -> None:
        _apply(request, queryset, "split", requests.request_split, lambda row: {"segment_id": row.segment_id})


@admin.register(Subscription, site=site)
class SubscriptionAdmin(TopicDataAdmin):
    creation_hint = "Create subscriptions in the console or with `scalable-topics subscriptions create`."
    list_display = ("name", "topic", "type", "exclusive", "holds_pruning", "created_at")
    list_filter = ("type",)
    search_fields = ("name", *_topic_fields("topic__"))


@admin.register(ConsumerRegistration, site=site)
class ConsumerRegistrationAdmin(TopicDataAdmin):
    creation_hint = "Consumers register when they connect."
    list_display = ("name", "subscription", "subscription__topic", "created_at")
    list_select_related = ("subscription__topic__namespace",)
    search_fields = ("name", "subscription__name", *_topic_fields("subscription__topic__"))


@admin.register(Operation, site=site)
class OperationAdmin(TopicDataAdmin):
    creation_hint = "Split or merge segments to start an operation."
    list_display = ("id", "topic", "kind", "phase", "outcome", "actor", "created_at")
    list_filter = ("kind", "outcome")
    ordering = ("-created_at",)
    search_fields = ("^id", "actor", *_topic_fields("topic__"))
    actions = ("abort", "retry")

    @admin.action(description="Abort selected operations", permissions=["operate"])
    def abort(self, request: HttpRequest, queryset: QuerySet[Operation]) -> None:
        _apply(
            request, queryset, "abort", requests.abort_operation, lambda row: {"operation_id": str(row.pk)}
        )

    @admin.action(description="Retry selected operations", permissions=["operate"])
    def retry(self, request: HttpRequest, queryset: QuerySet[Operation]) -> None:
        _apply(
            request, queryset, "retry", requests.retry_operation, lambda row: {"operation_id": str(row.pk)}
        )


@admin.register(Node, site=site)
class NodeAdmin(ReadOnlyAdmin):
    creation_hint = "Nodes register when they start."
    list_display = ("url", "id", "started_at", "heartbeat_at")
    ordering = ("-heartbeat_at",)
    search_fields = ("url", "^id")
