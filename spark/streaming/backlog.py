"""Remove the samples of a backlog that cannot affect the rates, before Spark has to parse them.

The rates after a micro-batch depend only on the samples in each segment's window, and on the segment's age.
The remaining samples therefore give the same rates as all of them. This module does no I/O.
"""

import msgspec

from scalable.domain.load import IDLE_INTERVAL_SECONDS
from spark.streaming.completeness import CLOCK_TOLERANCE_MS, MISSED_HEARTBEATS

MAX_WATERMARK_LAG_MS = (MISSED_HEARTBEATS + 2) * IDLE_INTERVAL_SECONDS * 1000
"""How far the watermark can trail a message: by a slow node's timeout, and by an incomplete interval."""

_DECODING_ERRORS = (msgspec.DecodeError, UnicodeDecodeError, KeyError)


class _Message(msgspec.Struct, rename="camel"):
    at_ms: int


class _Sample(msgspec.Struct, rename="camel", gc=False):
    incarnation: int
    segment_id: int
    every_ms: int
    window_ms: int


class BacklogFilter:
    """Filters consecutive messages that belong to one micro-batch and end with `last_value`.

    Every message keeps its header, so the watermark and the counts of missing messages do not change.
    """

    def __init__(self, last_value: bytes | None, *, now_ms: int) -> None:
        self._min_watermark_ms = _read_time_ms(last_value, now_ms) - MAX_WATERMARK_LAG_MS
        self._seen: set[tuple[int, int]] = set()

    def apply(self, value: bytes | None) -> bytes | None:
        """Return the message with only its needed samples. A malformed message is left for Spark to count."""
        try:
            fields = msgspec.json.decode(value or b"", type=dict[str, msgspec.Raw])
            age_ms = self._min_watermark_ms - msgspec.json.decode(fields["atMs"], type=int)
            if age_ms <= 0:
                return value
            samples = msgspec.json.decode(fields["samples"], type=list[_Sample])
        except _DECODING_ERRORS:
            return value

        # A segment's first sample gives its age. For a segment that has since been idle, it is the only one.
        needed_indexes = [
            index
            for index, sample in enumerate(samples)
            if age_ms < sample.window_ms + sample.every_ms
            or (sample.incarnation, sample.segment_id) not in self._seen
        ]
        self._seen.update((samples[index].incarnation, samples[index].segment_id) for index in needed_indexes)

        encoded = msgspec.json.decode(fields["samples"], type=list[msgspec.Raw]) if needed_indexes else []
        return msgspec.json.encode({**fields, "samples": [encoded[index] for index in needed_indexes]})


def _read_time_ms(value: bytes | None, now_ms: int) -> int:
    """Return a message's time, or 0 if the message cannot move the watermark."""
    try:
        at_ms = msgspec.json.decode(value or b"", type=_Message).at_ms
    except _DECODING_ERRORS:
        return 0
    return min(at_ms, now_ms) if at_ms <= now_ms + CLOCK_TOLERANCE_MS else 0
