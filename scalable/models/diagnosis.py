"""Current and ended problems, and silences."""

from django.db import models
from django.db.models import F, Q

from scalable.domain.diagnosis.silences import MAX_NOTE_CHARACTERS, MAX_SECONDS


class DescribedProblem(models.Model):
    """The columns that current and ended problems share.

    `incarnation` is not a foreign key, because the next diagnosis must still report that the problems of a
    deleted topic have ended.
    """

    kind = models.CharField(max_length=16)
    severity = models.CharField(max_length=8)
    tenant = models.CharField(max_length=255, blank=True)
    namespace = models.CharField(max_length=255, blank=True)
    topic = models.CharField(max_length=255, blank=True)
    incarnation = models.BigIntegerField(null=True)
    subject = models.TextField(blank=True)
    summary = models.TextField()
    fix = models.TextField()
    details = models.JSONField()
    started_at_ms = models.BigIntegerField()
    silenced_until_ms = models.BigIntegerField(null=True)
    owner = models.TextField(blank=True, db_default="")
    runbook = models.TextField(blank=True, db_default="")

    class Meta:
        abstract = True

    def __str__(self) -> str:
        return self.summary


class Problem(DescribedProblem):
    """A current problem. It is hidden until `is_open` is set, and deleted when it ends."""

    found_at_ms = models.BigIntegerField()
    changed_at_ms = models.BigIntegerField(null=True)
    is_open = models.BooleanField()

    class Meta:
        # One index of all three names and the subject would exceed the size of a B-tree entry.
        constraints = [
            models.UniqueConstraint(
                fields=["incarnation", "kind", "subject"],
                condition=Q(incarnation__isnull=False),
                name="problem_of_topic",
            ),
            models.UniqueConstraint(
                fields=["kind", "tenant", "namespace", "subject"],
                condition=Q(incarnation=None),
                name="problem_of_scope",
            ),
        ]
        indexes = [models.Index(fields=["topic"], name="problem_by_topic")]


class EndedProblem(DescribedProblem):
    """A past period in which a problem had one cause and severity, or several that were close together."""

    problem_id = models.BigIntegerField()
    ended_at_ms = models.BigIntegerField()
    occurrences = models.PositiveIntegerField(default=1)

    class Meta:
        constraints = [
            models.CheckConstraint(
                condition=Q(ended_at_ms__gte=F("started_at_ms")), name="ended_problem_period"
            )
        ]
        indexes = [
            models.Index(fields=["ended_at_ms"], name="ended_problem_by_time"),
            models.Index(fields=["incarnation", "ended_at_ms"], name="ended_problem_by_topic"),
        ]


class Silence(models.Model):
    """Keeps webhooks from reporting the matching problems until it ends.

    `resource_id` is the id of the topic, namespace or tenant, and NULL for the cluster. The silence has no
    effect once that row is deleted.
    """

    tenant = models.CharField(max_length=255, blank=True)
    namespace = models.CharField(max_length=255, blank=True)
    topic = models.CharField(max_length=255, blank=True)
    resource_id = models.BigIntegerField(null=True, db_index=True)
    kind = models.CharField(max_length=16)
    subscription = models.CharField(max_length=255, null=True)
    cause = models.CharField(max_length=64, null=True)
    severity = models.CharField(max_length=8, null=True)
    note = models.CharField(max_length=MAX_NOTE_CHARACTERS)
    created_by = models.CharField(max_length=255)
    created_at_ms = models.BigIntegerField()
    ends_at_ms = models.BigIntegerField()

    class Meta:
        constraints = [
            models.CheckConstraint(
                condition=Q(ends_at_ms__lte=F("created_at_ms") + MAX_SECONDS * 1000), name="silence_length"
            ),
            models.CheckConstraint(condition=~Q(note=""), name="silence_has_note"),
        ]

    def __str__(self) -> str:
        return self.note
