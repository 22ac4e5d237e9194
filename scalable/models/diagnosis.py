"""The problems that the last diagnosis found."""

from django.db import models
from django.db.models import Q


class Problem(models.Model):
    """A current problem. It is hidden until `is_open` is set, and deleted when it ends.

    `incarnation` is not a foreign key, because the next diagnosis must still report that the problems of a
    deleted topic have ended.
    """

    kind = models.CharField(max_length=16)
    severity = models.CharField(max_length=8)
    tenant = models.CharField(max_length=255, blank=True)
    namespace = models.CharField(max_length=255, blank=True)
    topic = models.CharField(max_length=255, blank=True)
    incarnation = models.BigIntegerField(null=True)
    subject = models.TextField(blank=True)
    summary = models.TextField()
    fix = models.TextField()
    details = models.JSONField()
    started_at_ms = models.BigIntegerField()
    found_at_ms = models.BigIntegerField()
    is_open = models.BooleanField()

    class Meta:
        # One index of all three names and the subject would exceed the size of a B-tree entry.
        constraints = [
            models.UniqueConstraint(
                fields=["incarnation", "kind", "subject"],
                condition=Q(incarnation__isnull=False),
                name="problem_of_topic",
            ),
            models.UniqueConstraint(
                fields=["kind", "tenant", "namespace", "subject"],
                condition=Q(incarnation=None),
                name="problem_of_scope",
            ),
        ]
        indexes = [models.Index(fields=["topic"], name="problem_by_topic")]

    def __str__(self) -> str:
        return self.summary
