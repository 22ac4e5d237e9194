"""Every figure of an attached topic is true or unknown."""

from itertools import groupby
from typing import Any

import pytest

from scalable.domain.names import TopicName
from scalable.domain.stats import MAX_WINDOW_MS, Traffic
from scalable.metadata import attached_gaps
from scalable.metadata.clock import milliseconds, seconds_from_now
from scalable.models import AttachedTopic, LoadRollup, SegmentLoad, TopicGap, TopicStats
from scalable.node.metrics import ClusterCollector
from scalable.services.operations.preview import preview_split
from scalable.services.reports.advice import export_policies
from scalable.services.reports.daily import today
from scalable.services.reports.usage_history import read_topic_pages
from scalable.services.stats.collector import collect_stats, record_traffic
from scalable.services.topics import watch
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.simulated_pulsar import MIRRORS, SimulatedPulsar

pytestmark = pytest.mark.django_db(transaction=True)

ORDERS = f"{MIRRORS}/orders"
TOTALS = "/admin/v2/scalable-stats"


@pytest.fixture
def pulsar(monkeypatch: pytest.MonkeyPatch) -> SimulatedPulsar:
    pulsar = SimulatedPulsar(monkeypatch)
    pulsar.add("orders", msg_rate=50, backlogs={"billing": 100})
    pulsar.run(40)
    return pulsar


def read_runs(rest: Rest, path: str, field: str) -> list[Any]:
    """Return the successive values of a chart, without its last point, which is not complete yet."""
    points = rest.json(f"{path}/history?windowSeconds=600")["points"][:-1]
    return [value for value, _ in groupby(point[field] for point in points)]


def read_samples() -> dict[str, float]:
    lines = ClusterCollector().render().decode().splitlines()  # The node's own collector has a cache.
    samples = [line for line in lines if 'subscription="billing"' in line]
    return {line.partition("{")[0]: float(line.split()[-1]) for line in samples}


@pytest.mark.nightly
def test_history_has_the_consumers_but_no_suggestion(rest: Rest, pulsar: SimulatedPulsar) -> None:
    (summary,) = rest.json(f"{ORDERS}/stats/summary")["subscriptions"]
    history = rest.json(f"{ORDERS}/stats/history")["subscriptions"]["billing"]

    assert history["consumerCount"][-1] == summary["consumerCount"]
    assert set(history["suggestedConsumers"]) == {None}


@pytest.mark.nightly
@pytest.mark.parametrize("fault", ["outage", "partial answer"])
def test_missed_polls_are_a_gap(rest: Rest, pulsar: SimulatedPulsar, fault: str) -> None:
    pulsar.is_down = fault == "outage"
    pulsar.crashed_brokers = {"one:8080"}
    pulsar.run(60)

    summary = rest.json(f"{ORDERS}/stats/summary")
    (billing,) = summary["subscriptions"]
    assert (summary["stale"], summary["msgRateIn"], summary["msgBacklog"]) == (True, None, 100)
    assert (billing["stale"], billing["msgBacklog"], billing["lagMs"]) == (True, None, None)
    totals = rest.json(TOTALS)
    assert (totals["msgRateIn"], totals["unknownRateTopicCount"], totals["stale"]) == (None, 1, True)
    (application,) = rest.json("/admin/v2/scalable-applications")["applications"]
    assert (application["msgBacklog"], application["lagMs"]) == (None, None)
    assert not rest.json(f"{ORDERS}/stats")["loadKnown"]
    assert read_samples() == {}

    pulsar.is_down = False
    pulsar.crashed_brokers = set()
    pulsar.run(40)

    for path in (f"{ORDERS}/stats", TOTALS):
        assert read_runs(rest, path, "msgRateIn")[:3] == [50, None, 50]
        assert read_runs(rest, path, "msgBacklog") == [100, None, 100]
        assert read_runs(rest, path, "partial") == [False, True, False]

    now_ms = milliseconds(pulsar.now())
    ((day,),) = read_topic_pages(start_ms=now_ms - 3_600_000, now_ms=now_ms)
    assert day.is_incomplete

    attached_gaps.expire(now_ms + MAX_WINDOW_MS)
    assert not TopicGap.objects.exists()


def test_topic_becomes_unknown_when_nothing_polls_it(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    pulsar = SimulatedPulsar(monkeypatch)
    pulsar.add("orders", msg_rate=50)
    pulsar.run(10)
    AttachedTopic.objects.update(polled_at=seconds_from_now(-61))
    TopicStats.objects.update(measured_at_ms=0, due_at_ms=2**62)
    collect_stats()

    (listed,) = rest.json("/admin/v2/scalable-topics")["topics"]
    assert [listed["stats"][flag] for flag in ("stale", "ratesKnown", "lagKnown")] == [True, False, False]

    # A local topic's rates are still worth showing.
    assert rest.call("PUT", f"{NAMESPACE}/local").status_code == 204
    collect_stats()
    assert (rest.json(TOTALS)["msgRateIn"], rest.json(TOTALS)["unknownRateTopicCount"]) == (0, 1)


@pytest.mark.nightly
def test_new_segment_without_traffic_has_unknown_rates_at_first(rest: Rest, pulsar: SimulatedPulsar) -> None:
    pulsar.add("quiet")
    pulsar.run(30)
    summary = rest.json(f"{MIRRORS}/quiet/stats/summary")
    assert (summary["msgRateIn"], summary["stale"]) == (None, False)

    pulsar.run(100)
    assert read_runs(rest, f"{MIRRORS}/quiet/stats", "msgRateIn")[:2] == [None, 0]
    assert read_runs(rest, f"{MIRRORS}/quiet/stats", "activeSegments") == [1]
    assert TopicGap.objects.count() == 1


def test_chart_does_not_start_at_zero(rest: Rest, pulsar: SimulatedPulsar) -> None:
    traffic = {AttachedTopic.objects.get().pk: Traffic(5, 500, 0, 0)}
    record_traffic(traffic=traffic, at_ms=milliseconds(pulsar.now()) - 60_000)

    for path in (f"{ORDERS}/stats", TOTALS):
        assert read_runs(rest, path, "activeSegments") == [None, 1]


def test_split_preview_invents_no_skew(pulsar: SimulatedPulsar) -> None:
    key = {"topic_id": AttachedTopic.objects.get().pk, "segment_id": 0}
    parts = [1.0] + [0.0] * 31
    LoadRollup.objects.create(**key, minute=seconds_from_now(-60), span_minutes=1, mean=parts, peak=parts)

    rates = {"msg_rate_in": 50, "bytes_rate_in": 0, "msg_rate_out": 0, "bytes_rate_out": 0}
    SegmentLoad.objects.create(**key, as_of_ms=0, modified_at=pulsar.now(), **rates)

    preview = preview_split(name=TopicName("pulsar.prod.acme", "shop", "orders"), segment_id=0)
    assert preview.basis == "width"
    assert preview.children[0].rates == preview.children[1].rates


@pytest.mark.nightly
def test_entries_are_not_called_messages(rest: Rest, pulsar: SimulatedPulsar) -> None:
    samples = read_samples()
    assert samples["scalable_subscription_backlog_entries"] == 100
    assert "scalable_subscription_backlog_messages" not in samples
    assert "scalable_subscription_suggested_consumers" not in samples

    for resource in ("stats", "stats/summary", "backlogs", "subscriptions/billing"):
        assert rest.json(f"{ORDERS}/{resource}")["backlogInEntries"], resource
    assert rest.json(f"{ORDERS}/stats")["msgRateIn"] == 50


def test_thresholds_are_those_in_force(rest: Rest, pulsar: SimulatedPulsar) -> None:
    def read_threshold() -> Any:
        return rest.json(f"{ORDERS}/stats")["autoScale"]["policy"]["splitMsgRateInThreshold"]

    assert read_threshold() == 7_000
    incarnation = AttachedTopic.objects.get().pk
    assert incarnation not in export_policies(today()).past_thresholds, "Pulsar has no history of its policy"

    AttachedTopic.objects.update(mode="manage", override_saved=True, autoscaler_off=True)
    assert read_threshold() == 11_500
    assert export_policies(today()).past_thresholds[incarnation][-1].thresholds[0] == 11_500


def test_watch_shows_the_thresholds_in_force(pulsar: SimulatedPulsar) -> None:
    def read_threshold() -> Any:
        topology = watch.topology(incarnation=AttachedTopic.objects.get().pk, detail=True)
        assert topology is not None
        assert topology.detail is not None
        policy: Any = topology.detail.policy
        return policy["policy"]["splitMsgRateInThreshold"]

    assert read_threshold() == 7_000

    AttachedTopic.objects.update(mode="manage", override_saved=True, autoscaler_off=True)
    assert read_threshold() == 11_500


@pytest.mark.nightly
def test_pulsars_own_changes_are_listed(rest: Rest, pulsar: SimulatedPulsar) -> None:
    orders = pulsar.topics["orders"]
    split_at_ms = milliseconds(pulsar.now())
    orders.layout = orders.layout.apply(orders.layout.plan_split(0), split_at_ms).prune(0)
    pulsar.run(10)
    orders.layout = orders.layout.apply(orders.layout.plan_merge([1, 2]), split_at_ms + 1)
    pulsar.run(20)

    listed = rest.json("/admin/v2/scalable-operations?status=SUCCEEDED")["operations"]
    changes = [
        (each["kind"], each["plan"]["parentIds"], each["actor"], each["finishedAtMs"]) for each in listed
    ]
    assert changes == [("MERGE", [1, 2], "pulsar", split_at_ms + 1), ("SPLIT", [0], "pulsar", split_at_ms)]
    annotations = rest.json(f"{ORDERS}/annotations")["annotations"]
    assert {"SPLIT", "MERGE"} <= {annotation["kind"] for annotation in annotations}
