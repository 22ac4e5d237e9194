"""Each topic's daily results, which are added up for a period. They outlive the topic and the reports."""

from django.db import models


class RecordedDay(models.Model):
    """A day with results. One that `is_over` is not stored again.

    Its load comes from the daily report that was created at `load_report_ms`, and is unknown without one.
    """

    day = models.DateField(primary_key=True)
    is_over = models.BooleanField()
    is_complete = models.BooleanField()
    load_report_ms = models.BigIntegerField(null=True)
    is_load_complete = models.BooleanField(default=False)

    def __str__(self) -> str:
        return str(self.day)


class RecordedTopic(models.Model):
    """A topic with one version of its properties. Those are null if they were not recorded.

    The keys are the ids of the topic, its namespace and its tenant, or null for one that was already gone.
    Access follows the keys, so that a later owner of the same name inherits nothing.
    """

    incarnation = models.BigIntegerField()
    tenant = models.CharField(max_length=255)
    namespace = models.CharField(max_length=255)
    name = models.CharField(max_length=255)
    created_at_ms = models.BigIntegerField()
    properties = models.JSONField(null=True)
    topic_key = models.BigIntegerField(null=True)
    namespace_key = models.BigIntegerField(null=True)
    tenant_key = models.BigIntegerField(null=True)

    def __str__(self) -> str:
        return f"{self.tenant}/{self.namespace}/{self.name}"


class RecordedUsage(models.Model):
    """A topic's day. An unknown load is null. `topic` has no constraint, which would slow down the import."""

    pk = models.CompositePrimaryKey("day", "topic_id")
    day = models.DateField()
    topic = models.ForeignKey(RecordedTopic, on_delete=models.DO_NOTHING, db_constraint=False)
    messages_in = models.BigIntegerField()
    bytes_in = models.BigIntegerField()
    messages_out = models.BigIntegerField()
    bytes_out = models.BigIntegerField()
    storage_bytes = models.BigIntegerField()
    mean_storage_bytes = models.BigIntegerField()
    segment_hours = models.FloatField()
    is_traffic_complete = models.BooleanField()
    peak_load = models.FloatField(null=True)
    overloaded_minutes = models.FloatField(null=True)
    is_load_complete = models.BooleanField(db_default=False)

    def __str__(self) -> str:
        return f"{self.topic_id} on {self.day}"
