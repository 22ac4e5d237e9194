"""Messages that a rollback of the database has lost."""

from django.db import models

from scalable.models.topics import Topic


class MessageLoss(models.Model):
    """What clients saw of a topic beyond the end of a timeline. `ranges` is a list of `LostRange`.

    An acknowledged loss stays, so that a client that repeats its report raises no new alarm.
    """

    pk = models.CompositePrimaryKey("topic_id", "timeline")
    topic = models.ForeignKey(Topic, on_delete=models.CASCADE, db_index=False)
    timeline = models.BigIntegerField()
    ranges = models.JSONField()
    is_acknowledged = models.BooleanField()

    def __str__(self) -> str:
        return f"Loss of topic #{self.topic_id} after timeline {self.timeline}"
