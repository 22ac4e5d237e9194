"""A topic's part of a daily report.

A segment's *load* is the highest ratio of one of its rates in a minute to that rate's split threshold at
the minute's end. Above 1, the segment is overloaded. A minute whose thresholds are unknown is *unjudged*.

The nodes of version 0.9 read these structures too, so an unknown load is stored as 0 beside a flag.
"""

from typing import Literal

import msgspec

from scalable.domain.names import TopicName, is_attached

TOPICS_FILE = "topics.json"
"""The job's output: one `TopicDay` per line."""
DECIMALS = 3
MAX_PAGE_SIZE = 100
"""Lower than in other lists, because each topic comes with its points."""

Order = Literal["messages", "peakLoad", "overloadedMinutes"]


class Point(msgspec.Struct, array_like=True, frozen=True):
    """One step of a topic's day. `rest.ReportPoint` describes the fields."""

    at_ms: float
    mean_rate: float
    peak_rate: float
    capacity: float
    segments: float
    peak_load: float
    judged_minutes: float = 1
    """Without any, `capacity` and `peak_load` are unknown."""


class KeyShare(msgspec.Struct, frozen=True):
    """The bounds of a key's share of the topic's messages."""

    key: str
    share_at_least: float
    share_at_most: float


class TopicDay(msgspec.Struct, frozen=True, kw_only=True):
    """What Spark found for one topic. `rest.TopicReport` describes the fields that users see."""

    topic: str
    incarnation: int
    thresholds: tuple[float, ...]
    """The split thresholds of the last judged minute."""
    thresholds_changed: bool = False
    minutes: int
    unjudged_minutes: int = 0
    messages: float
    bytes_in: float | None = None
    bytes_out: float | None = None
    """The bytes are None in a report of version 0.9 or older."""
    peak_rate: float
    peak_load: float
    skew: float | None = None
    fewest_segments: int
    most_segments: int
    overloaded_minutes: float
    keys: tuple[KeyShare, ...] = ()
    points: tuple[Point, ...] = ()

    @property
    def is_counted(self) -> bool:
        """Whether `messages` is exact. That of an attached topic is estimated from Pulsar's rates."""
        return not is_attached(TopicName.resolve(self.topic).tenant)


def is_load_known(peak_load: float, unjudged_minutes: int) -> bool:
    """Return whether the peak load and the overload of a topic, or of several, rest on any judged traffic."""
    return peak_load > 0 or not unjudged_minutes
