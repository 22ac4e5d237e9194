"""The state of processes, periodic tasks and the clock."""

from django.db import models
from django.db.models import F, Q


class Heartbeat(models.Model):
    """The latest heartbeat of a Celery worker or of beat. `fault` says why the process cannot work."""

    pk = models.CompositePrimaryKey("kind", "name")
    kind = models.CharField(max_length=16)
    name = models.TextField()
    seen_at = models.DateTimeField()
    version = models.TextField(db_default="", blank=True)
    fault = models.TextField(db_default="", blank=True)

    class Meta:
        constraints = [
            models.CheckConstraint(condition=Q(kind__in=["worker", "beat"]), name="heartbeat_kind")
        ]

    def __str__(self) -> str:
        return self.name


class Process(models.Model):
    """A process and its restarts. `is_running` stays set if the process fails."""

    pk = models.CompositePrimaryKey("kind", "name")
    kind = models.CharField(max_length=16)
    name = models.TextField()
    is_running = models.BooleanField(default=False)
    started_at = models.DateTimeField()
    restarts = models.PositiveBigIntegerField(default=0)
    last_restart_at = models.DateTimeField(null=True)
    last_error = models.TextField(default="", blank=True)

    class Meta:
        constraints = [
            models.CheckConstraint(
                condition=Q(restarts=0, last_restart_at=None)
                | Q(restarts__gt=0, last_restart_at__isnull=False),
                name="process_restarts",
            )
        ]

    def __str__(self) -> str:
        return self.name


class Clock(models.Model):
    """The last reading of the database's clock, and its last step back. The table has one row.

    `restart_at` is when the stored waits are next searched for times from before that step.
    """

    id = models.SmallIntegerField(primary_key=True)
    seen_at = models.DateTimeField()
    set_back_from = models.DateTimeField(null=True)
    set_back_to = models.DateTimeField(null=True)
    last_xid = models.TextField(null=True)
    restart_at = models.DateTimeField(null=True)

    def __str__(self) -> str:
        return self.seen_at.isoformat()


class Release(models.Model):
    """A version that has migrated the database, and the oldest version that can run on its schema."""

    version = models.TextField(primary_key=True)
    oldest_compatible_version = models.TextField()

    def __str__(self) -> str:
        return self.version


class Schedule(models.Model):
    """A periodic task. Beat publishes its timing, workers record its runs, and operators can pause it."""

    name = models.CharField(max_length=255, primary_key=True)
    description = models.TextField()
    interval_seconds = models.FloatField()
    next_run_at = models.DateTimeField()
    paused = models.BooleanField(default=False)
    run_requested = models.BooleanField(default=False)
    last_run_at = models.DateTimeField(null=True)
    last_idle_at = models.DateTimeField(null=True)
    last_duration_ms = models.PositiveBigIntegerField(null=True)
    runs = models.PositiveBigIntegerField(default=0)
    failures = models.PositiveBigIntegerField(default=0)
    consecutive_failures = models.PositiveBigIntegerField(default=0)
    last_failure_at = models.DateTimeField(null=True)
    last_error = models.TextField(default="", blank=True)

    class Meta:
        constraints = [
            models.CheckConstraint(condition=Q(interval_seconds__gt=0), name="schedule_interval"),
            models.CheckConstraint(
                condition=Q(consecutive_failures__lte=F("failures"), failures__lte=F("runs")),
                name="schedule_counts",
            ),
        ]

    def __str__(self) -> str:
        return self.name
