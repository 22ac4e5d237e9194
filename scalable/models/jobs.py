"""Spark batch jobs."""

from django.db import models
from django.db.models import F, Q

KINDS = ["daily_report", "compact", "policy_replay"]
STATES = ["QUEUED", "RUNNING", "SUCCEEDED", "FAILED", "CANCELLED"]
UNFINISHED = ["QUEUED", "RUNNING"]


class SparkJob(models.Model):
    """A batch job. While it runs, `runner` owns it and updates `seen_at` as a heartbeat.

    Only one job runs at a time, and each kind has at most one unfinished job. `subject` is the caller
    who started it, or null for a scheduled job.
    """

    id = models.UUIDField(primary_key=True)
    kind = models.CharField(max_length=32)
    state = models.CharField(max_length=16)
    options = models.JSONField()
    actor = models.CharField(max_length=300)
    subject = models.JSONField(null=True)
    created_at = models.DateTimeField()
    started_at = models.DateTimeField(null=True)
    ended_at = models.DateTimeField(null=True)
    seen_at = models.DateTimeField(null=True)
    runner = models.CharField(max_length=300, default="", blank=True)
    attempts = models.PositiveSmallIntegerField(default=0)
    cancel_requested = models.BooleanField(default=False)
    stages_done = models.PositiveIntegerField(default=0)
    stages_total = models.PositiveIntegerField(default=0)
    tasks_done = models.PositiveIntegerField(default=0)
    tasks_total = models.PositiveIntegerField(default=0)
    result = models.JSONField(null=True)
    error = models.TextField(default="", blank=True)

    class Meta:
        constraints = [
            models.CheckConstraint(condition=Q(kind__in=KINDS), name="job_kind"),
            models.CheckConstraint(condition=Q(state__in=STATES), name="job_state"),
            models.UniqueConstraint(
                fields=["kind"], condition=Q(state__in=UNFINISHED), name="job_one_unfinished_per_kind"
            ),
            models.UniqueConstraint(fields=["state"], condition=Q(state="RUNNING"), name="job_one_running"),
            models.CheckConstraint(
                condition=Q(state__in=UNFINISHED, ended_at=None)
                | (~Q(state__in=UNFINISHED) & Q(ended_at__isnull=False)),
                name="job_finished_has_end_time",
            ),
            models.CheckConstraint(
                condition=~Q(state="RUNNING") | (~Q(runner="") & Q(seen_at__isnull=False)),
                name="job_running_has_runner",
            ),
            models.CheckConstraint(
                condition=Q(stages_done__lte=F("stages_total"), tasks_done__lte=F("tasks_total")),
                name="job_counts",
            ),
        ]
        indexes = [models.Index(fields=["-created_at", "id"], name="job_by_time")]

    def __str__(self) -> str:
        return f"{self.kind} {self.id}"
