"""The state of replicated subscriptions. Writers of scans and coverage hold the subscription lock."""

from django.db import models

from scalable.models.subscriptions import Subscription


class SubscriptionReplication(models.Model):
    """Exists while a subscription is replicated.

    `scans` has a `SegmentScan` per segment. `revision` increases with each change that invalidates a planned
    cursor move. `peer_timelines` has the last timeline that each peer reported, by installation id.
    """

    subscription = models.OneToOneField(Subscription, on_delete=models.CASCADE, related_name="+")
    created_by_peer = models.BooleanField(default=False)
    revision = models.BigIntegerField(default=0)
    scans = models.JSONField(default=dict)
    peer_timelines = models.JSONField(default=list)
    conflict = models.TextField(default="")
    conflict_installation_id = models.TextField(default="")
    exchanged_at = models.DateTimeField(null=True)
    swept_at = models.DateTimeField(null=True)

    def __str__(self) -> str:
        return f"Replication of subscription {self.subscription_id}"


class OriginProgress(models.Model):
    """A subscription's `Coverage` of one origin stream. Each change gets its next `version`."""

    pk = models.CompositePrimaryKey("subscription_id", "stream")
    subscription = models.ForeignKey(Subscription, on_delete=models.CASCADE, related_name="+", db_index=False)
    stream = models.TextField()
    steps = models.JSONField()
    version = models.BigIntegerField()

    class Meta:
        constraints = [
            models.UniqueConstraint(fields=["subscription", "version"], name="origin_progress_version")
        ]

    def __str__(self) -> str:
        return self.stream
