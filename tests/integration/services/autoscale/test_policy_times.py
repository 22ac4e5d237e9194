"""Extreme durations in a policy never break sampling or evaluation."""

from typing import Any

import pytest

from scalable.domain.autoscale.policy import DURATION_FIELDS, MAX_SECONDS, resolve, violations
from scalable.domain.errors import PolicyInvalid
from scalable.models import Evaluation, Topic
from scalable.services import policies
from scalable.services.autoscale.evaluate import evaluate_due_topics, preview_decision
from scalable.services.messages import load_samples
from scalable.services.topics import lifecycle as topics
from scalable.services.topics.lifecycle import TopicRecord
from tests.support.scaling import evaluate_topic
from tests.support.services.autoscale import (
    COLD,
    due_in_seconds,
    mark_due,
    report,
    report_minutes,
    rules,
    topic_with_policy,
)
from tests.support.topology import make_topic

pytestmark = pytest.mark.django_db

EXTREMES = (0, 5e-324, 1e12, 2**53, 1e308)
AN_HOUR = 3_600


def rising(name: str) -> TopicRecord:
    """Create a topic with rising load and a policy that uses load history."""
    topic = topic_with_policy(
        name, segments=2, splitCooldownSeconds=60, lookAheadSeconds=20, mergePeakSeconds=60
    )
    report(topic, {0: {**COLD, "msgRateIn": 9_000.0}, 1: COLD})
    report_minutes(topic, {0: [300.0] * 32}, minutes=3)
    return topic


def store(topic: TopicRecord, policy: Any) -> None:
    """Store a policy without validating it."""
    Topic.objects.filter(pk=topic.incarnation).update(auto_scale_policy=policy)
    mark_due(topic)


@pytest.mark.nightly
@pytest.mark.sweep
@pytest.mark.parametrize("field", DURATION_FIELDS)
def test_duration_is_either_rejected_or_usable(field: str) -> None:
    healthy, created = rising("well"), {seconds: rising(f"with {seconds}") for seconds in EXTREMES}
    for seconds, suspect in created.items():
        override = {**(suspect.auto_scale_policy or {}), field: seconds}
        if violations(resolve(override).policy):
            with pytest.raises(PolicyInvalid, match=field):
                policies.set_auto_scale_policy(scope=suspect.name, override=override)
        else:
            policies.set_auto_scale_policy(scope=suspect.name, override=override)
        store(suspect, override)
    assert set(evaluate_due_topics()) == {topic.incarnation for topic in (healthy, *created.values())}
    assert not Evaluation.objects.filter(failures__gt=0).exists()
    for seconds, suspect in created.items():
        is_invalid = bool(violations(resolve({field: seconds}).policy))
        assert is_invalid or seconds <= MAX_SECONDS
        assert due_in_seconds(suspect) <= AN_HOUR
        assert (rules(suspect)[0] == "POLICY_INVALID") is is_invalid
        assert (preview_decision(name=suspect.name)[0].rule == "POLICY_INVALID") is is_invalid


@pytest.mark.nightly
def test_sampling_clamps_extreme_durations() -> None:
    healthy, created = make_topic("well"), {}
    for field in DURATION_FIELDS:
        for seconds in EXTREMES:
            created[field, seconds] = make_topic(f"{field} {seconds}", segments=1)
            store(created[field, seconds], {field: seconds})
    found = {new.topic.incarnation for new in load_samples.new_segments(above=0)}
    assert found == {topic.incarnation for topic in (healthy, *created.values())}
    for suspect in created.values():
        sampled = load_samples.topic_sampling(incarnations=[suspect.incarnation])[suspect.incarnation]
        assert 100 <= sampled.interval_ms <= AN_HOUR * 1000
        assert 100 <= sampled.window_ms <= 24 * AN_HOUR * 1000


@pytest.mark.parametrize(
    "broken",
    ["gibberish", [], {"rateWindowSeconds": "long"}, {"maxSegments": 10**400, "splitTargetShare": {}}],
)
def test_malformed_policy_does_not_block_sampling(broken: object) -> None:
    suspect, healthy = make_topic("ill"), make_topic("well")
    store(suspect, broken)
    found = {new.topic.incarnation: new.topic for new in load_samples.new_segments(above=0)}
    assert {suspect.incarnation, healthy.incarnation} <= found.keys()
    assert found[suspect.incarnation].window_ms == found[healthy.incarnation].window_ms


def test_huge_rate_window_is_rejected() -> None:
    topic = make_topic("endless")
    with pytest.raises(PolicyInvalid, match=r"rateWindowSeconds \(1e\+308\) is above 315360000"):
        policies.set_auto_scale_policy(scope=topic.name, override={"rateWindowSeconds": 1e308})


def test_policy_round_trips() -> None:
    topic = make_topic("sent back")
    for number in (1e16, 2.0**53, 2.0**53 + 2, 1e300):
        policies.set_auto_scale_policy(scope=topic.name, override={"splitMsgRateInThreshold": number})
        stored = topics.get_topic(name=topic.name).auto_scale_policy
        policies.set_auto_scale_policy(scope=topic.name, override=stored)
        assert topics.get_topic(name=topic.name).auto_scale_policy == stored
        evaluate_topic(incarnation=topic.incarnation)
