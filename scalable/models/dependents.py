"""The roles that write to each topic."""

from django.contrib.postgres.fields import ArrayField
from django.db import models

from scalable.models.topics import Topic


class TopicWriter(models.Model):
    """A role's last write to a topic, and the permission that it used.

    `roles` are all the roles of that caller, including those from mappings. The topic has no constraint, so
    that recording never waits for its lock. The rows of a deleted topic stay hidden until they expire.
    """

    topic = models.ForeignKey(
        Topic, on_delete=models.DO_NOTHING, db_constraint=False, db_index=False, related_name="+"
    )
    role = models.TextField()
    permission = models.TextField()
    roles = ArrayField(models.TextField())
    last_write_at = models.DateTimeField(db_index=True)

    class Meta:
        constraints = [
            models.UniqueConstraint(fields=["topic", "role", "permission"], name="topic_writer_unique"),
        ]

    def __str__(self) -> str:
        return f"{self.role} on topic #{self.topic_id}"
