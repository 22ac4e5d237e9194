"""The autoscaler's decision log, schedule and counters."""

from django.contrib.postgres.fields import ArrayField
from django.db import models
from django.db.models import Q

from scalable.models.operations import Operation
from scalable.models.topics import Topic


class Decision(models.Model):
    """An autoscaler decision. It is logged only if it differs from the previous one."""

    topic = models.ForeignKey(Topic, on_delete=models.CASCADE, related_name="decisions")
    at = models.DateTimeField()
    action = models.CharField(max_length=8, null=True)
    rule = models.CharField(max_length=64)
    segment_ids = ArrayField(models.BigIntegerField(), default=list)
    explanation = models.JSONField()
    operation = models.ForeignKey(Operation, on_delete=models.SET_NULL, null=True)

    class Meta:
        indexes = [
            models.Index(fields=["topic", "-at"], name="decision_by_topic"),
            models.Index(fields=["-at"], name="decision_by_time"),
        ]

    def __str__(self) -> str:
        return f"{self.action or 'No action'} ({self.rule})"


class Evaluation(models.Model):
    """A topic's autoscaler schedule and counters. A trigger creates the row together with the topic.

    A transaction that changes an autoscaler input increments `input_version` and moves `due_at` earlier.
    Load changes move it no earlier than `not_before`. If the version changes during an evaluation, the
    topic stays due and is evaluated again.

    `load_known` records whether the last evaluation used the loads, which are valid until the watermark is
    `stale_after_seconds` old. `settings_key` identifies the server settings that it used.

    An evaluation sets `urgency` (see `scalable.domain.autoscale.urgency`), and load reports can only raise
    it. It is null until one of them does.
    """

    topic = models.OneToOneField(Topic, on_delete=models.CASCADE, primary_key=True, related_name="evaluation")
    due_at = models.DateTimeField(db_index=True)
    not_before = models.DateTimeField()
    input_version = models.BigIntegerField(db_default=1)
    urgency = models.FloatField(null=True)
    evaluated_at = models.DateTimeField(null=True)
    failures = models.IntegerField(db_default=0)
    decision_key = models.TextField(null=True)
    load_known = models.BooleanField(null=True)
    stale_after_seconds = models.FloatField(db_default=0)
    uses_rollups = models.BooleanField(db_default=False)
    settings_key = models.CharField(max_length=64, null=True)
    is_split_capped = models.BooleanField(db_default=False)
    is_merge_capped = models.BooleanField(db_default=False)
    auto_splits = models.BigIntegerField(db_default=0)
    auto_merges = models.BigIntegerField(db_default=0)
    auto_rebuckets = models.BigIntegerField(db_default=0)
    splits_capped = models.BigIntegerField(db_default=0)
    merges_capped = models.BigIntegerField(db_default=0)
    flaps = models.BigIntegerField(db_default=0)
    last_flap_at = models.DateTimeField(null=True)

    class Meta:
        indexes = [
            models.Index(
                fields=["stale_after_seconds"], condition=Q(load_known=True), name="evaluation_load_known"
            ),
            models.Index(
                fields=["stale_after_seconds"], condition=Q(load_known=False), name="evaluation_load_unknown"
            ),
            models.Index(fields=["settings_key"], name="evaluation_by_settings"),
        ]

    def __str__(self) -> str:
        return f"Evaluation of topic #{self.topic_id}"


class RetiredCount(models.Model):
    """The contribution of deleted rows to a Prometheus counter.

    Triggers and quota enforcement maintain these totals so that the counters never decrease.
    """

    name = models.CharField(max_length=64, primary_key=True)
    count = models.BigIntegerField()

    def __str__(self) -> str:
        return f"{self.name}: {self.count}"


class PolicyDefaults(models.Model):
    """The policy fields in the server's settings, since a worker first ran the autoscaler with them."""

    since_ms = models.BigIntegerField(primary_key=True)
    policy = models.JSONField()

    def __str__(self) -> str:
        return f"Defaults since {self.since_ms}"
