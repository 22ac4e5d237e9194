"""The open connections of producers and queue consumers."""

from django.db import models

from scalable.models.controller import Node


class ClientConnection(models.Model):
    """A connection to a node. It counts only while that node is alive.

    `subscription_id` is null for a producer. The topic and the subscription are not foreign keys, so that
    connecting never waits for their locks. Deleting either closes the connection, which removes the row.
    """

    id = models.UUIDField(primary_key=True)
    node = models.ForeignKey(Node, on_delete=models.CASCADE, related_name="connections")
    incarnation = models.BigIntegerField(db_index=True)
    subscription_id = models.BigIntegerField(null=True)
    name = models.CharField(max_length=255)
    connected_at_ms = models.BigIntegerField()

    def __str__(self) -> str:
        return self.name
