"""Role mappings and the users of the identity provider."""

from django.conf import settings
from django.contrib.postgres.fields import ArrayField
from django.db import models
from django.db.models import Q


class MappedRole(models.Model):
    """The role of the callers that have a group, a certificate subject or a name in an external token."""

    kind = models.CharField(max_length=16)
    name = models.CharField(max_length=512)
    role = models.CharField(max_length=255)

    class Meta:
        constraints = [
            models.UniqueConstraint(fields=["kind", "name"], name="mapped_role_unique"),
            models.CheckConstraint(
                condition=Q(kind__in=["group", "certificate", "token"]) & ~Q(name=""), name="mapped_role_name"
            ),
            models.CheckConstraint(condition=~Q(role__regex="^(user:|topic:|$)"), name="mapped_role_role"),
        ]

    def __str__(self) -> str:
        return f"{self.kind} {self.name}: {self.role}"


class ExternalProfile(models.Model):
    """What the identity provider said about a user at the last login."""

    user = models.OneToOneField(
        settings.AUTH_USER_MODEL, on_delete=models.CASCADE, primary_key=True, related_name="profile"
    )
    display_name = models.CharField(max_length=512)
    groups = ArrayField(models.CharField(max_length=512))

    def __str__(self) -> str:
        return self.display_name
