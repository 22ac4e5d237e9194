"""Helpers for tests that store payloads in Pulsar."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, TypeVar

from scalable.storage.pulsar import payloads
from scalable.storage.pulsar.payloads import get_transfers
from scalable.storage.registry import SegmentStorage
from scalable.storage.types import AppendOutcome, AppendRequest, ClaimResult, LockWait, SegmentKey
from tests.support.waiting import wait_until

T = TypeVar("T")
WAIT_SECONDS = 90


class UploadingStorage(SegmentStorage):
    """Adds the uploads and downloads that a node makes around appends and claims. No batch stays inline."""

    def upload(self, request: AppendRequest) -> AppendRequest:
        def is_uploaded() -> bool:
            nonlocal request
            request = get_transfers().uploader.start(request).result(WAIT_SECONDS)
            inline = {batch.segment_id for batch in request.batches if batch.location is None}
            stores = self.segment_stats(incarnation=request.incarnation) if inline else {}
            return all(stores[segment_id].terminated for segment_id in inline & set(stores))

        wait_until(is_uploaded)
        return request

    def append_group(self, requests: Sequence[AppendRequest], *, wait: LockWait) -> list[AppendOutcome]:
        return super().append_group([self.upload(request) for request in requests], wait=wait)

    def claim(self, key: SegmentKey, **options: Any) -> ClaimResult:
        result = super().claim(key, **options)
        entries = payloads.download([batch.location for batch in result.batches if batch.location])
        batches = [payloads.fill(key.segment_id, batch, entries) for batch in result.batches]
        return replace(result, batches=tuple(batches))


def example_count(storage: object, count: int) -> int:
    """Use fewer generated examples on Pulsar, where each of them creates topics."""
    return count // 6 if isinstance(storage, UploadingStorage) else count
