"""The capacity report that Spark has computed.

Tenants, namespaces and topics are referred to by id, so that a later one of the same name inherits nothing.
The ids are not foreign keys, because the usage of a deleted topic still counts for its namespace.
"""

from django.contrib.postgres.fields import ArrayField
from django.db import models


class CapacityReport(models.Model):
    """A report. `days` are those with recorded usage, oldest first. Readers use the highest id."""

    day = models.DateField()
    created_at_ms = models.BigIntegerField()
    days = models.JSONField()
    compared_days = models.PositiveSmallIntegerField()

    def __str__(self) -> str:
        return str(self.day)


class CapacityOutlook(models.Model):
    """When one resource runs out. `owner_id` is the id of a quota's tenant, namespace or topic."""

    report = models.ForeignKey(CapacityReport, on_delete=models.CASCADE, related_name="outlooks")
    rank = models.PositiveIntegerField()
    kind = models.CharField(max_length=32)
    owner_id = models.BigIntegerField(null=True)
    days_left = models.IntegerField(null=True)
    content = models.TextField()

    def __str__(self) -> str:
        return f"{self.kind} of {self.owner_id}"


class CapacityUsage(models.Model):
    """The usage of one topic, or that of a namespace's deleted topics.

    Each week has the fields of `Usage`, in their order. `days` has those fields for each of the report's days
    in turn. With a row per day, 10,000 topics would need 280,000 rows each night.
    `incomplete_days` has a bit for each day, from the lowest. It is set if traffic went uncounted.
    `subscriptions` is a list of `ConsumerUsage`.
    """

    report = models.ForeignKey(CapacityReport, on_delete=models.CASCADE, related_name="usage")
    tenant = models.CharField(max_length=255)
    namespace = models.CharField(max_length=255)
    name = models.CharField(max_length=255, blank=True)
    namespace_key = models.BigIntegerField(null=True)
    incarnation = models.BigIntegerField(null=True)
    week = ArrayField(models.FloatField())
    compared_week = ArrayField(models.FloatField())
    previous_week = ArrayField(models.FloatField())
    days = ArrayField(models.FloatField())
    activity = models.CharField(max_length=16, blank=True)
    idle_days = models.PositiveIntegerField()
    unread_days = models.PositiveIntegerField()
    incomplete_days = models.IntegerField(db_default=0)
    subscriptions = models.JSONField(db_default=[])

    def __str__(self) -> str:
        return f"{self.tenant}/{self.namespace}/{self.name}"
