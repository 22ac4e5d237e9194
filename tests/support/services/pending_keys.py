"""A consumer group that reports its pending messages as the SDK does."""

from collections.abc import Sequence
from itertools import count
from typing import Any

from scalable.domain.keyspace import bucket_hash, key_hash
from scalable.domain.subscriptions.pending import (
    Holding,
    RangeProgress,
    Record,
    SyncRequest,
    SyncResponse,
)
from scalable.services.subscriptions import pending
from scalable.services.subscriptions.reconcile import change_assignment
from scalable.storage.registry import get_storage
from scalable.wire.records import batch
from tests.support.services.consumer_group import Group
from tests.support.storage import append_batches
from tests.support.topology import make_topic

KEYS = "xyxzx"
X = key_hash("x")


class Consumers(Group):
    """Starts with the consumer `a`, which owns a segment with a message for each of `KEYS`."""

    def __init__(self) -> None:
        super().__init__(make_topic(segments=1), exclusive=False)
        payload = batch.encode_batch([batch.Record(key, b"") for key in KEYS], published_at_ms=0)
        append_batches(get_storage(), self.key(0), [payload], producer=None)
        self.join("a")
        self._request_ids = count(1)

    def sync(self, consumer: str = "a", *, position: int = 0, **fields: Any) -> SyncResponse:
        defaults: dict[str, Any] = {
            "request_id": next(self._request_ids),
            "member_epoch": self.view(consumer).member_epoch,
            "ranges": [RangeProgress(*key, each, position) for key, each in self.units(consumer).items()],
        }
        request = SyncRequest(**defaults | fields)
        return pending.sync(subscription_id=self.subscription_id, consumer=consumer, request=request).response

    def leave_x_behind(self, holding: Holding, **fields: Any) -> SyncResponse:
        records = [Record((0, offset), self.generation(0), X) for offset in (0, 2, 4)]
        fields.setdefault("records", records)
        return self.sync(position=len(KEYS), holdings=[holding], **fields)

    def claim(self, consumer: str = "a") -> Sequence[int]:
        claims = self.sync(consumer, max_messages=10, max_retries=10).claims
        return [offset for each in claims for _, offset in each.locations]

    def hand_x_to_b(self) -> None:
        self.join("b")
        with change_assignment(self.subscription) as plan:
            for key in plan.list_readable():
                plan.move(key, "b" if key.has_hash(bucket_hash(X)) else "a")
        self.release_all("a")
