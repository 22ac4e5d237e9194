"""The problems that the last diagnosis found."""

from django.db import models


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
        constraints = [
            models.UniqueConstraint(
                fields=["incarnation", "kind", "tenant", "namespace", "subject"],
                nulls_distinct=False,
                name="problem_unique",
            )
        ]
        indexes = [models.Index(fields=["topic"], name="problem_by_topic")]

    def __str__(self) -> str:
        return self.summary
