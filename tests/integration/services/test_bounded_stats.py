"""Stats and previews use a constant number of queries, regardless of topic size."""

import time
from collections.abc import Callable

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from scalable.domain.names import TopicName
from scalable.services.operations import requests as operation_requests
from scalable.services.stats import collector
from scalable.services.stats import subscriptions as subscription_stats
from scalable.services.subscriptions import reconcile, seek
from scalable.services.subscriptions.cursors import AtTime
from tests.support.services.aged_topics import acknowledge
from tests.support.services.consumer_group import Group
from tests.support.services.subscriptions import create
from tests.support.storage import storage_statements
from tests.support.topology import ACTOR, append_everywhere, drive, make_topic

pytestmark = [pytest.mark.core, pytest.mark.django_db]


def _preview_seek(name: TopicName) -> object:
    return seek.seek(name=name, subscription="s0", start=AtTime(time.time_ns() // 1_000_000), preview=True)


CALLS: dict[str, Callable[[TopicName], object]] = {
    "stats": lambda name: subscription_stats.topic_stats(name=name),
    "subscription": lambda name: subscription_stats.subscription_stats(name=name, subscription="s0"),
    "assignments": lambda name: subscription_stats.assignments(name=name, subscription="s0"),
    "collector": lambda name: collector.topic_summary(name=name),
    "seek": _preview_seek,
    "clear": lambda name: seek.clear_backlog(name=name, subscription="s0", preview=True),
}


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("call", CALLS)
def test_query_count_is_constant(call: str) -> None:
    costs = []
    for segments, subscriptions, messages in ((1, 1, 1), (40, 6, 5)):
        topic = make_topic(f"of-{segments}", segments=segments)
        for number in range(subscriptions):
            create(topic, f"s{number}")
        for number in range(messages):
            append_everywhere(topic, str(number))
        with CaptureQueriesContext(connection) as seen:
            CALLS[call](topic.name)
        costs.append(len(seen))
    assert costs[0] == costs[1]


@pytest.mark.parametrize(("sealed", "reads"), [(0, 0), (1, 1), (6, 1)])
def test_reconciliation_reads_cursors_once_and_only_if_needed(sealed: int, reads: int) -> None:
    topic = make_topic("settled", segments=8)
    group = Group(topic, exclusive=False)
    append_everywhere(topic, "unread")
    group.join("a")
    for segment_id in range(sealed):
        drive(operation_requests.request_split(name=topic.name, segment_id=segment_id, actor=ACTOR))
    with CaptureQueriesContext(connection) as seen:
        assert not reconcile.reconcile_subscription(subscription_id=group.subscription_id)
    assert not storage_statements(seen)
    for segment_id in range(sealed):
        acknowledge(topic, 1, segment_id=segment_id)
    with CaptureQueriesContext(connection) as seen:
        reconcile.reconcile_subscription(subscription_id=group.subscription_id)
    assert sum("backlogs" in each for each in storage_statements(seen)) == reads
