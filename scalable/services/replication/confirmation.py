"""Record the progress that a peer has confirmed, and release those messages for retention."""

from collections.abc import Mapping
from typing import Any

import msgspec
from django.db import transaction
from django.db.models import F

from scalable.domain.origins import StreamProgress
from scalable.domain.peers import subscription_name
from scalable.metadata.replication import leases
from scalable.metadata.replication.leases import Lease
from scalable.services.subscriptions.reconcile import reconcile_subscriptions
from scalable.storage.base import CumulativeAck, CursorBacklog, SegmentKey
from scalable.storage.registry import get_storage


class Confirmed(msgspec.Struct, frozen=True):
    """The value of `ReplicationLink.confirmed`. The creation time identifies the peer's topic."""

    replica_created_at_ms: int
    progress: StreamProgress

    def to_json(self) -> Any:
        return msgspec.to_builtins(self, str_keys=True)

    @classmethod
    def from_json(cls, body: Any) -> "Confirmed | None":
        return None if body is None else msgspec.convert(body, cls, str_keys=True)


class LinkCursors:
    """The cursors of a link's reserved subscription."""

    def __init__(self, lease: Lease) -> None:
        self._lease = lease
        self._name = subscription_name(lease.peer)
        self._generations: dict[int, int] = {}

    def read(self) -> dict[int, CursorBacklog]:
        """Return the cursors by segment id."""
        rows = get_storage().backlogs(incarnation=self._lease.incarnation, subscription=self._name)
        return {row.segment_id: row for row in rows}

    def confirm(self, confirmed: Confirmed, cursors: Mapping[int, CursorBacklog], *, messages: int) -> None:
        """Move the cursors up to the peer's progress. Raises LeaseLost.

        The lease is checked in the same transaction, so a stale replicator cannot undo a rewind. A locked
        cursor is left for the next call, which keeps this transaction out of the lock order.
        """
        progress, incarnation = confirmed.progress, self._lease.incarnation
        acks = []
        for key, cursor in cursors.items():
            position = cursor.end_offset if progress.is_finished(key) else progress.offsets.get(key, 0)
            if position > cursor.position:
                acks.append(CumulativeAck(key, self._name, self._generation(key), position))
        if not acks:
            return
        with transaction.atomic():
            total = F("replicated_messages") + messages
            leases.write(self._lease, confirmed=confirmed.to_json(), replicated_messages=total)
            positions = get_storage().try_acknowledge(incarnation=incarnation, acks=acks)
        has_drained = any(progress.is_finished(ack.segment_id) for ack in acks)
        if None in positions or len(self._generations) > len(cursors):
            self._generations.clear()
        if has_drained:
            reconcile_subscriptions(topic_id=incarnation)

    def _generation(self, segment_id: int) -> int:
        if segment_id not in self._generations:
            key = SegmentKey(self._lease.incarnation, segment_id)
            cursor = get_storage().cursor(key, subscription=self._name)
            self._generations[segment_id] = cursor.generation if cursor else 0
        return self._generations[segment_id]
