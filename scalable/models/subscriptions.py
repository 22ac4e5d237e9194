"""Models for subscriptions."""

from django.db import models
from django.db.models import Q

from scalable.models.topics import Topic


class Subscription(models.Model):
    """A named position on a topic; `assignment_generation` rises with any change of its assignment.

    A CHECKPOINT group is a subscription whose cursors are what its last commit needs kept; those that do not
    `holds_pruning` lose data that retention lets go. Commits of checkpoints from before its last restore,
    which made `restored_generation`, are refused.
    """

    topic = models.ForeignKey(Topic, on_delete=models.CASCADE, related_name="subscriptions")
    name = models.CharField(max_length=255)
    type = models.CharField(
        max_length=10, choices=[(kind, kind) for kind in ("STREAM", "QUEUE", "CHECKPOINT")]
    )
    key_shared = models.BooleanField(default=False)
    holds_pruning = models.BooleanField(default=True)
    restored_generation = models.BigIntegerField(default=0)
    assignment_generation = models.BigIntegerField(default=0)
    created_at = models.DateTimeField()

    class Meta:
        constraints = [
            models.UniqueConstraint(fields=["topic", "name"], name="subscription_unique"),
            models.CheckConstraint(
                condition=Q(key_shared=False) | Q(type="STREAM"), name="subscription_key_shared"
            ),
        ]


class CursorMove(models.Model):
    """A seek or skip that is under way on cursors outside this database, or that ended in the middle."""

    subscription = models.ForeignKey(Subscription, on_delete=models.CASCADE, related_name="cursor_moves")
    noted_at = models.DateTimeField()


class ConsumerRegistration(models.Model):
    """A consumer's durable session (PIP-468, Consumer Session Lifecycle)."""

    subscription = models.ForeignKey(Subscription, on_delete=models.CASCADE, related_name="consumers")
    name = models.CharField(max_length=255)
    created_at = models.DateTimeField()

    class Meta:
        constraints = [models.UniqueConstraint(fields=["subscription", "name"], name="consumer_unique")]


class Assignment(models.Model):
    """Who owns a segment, or an entry bucket of it, for a subscription: one row, so never two owners.

    `bucket` is the index of the entry bucket on a key-shared subscription, else 0. `position` is where the
    last owner in a CHECKPOINT group stopped.
    """

    pk = models.CompositePrimaryKey("subscription_id", "segment_id", "bucket")
    subscription = models.ForeignKey(Subscription, on_delete=models.CASCADE, related_name="assignments")
    segment_id = models.BigIntegerField()
    bucket = models.IntegerField(default=0)
    owner = models.CharField(max_length=255, null=True)
    next_owner = models.CharField(max_length=255, null=True)
    generation = models.BigIntegerField(default=0)
    release_deadline = models.DateTimeField(null=True)
    drained = models.BooleanField(default=False)
    position = models.BigIntegerField(null=True)
