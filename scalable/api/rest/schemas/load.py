"""Request and response types for segment load and its history."""

from typing import Any

from scalable.api.core.parsing import Body, Query
from scalable.api.rest.schemas.common import MAX_TIME_MS, Identifier, TimeMs


class LoadHistoryQuery(Query):
    """A time range, inclusive at both ends. `segmentId` selects one segment."""

    from_ms: TimeMs = 0
    to_ms: TimeMs = MAX_TIME_MS
    segment_id: Identifier | None = None


class LoadReportBody(Body):
    """Segment rates from the load pipeline, as of `watermarkMs`."""

    reporter: str
    watermark_ms: TimeMs
    loads: list[dict[str, Any]]


class RollupReportBody(Body):
    """One-minute load rollups. Each replaces any stored rollup for the same segment and minute."""

    rollups: list[dict[str, Any]]


class LoadsBody(Body):
    """Rates by segment id, as of the pipeline's watermark. `known` is false if the watermark is stale."""

    watermark_ms: int | None
    known: bool
    segments: dict[str, dict[str, float]]


class LoadRollupBody(Body):
    """Mean and peak incoming messages per second, for each 1/32 of a segment's hash range.

    The rollup covers `spanMs` from `minuteMs`. The mean is taken over the `observedMs` that have data.
    The four rates are means for the whole segment.
    """

    segment_id: Identifier
    minute_ms: TimeMs
    span_ms: int
    observed_ms: int
    mean: list[float]
    max: list[float]
    msg_rate_in: float
    bytes_rate_in: float
    msg_rate_out: float
    bytes_rate_out: float


class LoadHistoryBody(Body):
    """Load rollups, oldest first."""

    rollups: list[LoadRollupBody]


class ReportOutcomeBody(Body):
    """The number of entries that were written, were unchanged, or named an unknown segment."""

    written: int
    unchanged: int
    unknown: int
