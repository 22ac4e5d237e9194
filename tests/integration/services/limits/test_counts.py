"""Limits on what a tenant or namespace can create."""

import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from django.db import connection, transaction
from pytest_django.fixtures import Settings

from scalable.domain.access import Scope
from scalable.domain.errors import LimitExceeded
from scalable.domain.names import TopicName
from scalable.domain.producers import NO_ROLE
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import limits as limit_metadata
from scalable.metadata import migration
from scalable.metadata.migration import MigrationDetails
from scalable.metadata.replication.peers import get_installation
from scalable.models import AuditEvent
from scalable.services import limits, quotas
from scalable.services.access import grants, tenants
from scalable.services.autoscale.evaluate import evaluate_due_topics, list_decisions
from scalable.services.controller.sessions import find_or_create, register_consumer
from scalable.services.messages import streams
from scalable.services.migration.requests import Plan, start_migration
from scalable.services.replication import inbound
from scalable.services.subscriptions.lifecycle import create_subscription
from scalable.storage.registry import get_storage
from tests.support.locks import wait_for_lock_waiters
from tests.support.rest.client import NAMESPACE, Rest, complete_operation
from tests.support.services.autoscale import mark_due, new_group, subscribe, topic_with_policy
from tests.support.services.consumer_group import Group
from tests.support.services.quotas import send
from tests.support.topology import ACTOR, make_topic, topic_name

pytestmark = pytest.mark.django_db
TENANT_LIMITS = "/admin/v2/tenants/public/limits"
SPACE = "/admin/v2/namespaces/public/default"
LIMITS, POLICY = f"{SPACE}/limits", f"{SPACE}/scalableTopicAutoScalePolicy"
ORDERS = f"{NAMESPACE}/orders"


@pytest.fixture
def owner() -> Rest:
    """An administrator of the tenant."""
    tenants.update_tenant(tenant="public", admin_roles=["owner"], actor=ACTOR)
    return Rest("owner")


def limit(path: str = LIMITS, **values: int | None) -> None:
    assert Rest().call("POST", path, values).status_code == 204
    limit_metadata.cache.refresh()  # The transaction of a test never commits.
    quotas.invalidate_credits()


def use(path: str = LIMITS) -> dict[str, int]:
    return {name: each["used"] for name, each in Rest().json(path)["limits"].items()}


def succeed(rest: Rest, method: str, path: str, body: object = None) -> None:
    response = rest.call(method, path, body, Prefer="respond-async")
    assert response.status_code < 300, response.content


def refuse(rest: Rest, method: str, path: str, body: object = None) -> tuple[str, str]:
    """Assert that a limit refuses a request that then changes nothing. Return the limit and its resource."""
    before = use(TENANT_LIMITS), AuditEvent.objects.filter(outcome="done").count()
    response = rest.call(method, path, body, Prefer="respond-async")
    assert (response.status_code, response.json()["code"]) == (412, "limit_exceeded")
    assert (use(TENANT_LIMITS), AuditEvent.objects.filter(outcome="done").count()) == before
    return response.json()["fields"]["limit_name"], response.json()["fields"]["resource"]


# Settings


def test_only_an_operator_changes_limits(owner: Rest, settings: Settings) -> None:
    settings.SCALABLE_NAMESPACE_LIMITS = {"grants": 7}
    for path in (TENANT_LIMITS, LIMITS):
        assert owner.error("POST", path, {"topics": 9}) == (403, "forbidden")
    make_topic()
    limit(topics=9, segments=-1)
    limit(grants=3)
    found = owner.json(LIMITS)["limits"]
    assert found["topics"] == {"limit": 9, "used": 1, "isDefault": False}
    assert found["segments"] == {"limit": None, "used": 2, "isDefault": False}
    limit(grants=None)
    assert owner.json(LIMITS)["limits"]["grants"] == {"limit": 7, "used": 0, "isDefault": True}
    succeed(Rest(), "DELETE", LIMITS)
    assert all(each["isDefault"] for each in owner.json(LIMITS)["limits"].values())
    event = AuditEvent.objects.filter(action="namespace.limits").latest("id")
    assert (event.before, event.after) == ({"topics": 9, "segments": -1}, {})


@pytest.mark.parametrize(
    "body", [{"topic": 1}, {"topic": None}, {"namespaces": 1}, {"topics": 0}, {"topics": -2}]
)
def test_invalid_limit_is_rejected(body: dict[str, Any]) -> None:
    assert Rest().error("POST", LIMITS, body) == (400, "invalid_parameter")


# Counts


@pytest.mark.sweep
@pytest.mark.parametrize(("path", "resource"), [(LIMITS, "public/default"), (TENANT_LIMITS, "public")])
@pytest.mark.parametrize(
    ("name", "room", "method", "template", "body"),
    [
        ("topics", 1, "PUT", NAMESPACE + "/t{}", None),
        ("segments", 3, "PUT", NAMESPACE + "/t{}?numInitialSegments=2", None),
        ("segments", 3, "POST", ORDERS + "/split/{}", None),
        ("segments", 1, "POST", ORDERS + "/rebucket/{}?bucketCount=8", None),
        ("subscriptions", 1, "PUT", ORDERS + "/subscriptions/s{}", None),
        ("cursors", 3, "PUT", ORDERS + "/subscriptions/s{}", None),
        ("cursors", 3, "POST", ORDERS + "/split/{}", None),
        ("grants", 1, "POST", ORDERS + "/permissions/r{}", ["consume"]),
    ],
)
def test_request_beyond_a_limit_is_refused(
    owner: Rest, path: str, resource: str, name: str, room: int, method: str, template: str, body: object
) -> None:
    """The first split or rebucket has not run yet, and still counts."""
    create_subscription(name=make_topic("orders").name, subscription="first", kind=SubscriptionType.STREAM)
    limit(path, **{name: use(path)[name] + room})
    succeed(owner, method, template.format(0), body)
    assert refuse(owner, method, template.format(1), body) == (name, resource)
    limit(path, **{name: -1})
    succeed(owner, method, template.format(1), body)


@pytest.mark.parametrize("path", [LIMITS, TENANT_LIMITS])
def test_key_ranges_count_as_cursors(path: str) -> None:
    group = Group(make_topic(segments=1), exclusive=False)
    limit(path, cursors=3)
    group.join(*"abcde")
    assert use(path)["cursors"] == len(get_storage().cursors(group.key(0))) == 3
    limit(path, cursors=-1)
    group.join("f")
    assert use(path)["cursors"] == 6


def test_more_namespaces_do_not_give_a_tenant_more(owner: Rest) -> None:
    limit(TENANT_LIMITS, namespaces=2, topics=1)
    make_topic()
    succeed(owner, "PUT", "/admin/v2/namespaces/public/second")
    assert refuse(owner, "PUT", "/admin/v2/namespaces/public/third") == ("namespaces", "public")
    assert refuse(owner, "PUT", "/admin/v2/scalable/public/second/t") == ("topics", "public")
    tenants.create_tenant(tenant="other")
    succeed(Rest(), "PUT", "/admin/v2/namespaces/other/default")
    succeed(Rest(), "PUT", "/admin/v2/scalable/other/default/t")


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("name", ["topics", "subscriptions"])
def test_concurrent_requests_cannot_both_take_the_last_place(name: str) -> None:
    sources = [make_topic(each).name for each in "ab"]
    limit(TENANT_LIMITS, **{name: use()[name] + 1})
    creators: dict[str, Callable[[TopicName], object]] = {
        "topics": lambda source: make_topic(f"new{source.name}"),
        "subscriptions": lambda source: create_subscription(
            name=source, subscription="s", kind=SubscriptionType.QUEUE
        ),
    }

    def create_second() -> None:
        try:
            creators[name](sources[1])
        finally:
            connection.close()

    with ThreadPoolExecutor(1) as pool:
        with transaction.atomic():
            creators[name](sources[0])
            second = pool.submit(create_second)
            wait_for_lock_waiters()
        with pytest.raises(LimitExceeded):
            second.result()


def test_namespace_above_its_limits_keeps_working(owner: Rest) -> None:
    make_topic("orders", segments=4, note="x" * 100)
    for name in "ab":
        succeed(owner, "PUT", f"{ORDERS}/subscriptions/{name}")
        succeed(owner, "POST", f"{ORDERS}/permissions/{name}", ["lookup"])
    limit(segments=1, subscriptions=1, cursors=1, grants=1, segmentsPerTopic=1, propertyBytesPerTopic=1)
    succeed(owner, "POST", f"{ORDERS}/messages", {"value": "v"})
    succeed(owner, "PUT", f"{ORDERS}/subscriptions/a")
    succeed(owner, "POST", f"{ORDERS}/permissions/a", ["consume"])
    succeed(owner, "POST", f"{ORDERS}/autoScalePolicy", {"enabled": False})
    succeed(owner, "PUT", f"{ORDERS}/properties", {"note": "x" * 99})
    assert refuse(owner, "PUT", f"{ORDERS}/properties", {"note": "x" * 100})[0] == "propertyBytesPerTopic"
    complete_operation(owner, f"{ORDERS}/merge/0/1")
    assert owner.error("PUT", ORDERS) == (409, "topic_exists")


def test_one_tenant_cannot_use_up_the_grants_of_the_installation(owner: Rest, settings: Settings) -> None:
    settings.SCALABLE_MAX_GRANTS = 10
    for number in range(8):
        succeed(owner, "POST", f"{SPACE}/permissions/r{number}", ["lookup"])
    assert refuse(owner, "POST", f"{SPACE}/permissions/last", ["lookup"])[0] == "grants"
    tenants.create_tenant(tenant="other")
    grants.grant(scope=Scope("other"), role="r", actions=["lookup"], actor=ACTOR)


# Segments of one topic


def test_only_an_operator_raises_max_segments_past_the_limit(owner: Rest) -> None:
    assert refuse(owner, "PUT", f"{ORDERS}?numInitialSegments=65")[0] == "maxSegments"
    assert refuse(owner, "POST", POLICY, {"maxSegments": 257})[0] == "segmentsPerTopic"
    succeed(owner, "POST", POLICY, {"maxSegments": 256})
    succeed(owner, "PUT", f"{ORDERS}?numInitialSegments=256")
    assert refuse(owner, "POST", f"{ORDERS}/split/0")[0] == "segmentsPerTopic"
    assert refuse(owner, "POST", f"{ORDERS}/autoScalePolicy", {"maxSegments": 257})[0] == "segmentsPerTopic"
    succeed(Rest(), "POST", POLICY, {"maxSegments": 257})
    succeed(owner, "POST", POLICY, {"maxSegments": 257, "enabled": False})
    succeed(owner, "POST", f"{ORDERS}/split/0")
    assert refuse(owner, "POST", f"{ORDERS}/split/1")[0] == "segmentsPerTopic"
    limit(segmentsPerTopic=2)
    assert refuse(owner, "PUT", f"{NAMESPACE}/small?numInitialSegments=3")[0] == "segmentsPerTopic"


def test_autoscaler_records_a_refused_split(caplog: pytest.LogCaptureFixture) -> None:
    topic = topic_with_policy()
    subscribe(topic, "group", consumers=2)
    limit(segments=2)
    mark_due(topic)
    assert topic.incarnation in evaluate_due_topics()
    assert "limit_exceeded" in str(list_decisions(name=topic.name, limit=1))
    assert use()["segments"] == 1
    assert all(record.levelno < logging.ERROR for record in caplog.records)


# Dead letters, replication and migration


def test_queue_gets_its_dead_letter_topic_at_every_limit(
    owner: Rest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "RESERVE_TOPICS", 0)
    make_topic("orders")
    succeed(owner, "POST", f"{ORDERS}/permissions/worker", ["produce", "consume"])
    limit(TENANT_LIMITS, topics=1, segments=1, grants=1)
    assert refuse(owner, "PUT", f"{NAMESPACE}/unneeded-DLQ")[0] == "topics"
    worker = Rest("worker")
    succeed(worker, "PUT", f"{ORDERS}/subscriptions/jobs?type=QUEUE")
    succeed(worker, "PUT", f"{ORDERS}/subscriptions/jobs/deadLetterTopic")
    succeed(worker, "POST", f"{NAMESPACE}/orders-jobs-DLQ/messages", {"value": "v"})
    assert refuse(owner, "PUT", f"{NAMESPACE}/unneeded-DLQ")[0] == "topics"
    succeed(worker, "PUT", f"{ORDERS}/subscriptions/more?type=QUEUE")
    succeed(owner, "PUT", f"{NAMESPACE}/failures", {"dead-letter-topic": "true"})


def test_replica_starts_with_the_segments_that_are_allowed() -> None:
    def open_replica(name: str) -> None:
        inbound.open_replica(
            name=topic_name(name),
            lineage_id="1" * 32,
            peer_lineage_id=get_installation().lineage_id,
            segments=8,
            properties={},
            recreate=True,
            link_age_seconds=0,
            role="peer",
        )

    limit(topics=1, segmentsPerTopic=3)
    open_replica("first")
    assert use()["segments"] == 3
    with pytest.raises(LimitExceeded):
        open_replica("second")


def test_migration_counts_from_its_start(owner: Rest) -> None:
    def start(name: str) -> None:
        details = MigrationDetails(ACTOR, "hold", 3, {}, [], {"a": "STREAM", "b": "QUEUE"})
        start_migration(Plan(topic_name(name), TopicName("old", "old", name), 0, details))

    limit(topics=1)
    start("first")
    assert [use()[name] for name in ("topics", "segments", "subscriptions", "cursors")] == [1, 3, 2, 6]
    assert refuse(owner, "PUT", ORDERS)[0] == "topics"
    with pytest.raises(LimitExceeded):
        start("second")
    assert len(migration.unfinished()) == 1


# State of clients, and storage


def test_known_producer_continues_when_new_names_are_refused() -> None:
    topic = make_topic("orders", segments=1)
    send(topic, 0)
    limit(producerNames=1)
    assert streams.producer_state(name=topic.name, producer="p", role=NO_ROLE).last_sequence == 0
    for producer in ("new", None):
        with pytest.raises(LimitExceeded, match="producerNames"):
            streams.producer_state(name=topic.name, producer=producer, role=NO_ROLE)


def test_consumer_reconnects_when_new_sessions_are_refused() -> None:
    topic = make_topic("orders")
    leader, subscription_id = new_group(topic)
    register_consumer(leader=leader, subscription_id=subscription_id, consumer="known")
    limit(consumerSessions=1)
    limits.client_counts.clear()
    find_or_create(name=topic.name, subscription="group", subscription_id=subscription_id)
    with pytest.raises(LimitExceeded, match="consumerSessions"):
        find_or_create(name=topic.name, subscription="group")
    with pytest.raises(LimitExceeded, match="consumerSessions"):
        find_or_create(
            name=topic.name, subscription="group", subscription_id=subscription_id, is_new_session=True
        )


def test_storage_limit_covers_all_namespaces_of_a_tenant(
    owner: Rest, caplog: pytest.LogCaptureFixture
) -> None:
    succeed(owner, "PUT", "/admin/v2/namespaces/public/second")
    for path in (ORDERS, second := "/admin/v2/scalable/public/second/t"):
        succeed(owner, "PUT", path)
    limit(TENANT_LIMITS, storageBytes=10)
    succeed(owner, "POST", f"{ORDERS}/messages", {"value": "v" * 100})
    response = owner.call("POST", f"{second}/messages", {"value": "v"})
    assert (response.status_code, response.json()["fields"]["quota"]) == (507, "tenant_storage")
    assert owner.json(f"{second}/quota")["blockedBy"] == ["tenant_storage"]
    assert use(TENANT_LIMITS)["storageBytes"] > 10
    (record,) = (each for each in caplog.records if getattr(each, "status_code", 0) == 507)
    assert record.levelno == logging.WARNING
