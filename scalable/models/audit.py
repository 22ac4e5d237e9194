"""The audit log and idempotency keys."""

from django.db import models
from django.db.models import F, Func, Q, Value

from scalable.domain.access import READ_ACTION

TARGET_TOPIC = Func(
    "target", Value("[^/]+/[^/]+/[^/]+"), function="substring", output_field=models.TextField()
)
"""The `tenant/namespace/topic` in the target of an event on a topic, its subscriptions or its grants."""
IS_READ = Q(action=READ_ACTION)
IS_CHANGE = (
    Q(outcome="done") & ~Q(action__startswith="operation.") & ~Q(action__startswith="segment.") & ~IS_READ
)
"""Leaves out refused requests, reads, and the many events of autoscaling."""
CURRENT_TRANSACTION = Func(
    template="pg_current_xact_id()::text::bigint", output_field=models.BigIntegerField()
)


class AuditEvent(models.Model):
    """An action that was performed or attempted. `outcome` is `done` or an error code.

    A trigger rejects all updates, and deletions of events that are less than 30 days old.
    """

    at = models.DateTimeField()
    actor = models.CharField(max_length=300)
    action = models.CharField(max_length=64)
    target = models.CharField(max_length=1024)
    before = models.JSONField(null=True)
    after = models.JSONField(null=True)
    request_id = models.CharField(max_length=64, default="", blank=True)
    outcome = models.CharField(max_length=64)
    address = models.CharField(max_length=64, db_default="", blank=True)
    token_id = models.CharField(max_length=64, db_default="", blank=True)
    # Ids do not follow the order of commits, so they cannot say which events a reader has seen.
    transaction_id = models.BigIntegerField(null=True, db_default=CURRENT_TRANSACTION)

    class Meta:
        indexes = [
            models.Index(fields=["at"], name="audit_by_time"),
            models.Index(fields=["target", "-id"], name="audit_by_target"),
            models.Index(fields=["actor", "-id"], name="audit_by_actor"),
            models.Index(fields=["action", "-id"], name="audit_by_action"),
            models.Index(fields=["outcome", "-id"], name="audit_by_outcome"),
            models.Index(TARGET_TOPIC, F("id").desc(), condition=IS_CHANGE, name="audit_changes_by_topic"),
            models.Index(fields=["target", "at"], condition=IS_READ, name="audit_reads_by_topic"),
            models.Index(
                fields=["transaction_id"],
                condition=Q(transaction_id__isnull=False),
                name="audit_by_transaction",
            ),
        ]

    def __str__(self) -> str:
        return f"{self.actor}: {self.action} {self.target}"


class IdempotentRequest(models.Model):
    """A request with an idempotency key, and its stored response.

    `status` is NULL while the request is in progress. A request with no response by `expires_at` may run
    again, unless `is_done` shows that its change was committed.
    """

    role = models.CharField(max_length=255)
    key = models.CharField(max_length=255)
    fingerprint = models.CharField(max_length=64)
    status = models.IntegerField(null=True)
    is_done = models.BooleanField(db_default=False)
    body = models.TextField(default="")
    headers = models.JSONField(default=dict)
    expires_at = models.DateTimeField()  # With an index, storing a response would rewrite all index entries.

    class Meta:
        constraints = [
            models.UniqueConstraint(fields=["role", "key"], name="idempotent_request_unique"),
            models.CheckConstraint(
                condition=Q(status=None) | Q(status__gte=200, status__lt=500),
                name="idempotent_request_status",
            ),
        ]

    def __str__(self) -> str:
        return f"{self.key} ({self.role})"
