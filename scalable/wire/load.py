"""The samples that nodes send to the load pipeline, and the reports that it sends back."""

from collections.abc import Mapping, Sequence
from typing import Annotated, Literal, TypeVar

import msgspec
from msgspec import Meta

from scalable.domain.errors import MalformedLoadReport
from scalable.wire.records.batch import Codec, Record, encode_batch

# Samples
#
# See docs/reference/spark.md.

MAX_SAMPLES = 800
"""Samples per message. This many fit in a batch even with the longest topic names and keys."""
POLLER_PREFIX = "poller:"
"""Marks the `node` of a source that alone samples its segments, and whose silence does not mean idleness."""


class KeyCounts(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The most frequent sampled keys. See `scalable.domain.load`."""

    seen: int
    error: int
    counts: Mapping[str, int]


class Sample(msgspec.Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """A segment's traffic during the `interval_ms` before the message's timestamp.

    `every_ms` is the topic's sampling interval. `parts` counts the incoming messages for each 1/32 of the
    segment's hash range. The range is inclusive, and absent if the segment has been pruned.

    `node_us` is the CPU time of the work that would move with the segment, divided by the node's CPU limit in
    cores. The pollers of attached clusters do not measure it.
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
    node_us: int | None = None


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


def encode_sample_message(message: SampleMessage) -> bytes:
    """Return a record batch that holds the message."""
    record = Record(message.node, msgspec.json.encode(message), message.sequence, message.at_ms)
    return encode_batch([record], published_at_ms=message.at_ms, codec=Codec.ZSTD)


# Reports and rollups
#
# A single out-of-range value or unknown field causes the whole report to be rejected.

ROLLUP_PARTS = 32
MAX_REPORTED_LOADS = 10_000
MAX_REPORTED_ROLLUPS = 2_000
MAX_BIGINT = 2**63 - 1
MAX_TIME_MS = 253_402_300_799_000
"""The last second of the year 9999, the latest time that a `datetime` can hold."""
MAX_RATE = 1e30
"""Higher than any real rate, but low enough that sums and products stay finite."""

Identifier = Annotated[int, Meta(ge=0, le=MAX_BIGINT)]
TimeMs = Annotated[int, Meta(ge=0, le=MAX_TIME_MS)]
Rate = Annotated[float, Meta(ge=0, le=MAX_RATE)]
Slope = Annotated[float, Meta(ge=-MAX_RATE, le=MAX_RATE)]
Count = Annotated[int, Meta(ge=0, le=2**53)]
Name = Annotated[str, Meta(min_length=1, max_length=255, pattern=r"^[^\x00]*$")]
Parts = Annotated[list[Rate], Meta(min_length=ROLLUP_PARTS, max_length=ROLLUP_PARTS)]
_Schema = TypeVar("_Schema", bound=msgspec.Struct)


class ReportedLoad(msgspec.Struct, forbid_unknown_fields=True, frozen=True, kw_only=True, rename="camel"):
    """A segment's inbound and outbound rates, in messages and bytes per second.

    The trend has a recent value and a change per second for each of the four rates. `node_share` is the
    fraction of a node that the segment uses, if every node has measured it.
    """

    topic: str
    incarnation: Identifier
    segment_id: Identifier
    msg_rate_in: Rate
    bytes_rate_in: Rate
    msg_rate_out: Rate
    bytes_rate_out: Rate
    trend_rates: tuple[Rate, Rate, Rate, Rate] | None = None
    trend_slopes: tuple[Slope, Slope, Slope, Slope] | None = None
    node_share: Rate | None = None

    def __post_init__(self) -> None:
        if (self.trend_rates is None) != (self.trend_slopes is None):
            raise ValueError("trendRates and trendSlopes must be set together")


class ReportedRollup(msgspec.Struct, forbid_unknown_fields=True, frozen=True, kw_only=True, rename="camel"):
    """A segment's mean and peak inbound message rate during one minute, for each 1/32 of its range.

    The other three rates are means for the whole segment. All means cover only `observed_ms`.
    """

    topic: str
    incarnation: Identifier
    segment_id: Identifier
    minute_ms: TimeMs
    mean: Parts
    max: Parts
    observed_ms: Annotated[int, Meta(ge=1, le=60_000)] = 60_000
    bytes_rate_in: Rate = 0.0
    msg_rate_out: Rate = 0.0
    bytes_rate_out: Rate = 0.0


class ReportedStatus(msgspec.Struct, forbid_unknown_fields=True, frozen=True, kw_only=True, rename="camel"):
    """A completed micro-batch. The query's results are complete up to `watermarkMs`.

    The counts cover this micro-batch. `missing` counts sample messages that were lost before it. A report
    without `batchId` only moves the watermark: the query had no work.
    """

    reporter: Name
    query: Literal["rates", "minutes"]
    lease_token: Identifier | None = None
    query_id: Name = "unknown"
    batch_id: Identifier | None = None
    duration_ms: Count = 0
    watermark_ms: TimeMs | None = None
    malformed: Count = 0
    late: Count = 0
    future: Count = 0
    missing: Count = 0


def parse_loads(loads: object) -> list[ReportedLoad]:
    """Parse the segment loads of a report, or raise MalformedLoadReport."""
    return _convert(loads, ReportedLoad, MAX_REPORTED_LOADS)


def parse_rollups(rollups: object) -> list[ReportedRollup]:
    """Parse a list of rollups, or raise MalformedLoadReport."""
    parsed = _convert(rollups, ReportedRollup, MAX_REPORTED_ROLLUPS)
    for index, rollup in enumerate(parsed):
        if rollup.minute_ms % 60_000:
            raise MalformedLoadReport(problem=f"rollups[{index}].minuteMs is not the start of a minute")
    return parsed


def _convert(value: object, schema: type[_Schema], limit: int) -> list[_Schema]:
    if not isinstance(value, Sequence) or isinstance(value, str | bytes):
        raise MalformedLoadReport(problem="expected a list")
    if len(value) > limit:
        raise MalformedLoadReport(problem=f"{len(value)} entries exceed the limit of {limit}")

    try:
        return msgspec.convert(value, list[schema])  # type: ignore[valid-type]
    except (msgspec.ValidationError, OverflowError) as error:
        raise MalformedLoadReport(problem=str(error)) from error
