"""Tenants, grants, service tokens and login links."""

from collections.abc import Iterable

from django.conf import settings
from django.contrib.postgres.fields import ArrayField
from django.db import models
from django.db.models import F, Q, Value
from django.db.models.functions import MD5, Concat

# Tenants, grants and service tokens

ACTIONS = ["produce", "consume", "read", "lookup", "admin", "replicate"]


class Tenant(models.Model):
    """A tenant. Its admin roles can create, manage and delete its namespaces.

    `limits` has the limits that an operator has set, by name.
    """

    name = models.CharField(max_length=255, unique=True)
    admin_roles = ArrayField(models.CharField(max_length=255), default=list)
    limits = models.JSONField(null=True)
    created_at = models.DateTimeField()

    class Meta:
        constraints = [
            models.CheckConstraint(condition=~Q(name=""), name="tenant_named"),
            models.CheckConstraint(
                condition=~Q(name="system") | Q(admin_roles=[]), name="tenant_system_has_no_admins"
            ),
        ]

    def __str__(self) -> str:
        return self.name


class Grant(models.Model):
    """A role's permissions on a tenant, namespace or topic. The namespace and topic need not exist yet.

    The metrics permission applies to the installation, and is the only one granted on the system tenant.

    Version 0.9 fails on an action that it does not know. A grant with `inspect` therefore has `lookup` in its
    place in `actions`, and the true list in `exact_actions`. Read both with `read_actions`.
    """

    tenant = models.CharField(max_length=255)
    namespace = models.CharField(max_length=255, default="", blank=True)
    topic = models.CharField(max_length=255, default="", blank=True)
    role = models.CharField(max_length=255)
    actions = ArrayField(models.CharField(max_length=16))
    exact_actions = ArrayField(models.CharField(max_length=16), null=True)
    created_at = models.DateTimeField()

    class Meta:
        constraints = [
            # Four 255-character names can exceed the size limit of an index entry, so three are hashed.
            models.UniqueConstraint(
                F("tenant"),
                MD5(Concat("namespace", Value("/"), "topic", Value("/"), "role")),
                name="grant_unique",
            ),
            models.CheckConstraint(
                condition=~Q(actions=[]) & Q(actions__contained_by=[*ACTIONS, "metrics"]),
                name="grant_actions",
            ),
            models.CheckConstraint(
                condition=~Q(tenant="") & ~Q(role="") & (Q(topic="") | ~Q(namespace="")), name="grant_scope"
            ),
            models.CheckConstraint(
                condition=~Q(tenant="system") | Q(namespace="", actions=["metrics"]),
                name="grant_never_in_system",
            ),
        ]
        indexes = [models.Index(fields=["tenant", "namespace"], name="grant_by_scope")]

    def __str__(self) -> str:
        return f"{self.role} on {'/'.join(filter(None, (self.tenant, self.namespace, self.topic)))}"


def to_action_columns(actions: Iterable[str]) -> dict[str, list[str] | None]:
    """Return a grant's values for these actions, by column."""
    exact = sorted(actions)
    known = sorted({"lookup" if action == "inspect" else action for action in exact})
    return {"actions": known, "exact_actions": None if exact == known else exact}


def read_actions(actions: list[str], exact_actions: list[str] | None) -> list[str]:
    """Return a grant's sorted actions. Version 0.9 changes only `actions`, which outdates the exact ones."""
    if exact_actions and to_action_columns(exact_actions)["actions"] == actions:
        return exact_actions
    return sorted(actions)


class TemporaryGrant(models.Model):
    """A role's permissions until `ends_at`, in addition to its `Grant` on the same scope.

    It has its own table, so that nothing that copies grants, and no earlier version, can make it permanent.
    """

    tenant = models.CharField(max_length=255)
    namespace = models.CharField(max_length=255, default="", blank=True)
    topic = models.CharField(max_length=255, default="", blank=True)
    role = models.CharField(max_length=255)
    actions = ArrayField(models.CharField(max_length=16))
    ends_at = models.DateTimeField()

    class Meta:
        constraints = [
            models.UniqueConstraint(
                F("tenant"),
                MD5(Concat("namespace", Value("/"), "topic", Value("/"), "role")),
                name="temporary_grant_unique",
            ),
        ]

    def __str__(self) -> str:
        return f"{self.role} until {self.ends_at.isoformat()}"


class ServiceToken(models.Model):
    """Metadata of an issued or revoked token, identified by its `jti` claim. The token is not stored.

    `issuer` is the token id or the user's role whose revocation also revokes this token, or else empty.
    `issuer_mappings` has the role mappings that made the issuer a superuser, each as `KIND/NAME`.
    From `refused_since` to `last_refused_at`, the token kept being presented although it had expired.
    """

    token_id = models.CharField(max_length=64, unique=True)
    role = models.CharField(max_length=255)
    created_by = models.CharField(max_length=255)
    issuer = models.CharField(max_length=255, default="", db_default="", blank=True)
    issuer_mappings = ArrayField(models.TextField(), default=list, db_default=[], blank=True)
    created_at = models.DateTimeField()
    expires_at = models.DateTimeField(null=True)
    revoked_at = models.DateTimeField(null=True)
    last_used_at = models.DateTimeField(null=True)
    refused_since = models.DateTimeField(null=True)
    last_refused_at = models.DateTimeField(null=True)

    class Meta:
        constraints = [
            models.CheckConstraint(condition=~Q(token_id="") & ~Q(role=""), name="service_token_named"),
            models.CheckConstraint(
                condition=Q(revoked_at=None) | Q(revoked_at__gte=F("created_at")),
                name="service_token_revoked",
            ),
        ]
        indexes = [
            models.Index(fields=["token_id"], condition=Q(revoked_at__isnull=False), name="revoked_tokens"),
            models.Index(fields=["issuer"], name="token_by_issuer"),
            models.Index(fields=["last_used_at"], name="token_by_use"),
            models.Index(fields=["last_refused_at"], name="token_by_refusal"),
        ]

    def __str__(self) -> str:
        return f"{self.token_id} ({self.role})"


class TokenCutoff(models.Model):
    """When a user was last deactivated, reactivated or deleted. The user's earlier tokens are invalid."""

    role = models.CharField(max_length=255, primary_key=True)
    changed_at = models.DateTimeField()

    def __str__(self) -> str:
        return self.role


class AccessStamp(models.Model):
    """The version of the access rules, which nodes compare to invalidate their caches.

    Triggers update this single row whenever a tenant or grant changes, a token is revoked or deleted, or a
    subscription loses a role. The services update it when a user's status changes.
    """

    stamp = models.UUIDField()

    class Meta:
        constraints = [models.CheckConstraint(condition=Q(id=1), name="access_stamp_singleton")]

    def __str__(self) -> str:
        return str(self.stamp)


# Single-use login links


class LoginLink(models.Model):
    """A user's unused login link. Only the SHA-256 digest of its token is stored."""

    user = models.OneToOneField(settings.AUTH_USER_MODEL, on_delete=models.CASCADE, primary_key=True)
    digest = models.CharField(max_length=64, unique=True)
    expires_at = models.DateTimeField()

    def __str__(self) -> str:
        return f"Login link of user {self.pk}"
