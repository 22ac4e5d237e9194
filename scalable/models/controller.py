"""Web nodes, their leases and their client connections."""

from django.contrib.postgres.fields import ArrayField
from django.db import models

from scalable.models.topics import Topic

# Web nodes and the leases that make them topic leaders


class Node(models.Model):
    """A running web process. It gets a new id on every start.

    `limit_use` has its rates and connections, by tenant or namespace and by the name of their limit.
    `usage` is its latest `NodeUsage`. It has applied all pauses up to `pause_version`.
    `tls_statuses` has a `TlsStatus` for each use of TLS.
    `prefetch_limits` says how many messages the consumers that cannot be told of a pause may prefetch, by
    subscription id. It is null until the node has counted them.
    """

    id = models.UUIDField(primary_key=True)
    url = models.CharField(max_length=255)
    binary_url = models.CharField(max_length=255, db_default="", blank=True)
    binary_tls_url = models.CharField(max_length=255, db_default="", blank=True)
    started_at = models.DateTimeField()
    heartbeat_at = models.DateTimeField(db_index=True)
    limit_use = models.JSONField(null=True)
    usage = models.JSONField(null=True)
    tls_statuses = models.JSONField(null=True)
    version = models.TextField(db_default="", blank=True)
    pause_version = models.BigIntegerField(db_default=0)
    prefetch_limits = models.JSONField(null=True)
    can_lead = models.BooleanField(db_default=True)

    def __str__(self) -> str:
        return self.url


class ControllerLease(models.Model):
    """A node's leadership of a topic. It is valid while the node is alive. A takeover increments `term`."""

    topic = models.OneToOneField(Topic, on_delete=models.CASCADE, primary_key=True, related_name="lease")
    node = models.ForeignKey(Node, on_delete=models.SET_NULL, null=True)
    term = models.BigIntegerField(default=0)
    acquired_at = models.DateTimeField(null=True)

    def __str__(self) -> str:
        return f"Topic #{self.topic_id}, term {self.term}"


class TopicMove(models.Model):
    """A transfer of a topic's lease between running nodes, and the `term` that it began."""

    # A row can outlive its topic, if version 0.5 deleted that topic.
    topic = models.ForeignKey(
        Topic, on_delete=models.CASCADE, related_name="moves", db_constraint=False, db_index=False
    )
    term = models.BigIntegerField()
    source_url = models.CharField(max_length=255)
    target_url = models.CharField(max_length=255)
    reason = models.CharField(max_length=16)
    detail = models.TextField(blank=True)
    moved_at = models.DateTimeField(db_index=True)

    class Meta:
        constraints = [models.UniqueConstraint(fields=["topic", "term"], name="topic_move_term")]

    def __str__(self) -> str:
        return f"Topic #{self.topic_id} to {self.target_url}"


# The open connections of producers and queue consumers


class ClientConnection(models.Model):
    """A connection to a node. It counts only while that node is alive.

    `subscription_id` is null for a producer, and 0 for a reader, which has a `reader_group` instead.
    `client_id` tells the consumers of a queue apart, which may share a name. It is empty for other clients.
    The topic and the subscription are not foreign keys, so that connecting never waits for their locks.
    Deleting either closes the connection, which removes the row. So does setting `is_evicted`.
    """

    id = models.UUIDField(primary_key=True)
    node = models.ForeignKey(Node, on_delete=models.CASCADE, related_name="connections")
    incarnation = models.BigIntegerField(db_index=True)
    subscription_id = models.BigIntegerField(null=True)
    name = models.CharField(max_length=255)
    connected_at_ms = models.BigIntegerField()
    client_version = models.CharField(max_length=255, db_default="", blank=True)
    address = models.CharField(max_length=255, db_default="", blank=True)
    role = models.TextField(db_default="", blank=True)
    client_id = models.TextField(db_default="", blank=True)
    segment_ids = ArrayField(models.BigIntegerField(), db_default=[], blank=True)
    reader_group = models.CharField(max_length=255, db_default="", blank=True)
    is_key_shared = models.BooleanField(db_default=False)
    is_at_entry_limit = models.BooleanField(db_default=False)
    is_evicted = models.BooleanField(db_default=False)

    def __str__(self) -> str:
        return self.name
