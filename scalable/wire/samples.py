"""The messages of the load samples topic. See docs/reference/spark.md."""

from collections.abc import Mapping, Sequence

import msgspec

from scalable.wire.records.batch import Codec, Record, encode_batch

MAX_SAMPLES = 800
"""Samples per message. This many fit in a batch even with the longest topic names and keys."""
POLLER_PREFIX = "poller:"
"""Marks the `node` of a source that alone samples its segments, and whose silence does not mean idleness."""


class KeyCounts(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The most frequent sampled keys. See `scalable.domain.load.hot_keys`."""

    seen: int
    error: int
    counts: Mapping[str, int]


class Sample(msgspec.Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """A segment's traffic during the `interval_ms` before the message's timestamp.

    `every_ms` is the topic's sampling interval. `parts` counts the incoming messages for each 1/32 of the
    segment's hash range. The range is inclusive, and absent if the segment has been pruned.
    """

    topic: str
    incarnation: int
    segment_id: int
    interval_ms: int
    every_ms: int
    window_ms: int
    msg_in: int
    bytes_in: int
    msg_out: int
    bytes_out: int
    parts: Sequence[int]
    hash_start: int | None = None
    hash_end: int | None = None
    created_at_ms: int | None = None
    active_segments: int | None = None
    hot_keys: KeyCounts | None = None


class SampleMessage(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """A node's samples for the interval ending at `at_ms`.

    If they span several messages, only the last is `complete`. A healthy node publishes again within
    `every_ms`.
    """

    node: str
    sequence: int
    at_ms: int
    every_ms: int
    complete: bool
    samples: Sequence[Sample]


def encode_message(message: SampleMessage) -> bytes:
    """Return a record batch that holds the message."""
    record = Record(message.node, msgspec.json.encode(message), message.sequence, message.at_ms)
    return encode_batch([record], published_at_ms=message.at_ms, codec=Codec.ZSTD)
