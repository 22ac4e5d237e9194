"""Django admin pages for users, tenants, grants, tokens and the audit log.

Access changes go through the services, so they are validated, audited and published like REST changes.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from django import forms
from django.contrib import admin, messages
from django.contrib.auth.admin import UserAdmin
from django.contrib.auth.models import User
from django.db import transaction
from django.db.models import Model, QuerySet
from django.http import HttpRequest
from unfold import forms as themed_forms  # type: ignore[import-untyped]
from unfold import widgets

from scalable.admin.base import CappedPaginator, NoAddAdmin, ReadOnlyAdmin, StrictModelAdmin
from scalable.admin.site import get_actor, site
from scalable.domain.access import Scope, find_username, user_role
from scalable.domain.errors import ScalableError
from scalable.domain.identity import is_external_user
from scalable.domain.tokens import TokenRecord
from scalable.metadata.access import find_user, lock_user
from scalable.metadata.audit import IndexedColumn, distinct_values
from scalable.metadata.clock import to_datetime
from scalable.models.access import ACTIONS, Grant, ServiceToken, Tenant
from scalable.models.audit import AuditEvent
from scalable.services import audit
from scalable.services.access import grants, tenants, tokens, users

if TYPE_CHECKING:  # These classes are generic only in the type stubs.
    ModelForm = forms.ModelForm[Model]
    BaseUserAdmin = UserAdmin[User]
else:
    ModelForm = forms.ModelForm
    BaseUserAdmin = UserAdmin

MAX_FILTER_VALUES = 200
MAX_NAMED_TOKENS = 100


class MergingForm(ModelForm):
    """Keeps the current value of each field that the user did not touch.

    A browser posts all fields. Correcting an email address could otherwise reactivate a user whom someone
    else has deactivated since the page was loaded.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        for name, field in self.fields.items():
            is_omitted = self.is_bound and field.hidden_widget().value_omitted_from_data(
                self.data, self.files, self.add_initial_prefix(name)
            )
            field.show_hidden_initial = self.instance.pk is not None and not (field.disabled or is_omitted)

    def full_clean(self) -> None:
        untouched_fields = [
            field
            for name, field in self.fields.items()
            if self.is_bound and field.show_hidden_initial and name not in self.changed_data
        ]

        for field in untouched_fields:  # Django takes a disabled field's value from the row.
            field.disabled = True
        super().full_clean()
        for field in untouched_fields:
            field.disabled = False


class UserForm(MergingForm, themed_forms.UserChangeForm):  # type: ignore[misc]
    """Names the tokens that a change would revoke, and saves it only after a confirmation."""

    revoke_tokens = forms.BooleanField(
        required=False,
        widget=widgets.UnfoldBooleanSwitchWidget,
        label="Confirm that tokens end",
        help_text="Leave this off at first. If the change would revoke tokens, saving then only lists them.",
    )

    def clean(self) -> dict[str, Any]:
        cleaned = super().clean() or {}
        if self.errors or cleaned["revoke_tokens"]:
            return cleaned

        if ending_tokens := self._list_ending_tokens(cleaned):
            advice = (
                "This change revokes the following tokens, and stops the applications that use them."
                " Confirm that under Status, or use the console, which can keep the tokens issued for others."
            )
            raise forms.ValidationError([advice, *_describe_tokens(ending_tokens)])
        return cleaned

    def _list_ending_tokens(self, cleaned: dict[str, Any]) -> list[TokenRecord]:
        username = self.initial["username"]
        ending_tokens: list[TokenRecord] = []
        if not cleaned["is_active"]:
            ending_tokens += users.list_ending_tokens(username=username, change="deactivate")
        if not cleaned["is_superuser"]:
            ending_tokens += users.list_ending_tokens(username=username, change="demote")
        if cleaned["username"] != username:
            ending_tokens += users.list_tokens_ended_by_renaming(role=user_role(username))
        return tokens.select_valid(ending_tokens)


def _describe_tokens(records: list[TokenRecord]) -> list[str]:
    lines = []
    for record in records[:MAX_NAMED_TOKENS]:
        used_at_ms = record.last_used_at_ms
        last_use = f"{to_datetime(used_at_ms):%Y-%m-%d %H:%M} UTC" if used_at_ms else "none recorded"
        lines.append(f"Token {record.token_id} of {record.role} (last use: {last_use})")

    if len(records) > MAX_NAMED_TOKENS:
        lines.append(f"And {len(records) - MAX_NAMED_TOKENS:,} more")
    return lines


class AuditedAdmin(StrictModelAdmin):
    """Records changes to users in the audit log, without passwords."""

    def changelist_view(self, request: HttpRequest, extra_context: Any = None) -> Any:
        """Commit a bulk deletion together with its audit events. Django's other views are already atomic."""
        with transaction.atomic():
            return super().changelist_view(request, extra_context)

    def log_addition(self, request: HttpRequest, obj: Any, message: Any) -> Any:
        self._record(request, "create", obj)
        return super().log_addition(request, obj, message)

    def log_change(self, request: HttpRequest, obj: Any, message: Any) -> Any:
        self._record(request, "change", obj, changed=_changed_fields(message))
        return super().log_change(request, obj, message)

    def log_deletions(self, request: HttpRequest, queryset: Any) -> Any:
        for row in queryset:
            self._record(request, "delete", row)
        return super().log_deletions(request, queryset)

    def _record(self, request: HttpRequest, verb: str, row: Any, **extra: Any) -> None:
        state = {**_get_flags(row), **extra}
        change = {"before": state} if verb == "delete" else {"after": state}
        audit.record(f"user.{verb}", f"users/{row}", actor=get_actor(request), **change)


def _get_flags(row: User) -> dict[str, Any]:
    return {"active": row.is_active, "staff": row.is_staff, "superuser": row.is_superuser}


def _changed_fields(message: Any) -> list[str]:
    """Return the field names from an admin change message, or the message itself if it is plain text."""
    if not isinstance(message, list):
        return [str(message)]

    names = []
    for entry in message:
        names += [str(field) for field in entry.get("changed", {}).get("fields", ())]
    return names


@admin.register(User, site=site)
class AuditedUserAdmin(AuditedAdmin, BaseUserAdmin):
    """Keeps a user's grants and tokens in sync when the user is renamed, deactivated or deleted."""

    # Only grants give access, so Django's groups and permissions would have no effect.
    fieldsets = (
        (None, {"fields": ("username", "password")}),
        ("Personal info", {"fields": ("first_name", "last_name", "email")}),
        ("Status", {"fields": ("is_active", "is_staff", "is_superuser", "revoke_tokens")}),
        ("Important dates", {"fields": ("last_login", "date_joined")}),
    )
    list_filter = ("is_staff", "is_superuser", "is_active")
    form = UserForm
    add_form = themed_forms.UserCreationForm
    add_fieldsets = UserAdmin.add_fieldsets
    change_password_form = themed_forms.AdminPasswordChangeForm

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """A password or a new name would turn an external user into a local one."""
        is_external = obj is not None and is_external_user(obj.get_username())
        return not is_external and super().has_change_permission(request, obj)

    def save_model(self, request: HttpRequest, obj: User, form: Any, change: bool) -> None:
        previous_roles = _lock_roles(User.objects.filter(pk=obj.pk))
        previous_role = previous_roles[0] if previous_roles else None
        before = None if previous_role is None else find_user(str(find_username(previous_role)))

        super().save_model(request, obj, form, change)
        if previous_role is None or before is None:  # The user is new.
            return

        after = lock_user(obj.get_username())
        if after.username != before.username:
            users.rename_role(role=previous_role, to=user_role(after.username), actor=get_actor(request))
        users.apply_status(before=before, after=after, actor=get_actor(request))

    def get_deleted_objects(self, objs: Any, request: HttpRequest) -> Any:
        """Add the tokens that end with the users to the confirmation page."""
        deleted, *others = super().get_deleted_objects(objs, request)

        ending_tokens: list[TokenRecord] = []
        for user in objs:
            ending_tokens += users.list_ending_tokens(username=user.get_username(), change="delete")
        return [*deleted, *_describe_tokens(tokens.select_valid(ending_tokens))], *others

    def delete_model(self, request: HttpRequest, obj: User) -> None:
        self.delete_queryset(request, User.objects.filter(pk=obj.pk))

    def delete_queryset(self, request: HttpRequest, queryset: QuerySet[User]) -> None:
        roles = _lock_roles(queryset)
        super().delete_queryset(request, queryset)
        users.delete_role(roles=roles, actor=get_actor(request))


def _lock_roles(users: QuerySet[User]) -> list[str]:
    """Lock the users against renaming and return their roles."""
    rows = User.objects.select_for_update().filter(pk__in=users.values("pk")).order_by("pk")
    return [user_role(name) for name in rows.values_list("username", flat=True)]


def _validate_by_dry_run(call: Callable[[], None]) -> None:
    """Call a service and roll it back, converting its error to a form error."""
    try:
        with transaction.atomic():
            call()
            transaction.set_rollback(True)
    except ScalableError as error:
        raise forms.ValidationError(f"{error.reason} {error.hint}") from error


class GrantForm(MergingForm):
    actions = forms.MultipleChoiceField(
        choices=[(action, action) for action in ACTIONS], widget=widgets.UnfoldAdminSelectMultipleWidget
    )

    class Meta:
        model = Grant
        fields = ("tenant", "namespace", "topic", "role", "actions")
        help_texts = {"role": "A token's role, or user:NAME for a console user."}

    def clean(self) -> dict[str, Any]:
        cleaned = super().clean() or {}
        if not self.errors:
            row: Any = self.instance
            _validate_by_dry_run(lambda: save_grant(row, cleaned, actor="form validation"))
        return cleaned


def save_grant(row: Grant, cleaned: dict[str, Any], *, actor: str) -> None:
    """Save the grant from a form. If its role or scope changed, revoke the old grant."""
    scope = Scope(cleaned["tenant"], cleaned["namespace"], cleaned["topic"])
    before = Grant.objects.filter(pk=row.pk).first()
    role = cleaned["role"]
    actions = cleaned["actions"]

    if before is None or (_get_scope(before), before.role) == (scope, role):
        grants.grant(scope=scope, role=role, actions=actions, actor=actor)
    else:
        old_scope = _get_scope(before)
        grants.move(
            scope=old_scope, role=before.role, to_scope=scope, to_role=role, actions=actions, actor=actor
        )


def _get_scope(row: Grant) -> Scope:
    return Scope(row.tenant, row.namespace, row.topic)


@admin.register(Grant, site=site)
class GrantAdmin(StrictModelAdmin):
    form = GrantForm
    list_display = ("role", "tenant", "namespace", "topic", "actions")
    list_filter = ("tenant",)
    search_fields = ("role", "tenant", "namespace", "topic")

    def save_model(self, request: HttpRequest, obj: Grant, form: Any, change: bool) -> None:
        save_grant(obj, form.cleaned_data, actor=get_actor(request))
        saved = Grant.objects.get(tenant=obj.tenant, namespace=obj.namespace, topic=obj.topic, role=obj.role)
        obj.pk = saved.pk

    def delete_model(self, request: HttpRequest, obj: Grant) -> None:
        grants.revoke(scope=_get_scope(obj), role=obj.role, actor=get_actor(request))

    def delete_queryset(self, request: HttpRequest, queryset: QuerySet[Grant]) -> None:
        chosen = {(_get_scope(row), row.role) for row in queryset}
        grants.revoke_all(chosen=chosen, actor=get_actor(request))


class TenantForm(MergingForm):
    class Meta:
        model = Tenant
        fields = ("admin_roles",)

    def clean(self) -> dict[str, Any]:
        cleaned = super().clean() or {}
        if not self.errors:
            row: Any = self.instance
            admin_roles = cleaned["admin_roles"]
            _validate_by_dry_run(
                lambda: tenants.update_tenant(
                    tenant=row.name, admin_roles=admin_roles, actor="form validation"
                )
            )
        return cleaned


@admin.register(Tenant, site=site)
class TenantAdmin(NoAddAdmin):
    creation_hint = "Create tenants in the console or with `scalable-topics tenants create NAME`."
    form = TenantForm
    list_display = ("name", "admin_roles", "created_at")
    search_fields = ("name",)

    def has_delete_permission(self, request: HttpRequest, obj: Model | None = None) -> bool:
        return False

    def save_model(self, request: HttpRequest, obj: Tenant, form: Any, change: bool) -> None:
        admin_roles = form.cleaned_data["admin_roles"]
        tenants.update_tenant(tenant=obj.name, admin_roles=admin_roles, actor=get_actor(request))


@admin.register(ServiceToken, site=site)
class ServiceTokenAdmin(ReadOnlyAdmin):
    creation_hint = "Create tokens in the console or with `scalable-topics tokens issue ROLE`."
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
    actions = ("revoke",)

    @admin.action(description="Revoke selected tokens")
    def revoke(self, request: HttpRequest, queryset: QuerySet[ServiceToken]) -> None:
        for row in queryset:
            tokens.revoke_token(token_id=row.token_id, actor=get_actor(request))
        messages.success(request, "The tokens were revoked. Their connections are being closed.")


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
