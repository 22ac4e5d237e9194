"""The suggested consumers of a subscription: their inputs, limits and windows, and what the problems say."""

from datetime import timedelta

import msgspec
import pytest
from django.db.models import F

from scalable.domain.stats import Rates, Traffic
from scalable.domain.usage import BusyTopic, NodeUsage
from scalable.metadata.clock import database_now, milliseconds
from scalable.models import Node, Subscription, SubscriptionStats, Topic, TopicStats
from scalable.node import cluster_metrics
from scalable.services import quotas
from scalable.services.diagnosis import runs
from scalable.services.stats import collector, metrics
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from tests.support.rest.changes import CHANGES, apply, change
from tests.support.rest.client import NAMESPACE, Rest

ORDERS = f"{NAMESPACE}/orders"
BILLING = f"{ORDERS}/subscriptions/billing"
WINDOWS = f"{ORDERS}/scalingWindows"


class Queue:
    """The queue `billing`, and the clock of the collector, which only `measure` advances."""

    def __init__(self, rest):
        self.rest = rest
        self.now = database_now() + timedelta(seconds=1)
        self.acknowledged = 0
        rest.call("PUT", ORDERS)
        rest.call("PUT", f"{BILLING}?type=QUEUE")
        self.incarnation = Topic.objects.get(name="orders").pk

    def publish(self, count, **fields):
        response = self.rest.call("POST", f"{ORDERS}/messages", [{"value": "v", **fields}] * count)
        assert response.status_code < 300, response.content

    def set_consumers(self, count):
        consumers = Subscription.objects.get(name="billing").consumers
        consumers.all().delete()
        for number in range(count):
            consumers.create(name=f"worker-{number}", created_at=database_now())

    def acknowledge(self, count):
        ranges = [(self.acknowledged, self.acknowledged + count)]
        key = SegmentKey(self.incarnation, 0)
        get_storage().acknowledge_ranges(key, subscription="billing", generation=None, ranges=ranges)
        self.acknowledged += count

    def measure(self, seconds=10, *, rate_in=0):
        """Let time pass, run the collector, and return the stored suggestion with its reason."""
        self.now += timedelta(seconds=seconds)
        if rate_in:
            traffic = {self.incarnation: Traffic(rate_in * seconds)}
            collector.record_traffic(traffic=traffic, at_ms=milliseconds(self.now) - 15_000)
        collector.collect_stats()
        return self.stored["suggestedConsumers"], self.stored["suggestionReason"]

    def work(self, steps, *, rate, rate_in=10):
        """Acknowledge at a rate for some measurements, and return the last suggestion."""
        for _ in range(steps):
            self.acknowledge(rate * 10)
            suggestion = self.measure(rate_in=rate_in)
        return suggestion

    @property
    def stored(self):
        return self.rest.json("/admin/v2/scalable-subscriptions?name=billing")["subscriptions"][0]

    @property
    def live(self):
        """What KEDA reads."""
        return self.rest.json(f"{ORDERS}/stats/summary")["subscriptions"][0]["suggestedConsumers"]

    def diagnose(self):
        runs.diagnose()
        problems = self.rest.json("/admin/v2/scalable-problems?kind=lag")["problems"]
        return problems[0] if problems else None


@pytest.fixture
def queue(rest, monkeypatch):
    queue = Queue(rest)
    monkeypatch.setattr(collector, "database_now", lambda: queue.now)
    return queue


@pytest.fixture
def busy(queue):
    """Two consumers in front of a backlog."""
    queue.publish(1_000)
    queue.set_consumers(2)
    queue.measure(0)
    return queue


def set_limit(setting, value):
    apply(change("orders", setting, value, subscription="billing"))


# The rule's inputs


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(("threshold", "steps"), [(30, 2), ("off", 2), ("5 min", 5)])
def test_suggestion_rises_before_the_lag_threshold(busy, threshold, steps):
    set_limit("lagThreshold", threshold)
    assert busy.work(steps - 1, rate=2)[0] == 2

    count, reason = busy.work(1, rate=2)
    assert (count > 2, reason) == (True, "falling_behind")
    assert "too few" in busy.stored["suggestionText"]
    assert busy.diagnose() is None


@pytest.mark.nightly
def test_skip_on_a_hung_consumer_is_not_its_work(busy, rest):
    busy.measure(40, rate_in=10)
    rest.call("POST", f"{BILLING}/skip?count=5")

    assert busy.measure(rate_in=10)[0] == 2
    assert busy.stored["msgAckRate"] == 0
    assert busy.measure(40, rate_in=10) == (2, "not_acknowledging")
    assert busy.diagnose()["details"]["cause"] == "slow_consumers"


def test_seek_back_needs_consumers_only_if_the_replay_is_too_slow(busy, rest):
    busy.work(1, rate=99, rate_in=0)
    busy.acknowledge(5)
    assert rest.call("POST", f"{BILLING}/seek?timestamp=0").status_code < 300
    busy.acknowledged = 0

    assert busy.work(1, rate=1, rate_in=0) == (2, "settling")
    assert busy.work(2, rate=20, rate_in=0) == (2, "catching_up")


@pytest.mark.nightly
def test_saturated_node_is_the_cause_and_needs_no_consumers(busy):
    topics = (BusyTopic(busy.incarnation, 0.9),)
    usage = NodeUsage(1, 500, 2, Rates(), is_saturated=True, database=None, topics=topics)
    Node.objects.create(
        id="0" * 32,
        url="http://127.0.0.1:1",
        started_at=database_now(),
        heartbeat_at=database_now() + timedelta(minutes=5),
        usage=msgspec.to_builtins(usage),
    )
    assert busy.work(4, rate=2) == (2, "node_saturated")
    problem = busy.diagnose()
    assert problem["details"]["cause"] == "node_saturated"
    assert "Add" not in problem["fix"]

    Node.objects.update(usage=None)
    assert busy.work(1, rate=2)[1] == "falling_behind"


@pytest.mark.nightly
def test_problem_says_when_added_consumers_did_not_help(busy):
    count, _ = busy.work(4, rate=2)
    assert busy.diagnose()["fix"] == f"Add {count - 2} consumers."

    busy.set_consumers(count)
    assert busy.work(6, rate=2) == (3, "no_gain")
    assert "did not raise the rate" in busy.diagnose()["summary"]

    busy.set_consumers(3)
    assert busy.work(8, rate=2) == (3, "no_gain")

    assert busy.work(3, rate=3)[1] == "falling_behind"  # The database has recovered.


def test_measurement_of_the_last_release_has_no_reason(busy):
    busy.work(2, rate=2)
    SubscriptionStats.objects.update(suggested_consumers=3)
    assert (busy.stored["suggestedConsumers"], busy.stored["suggestionText"]) == (3, None)

    SubscriptionStats.objects.update(sizing=None)
    assert busy.work(1, rate=2)[1] == "falling_behind"


# Limits


def test_problem_names_the_maximum_and_its_advice_works(busy):
    apply(change("", "maxConsumers", 2))
    assert busy.work(4, rate=2) == (2, "maximum")
    assert "maxConsumers" in busy.diagnose()["fix"]

    set_limit("maxConsumers", "no limit")
    assert busy.work(1, rate=2)[0] > 2
    assert busy.stored["maxConsumers"] is None


@pytest.mark.parametrize("topic", ["orders", ""])
def test_minimum_applies_at_once_to_a_topic_that_is_rarely_measured(
    queue, topic, django_capture_on_commit_callbacks
):
    assert queue.measure() == (1, "idle")
    TopicStats.objects.update(due_at_ms=F("due_at_ms") + 1_800_000)

    with django_capture_on_commit_callbacks(execute=True):
        apply(change(topic, "minConsumers", 3))
    assert queue.measure() == (3, "minimum")
    assert "Minimum consumers set to 3" in queue.rest.json(f"{ORDERS}/changes")["changes"][0]["text"]


@pytest.mark.parametrize(
    ("setting", "value"), [("minConsumers", -1), ("minConsumers", 1.5), ("maxConsumers", 0)]
)
def test_impossible_limit_is_refused(queue, rest, setting, value):
    body = {"changes": [change("orders", setting, value, subscription="billing")]}
    assert rest.error("POST", CHANGES, body) == (400, "invalid_parameter")


def test_only_the_roles_of_a_subscription_set_its_limits(queue):
    apply(
        change("orders", "roles", ["payments"], subscription="billing"),
        change("orders", "grant", ["consume"], role="payments"),
        change("orders", "grant", ["consume"], role="other"),
    )
    own = change("orders", "minConsumers", 0, subscription="billing")
    assert Rest("other").error("POST", CHANGES, {"changes": [own]}) == (403, "subscription_forbidden")
    assert Rest("payments").error("POST", CHANGES, {"changes": [own | {"subscription": None}]})[0] == 403

    apply(own, role="payments")
    assert queue.measure() == (0, "idle")


@pytest.mark.nightly
def test_subscription_scales_to_zero_and_wakes_for_a_message(queue):
    set_limit("minConsumers", 0)
    assert (queue.measure(), queue.live, queue.diagnose()) == ((0, "idle"), 0, None)

    queue.publish(1)
    assert queue.live == 1
    assert queue.measure(rate_in=1) == (1, "waiting")

    queue.set_consumers(1)
    queue.acknowledge(1)
    assert [queue.measure(20)[0] for _ in range(4)] == [1, 1, 1, 0]


def test_subscription_wakes_as_soon_as_its_pause_ends(queue, rest):
    set_limit("minConsumers", 0)
    queue.measure()
    rest.call("POST", f"{BILLING}/pause")
    queue.publish(1)
    assert (queue.measure(rate_in=1), queue.live) == ((0, "paused"), 0)

    rest.call("POST", f"{BILLING}/resume")
    assert queue.live == 1


def test_delayed_message_wakes_a_subscription_when_it_is_due(queue):
    set_limit("minConsumers", 0)
    queue.publish(1, deliverAtMs=milliseconds(queue.now) + 3_600_000)
    assert (queue.measure(3_590), queue.live) == ((0, "idle"), 0)
    assert queue.measure(15) == (1, "waiting")


@pytest.mark.nightly
def test_message_behind_many_delayed_ones_wakes_a_subscription(queue):
    set_limit("minConsumers", 0)
    for hours in range(1, 111):
        queue.publish(1, deliverAtMs=milliseconds(queue.now) + hours * 3_600_000)
    queue.publish(1)
    assert queue.measure() == (1, "waiting")


def test_subscription_at_zero_expires_only_if_nobody_comes_for_its_messages(queue):
    def survives_an_idle_day():
        queue.measure(rate_in=1)
        Subscription.objects.update(idle_since=database_now() - timedelta(days=1))
        quotas.sweep_quotas(seconds=60)
        return Subscription.objects.filter(name="billing").exists()

    set_limit("minConsumers", 0)
    apply(change("orders", "subscriptionExpiry", "1 h"))
    assert survives_an_idle_day()
    assert Subscription.objects.get().idle_since is None

    queue.publish(1)
    assert not survives_an_idle_day()


# Windows


def window_in_an_hour(queue, **fields):
    starts_at = (queue.now + timedelta(hours=1)).strftime("%Y-%m-%dT%H:%M")
    return {"name": "sale", "startsAt": starts_at, "durationSeconds": 600, "minSegments": 1, **fields}


@pytest.mark.nightly
@pytest.mark.parametrize("path", [WINDOWS, "/admin/v2/namespaces/public/default/scalingWindows"])
def test_window_starts_and_stops_the_consumers_of_an_idle_topic(queue, rest, path):
    set_limit("minConsumers", 0)
    apply(change("orders", "autoScalePolicy", {"enabled": False}))
    for _ in range(2):
        rest.call("POST", path, window_in_an_hour(queue, minConsumers={"billing": 8}))
    (window,) = rest.json("/admin/v2/scalable-windows")["windows"]
    assert window["minConsumers"] == {"billing": 8}

    queue.measure(0)
    assert queue.measure(3_530) == (0, "idle")
    assert queue.measure(70) == (8, "window")
    assert queue.stored["minConsumers"] == 8

    queue.set_consumers(8)
    assert [queue.measure(seconds)[0] for seconds in (530, 70)] == [8, 0]


@pytest.mark.parametrize(
    ("counts", "status"), [({"biling": 8}, 404), ({"billing": 0}, 400), ({"": 1}, 400), (8, 400)]
)
def test_window_with_a_slip_is_refused(queue, rest, counts, status):
    assert rest.error("POST", WINDOWS, window_in_an_hour(queue, minConsumers=counts))[0] == status


def test_window_that_asks_for_nothing_is_refused(queue, rest):
    assert "no effect" in rest.call("POST", WINDOWS, window_in_an_hour(queue)).json()["reason"]


def test_preview_and_list_say_why_a_window_does_less_than_it_asks_for(queue, rest):
    def explain(path=WINDOWS, **fields):
        return " ".join(
            rest.call("POST", f"{path}?preview=true", window_in_an_hour(queue, **fields)).json()["warnings"]
        )

    set_limit("minConsumers", 2)
    set_limit("maxConsumers", 4)
    apply(change("orders", "autoScalePolicy", {"minSegments": 2}))
    assert explain(minSegments=3, minConsumers={"billing": 4}) == ""
    assert "minSegments is always 2" in explain(minSegments=2)
    assert "minConsumers is always at least 2" in explain(minConsumers={"billing": 2})

    namespace_windows = "/admin/v2/namespaces/public/default/scalingWindows"
    assert "maxConsumers is 4." in explain(namespace_windows, minConsumers={"billing": 8})
    assert "no subscription has that name" in explain(namespace_windows, minConsumers={"biling": 8})

    rest.call("POST", f"{ORDERS}/autoScalePolicy", {"enabled": False})
    assert "autoscaling is off." in explain(minSegments=3)
    assert "autoscaling is off: orders." in explain(namespace_windows, minSegments=3)

    rest.call("POST", WINDOWS, window_in_an_hour(queue, minConsumers={"billing": 8}))
    (window,) = rest.json("/admin/v2/scalable-windows")["windows"]
    assert window["warnings"] == ["The window asks for 8 consumers of billing, but maxConsumers is 4."]


def test_suggestion_is_published_however_many_subscriptions_exist(queue, rest, settings, monkeypatch):
    monkeypatch.setattr(metrics, "SUBSCRIPTIONS_PER_TOPIC", 1)
    monkeypatch.setattr(collector, "MAX_LAGGING_SUBSCRIPTIONS", 1)
    settings.SCALABLE_METRICS_TOPICS = 1
    rest.call("PUT", f"{ORDERS}/subscriptions/audit?type=QUEUE")
    queue.measure()

    lag, suggested, *_ = cluster_metrics.lag_metrics()
    assert len(lag.samples) == 1
    assert {sample.labels["subscription"] for sample in suggested.samples} == {"audit", "billing"}
    assert len(rest.json(f"{ORDERS}/stats/summary")["subscriptions"]) == 2
