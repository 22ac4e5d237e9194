"""Record this node's producers and queue consumers in the database, where every node can see them."""

import logging
import time
import uuid

from django.db import Error

from scalable.domain.errors import ScalableError
from scalable.metadata import presence
from scalable.metadata.presence import ConnectionRecord
from scalable.node.executor import Call

logger = logging.getLogger(__name__)

RECONCILE_SECONDS = 5.0


class PresenceTracker:
    """Writes once when a client connects and once when it disconnects.

    A failed write does not affect the client. `reconcile` makes up for it.
    """

    def __init__(self, node_id: uuid.UUID, call: Call) -> None:
        self._node_id, self._call = node_id, call
        self._connections: dict[object, ConnectionRecord] = {}

    async def add(
        self, socket: object, *, name: str, incarnation: int, subscription_id: int | None = None
    ) -> None:
        """Record a producer, or a queue consumer if `subscription_id` is set."""
        record = ConnectionRecord(
            uuid.uuid4(), incarnation, subscription_id, name, round(time.time() * 1_000)
        )
        self._connections[socket] = record
        try:
            await self._call(presence.insert, self._node_id, [record])
        except (Error, ScalableError) as error:
            logger.info("Could not record the connection of %s yet: %s", name, error)

    async def remove(self, socket: object) -> None:
        """Delete the socket's record, if it has one."""
        record = self._connections.pop(socket, None)
        if record is None:
            return
        try:
            await self._call(presence.delete, [record.id])
        except (Error, ScalableError) as error:
            logger.info("Could not record the disconnect of %s yet: %s", record.name, error)

    async def reconcile(self) -> None:
        """Repair the rows after a failed write, a database restore or a long pause of this node."""
        # Read the rows first. A connection is in memory before it has a row, so a new one never looks closed.
        stored = await self._call(presence.list_connection_ids, self._node_id)
        if closed := stored - {record.id for record in self._connections.values()}:
            await self._call(presence.delete, closed)
        if missing := [record for record in self._connections.values() if record.id not in stored]:
            await self._call(presence.insert, self._node_id, missing)
