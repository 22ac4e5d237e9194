"""Durable operations that change a topic's layout."""

from django.db import models
from django.db.models import Q

from scalable.models.topics import Topic


class Operation(models.Model):
    """A split, merge or rebucket with its plan, phase and worker lease.

    `timings` maps each phase to its duration in milliseconds. `explanation` is the autoscaler's reason in
    words, which outlives the decision.
    """

    id = models.UUIDField(primary_key=True)
    topic = models.ForeignKey(Topic, on_delete=models.CASCADE, related_name="operations")
    kind = models.CharField(max_length=8)
    plan = models.JSONField()
    phase = models.CharField(max_length=20)
    outcome = models.CharField(max_length=9, null=True)
    error = models.JSONField(null=True)
    actor = models.CharField(max_length=255)
    reason = models.CharField(max_length=255)
    explanation = models.TextField(null=True)
    epoch = models.BigIntegerField(null=True)
    lease_holder = models.CharField(max_length=255, null=True)
    lease_token = models.BigIntegerField(default=0)
    lease_expires_at = models.DateTimeField(null=True)
    attempts = models.IntegerField(default=0)
    timings = models.JSONField(default=dict)
    created_at = models.DateTimeField()
    finished_at = models.DateTimeField(null=True)

    class Meta:
        indexes = [
            models.Index(fields=["topic", "-created_at"], name="operation_by_topic"),
            models.Index(fields=["-created_at"], name="operation_by_time"),
            models.Index(fields=["lease_expires_at"], condition=Q(outcome=None), name="operation_unfinished"),
            models.Index(fields=["topic"], condition=Q(outcome=None), name="operation_unfinished_by_topic"),
            models.Index(
                fields=["topic", "finished_at"],
                condition=Q(outcome__in=["FAILED", "ABORTED"]),
                name="operation_failed_by_topic",
            ),
        ]

    def __str__(self) -> str:
        return f"{self.kind} {self.id}"


class OperationClaim(models.Model):
    """Reserves a segment for one unfinished operation. Operations on other segments can run concurrently."""

    operation = models.ForeignKey(Operation, on_delete=models.CASCADE, related_name="claims")
    topic = models.ForeignKey(Topic, on_delete=models.CASCADE)
    segment_id = models.BigIntegerField()

    class Meta:
        constraints = [models.UniqueConstraint(fields=["topic", "segment_id"], name="operation_claim_unique")]

    def __str__(self) -> str:
        return f"Segment {self.segment_id} of topic #{self.topic_id}"
