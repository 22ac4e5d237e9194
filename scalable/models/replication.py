"""Peers, replication links and replicated subscriptions."""

from django.contrib.postgres.functions import RandomUUID
from django.db import models
from django.db.models import Q

from scalable.models.credentials import CredentialField
from scalable.models.subscriptions import Subscription
from scalable.models.topics import Namespace, Topic

# This installation, its peers and the topics that are replicated to them


class Installation(models.Model):
    """The identity of this installation, in a single row.

    `installation_id` is part of every origin stream, and changes after a restore. `lineage_id` never changes,
    so peers use it to recognize the installation. `signing_key` signs the positions that they store for it.
    Since `checked_since`, every node has recorded the topics that get failed messages.
    """

    id = models.SmallIntegerField(primary_key=True, default=1)
    installation_id = models.CharField(max_length=32)
    lineage_id = models.CharField(max_length=32)
    signing_key = models.UUIDField(db_default=RandomUUID())
    checked_since = models.DateTimeField(null=True)

    class Meta:
        constraints = [models.CheckConstraint(condition=Q(id=1), name="installation_single_row")]

    def __str__(self) -> str:
        return self.installation_id


class Peer(models.Model):
    """Another installation, and the credentials for it. Certificates and the key are in PEM format."""

    name = models.CharField(max_length=64, unique=True)
    url = models.TextField()
    lineage_id = models.CharField(max_length=32, unique=True)
    token = CredentialField()
    ca_certificate = models.TextField(default="", blank=True)
    client_certificate = models.TextField(default="", blank=True)
    client_key = CredentialField()
    updated_at = models.DateTimeField()

    def __str__(self) -> str:
        return self.name


class ReplicationRule(models.Model):
    """A request to replicate a namespace or one of its topics. A topic's rule overrides the namespace's."""

    peer = models.ForeignKey(Peer, on_delete=models.PROTECT, related_name="rules")
    namespace = models.ForeignKey(Namespace, on_delete=models.CASCADE, related_name="replication_rules")
    topic = models.ForeignKey(Topic, on_delete=models.CASCADE, null=True, related_name="replication_rules")
    paused = models.BooleanField(default=False)
    backlog_quota_bytes = models.PositiveBigIntegerField()

    class Meta:
        constraints = [
            models.UniqueConstraint(
                fields=["namespace", "topic", "peer"], nulls_distinct=False, name="replication_rule_unique"
            )
        ]

    def __str__(self) -> str:
        return f"Rule #{self.pk} for peer #{self.peer_id}"


class ReplicationLink(models.Model):
    """The replication of one topic to one peer. It exists together with its reserved subscription.

    A replicator leases the link, and `lease_token` fences its writes. `confirmed` is
    the position that the peer last reported, and `rejected` lists the messages at which streams have stopped.
    """

    topic = models.ForeignKey(Topic, on_delete=models.CASCADE, related_name="replication_links")
    peer = models.ForeignKey(Peer, on_delete=models.PROTECT, related_name="links")
    paused = models.BooleanField(default=False)
    backlog_quota_bytes = models.PositiveBigIntegerField()
    owner = models.TextField(default="", blank=True)
    lease_token = models.BigIntegerField(default=0)
    lease_expires_at = models.DateTimeField(null=True)
    state = models.CharField(max_length=16, default="waiting")
    reason = models.TextField(default="", blank=True)
    msg_rate = models.FloatField(default=0)
    byte_rate = models.FloatField(default=0)
    confirmed = models.JSONField(null=True)
    rejected = models.JSONField(default=list)
    replicated_messages = models.PositiveBigIntegerField(default=0)
    backlog_messages = models.PositiveBigIntegerField(default=0)
    backlog_bytes = models.PositiveBigIntegerField(default=0)
    lag_seconds = models.FloatField(default=0)
    measured_at = models.DateTimeField(null=True)

    class Meta:
        constraints = [
            models.UniqueConstraint(fields=["topic", "peer"], name="replication_link_unique"),
            models.CheckConstraint(
                condition=Q(state__in=["waiting", "replicating", "unreachable", "stopped"]),
                name="replication_link_state",
            ),
        ]
        indexes = [
            models.Index(fields=["peer"], condition=~Q(state="replicating"), name="replication_link_waiting")
        ]

    def __str__(self) -> str:
        return f"Topic #{self.topic_id} to peer #{self.peer_id}"


class ReplicationGap(models.Model):
    """The messages that a link has missed for one cause. The row stays until an operator acknowledges it."""

    link = models.ForeignKey(ReplicationLink, on_delete=models.CASCADE, related_name="gaps")
    cause = models.CharField(max_length=32)
    messages = models.PositiveBigIntegerField()
    detail = models.TextField()
    first_at = models.DateTimeField()
    last_at = models.DateTimeField()

    class Meta:
        constraints = [models.UniqueConstraint(fields=["link", "cause"], name="replication_gap_unique")]

    def __str__(self) -> str:
        return f"Gap in link #{self.link_id}: {self.cause}"


# The deduplication state of replicated messages


class ReplicationSource(models.Model):
    """The positions of all origin streams that one installation sends to a topic.

    `state` is a `scalable.wire.replication.SourceState`. `version` is random, because a restored database
    would repeat the values of a counter. Only `role` may use the row, and no other row of the topic may use
    its `installation_ids`. `origin_starts` has the next batch's origin start, by source and local segment id.

    `description` is a `scalable.domain.failover.TopicDescription`. Every message that the source confirmed
    before `complete_at_ms` has arrived, apart from gaps. The failover check leaves out a row that
    `is_forgotten`.
    """

    topic = models.ForeignKey(Topic, on_delete=models.CASCADE, related_name="replication_sources")
    lineage_id = models.CharField(max_length=32)
    version = models.CharField(max_length=32)
    state = models.JSONField(null=True)
    role = models.CharField(max_length=255, default="")
    installation_ids = models.JSONField(default=list)
    origin_starts = models.JSONField(default=dict)
    has_created_topic = models.BooleanField(db_default=False)
    description = models.JSONField(null=True)
    complete_at_ms = models.BigIntegerField(null=True)
    is_forgotten = models.BooleanField(db_default=False)

    class Meta:
        constraints = [
            models.UniqueConstraint(fields=["topic", "lineage_id"], name="replication_source_unique")
        ]

    def __str__(self) -> str:
        return f"Topic #{self.topic_id} from {self.lineage_id}"


# The state of replicated subscriptions. Writers of scans and coverage hold the subscription lock.


class SubscriptionReplication(models.Model):
    """Exists while a subscription is replicated.

    `scans` has a `SegmentScan` per segment, except for the ranges of ids in `finished_segments`. `revision`
    increases with each change that invalidates a planned cursor move. `peer_timelines` has the last timeline
    that each peer reported, by installation id. `peer_reports` has a `PeerReport` by lineage id, and
    `consumer_term` is 0 until the first consumer connects. See `scalable.domain.subscriptions.standby`.
    """

    subscription = models.OneToOneField(Subscription, on_delete=models.CASCADE, related_name="+")
    created_by_peer = models.BooleanField(default=False)
    revision = models.BigIntegerField(default=0)
    scans = models.JSONField(default=dict)
    finished_segments = models.JSONField(null=True)
    peer_timelines = models.JSONField(default=list)
    conflict = models.TextField(default="")
    conflict_installation_id = models.TextField(default="")
    exchanged_at = models.DateTimeField(null=True)
    swept_at = models.DateTimeField(null=True)
    swept_digest = models.TextField(db_default="", blank=True)
    """The digest of the state that the last sweep found. The next one has no work if it finds the same."""
    has_consumers = models.BooleanField(db_default=False)
    consumer_term = models.PositiveBigIntegerField(db_default=0)
    peer_reports = models.JSONField(null=True)
    advances = models.JSONField(null=True)
    """The recent cursor moves that followed a peer, as a list of `scalable.domain.failover.Advance`."""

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
