"""What the capacity report needs besides the stats of existing topics. Both tables keep about a week."""

from django.contrib.postgres.fields import ArrayField
from django.db import models


class UsageStep(models.Model):
    """The use of the nodes and the database during five minutes. `sums` is a `UsageSums`."""

    start_ms = models.BigIntegerField(primary_key=True)
    sums = models.JSONField()

    def __str__(self) -> str:
        return f"Usage at {self.start_ms}"


class DeletedTopicStats(models.Model):
    """A deleted topic's `TopicHistory`. Its usage still counts for its namespace."""

    incarnation = models.BigIntegerField(primary_key=True)
    tenant = models.CharField(max_length=255)
    namespace = models.CharField(max_length=255)
    name = models.CharField(max_length=255)
    created_at_ms = models.BigIntegerField()
    deleted_at_ms = models.BigIntegerField(db_index=True)
    storage_bytes = models.PositiveBigIntegerField()
    active_segments = models.PositiveIntegerField()
    steps = ArrayField(ArrayField(models.BigIntegerField()))
    properties = models.JSONField(null=True)

    def __str__(self) -> str:
        return f"Stats of the deleted topic #{self.pk}"
