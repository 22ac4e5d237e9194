"""The daily reports that Spark has computed."""

from django.db import models

from scalable.models.topics import Topic


class DailyReport(models.Model):
    """The latest report of a day. Its points lie `step_ms` apart, between `from_ms` and `to_ms`.

    Its advice rests on the load since `replayed_from_ms`. A report of version 0.4 has neither.
    """

    day = models.DateField(primary_key=True)
    created_at_ms = models.BigIntegerField()
    from_ms = models.BigIntegerField()
    to_ms = models.BigIntegerField()
    step_ms = models.IntegerField()
    unreadable_files = models.IntegerField()
    lacks_samples = models.BooleanField(db_default=False)
    replayed_from_ms = models.BigIntegerField(null=True)

    def __str__(self) -> str:
        return str(self.day)


class LoadGap(models.Model):
    """A day of which some samples never reached the load reporter."""

    day = models.DateField(primary_key=True)

    def __str__(self) -> str:
        return str(self.day)


class TopicReport(models.Model):
    """A topic's part of a report. The numbers are copies from `content`, for sorting and adding up.

    `content` is JSON in a text column, because a key can contain NUL, which `jsonb` rejects. `topic` has no
    constraint, so that storing a report locks no topics. Readers join it, and so never see an orphan.
    """

    report = models.ForeignKey(DailyReport, on_delete=models.CASCADE, related_name="topics")
    topic = models.ForeignKey(Topic, on_delete=models.CASCADE, related_name="reports", db_constraint=False)
    messages = models.FloatField()
    peak_load = models.FloatField()
    overloaded_minutes = models.FloatField()
    unjudged_minutes = models.IntegerField(db_default=0)
    bytes_in = models.FloatField(null=True)
    bytes_out = models.FloatField(null=True)
    content = models.TextField()

    def __str__(self) -> str:
        return f"{self.topic_id} on {self.report_id}"


class TopicVerdict(models.Model):
    """A report's advice for a topic, or the reason why it has none. `content` and `topic` are as above."""

    day = models.DateField(db_index=True)
    topic = models.ForeignKey(Topic, on_delete=models.CASCADE, related_name="verdicts", db_constraint=False)
    rank = models.IntegerField()
    has_advice = models.BooleanField()
    content = models.TextField()

    def __str__(self) -> str:
        return f"{self.topic_id} on {self.day}"
