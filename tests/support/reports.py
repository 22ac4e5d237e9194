"""Builders for stored daily reports. tests/system/spark checks that Spark's output has this form."""

from collections.abc import Sequence
from datetime import UTC, date, datetime, time
from pathlib import Path
from time import time_ns
from typing import Any

import msgspec

from scalable.domain.autoscale.policy import resolve
from scalable.domain.names import TopicName
from scalable.domain.reports.advice import Advice, Reason, Replayed, Verdict, identify_policy
from scalable.domain.reports.daily import TopicDay
from scalable.metadata import topics
from scalable.models import Topic
from scalable.services.jobs import history_location
from scalable.services.policies import resolve_auto_scale_policy
from scalable.services.reports import daily
from tests.support.rest.client import ROOT, Rest

AT_LIMIT: dict[str, Any] = {"most_segments": 2, "peak_load": 1.5, "overloaded_minutes": 20}
"""The day of a topic that `maxSegments` 2 held back."""
RAISE_LIMIT = Advice(
    cause="max_segments",
    advice="Allow up to 4 segments",
    finding="The topic was overloaded at its limit of 2 segments.",
    changes={"maxSegments": 4},
    before=Replayed((20,), 2),
    after=Replayed((0.5,), 3.9),
    replayed_minutes=60,
)


def create_topic(path: str, **policy: Any) -> int:
    """Create a topic with a policy, and return its incarnation."""
    assert Rest().call("PUT", f"{ROOT}/{path}").status_code == 204
    assert Rest().call("POST", f"{ROOT}/{path}/autoScalePolicy", policy).status_code == 204
    return topics.read(TopicName.resolve(path)).incarnation


def create_old_topic(path: str, **policy: Any) -> int:
    """Like `create_topic`, but the audit log has no change, so the policy counts for earlier days too."""
    assert Rest().call("PUT", f"{ROOT}/{path}").status_code == 204
    incarnation = topics.read(TopicName.resolve(path)).incarnation
    Topic.objects.filter(pk=incarnation).update(auto_scale_policy=policy)
    return incarnation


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
        fewest_segments=1,
        most_segments=1,
        overloaded_minutes=0,
    )
    return msgspec.structs.replace(quiet, **fields)


def job_result(day: date, **fields: Any) -> dict[str, Any]:
    from_ms = int(datetime.combine(day, time(), UTC).timestamp() * 1000)
    span = {"fromMs": from_ms, "toMs": from_ms + 3_600_000, "stepMs": 60_000}
    span["replayedFromMs"] = fields.get("fromMs", from_ms)
    return {"day": str(day), "createdAtMs": time_ns() // 1_000_000, "unreadable": [], **span, **fields}


def blame_key(key: str) -> Advice:
    return Advice(cause="hot_key", advice="Spread the busiest key", finding="One key overloaded it.", key=key)


def verdict(path: str, advice: Advice | None = None, *, reason: Reason | None = None) -> Verdict:
    """Build a verdict on an existing topic's present policy."""
    topic = topics.read(TopicName.resolve(path))
    policy = resolve_auto_scale_policy(topic.auto_scale_policy, topic.namespace_policy).policy
    return Verdict(
        topic=f"topic://{path}",
        incarnation=topic.incarnation,
        policy_id=identify_policy(policy),
        rank=topic.incarnation,
        advice=advice,
        reason=reason,
    )


def store_report(day: date, *days: TopicDay, verdicts: Sequence[Verdict] = (), **fields: Any) -> None:
    encode = msgspec.json.Encoder().encode_lines
    daily.store_report(result=job_result(day, **fields), topics=encode(days), verdicts=encode(verdicts))


def pretend_load_history() -> None:
    """Let users start reports and replays, in a test that runs no Spark."""
    Path(history_location(), "day=2025-01-01").mkdir(parents=True, exist_ok=True)
