"""Helpers for tests that store payloads in Pulsar."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, TypeVar

from scalable.db.prepared import execute
from scalable.pulsar.admin import PulsarAdmin
from scalable.storage.postgres.appends import validate_batches
from scalable.storage.pulsar import payloads
from scalable.storage.pulsar.payloads import close_transfers, get_transfers
from scalable.storage.registry import SegmentStorage
from scalable.storage.types import (
    AppendOutcome,
    AppendRequest,
    ClaimResult,
    EntryLocation,
    LockWait,
    ReadRequest,
    SegmentKey,
)
from tests.support.storage import batch, sequences
from tests.support.values import non_null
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


def example_count(backend: object, count: int) -> int:
    """Use fewer generated examples on Pulsar, where each of them creates topics."""
    return count // 6 if isinstance(backend, UploadingStorage) else count


# Segment 0 of a store, without a node

storage = SegmentStorage()


def request(key: SegmentKey, *batches: bytes) -> AppendRequest:
    return AppendRequest(key.incarnation, validate_batches(key.segment_id, batches))


def upload(key: SegmentKey, *numbers: int) -> AppendRequest:
    return UploadingStorage().upload(request(key, *(batch(number, number + 1) for number in numbers)))


def commit(uploaded: AppendRequest) -> AppendOutcome:
    return storage.append_group([uploaded], wait="fully")[0]


def locations(key: SegmentKey) -> list[EntryLocation | None]:
    (page,) = storage.read_index(
        incarnation=key.incarnation, requests=[ReadRequest(0, 0)], max_bytes=2**30, max_batches=100
    )
    return [each.location for each in non_null(page).batches]


def topic_path(key: SegmentKey) -> str:
    return f"persistent/{next(filter(None, locations(key))).topic}"


def read_from_broker(key: SegmentKey) -> list[int]:
    close_transfers(WAIT_SECONDS)
    return sequences(storage, key)


def held_entries(admin: PulsarAdmin, path: str) -> int:
    stats = admin.get(f"{path}/stats", params={"getPreciseBacklog": True})
    return int(stats["subscriptions"]["hold"]["msgBacklog"])


def pass_backup_window() -> None:
    execute("UPDATE segment_pulsar_floor SET recorded_at = recorded_at - interval '3 days'")
    execute("UPDATE segment_pulsar_topic SET unused_since = unused_since - interval '3 days'")


def write_ledgers(admin: PulsarAdmin, key: SegmentKey, *ledgers: Sequence[int]) -> str:
    """Store each list in a closed ledger, with a batch for each number. Return the topic's path."""
    for numbers in ledgers:
        commit(upload(key, *numbers))
        close_transfers(WAIT_SECONDS)
        admin.request("PUT", f"{topic_path(key)}/unload")
    return topic_path(key)
