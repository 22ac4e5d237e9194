"""The history of a subscription's consumers, and the consumer-hours that the export takes from it."""

from datetime import timedelta

import pytest

from scalable.domain.reports.usage_history import SubscriptionUsage
from scalable.domain.stats import HOUR_MS
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.reports import usage_history as usage_metadata
from scalable.models import ConsumerPeriod, DeletedTopicStats, StatsGap, Subscription, TopicStats
from scalable.services.reports import usage_history
from scalable.services.stats import collector
from tests.support.rest.client import NAMESPACE

ORDERS = f"{NAMESPACE}/orders"
BILLING = f"{ORDERS}/subscriptions/billing"


class Clock:
    """The collector's clock, which starts at a future hour."""

    def __init__(self):
        self.now = database_now().replace(minute=0, second=0, microsecond=0) + timedelta(hours=2)
        self.start_ms = self.now_ms

    @property
    def now_ms(self):
        return milliseconds(self.now)

    def run(self, consumers, *, seconds):
        """Measure a number of consumers, and let them run while the collector works."""
        for subscription in Subscription.objects.filter(name="billing"):
            subscription.consumers.all().delete()
            for number in range(consumers):
                subscription.consumers.create(name=f"worker-{number}", created_at=database_now())
        collector.collect_stats()

        self.now += timedelta(seconds=seconds)
        StatsGap.objects.filter(to_ms__gt=self.now_ms).update(from_ms=self.now_ms)

    def export(self):
        pages = usage_history.read_topic_pages(start_ms=self.start_ms, now_ms=self.now_ms)
        return [usage for page in pages for topic in page for usage in topic.subscriptions]


@pytest.fixture
def clock(rest, monkeypatch):
    clock = Clock()
    monkeypatch.setattr(collector, "database_now", lambda: clock.now)
    rest.call("PUT", ORDERS)
    rest.call("PUT", BILLING)
    return clock


def read_history(rest):
    return rest.json(f"{ORDERS}/stats/history")["subscriptions"]["billing"]


def test_history_has_the_consumers_and_the_suggestion_that_were_shown(rest, clock):
    suggestions = []
    for consumers in (0, 3, 3, 1):
        clock.run(consumers, seconds=10)
        (billing,) = rest.json("/admin/v2/scalable-subscriptions")["subscriptions"]
        suggestions.append(billing["suggestedConsumers"])

    history = read_history(rest)
    assert history["consumerCount"] == [0, 3, 3, 1, 1]
    assert history["suggestedConsumers"][:4] == suggestions


def test_time_before_the_first_record_is_unknown(rest, clock):
    clock.run(2, seconds=20)
    ConsumerPeriod.objects.all().delete()  # As if the previous release had measured.
    clock.run(2, seconds=10)

    history = read_history(rest)
    assert history["msgBacklog"] == [0, 0, 0, 0]
    assert history["consumerCount"] == [None, None, 2, 2]
    assert history["suggestedConsumers"][:2] == [None, None]


def test_consumers_of_an_idle_topic_are_recorded_at_once(rest, clock):
    clock.run(0, seconds=10)
    TopicStats.objects.update(due_at_ms=clock.now_ms + HOUR_MS)
    clock.run(4, seconds=0)

    assert read_history(rest)["consumerCount"] == [0, 4]


def test_short_peak_counts_with_its_duration(clock):
    clock.run(1, seconds=900)
    clock.run(11, seconds=360)
    clock.run(1, seconds=2_340)

    assert clock.export() == [SubscriptionUsage("billing", 2, observed_hours=1, peak_consumers=11)]


def test_time_without_the_collector_does_not_count(clock):
    clock.run(2, seconds=1_800)
    clock.now += timedelta(hours=3)
    clock.run(2, seconds=1_800)

    assert clock.export() == [SubscriptionUsage("billing", 2, observed_hours=1, peak_consumers=2)]


def test_clock_that_was_set_back_counts_no_time_twice(clock):
    clock.run(2, seconds=3_600)
    clock.run(5, seconds=0)
    clock.now -= timedelta(minutes=30)
    TopicStats.objects.update(measured_at_ms=0, due_at_ms=0)  # As the check of the clock does.
    clock.run(5, seconds=3_600)

    assert clock.export() == [SubscriptionUsage("billing", 6, observed_hours=1.5, peak_consumers=5)]


def test_deleted_subscription_counts_until_its_deletion_and_then_expires(rest, clock):
    clock.run(2, seconds=3_600)
    Subscription.objects.get(name="billing").consumers.all().delete()
    rest.call("DELETE", BILLING)
    clock.run(0, seconds=3_600)
    assert clock.export() == [SubscriptionUsage("billing", 2, observed_hours=1, peak_consumers=2)]

    usage_metadata.delete_old(before_ms=clock.now_ms)
    assert not ConsumerPeriod.objects.filter(name="billing").exists()


def test_deleted_topic_counts_until_its_deletion_and_then_expires(rest, clock):
    clock.run(2, seconds=7_200)
    Subscription.objects.get(name="billing").consumers.all().delete()
    rest.call("DELETE", ORDERS)
    DeletedTopicStats.objects.update(deleted_at_ms=clock.start_ms + HOUR_MS)
    assert clock.export() == [SubscriptionUsage("billing", 2, observed_hours=1, peak_consumers=2)]

    usage_metadata.delete_old(before_ms=clock.now_ms)
    assert not ConsumerPeriod.objects.filter(name="billing").exists()
