"""The schemas of topics."""

from django.db import models
from django.db.models.functions import Now

from scalable.models.topics import Topic


class TopicSchema(models.Model):
    """One version of a topic's schema. A deleted version stays, because stored messages refer to it."""

    topic = models.ForeignKey(Topic, on_delete=models.CASCADE, related_name="schemas", db_index=False)
    version = models.PositiveIntegerField()
    type = models.PositiveSmallIntegerField()
    data = models.BinaryField()
    properties = models.JSONField()
    digest = models.BinaryField()
    size_bytes = models.PositiveIntegerField()
    created_at = models.DateTimeField(db_default=Now())
    deleted_at = models.DateTimeField(null=True)
    """Equals `created_at` if the version was never current."""
    pruning_id = models.UUIDField(null=True)
    """The pruning that has erased this version, or will unless a message turns out to have it."""
    is_pruned = models.BooleanField(db_default=False)

    class Meta:
        constraints = [
            models.UniqueConstraint(fields=["topic", "version"], name="schema_version_unique"),
            models.UniqueConstraint(
                fields=["topic", "digest"], condition=models.Q(deleted_at=None), name="schema_digest_unique"
            ),
        ]

    def __str__(self) -> str:
        return f"Schema {self.version} of topic #{self.topic_id}"
