"""Stats collection, history and the lists that are sorted by it."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from scalable.domain.names import TopicName
from scalable.domain.stats import Traffic
from scalable.metadata import stats_schedule, topics
from scalable.metadata.clock import database_now, milliseconds
from scalable.models import Subscription, SubscriptionDelta, Topic, TopicDelta
from scalable.node import cluster_metrics
from scalable.services.stats import collector
from scalable.services.stats.collector import collect_stats, record_traffic
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from tests.support.rest.client import NAMESPACE, Rest, complete_operation
from tests.support.services.aged_topics import acknowledge

ORDERS = f"{NAMESPACE}/orders"
Advance = Callable[[int], int]


@pytest.fixture
def advance(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> Advance:
    """Stop the stats clock at a future hour. The result advances it by seconds and returns Unix ms."""
    times = [database_now().replace(minute=0, second=0, microsecond=0) + timedelta(hours=2)]
    monkeypatch.setattr(collector, "database_now", lambda: times[-1])

    def move(seconds: int) -> int:
        times.append(times[-1] + timedelta(seconds=seconds))
        return milliseconds(times[-1])

    return move


def fill(rest: Rest, topic: str, count: int, query: str = "") -> int:
    """Create a topic whose subscription `billing` has a backlog. Return the incarnation."""
    rest.call("PUT", f"{NAMESPACE}/{topic}")
    rest.call("PUT", f"{NAMESPACE}/{topic}/subscriptions/billing?{query}")
    if count:
        rest.call(
            "POST", f"{NAMESPACE}/{topic}/messages", [{"key": str(n), "value": "v"} for n in range(count)]
        )
    return Topic.objects.get(name=topic).pk


def column(rows: list[dict[str, Any]], field: str) -> list[Any]:
    return [row[field] for row in rows]


@pytest.mark.sweep
@pytest.mark.parametrize("query", ["type=STREAM", "type=QUEUE", "exclusive=true"])
def test_history_follows_traffic_backlog_and_layout(rest: Rest, advance: Advance, query: str) -> None:
    key = fill(rest, "orders", 40, query)
    for _node in range(2):
        record_traffic(traffic={key: Traffic(150, 3_000, 30, 600), key + 99: Traffic(1)}, at_ms=advance(0))
    collect_stats()
    advance(20)
    acknowledge(topics.read(TopicName.resolve("orders")), 30, cursor="billing")
    complete_operation(rest, f"{ORDERS}/split/0")
    collect_stats()
    advance(15)

    found = rest.json(f"{ORDERS}/stats/history")
    points = found["points"]
    assert column(points, "msgRateIn") == [30, 0, 0, None]
    assert column(points, "byteRateOut") == [120, 0, 0, None]
    assert column(points, "activeSegments") == [1, 1, 2, 2]
    assert column(points, "msgBacklog") == found["subscriptions"]["billing"]["msgBacklog"] == [40, 40, 10, 10]
    assert points[-1]["storageSize"] == rest.json(f"{ORDERS}/stats")["storageSize"] > 0
    assert rest.json("/admin/v2/scalable-stats/history")["points"] == points
    (hourly,) = rest.json(f"{ORDERS}/stats/history?windowSeconds=604800")["points"]
    assert (hourly["msgRateIn"], hourly["msgBacklog"]) == (10, 10)
    (billing,) = rest.json("/admin/v2/scalable-subscriptions")["subscriptions"]
    assert (billing["msgAckRate"], billing["lagging"]) == (1.5, True)


@pytest.mark.parametrize(
    ("query", "suggested"), [("type=QUEUE", 4), ("type=STREAM", 4), ("exclusive=true", 2)]
)
def test_lag_and_suggested_consumers_are_exported(
    rest: Rest, advance: Advance, monkeypatch: pytest.MonkeyPatch, query: str, suggested: int
) -> None:
    """One consumer of the exclusive subscription is idle, so more would not help."""
    key = fill(rest, "orders", 100, query)
    for name in "ab":
        Subscription.objects.get().consumers.create(name=name, created_at=database_now())
    rest.call("POST", f"{ORDERS}/subscriptions/billing/skip?count=1")  # This also assigns the key ranges.
    record_traffic(traffic={key: Traffic(75)}, at_ms=advance(0))
    collect_stats()
    advance(20)
    acknowledge(topics.read(TopicName.resolve("orders")), 41, cursor="billing")
    collect_stats()  # Each consumer handles one message per second, and 2.5 arrive.
    (billing,) = rest.json("/admin/v2/scalable-subscriptions")["subscriptions"]
    assert (billing["suggestedConsumers"], billing["lagSeconds"]) == (suggested, billing["lagMs"] / 1000)
    exported = [sample.value for metric in cluster_metrics.lag_metrics() for sample in metric.samples]
    assert exported[:2] == [billing["lagSeconds"], suggested]


def test_idle_topics_cost_no_history_and_no_queries_of_their_own(rest: Rest, advance: Advance) -> None:
    query_counts = []
    for names in ("a", "bcde"):
        for name in names:
            fill(rest, name, 0)
        advance(3_600)
        with CaptureQueriesContext(connection) as queries:
            assert collect_stats() == Topic.objects.count()
        query_counts.append(len(queries))
    assert query_counts[0] == query_counts[1]
    advance(8 * 86_400)
    collect_stats()
    assert not TopicDelta.objects.exists()
    assert set(column(rest.json("/admin/v2/scalable-stats/history")["points"], "activeSegments")) == {None, 5}
    now_ms = advance(600)
    assert collect_stats() == 0
    record_traffic(traffic={Topic.objects.get(name="a").pk: Traffic(1)}, at_ms=now_ms)
    assert collect_stats() == 1


def test_lag_of_an_idle_backlog_grows_without_new_history(rest: Rest, advance: Advance) -> None:
    fill(rest, "orders", 3)
    lags_ms, row_counts = [], []
    for _ in range(4):
        advance(10)
        collect_stats()
        lags_ms += column(rest.json("/admin/v2/scalable-subscriptions")["subscriptions"], "lagMs")
        row_counts.append(SubscriptionDelta.objects.count() + TopicDelta.objects.count())
    assert row_counts[1] == row_counts[-1]

    def chart() -> list[int]:
        history = rest.json(f"{ORDERS}/stats/history")["subscriptions"]["billing"]["lagMs"]
        return [lag_ms - lags_ms[0] for lag_ms in history]

    advance(10)  # A point shows the end of its step, but nothing beyond the last measurement.
    assert chart() == [0, 20_000, 30_000, 30_000, 30_000]
    assert lags_ms[-1] - lags_ms[0] == 30_000
    rest.call("POST", f"{ORDERS}/subscriptions/billing/skip-all")
    collect_stats()
    assert chart() == [0, 20_000, 30_000, 40_000, -lags_ms[0]]


def test_history_has_a_gap_while_nothing_was_measured(rest: Rest, advance: Advance) -> None:
    key = fill(rest, "orders", 3)
    for seconds in (0, 20):  # A late run leaves no gap.
        advance(seconds)
        collect_stats()
    record_traffic(traffic={key: Traffic(50)}, at_ms=advance(10))  # A node outlives the worker.
    advance(70)
    assert column(rest.json(f"{ORDERS}/stats/history")["points"], "msgBacklog") == [3] * 3 + [None] * 8
    collect_stats()
    advance(15)
    found, backlogs = rest.json(f"{ORDERS}/stats/history"), [3] * 3 + [None] * 7 + [3] * 2
    assert (
        column(found["points"], "msgBacklog") == found["subscriptions"]["billing"]["msgBacklog"] == backlogs
    )
    assert column(found["points"], "msgRateIn") == [0, 0, 0, 5, *[None] * 6, 0, None]
    assert rest.json("/admin/v2/scalable-stats/history")["points"] == found["points"]


def test_job_that_newer_ones_pass_has_no_clear_time(rest: Rest, advance: Advance) -> None:
    key = fill(rest, "orders", 40, "type=QUEUE")
    record_traffic(traffic={key: Traffic(39)}, at_ms=advance(0))
    collect_stats()
    get_storage().acknowledge_ranges(
        SegmentKey(key, 0), subscription="billing", generation=None, ranges=[(1, 40)]
    )
    advance(20)
    collect_stats()
    (billing,) = rest.json("/admin/v2/scalable-subscriptions")["subscriptions"]
    assert (billing["lagging"], billing["msgAckRate"], billing["clearsInSeconds"]) == (True, 1.95, None)


def test_idle_backlogs_take_turns(rest: Rest, advance: Advance, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stats_schedule, "MAX_UNSETTLED_TOPICS", 1)
    for name in "abc":
        fill(rest, name, 1)
    for seconds in (0, 3_600):
        start_ms = advance(seconds)
        collect_stats()
    for _ in range(3):
        advance(10)
        assert collect_stats() == 1
    assert Topic.objects.filter(stats__measured_at_ms__gt=start_ms).count() == 3


def test_clearing_an_idle_backlog_is_measured_at_once(
    rest: Rest, advance: Advance, django_capture_on_commit_callbacks: Any
) -> None:
    fill(rest, "orders", 3)
    for seconds in (3_600, 10):
        collect_stats()
        advance(seconds)
    assert rest.json("/admin/v2/scalable-stats")["laggingCount"] == 1
    with django_capture_on_commit_callbacks(execute=True):
        rest.call("POST", f"{ORDERS}/subscriptions/billing/skip-all")
    collect_stats()
    assert rest.json("/admin/v2/scalable-stats")["laggingCount"] == 0


def test_lists_are_sorted_paged_and_filtered_by_permission(rest: Rest, advance: Advance) -> None:
    fill(rest, "old", 1)
    key = fill(rest, "large", 5)
    record_traffic(traffic={key: Traffic(30)}, at_ms=advance(0) - 20_000)
    collect_stats()
    fill(rest, "unmeasured", 0)
    for sort, names in (("lag", ["old", "large"]), ("backlog", ["large", "old"])):
        query = f"sort={sort}&descending=true&limit=2"
        assert column(rest.json(f"/admin/v2/scalable-topics?{query}")["topics"], "name") == names
        page = rest.json(f"/admin/v2/scalable-subscriptions?{query}")
        assert column(page["subscriptions"], "topic") == [f"public/default/{name}" for name in names]
        assert (page["total"], page["nextOffset"]) == (3, 2)
    assert rest.json("/admin/v2/scalable-topics?sort=published")["topics"][-1]["stats"]["msgRateIn"] == 1

    vera = Rest("vera")
    for backlogs in ([], [1]):
        assert (
            column(vera.json("/admin/v2/scalable-subscriptions")["subscriptions"], "msgBacklog") == backlogs
        )
        assert column(vera.json("/admin/v2/scalable-stats/history")["points"], "msgBacklog") == backlogs
        assert vera.json("/admin/v2/scalable-stats")["msgBacklog"] == sum(backlogs)
        rest.call("POST", f"{NAMESPACE}/old/permissions/vera", ["consume"])


def test_invalid_history_requests_are_rejected(rest: Rest) -> None:
    fill(rest, "orders", 0)
    assert rest.error("GET", f"{ORDERS}/stats/history?subscription=other")[1] == "subscription_not_found"
    assert rest.error("GET", f"{ORDERS}/stats/history?windowSeconds=604801")[1] == "invalid_parameter"


def test_past_range_uses_the_finest_retained_steps(rest: Rest, advance: Advance) -> None:
    key = fill(rest, "orders", 40)
    incident_ms = advance(0)
    record_traffic(traffic={key: Traffic(3_000)}, at_ms=incident_ms)
    collect_stats()
    advance(5 * 3_600)
    rest.call("POST", f"{ORDERS}/subscriptions/billing/skip?count=30")
    collect_stats()
    for path in (f"{ORDERS}/stats/history", "/admin/v2/scalable-stats/history"):
        history = rest.json(f"{path}?windowSeconds=120&toMs={incident_ms + 360_000}")
        assert history["stepMs"] == 300_000
        assert [(each["msgRateIn"], each["msgBacklog"]) for each in history["points"]] == [
            (10, 40),
            (None, None),
        ]
        assert rest.json(f"{path}?toMs=0")["points"] == []


def test_clear_time_is_estimated_only_while_a_lagging_backlog_shrinks(rest: Rest, advance: Advance) -> None:
    fill(rest, "orders", 40)
    estimates = []
    for position in (0, 10, 40):
        if position:
            acknowledge(topics.read(TopicName.resolve("orders")), position, cursor="billing")
        advance(20)
        collect_stats()
        (summary,) = rest.json("/admin/v2/scalable-subscriptions")["subscriptions"]
        (in_segment,) = rest.json(f"{ORDERS}/backlogs?segmentId=0")["subscriptions"]
        assert in_segment["clearsInSeconds"] == summary["clearsInSeconds"]
        estimates.append(summary["clearsInSeconds"])
    assert estimates == [None, 60, None]


@pytest.mark.nightly
@pytest.mark.slow
def test_ancestor_backlog_counts_more_ancestors_than_are_listed(rest: Rest) -> None:
    fill(rest, "orders", 0)
    for segment_id in range(22):
        rest.call("POST", f"{ORDERS}/messages", {"value": "v"})
        complete_operation(rest, f"{ORDERS}/rebucket/{segment_id}?bucketCount={2 + segment_id % 2}")
    backlogs = rest.json(f"{ORDERS}/backlogs?segmentId=22")
    assert backlogs["totals"] == {"billing": 22}
    assert backlogs["storageSize"] == sum(column(backlogs["segments"], "storageSize"))
    for each in (*backlogs["subscriptions"], rest.json(f"{ORDERS}/subscriptions/billing")["segments"]["22"]):
        assert (len(each["waitsFor"]), each["ancestorCount"], each["ancestorBacklog"]) == (20, 22, 22)
