"""Subscriptions, their consumers and segment assignments."""

from django.contrib.postgres.fields import ArrayField
from django.db import models
from django.db.models import Q
from django.db.models.functions import Now

from scalable.domain.keyspace import MAX_HASH
from scalable.domain.subscriptions.pending import DELAYED
from scalable.models.topics import Topic


class Subscription(models.Model):
    """A subscription to a topic. `assignment_generation` increases whenever its assignments change.

    A CHECKPOINT group is a subscription whose cursors follow its last committed checkpoint. Unless
    `holds_pruning` is set, retention may delete messages that the group has not read. Checkpoints from
    before `restored_generation` cannot be committed. `multi_topic` is set once a multi-topic consumer joins.
    The `job_` columns describe the `StreamJob` that last held the group.
    `remote_consumers` is the consumer count that Pulsar reports for an attached topic. `pairing` is a
    `scalable.domain.replication.Pairing`. It stays when the replication is disabled. `roles` may use the
    subscription. Its database default keeps subscriptions from before that column open to every consumer.
    An `exclusive` STREAM subscription assigns only whole segments. `was_shared` is set by a rejoin of ranges,
    a Key_Shared consumer and a change of type, which can all leave many batches partly acknowledged.
    `has_deferred` is set once such a consumer has set a delayed message aside.
    `seek_id` is PostgreSQL's id of the last transaction that reset a cursor. `last_move` is a `LastMove`.
    The `paused_` columns describe its `Pause`, if `paused_at` is set. `thresholds` override the topic's,
    and so do `consumer_limits`.
    After a late start, `start_offsets` has the offsets before which the subscription has received
    nothing, by segment id. `last_restore` is a group's `LastRestore`. `lost_segment_ids` were pruned before
    the group had read them, and since it last committed.
    """

    topic = models.ForeignKey(Topic, on_delete=models.CASCADE, related_name="subscriptions")
    name = models.CharField(max_length=255)
    type = models.CharField(
        max_length=10, choices=[(kind, kind) for kind in ("STREAM", "QUEUE", "CHECKPOINT")]
    )
    roles = ArrayField(models.CharField(max_length=255), default=list, db_default=["*"])
    exclusive = models.BooleanField(default=False)
    was_shared = models.BooleanField(db_default=False)
    has_deferred = models.BooleanField(db_default=False)
    multi_topic = models.BooleanField(db_default=False, default=False)
    replicated = models.BooleanField(db_default=False, default=False)
    pairing = models.JSONField(null=True)
    holds_pruning = models.BooleanField(default=True)
    restored_generation = models.BigIntegerField(default=0)
    assignment_generation = models.BigIntegerField(default=0)
    assigned_epoch = models.BigIntegerField(db_default=-1)
    seek_id = models.PositiveBigIntegerField(db_default=0)
    missed_messages = models.PositiveBigIntegerField(db_default=0)
    skipped_messages = models.PositiveBigIntegerField(db_default=0)
    remote_consumers = models.PositiveIntegerField(db_default=0, default=0)
    job_engine = models.CharField(max_length=10, null=True)
    job_seen_at = models.DateTimeField(null=True)
    job_interval_ms = models.BigIntegerField(db_default=0)
    job_finished = models.BooleanField(db_default=False)
    last_move = models.JSONField(null=True)
    start_offsets = models.JSONField(null=True)
    last_restore = models.JSONField(null=True)
    lost_segment_ids = ArrayField(models.BigIntegerField(), db_default=[], blank=True)
    idle_since = models.DateTimeField(null=True)
    paused_at = models.DateTimeField(null=True)
    paused_until = models.DateTimeField(null=True)
    paused_by = models.TextField(db_default="", blank=True)
    covered_pauses = models.JSONField(null=True)
    rate_limit = models.PositiveIntegerField(null=True)
    thresholds = models.JSONField(null=True)
    consumer_limits = models.JSONField(null=True)
    created_at = models.DateTimeField()

    class Meta:
        indexes = [
            models.Index(fields=["id"], condition=Q(multi_topic=True), name="subscription_multi_topic"),
            models.Index(fields=["id"], condition=Q(paused_at__isnull=False), name="subscription_paused"),
            models.Index(fields=["id"], condition=Q(rate_limit__isnull=False), name="subscription_limited"),
        ]
        constraints = [
            models.UniqueConstraint(fields=["topic", "name"], name="subscription_unique"),
            models.CheckConstraint(
                condition=Q(exclusive=False) | Q(type="STREAM"), name="subscription_exclusive"
            ),
            models.CheckConstraint(
                condition=Q(replicated=False) | ~Q(type="CHECKPOINT"), name="subscription_replicated"
            ),
            models.CheckConstraint(
                condition=Q(paused_at__isnull=False) | Q(paused_until=None), name="subscription_pause"
            ),
        ]

    def __str__(self) -> str:
        return self.name


class RateBooking(models.Model):
    """What the nodes have taken of a subscription's `rate_limit`, which is in messages per second.

    They have booked the time before `booked_until`. `waited_at` is when a node last found it in the future.
    """

    subscription = models.OneToOneField(
        Subscription, on_delete=models.CASCADE, primary_key=True, related_name="rate_booking"
    )
    booked_until = models.DateTimeField()
    waited_at = models.DateTimeField(null=True)

    def __str__(self) -> str:
        return f"Booking of subscription #{self.subscription_id}"


class PauseVersion(models.Model):
    """The number of pause requests so far, by which nodes confirm them. The table has one row."""

    id = models.SmallIntegerField(primary_key=True)
    version = models.BigIntegerField()

    def __str__(self) -> str:
        return str(self.version)


class ConsumerRegistration(models.Model):
    """A consumer's durable session (PIP-468, Consumer Session Lifecycle).

    `session_id` identifies the consumer instance that holds the name. A consumer with `is_sole` reads all
    segments in commit order, so nobody else can join its subscription. `is_disconnected` is the leader's
    last report, and keeps new ranges from it. `reset_at` is when a V5 consumer with outdated messages is
    due to close its segments. See docs/design/pulsar.md. `epoch` and `request_id` fence the
    requests about pending messages.
    """

    subscription = models.ForeignKey(Subscription, on_delete=models.CASCADE, related_name="consumers")
    name = models.CharField(max_length=255)
    session_id = models.CharField(max_length=255, db_default="", default="")
    is_disconnected = models.BooleanField(db_default=False)
    reset_at = models.DateTimeField(null=True)
    epoch = models.BigIntegerField(db_default=0)
    request_id = models.BigIntegerField(db_default=0)
    is_sole = models.BooleanField(db_default=False, default=False)
    created_at = models.DateTimeField()

    class Meta:
        constraints = [models.UniqueConstraint(fields=["subscription", "name"], name="consumer_unique")]

    def __str__(self) -> str:
        return self.name


class Disconnection(models.Model):
    """A session that an operator has ended, and whose consumer has not been told yet."""

    pk = models.CompositePrimaryKey("subscription_id", "name")
    subscription = models.ForeignKey(
        Subscription, on_delete=models.CASCADE, related_name="disconnections", db_index=False
    )
    name = models.CharField(max_length=255)
    session_id = models.CharField(max_length=255)

    def __str__(self) -> str:
        return self.name


class Assignment(models.Model):
    """The consumer that owns a key range. A segment without rows is one range that was never assigned.

    Only a segment that was created after the subscription's `assigned_epoch` can be without rows.
    `next_owner` is empty before a rejoin. `position` is the offset at which the last owner
    in a CHECKPOINT group stopped. `delivered_generation`, `delivered_to` and `is_transactional` let a V5
    stream consumer recognize a repeated delivery. See docs/design/pulsar.md#consumers-of-pulsars-clients.
    """

    pk = models.CompositePrimaryKey("subscription_id", "segment_id", "hash_start")
    subscription = models.ForeignKey(
        Subscription, on_delete=models.CASCADE, related_name="assignments", db_index=False
    )
    segment_id = models.BigIntegerField()
    hash_start = models.IntegerField(default=0)
    hash_end = models.IntegerField(db_default=MAX_HASH)
    owner = models.CharField(max_length=255, null=True)
    next_owner = models.CharField(max_length=255, null=True)
    generation = models.BigIntegerField(default=0)
    skipped = ArrayField(ArrayField(models.BigIntegerField(), size=2), db_default=[], blank=True)
    drained = models.BooleanField(default=False)
    position = models.BigIntegerField(null=True)
    delivered_generation = models.BigIntegerField(db_default=-1)
    delivered_to = models.TextField(db_default="", blank=True)
    is_transactional = models.BooleanField(db_default=False)

    class Meta:
        indexes = [
            models.Index(fields=["subscription", "segment_id"], condition=condition, name=name)
            for name, condition in (
                ("assignment_undrained", Q(drained=False)),
                ("assignment_owned", Q(owner__isnull=False) | Q(next_owner__isnull=False)),
                ("assignment_divided", Q(hash_start__gt=0)),
            )
        ]

    def __str__(self) -> str:
        return f"Segment {self.segment_id}, hashes {self.hash_start}-{self.hash_end}"


class PendingKey(models.Model):
    """A `scalable.domain.subscriptions.pending.PendingKey`. The cursors have its messages."""

    pk = models.CompositePrimaryKey("subscription_id", "key_id")
    subscription = models.ForeignKey(
        Subscription, on_delete=models.CASCADE, related_name="pending_keys", db_index=False
    )
    key_id = models.BigIntegerField()
    key_hash = models.BigIntegerField()
    due_at_ms = models.BigIntegerField()
    scheduled_at = models.DateTimeField(db_default=Now())  # When `due_at_ms` was set.
    holder = models.CharField(max_length=255, null=True)
    held_until = ArrayField(models.BigIntegerField(), size=2, null=True)
    has_waiting = models.BooleanField()
    is_paused = models.BooleanField()
    is_suspect = models.BooleanField()
    attempt = models.JSONField(null=True)

    class Meta:
        indexes = [
            models.Index(
                fields=["subscription", "due_at_ms"],
                condition=Q(has_waiting=True, attempt__isnull=True),
                name="pending_key_due",
            ),
            models.Index(
                fields=["subscription", "due_at_ms"],
                condition=Q(has_waiting=True, attempt__isnull=False),
                name="pending_key_retry",
            ),
            models.Index(
                fields=["subscription", "due_at_ms"],
                condition=Q(holder__isnull=False),
                name="pending_key_held",
            ),
            models.Index(
                fields=["subscription", "due_at_ms"],
                condition=Q(has_waiting=True, key_id__lt=DELAYED),
                name="pending_key_undelayed",
            ),
        ]
        constraints = [
            models.CheckConstraint(
                condition=Q(holder__isnull=False)
                | Q(has_waiting=True, held_until__isnull=True, is_paused=False),
                name="pending_key_holder",
            )
        ]

    def __str__(self) -> str:
        return f"Key {self.key_id:08x}"


class SegmentSuspects(models.Model):
    """Where a segment ended when an owner vanished. Any earlier message may have crashed it."""

    pk = models.CompositePrimaryKey("subscription_id", "segment_id")
    subscription = models.ForeignKey(Subscription, on_delete=models.CASCADE, related_name="suspects")
    segment_id = models.BigIntegerField()
    end_offset = models.BigIntegerField()

    def __str__(self) -> str:
        return f"Suspects of segment {self.segment_id}"
