"""Cluster metrics and the alert rules that use them."""

import re
from collections.abc import Callable
from itertools import count, pairwise

import pytest
import yaml
from django.db import connection
from django.test import override_settings
from django.test.utils import CaptureQueriesContext

from scalable.domain.operations import OperationKind, Outcome
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import clock, operations, retention
from scalable.models import ControllerLease, Evaluation, Node, Operation, PrunedSegment, Segment, Subscription
from scalable.node import metrics
from scalable.node.metrics import TOPIC_COUNTERS, ClusterCollector
from scalable.services import policies
from scalable.services import retention as pruning
from scalable.services.autoscale.evaluate import evaluate_due_topics
from scalable.services.controller import sessions as controller
from scalable.services.operations import requests as operation_requests
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.topics import lifecycle as topics
from scalable.services.topics.lifecycle import TopicRecord
from tests.support.paths import ROOT
from tests.support.scaling import evaluate_topic
from tests.support.services.autoscale import COLD, EAGER, HOT, report, subscribe, topic_with_policy
from tests.support.services.consumer_group import elect_leader
from tests.support.topology import ACTOR, append_everywhere, drive, make_topic, read_layout

pytestmark = pytest.mark.django_db

RULES = ROOT / "deploy/prometheus/scalable-topics.rules.yml"
NAME = re.compile(r"\b(?:pulsar_)?scalable_\w+")


def samples() -> dict[tuple[str, tuple[str, ...]], float]:
    """Scrape all metrics, keyed by name and label values."""
    return {
        (sample.name, tuple(sample.labels.values())): sample.value
        for metric in ClusterCollector().collect()
        for sample in metric.samples
    }


@pytest.mark.core
def test_topic_metrics_use_pip_483_names() -> None:
    topic = topic_with_policy("busy", segments=2, minSegments=3, maxSegments=3)
    subscribe(topic, "group", consumers=2)
    append_everywhere(topic, "waits")
    report(topic, {0: HOT, 1: COLD})
    evaluate_topic(incarnation=topic.incarnation)
    for operation in operation_requests.list_operations(name=topic.name, limit=9):
        drive(operation)
    report(topic, {2: HOT, 3: COLD})
    evaluate_topic(incarnation=topic.incarnation)
    found, name = samples(), str(topic.name)
    assert found["pulsar_scalable_topic_active_segments", (name,)] == 3
    assert found["pulsar_scalable_topic_auto_splits_total", (name,)] == 1
    assert found["pulsar_scalable_topic_auto_merges_total", (name,)] == 0
    assert found["pulsar_scalable_topic_split_suppressed_max_segments_total", (name,)] == 1
    assert found["pulsar_scalable_topic_merge_suppressed_max_depth_total", (name,)] == 0
    assert found["scalable_segment_msg_rate_in", (name, "2")] == HOT["msgRateIn"]
    assert found["scalable_subscription_consumers", (name, "group", "STREAM")] == 2
    assert found["scalable_subscription_assignable_segments", (name, "group", "STREAM")] == 2
    assert found["scalable_operations_total", ("SPLIT", "SUCCEEDED")] == 1
    assert found["scalable_segment_seals_total", ()] == 2  # A migration splits the samples topic.
    assert 0 <= found["scalable_load_watermark_age_seconds", ()] < 60


@pytest.mark.parametrize("enabled", [True, False])
def test_caps_are_reported_only_with_autoscaling(enabled: bool) -> None:
    topic = topic_with_policy("capped", segments=2, maxSegments=2, maxDagDepth=0, enabled=enabled)
    report(topic, {0: COLD, 1: COLD})
    evaluate_topic(incarnation=topic.incarnation)
    report(topic, {0: HOT})
    evaluate_topic(incarnation=topic.incarnation)
    found, name = samples(), str(topic.name)
    assert found["pulsar_scalable_topic_split_suppressed_max_segments_total", (name,)] == enabled
    assert found["pulsar_scalable_topic_merge_suppressed_max_depth_total", (name,)] == enabled
    assert found["scalable_topic_split_capped", (name,)] == enabled


def test_series_count_is_bounded() -> None:
    for number in range(4):
        topic = make_topic(f"one of many {number}", segments=3)
        report(topic, dict.fromkeys(range(3), HOT))
    with override_settings(SCALABLE_METRICS_TOPICS=2, SCALABLE_METRICS_SEGMENTS=4):
        found = samples()
    names = [name for name, _ in found]
    assert names.count("pulsar_scalable_topic_active_segments") == 2
    assert names.count("scalable_segment_msg_rate_in") == 4
    assert found["scalable_topics", ()] >= 4


@pytest.mark.nightly
@pytest.mark.parametrize(("cpu_seconds", "cached_seconds"), [(0.01, 10), (0.6, 30), (100, 60)])
def test_expensive_metrics_are_cached_for_longer(
    cpu_seconds: float, cached_seconds: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    collector = ClusterCollector()
    monkeypatch.setattr(metrics, "thread_time", count(step=cpu_seconds).__next__)

    def scrape(now_seconds: int) -> bytes:
        monkeypatch.setattr(metrics, "monotonic", lambda: now_seconds)
        return collector.render()

    before = scrape(0)
    topic = make_topic("later")
    assert scrape(cached_seconds - 1) == before
    assert str(topic.name).encode() in scrape(cached_seconds + 1)


def test_more_topics_and_subscriptions_need_no_more_statements() -> None:
    counts = []
    for number in range(3):
        topic = make_topic(f"topic-{number}", segments=1)
        for name in "ab":
            subscriptions.create_subscription(
                name=topic.name, subscription=name, kind=SubscriptionType.STREAM
            )
        append_everywhere(topic, "waits")
        with CaptureQueriesContext(connection) as statements:
            found = samples()
        assert found["scalable_subscription_backlog_messages", (str(topic.name), "b", "STREAM")] == 1
        counts.append(len(statements))
    assert counts[2] <= counts[1]  # The first scrape also fills caches.


def test_pending_operation_age_is_reported() -> None:
    assert samples()["scalable_operation_oldest_unfinished_seconds", ()] == 0
    operation_requests.request_split(name=make_topic("waiting").name, segment_id=0, actor=ACTOR)
    assert samples()["scalable_operation_oldest_unfinished_seconds", ()] > 0


@pytest.mark.parametrize("read_only", [False, True])
def test_nothing_is_overdue_in_read_only_mode(read_only: bool) -> None:
    topic = make_topic("due")
    Evaluation.objects.filter(topic=topic.incarnation).update(due_at=clock.to_datetime(0))
    with override_settings(SCALABLE_READ_ONLY=read_only):
        assert (samples()["scalable_autoscale_overdue_seconds", ()] > 60) is not read_only


# Counters.

MONOTONIC = {
    *("scalable_segment_seals_total", "scalable_assignment_changes_total", "scalable_leader_failovers_total"),
    *("scalable_autoscale_flaps_total", "scalable_operations_total"),
}
Scrape = dict[tuple[str, tuple[str, ...]], float]


def counters() -> Scrape:
    """Scrape the cluster-wide counters."""
    return {
        (sample.name, tuple(sample.labels.values())): sample.value
        for metric in ClusterCollector().collect()
        if metric.type == "counter"
        for sample in metric.samples
        if "topic" not in sample.labels
    }


def increase(scrapes: list[Scrape]) -> Scrape:
    """Emulate PromQL's `increase`, which treats any decrease as a counter reset."""
    found: Scrape = {}
    for before, after in pairwise(scrapes):
        for series, value in after.items():
            if series in before:  # A new series has no increase.
                began = value if value < before[series] else value - before[series]
                found[series] = found.get(series, 0) + began
    return found


def exercise_topic(name: str) -> TopicRecord:
    """Create a topic and trigger every kind of counted event on it."""
    topic = topic_with_policy(name, segments=1, minSegments=1)
    leader = elect_leader(topic)
    found = controller.find_or_create(name=topic.name, subscription="group")
    controller.register_consumer(leader=leader, subscription_id=found.subscription_id, consumer="reader")
    for rates in (HOT, COLD, HOT):
        report(topic, {segment.segment_id: rates for segment in read_layout(topic).active})
        evaluate_topic(incarnation=topic.incarnation)
        for operation in operation_requests.list_operations(name=topic.name, limit=9, unfinished_only=True):
            drive(operation)
    for _ in range(3):
        Node.objects.filter(pk=leader.node_id).delete()
        leader = elect_leader(topic)
    active = read_layout(topic).active[0].segment_id
    aborted = operation_requests.request_split(name=topic.name, segment_id=active, actor=ACTOR)
    operation_requests.abort_operation(name=topic.name, operation_id=aborted.operation_id, actor=ACTOR)
    leased = operations.take_lease(
        operation_requests.request_split(name=topic.name, segment_id=active, actor=ACTOR).operation_id,
        runner="test",
        seconds=60,
    )
    assert leased is not None
    operations.fail(leased.lease, {"code": "internal"})
    return topic


def delete_topic(topic: TopicRecord) -> None:
    topics.delete_topic(name=topic.name, force=True, actor=ACTOR)


def delete_subscription(topic: TopicRecord) -> None:
    subscriptions.delete_subscription(name=topic.name, subscription="group", force=True)


def prune_history(topic: TopicRecord) -> None:
    delete_subscription(topic)
    Segment.objects.filter(state="SEALED").update(sealed_at="2000-01-01T00:00:00Z")
    pruning.sweep_topic(incarnation=topic.incarnation)
    gone = PrunedSegment.objects.filter(topic_id=topic.incarnation)
    assert gone.exists()
    gone.delete()


@pytest.mark.nightly
@pytest.mark.sweep
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("going", [delete_topic, delete_subscription, prune_history])
def test_deletions_do_not_change_counters(
    going: Callable[[TopicRecord], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Prometheus would take a decrease for a reset and count the remainder as new events."""
    monkeypatch.setattr(retention, "MAX_FINISHED_OPERATIONS", 1)
    for name in ("stays", "goes too"):
        exercise_topic(name)
    topic = exercise_topic("goes")
    before = counters()
    assert {name for (name, _), value in before.items() if value >= 2} == MONOTONIC
    rows = counted_rows()
    going(topic)
    assert counted_rows() != rows
    after = counters()
    assert {series: n for series, n in increase([before, after]).items() if n} == {}
    assert after == before


def counted_rows() -> list[int]:
    """Count the rows from which the counters are derived."""
    return [table.objects.count() for table in (Operation, PrunedSegment, Subscription, ControllerLease)]


def test_first_failure_increases_counter() -> None:
    """A series must start at zero, or Prometheus misses its first event."""
    before = counters()
    for kind in OperationKind:
        for outcome in Outcome:
            assert before["scalable_operations_total", (kind.value, outcome.value)] >= 0
    exercise_topic("fails")
    risen = {series for series, n in increase([before, counters()]).items() if n}
    assert ("scalable_operations_total", ("SPLIT", "FAILED")) in risen
    assert ("scalable_operations_total", ("SPLIT", "ABORTED")) in risen


def test_running_operations_is_gauge() -> None:
    topic = make_topic("running")
    running = ("scalable_operations_running", ("SPLIT",))
    operation_requests.request_split(name=topic.name, segment_id=0, actor=ACTOR)
    assert samples()[running] == 1
    delete_topic(topic)
    assert samples()[running] == 0
    assert all("RUNNING" not in labels for _, labels in samples())


# Alerts.

ALERTS = {
    rule["alert"]: rule for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]
}
SIMPLE = re.compile(r"max by \(topic\) \((?P<name>\w+)\) == 1")


def fires(alert: str, topic: TopicRecord) -> bool:
    """Evaluate an alert of the form `max by (topic) (gauge) == 1`."""
    match = SIMPLE.fullmatch(ALERTS[alert]["expr"])
    assert match
    return samples()[match["name"], (str(topic.name),)] == 1


@pytest.mark.nightly
def test_capped_alert_fires_until_cap_is_lifted() -> None:
    topic = topic_with_policy("at its cap", maxSegments=1)
    report(topic, {0: HOT})
    assert not fires("ScalableTopicCapped", topic)
    evaluate_due_topics()
    for _ in range(3):
        assert evaluate_due_topics() == [], "an unchanged topic is not evaluated"
        assert fires("ScalableTopicCapped", topic)
    policies.set_auto_scale_policy(scope=topic.name, override={"enabled": False, "maxSegments": 1})
    evaluate_due_topics()
    assert not fires("ScalableTopicCapped", topic), "it would not be split anyway"
    policies.set_auto_scale_policy(scope=topic.name, override={**EAGER, "maxSegments": 2})
    evaluate_due_topics()
    assert not fires("ScalableTopicCapped", topic)


def test_depth_alert_fires_until_limit_is_raised() -> None:
    topic = topic_with_policy("deep", segments=2, maxDagDepth=0)
    report(topic, {0: COLD, 1: COLD})
    evaluate_due_topics()
    assert fires("ScalableTopicDeep", topic)
    assert evaluate_due_topics() == []
    assert fires("ScalableTopicDeep", topic)
    policies.set_auto_scale_policy(scope=topic.name, override={**EAGER, "maxDagDepth": 1})
    evaluate_due_topics()
    assert not fires("ScalableTopicDeep", topic)


def test_no_alert_counts_evaluations() -> None:
    """An unchanged topic is evaluated only hourly, so such an alert would stop firing."""
    evaluation_counters = {f"{TOPIC_COUNTERS[name][0]}_total" for name in ("splits_capped", "merges_capped")}
    for alert, rule in ALERTS.items():
        assert evaluation_counters.isdisjoint(NAME.findall(rule["expr"])), alert
