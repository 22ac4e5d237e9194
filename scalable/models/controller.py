"""Models for controller."""

from django.db import models

from scalable.models.topics import Topic


class Node(models.Model):
    """One web process incarnation."""

    id = models.UUIDField(primary_key=True)
    url = models.CharField(max_length=255)
    started_at = models.DateTimeField()
    heartbeat_at = models.DateTimeField(db_index=True)


class ControllerLease(models.Model):
    """Leadership of a topic: bound to a live node, with a term that only rises."""

    topic = models.OneToOneField(Topic, on_delete=models.CASCADE, primary_key=True, related_name="lease")
    node = models.ForeignKey(Node, on_delete=models.SET_NULL, null=True)
    term = models.BigIntegerField(default=0)
    acquired_at = models.DateTimeField(null=True)
