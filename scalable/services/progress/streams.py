"""Read a topic's batches as parts of origin streams."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import cached_property

from scalable.domain.errors import BatchInvalid
from scalable.domain.keyspace import key_hash, segment_hash
from scalable.domain.origins import Origin, keyless_hash
from scalable.domain.subscriptions.progress import Identify, Progress, SegmentScan, SourceBatch, pass_covered
from scalable.domain.topics.layout import Layout
from scalable.metadata.peers.installation import get_installation
from scalable.metadata.subscriptions import subscriptions
from scalable.storage.base import SegmentKey
from scalable.storage.progress import BatchOrigin, Span
from scalable.storage.registry import get_storage
from scalable.wire.records.batch import decode_columns
from scalable.wire.records.header import decode_header

SCAN_MESSAGES = 500_000
"""The most messages that one statement summarizes."""
PASS_BATCHES = 20_000
PASS_PAYLOADS = 1_000
PASS_PAYLOAD_BYTES = 32 * 1024 * 1024
"""`pass_covered` returns early once it has listed or decoded this much."""


class TopicStreams:
    """A short-lived view of one topic. Its methods raise TopicNotFound."""

    def __init__(self, incarnation: int) -> None:
        self.incarnation = incarnation
        self._payloads = self._payload_bytes = 0

    @cached_property
    def installation_id(self) -> str:
        return get_installation().installation_id

    @cached_property
    def layout(self) -> Layout:
        return subscriptions.read_layout(self.incarnation)

    def local_stream(self, segment_id: int) -> str:
        return str(Origin(self.installation_id, self.incarnation, segment_id))

    def list_batches(self, spans: Sequence[Span], *, limit: int) -> dict[int, list[SourceBatch]]:
        """Return up to `limit` batches per span, by segment id."""
        return self._group(get_storage().list_origins(incarnation=self.incarnation, spans=spans, limit=limit))

    def identify(self, batch: SourceBatch, payload: bytes) -> list[tuple[int, int]]:
        """Return the (hash, source offset) of each message, or nothing if the batch is corrupt."""
        try:
            header = decode_header(payload)
            columns = decode_columns(header, payload)
        except BatchInvalid:
            return []
        routing_hash = header.hash_min
        if header.unrouted:
            if batch.segment_id not in self.layout.segments:
                return []
            routing_hash = keyless_hash(self.layout.get(batch.segment_id).hash_range, batch.base_offset)
        is_local = batch.stream == self.local_stream(batch.segment_id)
        deltas = range(header.count) if is_local else columns.sequence_deltas
        return [
            (routing_hash if key is None else segment_hash(key_hash(key)), batch.first_source + delta)
            for key, delta in zip(columns.keys, deltas, strict=True)
        ]

    def read_and_identify(self, batch: SourceBatch) -> list[tuple[int, int]]:
        """Like `identify`, but read the payload. That can wait for Pulsar, so hold no lock."""
        key = SegmentKey(self.incarnation, batch.segment_id)
        page = get_storage().read(key, offset=batch.base_offset, max_bytes=1, max_batches=1)
        if not page.batches or page.batches[0].base_offset != batch.base_offset:  # It has just been trimmed.
            return []
        self._payloads += 1
        self._payload_bytes += len(page.batches[0].payload)
        return self.identify(batch, page.batches[0].payload)

    def scan(
        self, scans: Mapping[int, SegmentScan], acknowledged: Mapping[int, range], identify: Identify
    ) -> dict[int, SegmentScan]:
        """Advance each segment's scan through its retained, acknowledged offsets."""
        result = {key: scans.get(key, SegmentScan()) for key in acknowledged}
        todo = {
            key: range(max(span.start, result[key].offset), span.stop) for key, span in acknowledged.items()
        }
        while todo := {key: span for key, span in todo.items() if span}:
            size = max(1, SCAN_MESSAGES // len(todo))
            spans = [(key, span[:size]) for key, span in todo.items()]
            batches = self._group(get_storage().last_origins(incarnation=self.incarnation, spans=spans))
            for key, span in spans:
                result[key] = result[key].advance(span.stop, batches.get(key, ()), identify)
                todo[key] = todo[key][size:]
        return result

    def pass_covered(
        self, unread: Mapping[int, range], load: Callable[[Collection[str]], Progress]
    ) -> tuple[dict[int, int], bool]:
        """Find the first uncovered offset in each segment's range. `load` returns the progress of streams.

        Return the offsets, and whether they are final. If not, another call continues from them.
        """
        positions = {key: span.start for key, span in unread.items()}
        todo, limit, listed = [key for key in unread if unread[key]], 4, 0
        self._payloads = self._payload_bytes = 0
        while todo and listed < PASS_BATCHES and not self._has_decoded_enough:
            pages = self.list_batches(
                [(key, range(positions[key], unread[key].stop)) for key in todo], limit=limit
            )
            progress, todo = load({batch.stream for page in pages.values() for batch in page}), []
            for key, page in pages.items():
                listed += len(page)
                for batch in page:
                    positions[key] = pass_covered(progress, positions[key], [batch], self.read_and_identify)
                    if positions[key] < batch.end_offset or self._has_decoded_enough:
                        break
                if batch.end_offset <= positions[key] < unread[key].stop:
                    todo.append(key)
            limit = min(8 * limit, PASS_BATCHES // max(1, len(todo)) + 1)
        return positions, not todo

    @property
    def _has_decoded_enough(self) -> bool:
        return self._payloads >= PASS_PAYLOADS or self._payload_bytes >= PASS_PAYLOAD_BYTES

    def _group(self, rows: Iterable[BatchOrigin]) -> dict[int, list[SourceBatch]]:
        batches: dict[int, list[SourceBatch]] = {}
        for row in rows:
            if row.origin is None:
                source = self.local_stream(row.segment_id), row.base_offset, row.end_offset - 1
            else:
                source = row.origin, row.first_sequence, row.last_sequence
            batches.setdefault(row.segment_id, []).append(
                SourceBatch(
                    row.segment_id,
                    row.base_offset,
                    row.end_offset,
                    *source,
                    row.hash_min,
                    row.hash_max,
                    row.aborted,
                )
            )
        return batches
