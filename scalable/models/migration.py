"""Migrations of Pulsar topics."""

from django.contrib.postgres.fields import ArrayField
from django.db import models
from django.db.models import Q
from django.db.models.functions import MD5

from scalable.models.topics import Namespace

UNFINISHED = ["COPYING", "READY", "VERIFYING", "TERMINATING"]
FINISHED = ["COMPLETED", "CANCELLED"]
IN_PLACE_STEPS = ["PREPARING", "MIGRATING", "COPYING_POLICIES", "VERIFYING"]


class TopicMigration(models.Model):
    """The copy of a Pulsar topic. Its id is the incarnation that the new topic gets at the cut-over.

    A worker may claim the row at `due_at`, which is also the end of the current lease. It is NULL if the
    migration is blocked, or finished and cleaned up. Each claim and each request raises `lease_token`.
    """

    id = models.BigIntegerField(primary_key=True)
    # A finished migration outlives its namespace, because it may still have to clean up in Pulsar.
    namespace = models.ForeignKey(Namespace, on_delete=models.SET_NULL, null=True, related_name="+")
    topic = models.TextField()
    source = models.TextField()
    state = models.CharField(max_length=16)
    details = models.JSONField()
    lease_token = models.BigIntegerField(default=0)
    due_at = models.DateTimeField(null=True)
    created_at = models.DateTimeField()
    ended_at = models.DateTimeField(null=True)

    class Meta:
        constraints = [
            models.CheckConstraint(
                condition=Q(state__in=UNFINISHED, ended_at=None, namespace__isnull=False)
                | Q(state__in=FINISHED, ended_at__isnull=False),
                name="migration_state",
            ),
            # A full name can be too long for a B-tree entry.
            models.UniqueConstraint(MD5("topic"), condition=Q(ended_at=None), name="migration_one_per_topic"),
            models.UniqueConstraint(
                MD5("source"), condition=Q(ended_at=None), name="migration_one_per_source"
            ),
        ]

    def __str__(self) -> str:
        return f"{self.source} to {self.topic}"


class MigrationPage(models.Model):
    """Consecutive copied entries of one ledger. It maps Pulsar's positions to offsets until the cut-over."""

    migration = models.ForeignKey(TopicMigration, on_delete=models.CASCADE, db_index=False)
    partition = models.IntegerField()
    ledger_id = models.BigIntegerField()
    first_entry_id = models.BigIntegerField()
    first_offset = models.BigIntegerField()
    message_counts = ArrayField(models.IntegerField())

    class Meta:
        constraints = [
            models.UniqueConstraint(
                fields=["migration", "partition", "ledger_id", "first_entry_id"], name="migration_page_unique"
            )
        ]

    def __str__(self) -> str:
        return f"Page {self.ledger_id}:{self.first_entry_id} of migration #{self.migration_id}"


class InPlaceMigration(models.Model):
    """The migration of a classic topic within its attached cluster. `topic` is the name of its mirror.

    A worker may claim the row at `due_at`, which is also the end of the current lease. A finished migration
    outlives its cluster, so `cluster` is only a name.
    """

    cluster = models.CharField(max_length=40)
    topic = models.TextField()
    state = models.CharField(max_length=16)
    details = models.JSONField()
    lease_token = models.BigIntegerField(default=0)
    due_at = models.DateTimeField(null=True)
    created_at = models.DateTimeField()
    ended_at = models.DateTimeField(null=True)

    class Meta:
        constraints = [
            models.CheckConstraint(
                condition=Q(state__in=IN_PLACE_STEPS, due_at__isnull=False, ended_at=None)
                | Q(state__in=[*FINISHED, "FAILED"], due_at=None, ended_at__isnull=False),
                name="in_place_migration_state",
            ),
            models.UniqueConstraint(
                MD5("topic"), condition=Q(ended_at=None), name="in_place_migration_one_per_topic"
            ),
        ]

    def __str__(self) -> str:
        return self.topic
