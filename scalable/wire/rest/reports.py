"""Daily load reports."""

from typing import NotRequired, TypedDict

from scalable.domain.reports import Cause
from scalable.wire.rest.common import Page


class ReportMeasures(TypedDict):
    """A day's numbers for one topic, or added up over several. Minutes without traffic are left out.

    `peakLoad` is the highest ratio of a segment's rate to its split threshold, and `overloadedMinutes` is the
    time with a segment above 1. `neededHours` are the segment-hours of a perfect fit. `savedHours` compares
    `segmentHours` with keeping the day's highest segment count throughout.
    """

    messages: int
    peakLoad: float
    overloadedMinutes: float
    segmentHours: float
    neededHours: float
    savedHours: float


class ReportSummary(ReportMeasures):
    """A day's totals. A report is `complete` if the whole day had been recorded, and it skipped no file.

    The recorded load lies between `fromMs` and `toMs`. `unreadableFiles` counts skipped history files.
    """

    day: str
    createdAtMs: int
    complete: bool
    fromMs: int
    toMs: int
    stepMs: int
    unreadableFiles: int
    topicCount: int
    overloadedTopicCount: int


class DailyReports(TypedDict):
    """The stored reports, oldest day first. Days follow the server's `SCALABLE_UTC_OFFSET`."""

    today: str
    reports: list[ReportSummary]


class Recommendation(TypedDict):
    """Advice for a topic. `changes` has the fields to add to its policy, if that can help.

    `key` names a hot key to a caller that may read the topic.
    """

    topic: str
    cause: Cause
    advice: str
    finding: str
    changes: dict[str, int | bool]
    key: str | None


class DailyReport(ReportSummary):
    """A day's totals, and the most urgent recommendations for the topics' present policies."""

    recommendations: list[Recommendation]


class ReportPoint(TypedDict):
    """The step that starts at `atMs`. Rates are incoming messages per second.

    The peaks are those of the busiest minute, and the other values are means. `capacity` is the rate at which
    evenly loaded segments would reach their first split threshold.
    """

    atMs: int
    meanRate: float
    peakRate: float
    capacity: float
    segments: float
    peakLoad: float


class ReportKey(TypedDict):
    """The bounds of a key's share of the topic's messages, estimated from samples."""

    key: str
    shareAtLeast: float
    shareAtMost: float


class TopicReport(ReportMeasures):
    """A topic's day. `keys` is empty unless the caller may read the topic.

    `minutes` is the time with traffic. `skew` is the busiest segment's rate divided by the mean.
    It is null if the segments changed in every minute with incoming messages.
    `splitThresholds` are those of the topic's policy when the report was created.
    `complete` is that of the day's report. Nodes of version 0.3 omit it.
    """

    topic: str
    complete: NotRequired[bool]
    minutes: int
    peakRate: float
    skew: float | None
    fewestSegments: int
    mostSegments: int
    splitThresholds: dict[str, float]
    keys: list[ReportKey]
    points: list[ReportPoint]


class TopicReportPage(Page):
    """A page of a report's topics."""

    topics: list[TopicReport]
