"""Reconciling all subscriptions of a topic in batches."""

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from scalable.domain.operations import OperationKind
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.metadata import subscriptions as subscription_metadata
from scalable.services.controller import sessions as controller
from scalable.services.controller.sessions import Leader
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.subscriptions import reconcile, seek
from tests.support.services.consumer_group import elect_leader
from tests.support.topology import append, drive, make_topic, read_layout, request

pytestmark = pytest.mark.django_db


def subscribe(leader: Leader, name: str, *consumers: str, exclusive: bool = True) -> int:
    found = controller.find_or_create(name=leader.topic, subscription=name, exclusive=exclusive)
    controller.register_consumers(
        leader=leader,
        subscription_id=found.subscription_id,
        sessions=[*map(controller.ConsumerSession, consumers)],
    )
    return found.subscription_id


def owners(subscription_id: int) -> dict[KeyRange, str]:
    owned = subscription_metadata.ownerships(subscription_id).owned
    return {key: known.owner for key, known in owned.items() if known.owner is not None}


@pytest.mark.nightly
@pytest.mark.parametrize("batch_size", [1, 2, 200])
def test_result_is_independent_of_batch_size(monkeypatch: pytest.MonkeyPatch, batch_size: int) -> None:
    monkeypatch.setattr(reconcile, "RECONCILE_BATCH_SIZE", batch_size)
    topic = make_topic(segments=1)
    leader = elect_leader(topic)
    append(topic, 0, "unread by one")
    behind = subscribe(leader, "behind", "a")
    done = {name: subscribe(leader, name, *name) for name in ("b", "cd", "e")}
    shared = subscribe(leader, "shared", "f", exclusive=False)
    empty = subscribe(leader, "nobody")
    subscriptions.create_subscription(name=topic.name, subscription="queue", kind=SubscriptionType.QUEUE)
    for name in ("b", "cd", "e", "shared", "nobody"):
        seek.seek(name=topic.name, subscription=name, start="latest")
    before = {
        key: subscription_metadata.lock(key).generation for key in (behind, *done.values(), shared, empty)
    }
    drive(request(OperationKind.SPLIT, topic))
    children = [segment.segment_id for segment in read_layout(topic).active]
    assert owners(behind) == {KeyRange(0): "a"}
    assert subscription_metadata.lock(behind).generation == before[behind]
    for name, key in done.items():
        assert owners(key) == {KeyRange(child): name[at % len(name)] for at, child in enumerate(children)}
        assert subscription_metadata.lock(key).generation == before[key] + 1
    assert set(owners(shared).values()) == {"f"}
    assert {key.segment_id for key in owners(shared)} == set(children)
    assert not owners(empty)
    assert set(subscription_metadata.ownerships(empty).drained) == {0}


@pytest.mark.parametrize("acknowledged", [True, False])
def test_query_count_is_independent_of_subscription_count(acknowledged: bool) -> None:
    costs = []
    for count in (1, 20):
        topic = make_topic(f"crowded-{count}", segments=1)
        leader = elect_leader(topic)
        for number in range(count):
            subscribe(leader, f"s{number}", "a")
        if not acknowledged:
            append(topic, 0, "unread")
        drive(request(OperationKind.SPLIT, topic))
        with CaptureQueriesContext(connection) as queries:
            reconcile.reconcile_subscriptions(topic_id=topic.incarnation)
        costs.append(len(queries))
    assert costs[0] == costs[1]
