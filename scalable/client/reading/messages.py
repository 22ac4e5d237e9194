"""Read a slice one message at a time, as Beam does."""

from collections.abc import Iterator
from typing import NamedTuple

from scalable.client.reading.slices import SegmentSlice, read_slice
from scalable.client.reading.topics import ReadOptions
from scalable.domain.errors import BatchInvalid
from scalable.wire.records.batch import decode_batch, decode_header

_MAX_TIME_MS = 2**63 // 1000 - 86_400_000
"""The end of Beam's global window."""


class TopicMessage(NamedTuple):
    """A stored message. Sorting by `segment_id` and `offset` restores the order of each key.

    Times are Unix milliseconds. An `event_time_ms` of 0 is unset.
    """

    segment_id: int
    offset: int
    key: str | None
    value: bytes | None
    properties: dict[str, str]
    event_time_ms: int
    published_at_ms: int
    schema_version: int | None

    @property
    def timestamp_ms(self) -> int:
        """The event time, or the publish time if that is unset or beyond Beam's range."""
        for time_ms in (self.event_time_ms, self.published_at_ms):
            if 0 < abs(time_ms) < _MAX_TIME_MS:
                return time_ms
        return 0


def read_messages(options: ReadOptions, part: SegmentSlice) -> Iterator[TopicMessage]:
    for base_offset, data in read_slice(options, part):
        try:
            header = decode_header(data)
            records = decode_batch(data)
        except BatchInvalid as error:
            raise error.stored_at(part.segment_id, base_offset) from error

        for offset, record in enumerate(records, base_offset):
            if part.first <= offset < part.end:
                yield TopicMessage(
                    part.segment_id,
                    offset,
                    record.key,
                    record.value,
                    dict(record.properties),
                    record.event_time_ms,
                    header.published_at_ms,
                    header.attributes.schema_version,
                )
