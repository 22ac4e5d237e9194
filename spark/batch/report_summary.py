"""Put the daily report's main numbers into sentences, and recommend what to change."""

import shlex
from collections.abc import Mapping
from typing import Any, NamedTuple

Row = Mapping[str, Any]


class Recommendation(NamedTuple):
    """What happened to a topic, what to do about it, and the command to start with, if there is one."""

    topic: str
    finding: str
    advice: str
    command: str = ""


def summarize(totals: Row, segment_rate: float) -> list[str]:
    """Describe the row of `daily_report.add_up`, which must count at least one topic."""
    overloaded = totals["overloaded_topics"]
    return [
        f"{_count(totals['topics'], 'topic')} received {_count(totals['messages_in'], 'message')}.",
        f"The busiest was {totals['busiest']}, with a peak of {totals['busiest_peak']:,.0f} messages/s.",
        f"{_count(overloaded, 'topic') if overloaded else 'No topic'} had a segment above the assumed "
        f"capacity of {segment_rate:,.0f} messages/s.",
        f"The topics used {totals['segment_hours']:,.1f} segment-hours, and needed an estimated "
        f"{totals['needed_hours']:,.1f}.",
    ]


def recommend(problem: Row, segment_rate: float) -> Recommendation:
    """Explain a row of `daily_report.find_problems`."""
    topic, needed = problem["topic"], problem["most_needed"]
    name = shlex.quote(topic.removeprefix("topic://"))
    if not problem["minutes_over_capacity"]:
        return Recommendation(
            topic,
            f"It used {problem['segment_hours']:,.1f} segment-hours, but needed an estimated "
            f"{problem['needed_hours']:,.1f}. Its peak needed {_count(needed, 'segment')}.",
            "Let the autoscaler merge segments or lower minSegments, unless consumers need the segments "
            "to read in parallel.",
            f"scalable-topics autoscale effective-policy {name}",
        )
    overload = f"A segment was over capacity for {_count(problem['minutes_over_capacity'], 'minute')}"
    if (problem["key_rate"] or 0) > segment_rate:
        return Recommendation(
            topic,
            f"{overload}. The key {problem['key']!r} alone reached an estimated "
            f"{problem['key_rate']:,.0f} messages/s or more.",
            "A split cannot divide one key. Make the producers spread these messages over several keys.",
        )
    if problem["short_minutes"] * 2 >= problem["minutes_over_capacity"]:
        return Recommendation(
            topic,
            f"{overload}. Its peak of {problem['peak_rate']:,.0f} messages/s needed an estimated "
            f"{_count(needed, 'segment')}.",
            f"Check that maxSegments allows {needed:,}. If the peak comes at a known time, schedule a "
            "scaling window before it.",
            f"scalable-topics autoscale effective-policy {name}",
        )
    return Recommendation(
        topic,
        f"{overload}, although the topic had enough segments for an even load.",
        "Split the busiest segment, or find out why the autoscaler did not.",
        f"scalable-topics autoscale decisions {name}",
    )


def _count(number: float, noun: str) -> str:
    return f"{number:,.0f} {noun}{'' if round(number) == 1 else 's'}"
