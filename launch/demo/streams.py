"""The data sets that the demo can publish."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from launch.demo.events import Event
from launch.demo.flights import TOTAL_FLIGHTS, read_flights
from launch.demo.weather import TOTAL_OBSERVATIONS, read_weather
from scalable.domain.names import TopicName


@dataclass(frozen=True, slots=True, kw_only=True)
class Stream:
    """A data set and its scaling parameters.

    `segment_share` is the split threshold as a fraction of the hot rate.
    """

    title: str
    topic: TopicName
    total: int
    read: Callable[[int], Iterator[Event]]
    segment_share: float
    min_segments: int


FLIGHTS = Stream(
    title="Flights from New York, 2013",
    topic=TopicName("public", "default", "flights"),
    total=TOTAL_FLIGHTS,
    read=read_flights,
    # Thousands of keys. The full rate needs four to eight segments.
    segment_share=1 / 6,
    min_segments=2,
)
WEATHER = Stream(
    title="Weather in New York, 2013",
    topic=TopicName("public", "default", "weather"),
    total=TOTAL_OBSERVATIONS,
    read=read_weather,
    # Three equally busy keys. A segment can carry one of them but not two.
    segment_share=0.4,
    min_segments=1,
)
STREAMS: Mapping[str, Stream] = {"flights": FLIGHTS, "weather": WEATHER}
