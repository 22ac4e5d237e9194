"""The table of the audit: who did what to what, when, with which outcome; rows are added and never changed.

A trigger of the migration refuses to change or delete a row that is younger than thirty days.

Tables of the administrative doors.
"""

from django.db import models
from django.db.models import Q


class AuditEvent(models.Model):
    """One thing that somebody did or tried; `outcome` is `done`, or the code of the error."""

    at = models.DateTimeField()
    actor = models.CharField(max_length=300)
    action = models.CharField(max_length=64)
    target = models.CharField(max_length=1024)
    before = models.JSONField(null=True)
    after = models.JSONField(null=True)
    request_id = models.CharField(max_length=64, default="", blank=True)
    outcome = models.CharField(max_length=64)

    class Meta:
        indexes = [
            models.Index(fields=["at"], name="audit_by_time"),
            models.Index(fields=["target", "-id"], name="audit_by_target"),
            models.Index(fields=["actor", "-id"], name="audit_by_actor"),
            models.Index(fields=["action", "-id"], name="audit_by_action"),
            models.Index(fields=["outcome", "-id"], name="audit_by_outcome"),
        ]


class IdempotentRequest(models.Model):
    """A request that came with an idempotency key, and its answer once there is one.

    While it is worked on, `status` is NULL; what is not answered by `expires_at` may be done again, unless
    `is_done` tells that its effect was committed.
    """

    role = models.CharField(max_length=255)
    key = models.CharField(max_length=255)
    fingerprint = models.CharField(max_length=64)
    status = models.IntegerField(null=True)
    is_done = models.BooleanField(db_default=False)
    body = models.TextField(default="")
    headers = models.JSONField(default=dict)
    expires_at = models.DateTimeField(db_index=True)

    class Meta:
        constraints = [
            models.UniqueConstraint(fields=["role", "key"], name="idempotent_request_unique"),
            models.CheckConstraint(
                condition=Q(status=None) | Q(status__gte=200, status__lt=500),
                name="idempotent_request_status",
            ),
        ]
