"""Read-only Django admin pages for users, tenants, grants, tokens and the audit log."""

from typing import Any

from django.contrib import admin
from django.contrib.auth.models import User
from django.db.models import QuerySet
from django.http import HttpRequest
from django.urls import reverse_lazy

from scalable.admin.base import CappedPaginator, ReadOnlyAdmin
from scalable.admin.site import site
from scalable.metadata.audit import IndexedColumn, distinct_values
from scalable.models.access import Grant, ServiceToken, Tenant, read_actions
from scalable.models.audit import AuditEvent

MAX_FILTER_VALUES = 200


class AccessAdmin(ReadOnlyAdmin):
    """A list that links to `console_url`, where its records can be changed."""

    list_before_template = "webui/django_admin_notice.html"


@admin.register(User, site=site)
class UserAdmin(AccessAdmin):
    creation_hint = "Create users in the console or with `scalable-topics users create NAME`."
    console_url = reverse_lazy("webui:access", query={"tab": "users"})
    fields = list_display = ("username", "is_active", "is_superuser", "last_login", "date_joined")
    list_filter = ("is_superuser", "is_active")
    ordering = ("username",)
    search_fields = ("username",)

    def lookup_allowed(self, lookup: str, value: str, request: HttpRequest | None = None) -> bool:
        """Comparisons would reveal a password's hash, one character at a time."""
        return not lookup.startswith("password") and super().lookup_allowed(lookup, value, request)


@admin.register(Grant, site=site)
class GrantAdmin(AccessAdmin):
    creation_hint = "Create grants in the console or with `scalable-topics permissions grant`."
    console_url = reverse_lazy("webui:access", query={"tab": "grants"})
    list_display = ("role", "tenant", "namespace", "topic", "permissions")
    list_filter = ("tenant",)
    search_fields = ("role", "tenant", "namespace", "topic")

    @admin.display(description="Actions")
    def permissions(self, grant: Grant) -> str:
        return ", ".join(read_actions(grant.actions, grant.exact_actions))


@admin.register(Tenant, site=site)
class TenantAdmin(AccessAdmin):
    creation_hint = "Create tenants in the console or with `scalable-topics tenants create NAME`."
    console_url = reverse_lazy("webui:tenants")
    list_display = ("name", "admin_roles", "created_at")
    search_fields = ("name",)


@admin.register(ServiceToken, site=site)
class ServiceTokenAdmin(AccessAdmin):
    creation_hint = "Create tokens in the console or with `scalable-topics tokens issue ROLE`."
    console_url = reverse_lazy("webui:access", query={"tab": "tokens"})
    list_display = (
        "token_id",
        "role",
        "created_by",
        "created_at",
        "last_used_at",
        "expires_at",
        "revoked_at",
    )
    list_filter = ("role",)
    search_fields = ("token_id", "role", "created_by")


class DistinctValueFilter(admin.SimpleListFilter):
    """Offers the distinct values of an indexed column."""

    column: IndexedColumn

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        return [(value, value) for value in distinct_values(self.column, limit=MAX_FILTER_VALUES)]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        return queryset.filter(**{self.column: self.value()}) if self.value() else queryset


class ActionFilter(DistinctValueFilter):
    title = parameter_name = column = "action"


class OutcomeFilter(DistinctValueFilter):
    title = parameter_name = column = "outcome"


@admin.register(AuditEvent, site=site)
class AuditEventAdmin(ReadOnlyAdmin):
    creation_hint = "The server writes audit events. They cannot be added manually."
    list_display = ("at", "actor", "action", "target", "outcome", "address", "request_id")
    list_filter = (ActionFilter, OutcomeFilter)
    paginator = CappedPaginator
    ordering = ("-id",)
    search_fields = ("=actor", "=target", "=request_id")
    show_full_result_count = False
