"""Start or reset a subscription at another one's position."""

import time
from typing import Any

import pytest

from scalable.domain.access import Scope
from scalable.metadata.topics import TopicRecord
from scalable.models import AuditEvent, Subscription
from scalable.services import retention
from scalable.services.access import grants
from scalable.services.messages.publish import NewMessage, publish
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Record
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.services import transactions
from tests.support.services.aged_topics import acknowledge, set_retention, split
from tests.support.services.consumer_group import Group
from tests.support.services.pending import block_keys
from tests.support.services.subscriptions import QUEUE, STREAM, backlog, create, waits
from tests.support.topology import make_topic

pytestmark = pytest.mark.django_db(transaction=True)

SUBSCRIPTIONS = f"{NAMESPACE}/orders/subscriptions"
NOT_COPYABLE = (409, "position_not_copyable")


@pytest.fixture
def topic(rest: Rest) -> TopicRecord:
    created = make_topic("orders", segments=1)
    store(created, range(10))
    return created


def store(topic: TopicRecord, numbers: range, deliver_at_ms: int = 0) -> None:
    messages = [NewMessage(Record(f"key-{number % 5}", b"%d" % number), deliver_at_ms) for number in numbers]
    publish(name=topic.name, messages=messages)


def acknowledge_runs(topic: TopicRecord, *runs: tuple[int, int]) -> None:
    key = SegmentKey(topic.incarnation, 0)
    get_storage().acknowledge_ranges(key, subscription="s", generation=None, ranges=runs)


def list_waiting(subscription: str) -> list[tuple[int, int]]:
    messages = Rest().json(f"{SUBSCRIPTIONS}/{subscription}/peek?count=100")["messages"]
    return sorted((message["segmentId"], message["offset"]) for message in messages)


def start_green(kind: str = "STREAM") -> Any:
    return Rest().call("PUT", f"{SUBSCRIPTIONS}/green?type={kind}&positionOf=s")


def reset_green(query: str = "") -> Any:
    return Rest().call("POST", f"{SUBSCRIPTIONS}/green/seek?positionOf=s{query}")


def claim(topic: TopicRecord, subscription: str) -> list[int]:
    result = get_storage().claim(
        SegmentKey(topic.incarnation, 0),
        subscription=subscription,
        consumer="a",
        session="a",
        max_messages=100,
        max_bytes=100_000,
        lease_seconds=600,
    )
    return [
        offset for batch in result.batches for run in batch.ranges for offset in range(run.first, run.end)
    ]


@pytest.mark.parametrize("source_kind", [STREAM, QUEUE])
@pytest.mark.parametrize("kind", ["STREAM", "QUEUE"])
def test_new_subscription_gets_exactly_the_unacknowledged_messages(topic, source_kind, kind):
    create(topic, kind=source_kind)
    acknowledge_runs(topic, (0, 2), (3, 5), (8, 10))
    split(topic, 0)
    store(topic, range(10, 15))

    assert start_green(kind).status_code == 204

    assert list_waiting("green")[:4] == [(0, 2), (0, 5), (0, 6), (0, 7)]
    assert list_waiting("green") == list_waiting("s")
    assert AuditEvent.objects.filter(action="subscription.create", after__positionOf="s").count() == 1


@pytest.mark.parametrize("options", [{}, {"divided": True}, {"kind": QUEUE}])
def test_reset_follows_its_preview_and_can_be_repeated_and_undone(rest, topic, options):
    create(topic)
    create(topic, "green", **options)
    acknowledge_runs(topic, (0, 2), (3, 5))

    preview = reset_green("&preview=true").json()
    assert (preview["backlogBefore"], preview["backlogAfter"], backlog(topic, "green")) == (10, 6, {0: 10})

    for _ in range(2):
        assert reset_green().status_code == 204
        assert list_waiting("green") == list_waiting("s")
    assert rest.json(f"{SUBSCRIPTIONS}/green")["skippedMessages"] == 4

    assert rest.call("POST", f"{SUBSCRIPTIONS}/green/undo").status_code == 204
    assert backlog(topic, "green") == {0: 10}


def test_pending_keys_of_a_drained_parent_come_before_the_children(topic):
    group = Group(topic, exclusive=False)
    group.join("a")
    group.divide(0, [0x4000, 0x8000, 0xC000])
    split(topic, 0)
    block_keys(group, ["key-1"])
    store(topic, range(10, 15))
    create(topic, "green", start="latest")

    assert "s has consumers" in reset_green("&preview=true").json()["warnings"][0]
    assert reset_green().status_code == 204

    assert list_waiting("green")[:2] == [(0, 1), (0, 6)]
    assert sum(backlog(topic, "green").values()) == 7
    assert waits(topic, "green") == {1: [(0, 2)], 2: [(0, 2)]}


def test_key_ranges_at_different_offsets_are_joined_by_key(topic):
    create(topic, divided=True)
    acknowledge(topic, 10, hashes=(0, 0x7FFF))

    assert start_green("QUEUE").status_code == 204
    assert 0 < len(list_waiting("s")) < 10
    assert [(0, offset) for offset in claim(topic, "green")] == list_waiting("s")


def test_drained_ancestors_do_not_hold_up_the_copy(topic):
    create(topic)
    split(topic, 0)
    acknowledge(topic, 10)
    store(topic, range(10, 15))

    assert start_green().status_code == 204
    assert (sum(backlog(topic, "green").values()), waits(topic, "green")) == (5, {})


def test_claimed_jobs_are_due_at_once_and_delayed_jobs_keep_their_time(topic):
    create(topic, kind=QUEUE)
    store(topic, range(10, 12), deliver_at_ms=int(time.time() + 3_600) * 1_000)
    store(topic, range(12, 13))
    claim(topic, "s")
    acknowledge_runs(topic, (1, 10), (12, 13))

    assert start_green("QUEUE").status_code == 204
    assert (claim(topic, "green"), backlog(topic, "green")) == ([0], {0: 3})


def test_open_transactions_count_as_not_done(topic):
    create(topic)
    transaction_id = transactions.begin()
    transactions.hold_first_message(transaction_id, topic)
    transactions.write(transaction_id, topic)
    create(topic, "green", start="latest")

    assert "open transaction" in reset_green("&preview=true").json()["warnings"][0]
    assert reset_green().status_code == 204
    assert backlog(topic, "green") == {0: 10}


def test_jobs_that_retention_has_passed_go_only_to_a_queue(rest, topic):
    create(topic, kind=QUEUE)
    store(topic, range(10, 11))
    store(topic, range(11, 12))
    acknowledge_runs(topic, (0, 10), (11, 12))
    set_retention(topic, 0)
    retention.trim_topic(incarnation=topic.incarnation)

    assert "only a queue can read: 0:10." in start_green().json()["reason"]
    assert start_green("QUEUE").status_code == 204
    assert reset_green("&preview=true").json()["backlogAfter"] == 1
    assert reset_green().status_code == 204
    assert claim(topic, "green") == [10]


def test_waiting_redriven_copies_are_named_until_they_are_finished(rest, topic):
    create(topic, kind=QUEUE)
    store(make_topic("orders-s-DLQ", segments=1), range(2))
    assert rest.call("POST", f"{SUBSCRIPTIONS}/s/redrive").json()["redriven"] == 2

    assert "redriven messages: 0:10, 0:11." in start_green().json()["reason"]
    assert rest.error("GET", f"{SUBSCRIPTIONS}/green") == (404, "subscription_not_found")

    acknowledge_runs(topic, (10, 12))
    assert start_green().status_code == 204
    assert backlog(topic, "green") == {0: 10}


def test_checkpoint_group_cannot_start_between_single_acknowledgements(rest, topic):
    create(topic)
    acknowledge_runs(topic, (1, 3))
    assert rest.error("PUT", f"{SUBSCRIPTIONS}/green?type=CHECKPOINT&positionOf=s") == NOT_COPYABLE

    acknowledge_runs(topic, (0, 1))
    assert start_green("CHECKPOINT").status_code == 204
    assert backlog(topic, "green") == {0: 7}


def test_bad_requests_create_nothing(rest, topic):
    create(topic)
    grants.grant(scope=Scope("public"), role="other", actions=["consume"], actor="test")
    path = f"{SUBSCRIPTIONS}/green?positionOf="

    assert rest.error("PUT", f"{path}typo") == (404, "subscription_not_found")
    assert rest.error("PUT", f"{path}green") == (400, "invalid_parameter")
    assert rest.error("PUT", f"{path}s&initialPosition=latest") == (400, "invalid_parameter")
    assert Rest("other").error("PUT", f"{path}s") == (403, "subscription_forbidden")
    assert [row["name"] for row in rest.json(SUBSCRIPTIONS)["subscriptions"]] == ["s"]


def test_subscriptions_without_consumers_can_be_listed(rest, topic):
    Group(topic).join("a")
    create(topic, "green", kind=QUEUE)

    page = rest.json("/admin/v2/scalable-subscriptions?withoutConsumers=true")
    assert [row["name"] for row in page["subscriptions"]] == ["green"]


def test_new_subscription_takes_the_type_and_roles_of_its_source(rest, topic):
    def describe(name):
        record = Subscription.objects.get(name=name)
        return record.type, record.roles

    rest.call("PUT", f"{SUBSCRIPTIONS}/blue?type=QUEUE&role=app")
    preview = rest.call("PUT", f"{SUBSCRIPTIONS}/other?positionOf=blue&type=STREAM&preview=true").json()
    assert (preview["type"], preview["roles"]) == ("STREAM", ["app"])
    assert "Unlike in a queue" in preview["warnings"][0]

    rest.call("PUT", f"{SUBSCRIPTIONS}/green?positionOf=blue")
    rest.call("PUT", f"{SUBSCRIPTIONS}/other?positionOf=blue&type=CHECKPOINT&role=job")
    assert describe("green") == ("QUEUE", ["app"])

    # A repeated request leaves an existing subscription alone.
    assert rest.call("PUT", f"{SUBSCRIPTIONS}/other?positionOf=blue").status_code < 300
    assert describe("other") == ("CHECKPOINT", ["job"])
