"""Leave out of deliveries the messages that were acknowledged on another installation.

A cursor stops at the first uncovered message. Without this filter, one slow origin stream would make a
consumer repeat the later messages of all the other streams in the segment.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from scalable.domain.errors import (
    BatchInvalid,
    CursorReset,
    ScalableError,
    SegmentStoreMissing,
    SubscriptionNotFound,
)
from scalable.domain.keyspace import bucket_hash
from scalable.domain.subscriptions.progress import find_uncovered
from scalable.metadata.subscriptions import progress as metadata
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.services.progress.streams import TopicStreams
from scalable.storage.base import (
    ClaimedBatch,
    ClaimedRange,
    ReadRequest,
    ReadResult,
    SegmentKey,
    StoredBatch,
)
from scalable.storage.registry import get_storage
from scalable.wire.records.batch import decode_batch, encode_batch
from scalable.wire.records.bucket_batch import record_bucket_hashes
from scalable.wire.records.header import decode_header

MAX_PAGE_BATCHES = 1_024


class DeliveryFilter:
    """Filters one read or claim, given its batches as (segment id, base offset). Raises TopicNotFound."""

    def __init__(self, subscription: SubscriptionRecord, batches: Sequence[tuple[int, int]]) -> None:
        self._subscription, self._topic = subscription, TopicStreams(subscription.incarnation)
        spans = [(key, range(offset, offset + 1)) for key, offset in set(batches)]
        state = metadata.find_state(subscription.subscription_id) if spans else None
        self._sources = {
            (key, batch.base_offset): batch
            for key, page in (self._topic.list_batches(spans, limit=1) if state else {}).items()
            for batch in page
            if state and (key not in state.scans or batch.base_offset >= state.scans[key].replay_end)
        }
        streams = {batch.stream for batch in self._sources.values()}
        self._progress = metadata.read(subscription.subscription_id, streams)

    def filter_page(self, request: ReadRequest, page: ReadResult) -> ReadResult:
        """Remove the covered messages. Readers pass the resulting gaps like those of aborted transactions."""
        kept: list[StoredBatch] = []
        for batch in page.batches:
            runs = [
                run for run in self._find_uncovered(request.segment_id, batch) if run.stop > request.offset
            ]
            kept += self._cut(batch, runs[:MAX_PAGE_BATCHES])
            if len(kept) >= MAX_PAGE_BATCHES:
                return replace(page, batches=tuple(kept), next_offset=kept[-1].base_offset + kept[-1].count)
        return replace(page, batches=tuple(kept))

    def filter_claim(self, segment_id: int, cursor_incarnation: int, batch: ClaimedBatch) -> ClaimedBatch:
        """Acknowledge the covered messages, and return the batch with its remaining ranges, if any."""
        runs = self._find_uncovered(segment_id, batch)
        parts = [part for claimed in batch.ranges for part in _divide(claimed, runs)]
        if covered := [(part.first, part.end) for part, is_covered in parts if is_covered]:
            with suppress(CursorReset, SegmentStoreMissing, SubscriptionNotFound):  # The claims are gone too.
                get_storage().acknowledge_ranges(
                    SegmentKey(self._topic.incarnation, segment_id),
                    subscription=self._subscription.name,
                    generation=None,
                    ranges=covered,
                    incarnation=cursor_incarnation,
                )
        return replace(batch, ranges=tuple(part for part, is_covered in parts if not is_covered))

    def _find_uncovered(self, segment_id: int, batch: StoredBatch | ClaimedBatch) -> list[range]:
        source = self._sources.get((segment_id, batch.base_offset))
        if source is None:
            return [range(batch.base_offset, batch.base_offset + batch.count)]
        return find_uncovered(self._progress, source, lambda each: self._topic.identify(each, batch.payload))

    def _cut(self, batch: StoredBatch, runs: Sequence[range]) -> list[StoredBatch]:
        """Return one batch per run, or the whole batch if it cannot be cut."""
        if not runs or len(runs[0]) == batch.count:
            return [batch] if runs else []
        base, header, records = batch.base_offset, decode_header(batch.payload), decode_batch(batch.payload)
        if self._subscription.key_shared:
            # A keyless message's entry bucket depends on its batch. All owners must agree on the bucket.
            by_key = [None if each.key_hash is None else bucket_hash(each.key_hash) for each in records]
            if by_key != record_bucket_hashes(batch.payload, base_offset=base):
                return [batch]
        parts = []
        for run in runs:
            selected = records[run.start - base : run.stop - base]
            try:
                payload = encode_batch(selected, published_at_ms=header.published_at_ms, codec=header.codec)
            except BatchInvalid:
                return [batch]
            parts.append(StoredBatch(run.start, len(run), payload, batch.origin))
        return parts


def _divide(claimed: ClaimedRange, uncovered: Sequence[range]) -> Iterator[tuple[ClaimedRange, bool]]:
    """Yield the consecutive parts of a claim, and whether each is covered."""
    position = claimed.first
    for run in uncovered:
        first, end = max(run.start, claimed.first), min(run.stop, claimed.end)
        if first < end:
            if position < first:
                yield claimed._replace(first=position, end=first), True
            yield claimed._replace(first=first, end=end), False
            position = end
    if position < claimed.end:
        yield claimed._replace(first=position), True


def filter_pages(
    subscription: SubscriptionRecord,
    requests: Sequence[ReadRequest],
    pages: Sequence[ReadResult | ScalableError],
) -> list[ReadResult | ScalableError]:
    """Filter the result of a stream read."""
    pairs = list(zip(requests, pages, strict=False))
    batches = [
        (request.segment_id, batch.base_offset)
        for request, page in pairs
        if isinstance(page, ReadResult)
        for batch in page.batches
    ]
    apply = DeliveryFilter(subscription, batches).filter_page
    return [apply(request, page) if isinstance(page, ReadResult) else page for request, page in pairs]
