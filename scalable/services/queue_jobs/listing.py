"""List a queue's jobs by state, and delete the errors of finished jobs."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from scalable.domain.errors import PulsarUnavailable, StoredBatchLost
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.pending import Location
from scalable.domain.subscriptions.queue_jobs import JobCount, JobState, QueueJobs
from scalable.services.decoding import Scan
from scalable.services.subscriptions.lifecycle import find_subscription
from scalable.services.subscriptions.peek import PeekedMessage, decode_messages
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey, StoredBatch

READ_BATCHES = 200
READ_BYTES = 4 * 1024 * 1024
FAILURES_PER_SWEEP = 5_000
MAX_SWEEPS = 100


class JobPage(NamedTuple):
    """Single jobs. Unless it `is_complete`, further jobs of the state are beyond what was examined.

    `messages` lacks the jobs whose batch is unreadable, or exceeds the request's budget.
    """

    counts: Mapping[JobState, JobCount]
    jobs: Sequence[QueueJobs]
    messages: Mapping[Location, PeekedMessage]
    has_more: bool
    is_complete: bool


def list_jobs(
    *, name: TopicName, subscription: str, state: JobState, limit: int, offset: int, with_messages: bool
) -> JobPage:
    """Raises an error of `find_subscription`."""
    record = find_subscription(name=name, subscription=subscription, kind=SubscriptionType.QUEUE)
    storage = get_storage()
    counts, has_unexamined = storage.count_queue_jobs(
        incarnation=record.incarnation, subscription=record.name
    )
    jobs = storage.list_queue_jobs(
        incarnation=record.incarnation, subscription=record.name, state=state, limit=limit + 1, offset=offset
    )

    has_more = len(jobs) > limit
    is_all = counts[state].is_exact and offset + len(jobs) >= counts[state].jobs
    may_be_unexamined = has_unexamined and state in {"ready", "scheduled"}

    jobs = jobs[:limit]
    messages = _read_messages(record.incarnation, jobs) if with_messages else {}
    return JobPage(counts, jobs, messages, has_more, is_complete=has_more or is_all or not may_be_unexamined)


def _read_messages(incarnation: int, jobs: Sequence[QueueJobs]) -> dict[Location, PeekedMessage]:
    offsets: dict[int, dict[int, list[int]]] = defaultdict(lambda: defaultdict(list))
    for job in jobs:
        offsets[job.segment_id][job.base_offset].append(job.first)

    messages = {}
    scan = Scan()
    for segment_id, offsets_by_batch in offsets.items():
        # An unreadable job must still be listed, because cancelling it may be the remedy.
        with suppress(PulsarUnavailable, StoredBatchLost):
            store = SegmentKey(incarnation, segment_id)
            for base_offset, payload in read_payloads(store, sorted(offsets_by_batch), scan):
                batch = StoredBatch(base_offset, count=0, payload=payload or b"")
                for message in decode_messages(segment_id, batch, offsets_by_batch[base_offset]):
                    messages[segment_id, message.offset] = message
    return messages


def read_payloads(
    store: SegmentKey, base_offsets: Sequence[int], scan: Scan
) -> Iterator[tuple[int, bytes | None]]:
    """Yield batches by ascending base offset until the scan is spent. A deleted one has no payload.

    Raises PulsarUnavailable or StoredBatchLost.
    """
    fetched: dict[int, bytes] = {}
    for index, base_offset in enumerate(base_offsets):
        if scan.is_spent:
            return
        if base_offset not in fetched:
            following = base_offsets[index : index + READ_BATCHES]
            listed = get_storage().read_listed(store, base_offsets=following, max_bytes=READ_BYTES)
            fetched = {offset: batch.payload for offset, batch in listed.items()}

        if payload := fetched.get(base_offset):
            scan.charge(payload)
        yield base_offset, payload


def expire_failures() -> None:
    for _ in range(MAX_SWEEPS):
        if get_storage().expire_failures(limit=FAILURES_PER_SWEEP) < FAILURES_PER_SWEEP:
            return
