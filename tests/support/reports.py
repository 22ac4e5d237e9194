"""Builders for stored daily reports. tests/system/spark checks that Spark's output has this form."""

from datetime import UTC, date, datetime, time
from time import time_ns
from typing import Any

import msgspec

from scalable.domain.autoscale.policy import resolve
from scalable.domain.names import TopicName
from scalable.domain.reports import TopicDay
from scalable.metadata import topics
from scalable.services import reports
from tests.support.rest.client import ROOT, Rest

AT_LIMIT: dict[str, Any] = {"most_segments": 2, "peak_demand": 3, "peak_load": 1.5, "overloaded_minutes": 20}
"""The day of a topic that `maxSegments` 2 held back."""


def create_topic(path: str, **policy: Any) -> int:
    """Create a topic with a policy, and return its incarnation."""
    assert Rest().call("PUT", f"{ROOT}/{path}").status_code == 204
    assert Rest().call("POST", f"{ROOT}/{path}/autoScalePolicy", policy).status_code == 204
    return topics.read(TopicName.resolve(path)).incarnation


def topic_day(path: str = "public/default/orders", incarnation: int = 1, **fields: Any) -> TopicDay:
    """Build a quiet hour on one segment with the default thresholds. Keyword arguments override fields."""
    quiet = TopicDay(
        topic=f"topic://{path}",
        incarnation=incarnation,
        thresholds=tuple(resolve().policy.split_thresholds.values()),
        minutes=60,
        messages=1_000,
        peak_rate=1,
        peak_load=0.1,
        peak_demand=0.1,
        fewest_segments=1,
        most_segments=1,
        segment_hours=1,
        needed_hours=1,
        saved_hours=0,
        overloaded_minutes=0,
        late_minutes=0,
    )
    return msgspec.structs.replace(quiet, **fields)


def job_result(day: date, **fields: Any) -> dict[str, Any]:
    from_ms = int(datetime.combine(day, time(), UTC).timestamp() * 1000)
    span = {"fromMs": from_ms, "toMs": from_ms + 3_600_000, "stepMs": 60_000}
    return {"day": str(day), "createdAtMs": time_ns() // 1_000_000, "unreadable": [], **span, **fields}


def store_report(day: date, *days: TopicDay, **fields: Any) -> None:
    reports.store_report(result=job_result(day, **fields), topics=msgspec.json.Encoder().encode_lines(days))
