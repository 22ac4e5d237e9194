"""The deduplication state of replicated messages."""

from django.db import models

from scalable.models.topics import Topic


class ReplicationSource(models.Model):
    """The progress of all origin streams that one installation sends to a topic.

    `state` is a `scalable.wire.replication.SourceState`. `version` is random, because a restored database
    would repeat the values of a counter. Only `role` may use the row, and no other row of the topic may use
    its `installation_ids`. `origin_starts` has the next batch's origin start, by source and local segment id.
    """

    topic = models.ForeignKey(Topic, on_delete=models.CASCADE, related_name="replication_sources")
    lineage_id = models.CharField(max_length=32)
    version = models.CharField(max_length=32)
    state = models.JSONField(null=True)
    role = models.CharField(max_length=255, default="")
    installation_ids = models.JSONField(default=list)
    origin_starts = models.JSONField(default=dict)

    class Meta:
        constraints = [
            models.UniqueConstraint(fields=["topic", "lineage_id"], name="replication_source_unique")
        ]

    def __str__(self) -> str:
        return f"Topic #{self.topic_id} from {self.lineage_id}"
