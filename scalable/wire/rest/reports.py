"""Daily load reports."""

from typing import Any, NotRequired, TypedDict

from scalable.domain.reports.advice import Cause, Reason
from scalable.wire.rest.common import Page


class ReportMeasures(TypedDict):
    """A day's numbers for one topic, or added up over several. Minutes without traffic are left out.

    `peakLoad` is the highest ratio of a segment's rate in a minute to the split threshold of that time, and
    `overloadedMinutes` is the time with a segment above 1. Both leave out the `unjudgedMinutes`, whose
    thresholds are unknown, and are null if no other minute had traffic.
    The bytes are null in a report that version 0.9 or older created.
    """

    messages: int
    bytesIn: NotRequired[int | None]
    bytesOut: NotRequired[int | None]
    peakLoad: float | None
    overloadedMinutes: float | None
    unjudgedMinutes: NotRequired[int]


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


class ReplayedPolicy(TypedDict):
    """The result of running a policy on a topic's recorded load, idle time included."""

    overloadedMinutes: float
    segmentHours: float


class Recommendation(TypedDict):
    """Advice for a topic. `changes` has the fields to add to its policy, if that can help.

    `before` and `after` are the replays of the last `replayedMinutes` without and with the advice. They are
    null for a hot key, which no policy can help.
    `key` names a hot key to a caller that may read the topic, while the topic retains its messages.
    """

    topic: str
    cause: Cause
    advice: str
    finding: str
    changes: dict[str, Any]
    key: str | None
    replayedMinutes: int
    before: ReplayedPolicy | None
    after: ReplayedPolicy | None


class TopicWithoutAdvice(TypedDict):
    """A topic that looks overloaded or oversized, but gets no advice.

    With `no_improvement`, no change helped in the replay. With `not_reproduced`, the replay of the present
    policy differs from what was recorded. With `time_limit`, the job had no time left for the topic.
    """

    topic: str
    reason: Reason


class DailyReport(ReportSummary):
    """A day's totals, and the advice for the topics whose policy has not changed since, most urgent first.

    The advice is for the policies at the report's creation, and rests on the load from `replayedFromMs` to
    `toMs`. Each list has at most 100 topics.
    A report that version 0.4 created has no advice, and its `replayedFromMs` is null.
    """

    recommendations: list[Recommendation]
    replayedFromMs: int | None
    withoutAdvice: list[TopicWithoutAdvice]
    outdatedTopics: list[str]


class ReportPoint(TypedDict):
    """The step that starts at `atMs`. Rates are incoming messages per second.

    The peaks are those of the busiest minute, and the other values are means. `capacity` is the rate at which
    evenly loaded segments would reach their first split threshold. It and `peakLoad` are null if the
    thresholds of that time are unknown.
    """

    atMs: int
    meanRate: float
    peakRate: float
    capacity: float | None
    segments: float
    peakLoad: float | None


class ReportKey(TypedDict):
    """The bounds of a key's share of the topic's messages, estimated from samples.

    If no retained message with the key was found, `digest` is true and `key` only stands for the key.
    """

    key: str
    digest: bool
    shareAtLeast: float
    shareAtMost: float


class TopicReport(ReportMeasures):
    """A topic's day. `keys` is empty unless the caller may read the topic.

    `minutes` is the time with traffic. `skew` is the busiest segment's rate divided by the mean.
    It is null if the segments changed in every minute with incoming messages.
    `splitThresholds` are the day's last known ones, or empty. With `thresholdsChanged`, it had others too.
    `complete` is that of the day's report. For an attached topic, `messagesExact` is false: the count follows
    from Pulsar's rates, and lacks the times without a poll.
    """

    topic: str
    complete: bool
    messagesExact: NotRequired[bool]
    minutes: int
    peakRate: float
    skew: float | None
    fewestSegments: int
    mostSegments: int
    splitThresholds: dict[str, float]
    thresholdsChanged: NotRequired[bool]
    keys: list[ReportKey]
    points: list[ReportPoint]


class TopicReportPage(Page):
    """A page of a report's topics."""

    topics: list[TopicReport]
