"""Namespaces, topics and segments."""

from django.contrib.postgres.constraints import ExclusionConstraint
from django.contrib.postgres.fields import ArrayField, RangeOperators
from django.contrib.postgres.indexes import GinIndex, HashIndex, OpClass
from django.db import models
from django.db.models import F, Func, Q, Value
from django.db.models.functions import Now, Upper

_VALID_BACKEND = Q(storage_backend__in=["", "postgres", "pulsar"])
"""An empty backend is inherited."""


def _hash_range() -> Func:
    return Func(F("hash_start"), F("hash_end"), Value("[]"), function="int4range")


class Namespace(models.Model):
    """A namespace and the defaults for its topics. It rejects new topics while `deleting` is set.

    A NULL setting inherits the server default. A `retention_seconds` of -1 keeps messages forever.
    """

    tenant = models.CharField(max_length=255)
    name = models.CharField(max_length=255)
    auto_scale_policy = models.JSONField(null=True)
    session_grace_seconds = models.FloatField(null=True)
    retention_seconds = models.BigIntegerField(null=True)
    quota = models.JSONField(null=True)
    limits = models.JSONField(null=True)
    thresholds = models.JSONField(null=True)
    consumer_limits = models.JSONField(null=True)
    deletion_protection = models.BooleanField(null=True)
    visible_fields = ArrayField(models.TextField(), null=True)
    storage_backend = models.TextField(blank=True, db_default="", default="")
    schema_strategy = models.TextField(blank=True, db_default="", default="")
    auto_create_topics = models.BooleanField(null=True)
    deduplication = models.BooleanField(null=True)
    deleting = models.BooleanField(default=False)
    created_at = models.DateTimeField()

    class Meta:
        constraints = [
            models.UniqueConstraint(fields=["tenant", "name"], name="namespace_unique"),
            models.CheckConstraint(condition=_VALID_BACKEND, name="namespace_storage_backend"),
            models.CheckConstraint(
                condition=Q(session_grace_seconds=None) | Q(session_grace_seconds__gte=0),
                name="namespace_session_grace",
            ),
            models.CheckConstraint(
                condition=Q(retention_seconds=None) | Q(retention_seconds__gte=-1), name="namespace_retention"
            ),
        ]

    def __str__(self) -> str:
        return f"{self.tenant}/{self.name}"


class Topic(models.Model):
    """A scalable topic. Its primary key, called the incarnation, is never reused.

    The segment counts and `msg_rate_in` are denormalized so that topic lists can be sorted by index.
    `deleted_until` is when the newest of its deleted messages was stored.
    `unsubscribed_at` is when a subscription that retained messages was last deleted. `uses_reserve` marks a
    dead-letter topic that was created although a limit had been reached. `has_failed_messages` says that a
    producer has sent it messages that failed elsewhere, as also happens to a retry topic. `has_dead_letters`
    marks it as a dead-letter topic, although neither its name nor its properties do. `checked_offsets` say
    how far its older messages were searched for failed ones, by segment id. `failure_source` is the path of
    the topic on which they failed. It is empty if there are several, and null if none is known.
    """

    namespace = models.ForeignKey(Namespace, on_delete=models.PROTECT, related_name="topics")
    name = models.CharField(max_length=255)
    epoch = models.BigIntegerField()
    revision = models.BigIntegerField(default=1)
    next_segment_id = models.BigIntegerField()
    properties = models.JSONField(default=dict)
    auto_scale_policy = models.JSONField(null=True)
    session_grace_seconds = models.FloatField(null=True)
    retention_seconds = models.BigIntegerField(null=True)
    created_at = models.DateTimeField()
    last_split_at = models.DateTimeField(null=True)
    last_merge_at = models.DateTimeField(null=True)
    last_rebucket_at = models.DateTimeField(null=True)
    next_sweep_at = models.DateTimeField(null=True)
    idle_sweeps = models.PositiveSmallIntegerField(db_default=0)
    active_segments = models.IntegerField(db_default=0)
    sealed_segments = models.IntegerField(db_default=0)
    msg_rate_in = models.FloatField(db_default=0)
    quota = models.JSONField(null=True)
    thresholds = models.JSONField(null=True)
    consumer_limits = models.JSONField(null=True)
    deletion_protection = models.BooleanField(null=True)
    visible_fields = ArrayField(models.TextField(), null=True)
    storage_backend = models.TextField(blank=True, db_default="", default="")
    schema_strategy = models.TextField(blank=True, db_default="", default="")
    dropped_messages = models.PositiveBigIntegerField(db_default=0)
    expired_messages = models.PositiveBigIntegerField(db_default=0)
    trimmed_messages = models.PositiveBigIntegerField(db_default=0)
    expired_subscriptions = models.PositiveBigIntegerField(db_default=0)
    deleted_until = models.DateTimeField(null=True)
    unsubscribed_at = models.DateTimeField(null=True)
    uses_reserve = models.BooleanField(db_default=False, default=False)
    has_failed_messages = models.BooleanField(db_default=False)
    has_dead_letters = models.BooleanField(db_default=False)
    checked_offsets = models.JSONField(null=True)
    failure_source = models.TextField(null=True)

    class Meta:
        constraints = [
            models.UniqueConstraint(fields=["namespace", "name"], name="topic_unique"),
            models.CheckConstraint(condition=_VALID_BACKEND, name="topic_storage_backend"),
            models.CheckConstraint(condition=Q(epoch__gte=0, next_segment_id__gte=1), name="topic_counters"),
            models.CheckConstraint(
                condition=Q(session_grace_seconds=None) | Q(session_grace_seconds__gte=0),
                name="topic_session_grace",
            ),
            models.CheckConstraint(
                condition=Q(retention_seconds=None) | Q(retention_seconds__gte=-1), name="topic_retention"
            ),
        ]
        indexes = [
            GinIndex(fields=["properties"], name="topic_properties", opclasses=["jsonb_path_ops"]),
            GinIndex(OpClass(Upper("name"), name="gin_trgm_ops"), name="topic_name_trigrams"),
            models.Index(fields=["namespace", "created_at", "name"], name="topic_by_creation"),
            models.Index(fields=["namespace", "active_segments", "name"], name="topic_by_segments"),
            models.Index(fields=["namespace", "msg_rate_in", "name"], name="topic_by_rate"),
        ]

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


class WritePause(models.Model):
    """Stops the writes of a role to a topic. Every append looks for one. See `domain.write_pauses`."""

    topic = models.ForeignKey(Topic, on_delete=models.CASCADE, related_name="write_pauses", db_index=False)
    role = models.CharField(max_length=255)
    paused_at = models.DateTimeField()
    paused_until = models.DateTimeField(null=True)
    paused_by = models.TextField()
    reason = models.TextField(blank=True)
    covered_pauses = models.JSONField(null=True)

    class Meta:
        constraints = [models.UniqueConstraint(fields=["topic", "role"], name="write_pause_unique")]

    def __str__(self) -> str:
        return f"Pause of {self.role} on topic #{self.topic_id}"


class QuotaStamp(models.Model):
    """The version of all quota and storage settings. A trigger writes this single row when one changes."""

    stamp = models.UUIDField()

    def __str__(self) -> str:
        return str(self.stamp)


class Segment(models.Model):
    """A node in a topic's segment DAG. The active segments cover the hash space without overlapping."""

    topic = models.ForeignKey(Topic, on_delete=models.CASCADE, related_name="segments", db_index=False)
    segment_id = models.BigIntegerField()
    hash_start = models.IntegerField()
    hash_end = models.IntegerField()
    state = models.CharField(max_length=6, choices=[("ACTIVE", "ACTIVE"), ("SEALED", "SEALED")])
    parent_ids = ArrayField(models.BigIntegerField(), default=list)
    child_ids = ArrayField(models.BigIntegerField(), default=list)
    entry_bucket_splits = ArrayField(models.IntegerField(), default=list)
    created_epoch = models.BigIntegerField()
    sealed_epoch = models.BigIntegerField(default=0)
    created_at = models.DateTimeField()
    sealed_at = models.DateTimeField(null=True)

    class Meta:
        indexes = [models.Index(F("topic") + 0, "created_epoch", name="segment_created_epoch")]
        constraints = [
            models.UniqueConstraint(fields=["topic", "segment_id"], name="segment_unique"),
            models.CheckConstraint(
                condition=Q(hash_start__gte=0, hash_end__lte=65535, hash_start__lte=F("hash_end")),
                name="segment_range",
            ),
            models.CheckConstraint(
                condition=Q(state="ACTIVE", sealed_epoch=0, sealed_at__isnull=True)
                | Q(state="SEALED", sealed_epoch__gt=0, sealed_at__isnull=False),
                name="segment_state",
            ),
            ExclusionConstraint(
                name="segment_active_ranges_disjoint",
                expressions=[("topic", RangeOperators.EQUAL), (_hash_range(), RangeOperators.OVERLAPS)],
                condition=Q(state="ACTIVE"),
            ),
        ]

    def __str__(self) -> str:
        return f"Segment {self.segment_id} of topic #{self.topic_id}"


class PrunedSegment(models.Model):
    """The history record of a pruned segment, used to find where a key was stored in the past."""

    topic = models.ForeignKey(Topic, on_delete=models.CASCADE, related_name="pruned_segments")
    segment_id = models.BigIntegerField()
    hash_start = models.IntegerField()
    hash_end = models.IntegerField()
    parent_ids = ArrayField(models.BigIntegerField(), default=list)
    child_ids = ArrayField(models.BigIntegerField(), default=list)
    created_epoch = models.BigIntegerField()
    sealed_epoch = models.BigIntegerField()
    created_at = models.DateTimeField()
    sealed_at = models.DateTimeField()
    pruned_at = models.DateTimeField()
    end_offset = models.BigIntegerField()

    class Meta:
        constraints = [models.UniqueConstraint(fields=["topic", "segment_id"], name="pruned_segment_unique")]

    def __str__(self) -> str:
        return f"Segment {self.segment_id} of topic #{self.topic_id}"


class TopicTombstone(models.Model):
    """The full name of a deleted topic. It keeps old clients from creating it, and outlives the namespace.

    `requested_at` is when a classic client last asked for its partitions.
    """

    topic = models.TextField()
    deleted_at = models.DateTimeField(db_default=Now())
    requested_at = models.DateTimeField(null=True)

    class Meta:
        # A full name can be too long for a B-tree entry.
        indexes = [HashIndex(fields=["topic"], name="tombstone_topic")]

    def __str__(self) -> str:
        return self.topic


class KnownConsumer(models.Model):
    """A Pulsar client that uses a topic. `digest` covers the topic and what a reconnect repeats.

    `request_id` is that of a classic consumer's last SUBSCRIBE, or the id of a V5 watch or consumer.
    """

    digest = models.CharField(max_length=64)
    request_id = models.BigIntegerField()

    class Meta:
        indexes = [HashIndex(fields=["digest"], name="known_consumer_digest")]

    def __str__(self) -> str:
        return self.digest


class Resubscription(models.Model):
    """What the next SUBSCRIBE of a closed consumer needs but cannot say, such as the target of a seek.

    That SUBSCRIBE can arrive at any node, which computes the same `digest` from it.
    """

    digest = models.CharField(max_length=64)
    state = models.JSONField()
    closed_at = models.DateTimeField(db_index=True)

    class Meta:
        indexes = [HashIndex(fields=["digest"], name="resubscription_digest")]

    def __str__(self) -> str:
        return self.digest
