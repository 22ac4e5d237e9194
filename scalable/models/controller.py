"""Web nodes and the leases that make them topic leaders."""

from django.db import models

from scalable.models.topics import Topic


class Node(models.Model):
    """A running web process. It gets a new id on every start."""

    id = models.UUIDField(primary_key=True)
    url = models.CharField(max_length=255)
    started_at = models.DateTimeField()
    heartbeat_at = models.DateTimeField(db_index=True)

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
