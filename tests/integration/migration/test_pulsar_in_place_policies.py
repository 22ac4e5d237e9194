"""A topic is refused if its new segments would inherit a policy from which it is exempt now."""

from collections.abc import Callable
from typing import Any

import httpx
import pytest

from scalable.pulsar.policies import BROKER_CONFIGURATION
from scalable.pulsar.protocol import commands
from tests.integration.migration.test_pulsar_in_place_refusals import (
    assert_allowed,
    assert_refused,
    with_broker_settings,
)
from tests.support.binary import RawClient
from tests.support.binary_producer import open_producer, send, single_entry
from tests.support.in_place_migration import ClassicTopic
from tests.support.native_topics import network

pytestmark = pytest.mark.django_db(transaction=True)


def dispatch_rate(messages: int, seconds: int = 1) -> dict[str, int]:
    return {"dispatchThrottlingRateInMsg": messages, "ratePeriodInSecond": seconds}


def subscribe_rate(count: int) -> dict[str, int]:
    return {"subscribeThrottlingRatePerConsumer": count, "ratePeriodInSecond": 30}


EXEMPTIONS: list[tuple[str, str, Any, Any]] = [
    ("maxProducers", "maxProducersPerTopic", 0, 5),
    ("maxConsumers", "maxConsumersPerTopic", 50, 5),
    ("maxConsumersPerSubscription", "maxConsumersPerSubscription", 50, 5),
    ("maxSubscriptionsPerTopic", "maxSubscriptionsPerTopic", 50, 5),
    ("maxUnackedMessagesOnConsumer", "maxUnackedMessagesPerConsumer", 50, 5),
    ("maxUnackedMessagesOnSubscription", "maxUnackedMessagesPerSubscription", 50, 5),
    ("publishRate", "publishRate", {"publishThrottlingRateInMsg": 900}, {"publishThrottlingRateInMsg": 500}),
    ("dispatchRate", "dispatchRate", dispatch_rate(500), dispatch_rate(900, seconds=10)),
    ("subscriptionDispatchRate", "subscriptionDispatchRate", dispatch_rate(900), dispatch_rate(500)),
    ("subscribeRate", "subscribeRate", subscribe_rate(900), subscribe_rate(500)),
    ("schemaValidationEnforced", "schemaValidationEnforced", False, True),
    (
        "delayedDelivery",
        "delayedDelivery",
        {"active": True, "tickTime": 900},
        {"active": False, "tickTime": 900},
    ),
    (
        "autoSubscriptionCreation",
        "autoSubscriptionCreation",
        {"allowAutoSubscriptionCreation": True},
        {"allowAutoSubscriptionCreation": False},
    ),
]
"""The resources of a topic and of a namespace, the topic's value, and a stricter one."""


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(
    ("own", "inherited", "value", "stricter"), EXEMPTIONS, ids=[row[0] for row in EXEMPTIONS]
)
def test_stricter_namespace_is_refused_until_it_has_the_topics_value(
    classic: ClassicTopic, own: str, inherited: str, value: object, stricter: object
) -> None:
    classic.classic("POST", f"/{own}", value)
    classic.set_namespace_policy(inherited, stricter)
    assert_refused(classic, "policies")

    classic.set_namespace_policy(inherited, value)
    assert_allowed(classic)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("resource", "stricter", "same"),
    [
        ("schemaCompatibilityStrategy", "FORWARD", "BACKWARD"),
        ("schemaAutoUpdateCompatibilityStrategy", "BackwardTransitive", "Backward"),
    ],
)
def test_stricter_schema_strategy_is_refused(
    classic: ClassicTopic, resource: str, stricter: str, same: str
) -> None:
    classic.classic("PUT", "/schemaCompatibilityStrategy", "BACKWARD")
    classic.admin.request("PUT", f"namespaces/{classic.namespace}/{resource}", json=stricter)
    assert_refused(classic, "policies")

    classic.admin.request("PUT", f"namespaces/{classic.namespace}/{resource}", json=same)
    assert_allowed(classic)


@pytest.mark.nightly
def test_v5_consumers_need_their_subscription_types(classic: ClassicTopic) -> None:
    classic.set_namespace_policy("subscriptionTypesEnabled", ["Failover", "Shared"])
    assert_refused(classic, "policies")

    classic.set_namespace_policy("subscriptionTypesEnabled", ["Exclusive", "Key_Shared", "Shared"])
    assert_allowed(classic)

    classic.classic("POST", "/subscriptionTypesEnabled", ["Failover"])
    assert_refused(classic, "policies")


@pytest.mark.nightly
def test_fewer_copies_in_the_namespace_are_refused(classic: ClassicTopic) -> None:
    quorums = {"bookkeeperEnsemble": 2, "bookkeeperWriteQuorum": 2, "bookkeeperAckQuorum": 2}
    classic.classic("POST", "/persistence", quorums)
    assert_refused(classic, "policies")

    classic.set_namespace_policy("persistence", quorums)
    assert_allowed(classic)


@pytest.mark.nightly
def test_inherited_entry_filter_is_refused(classic: ClassicTopic) -> None:
    def with_own_filter(method: str, path: str, call: Callable[[], httpx.Response]) -> httpx.Response:
        if path.endswith("/entryFilters"):
            return httpx.Response(200, json={"entryFilterNames": "region"})
        return defaults(method, path, call) if path == BROKER_CONFIGURATION else call()

    for names, kinds in (("[region, age]", ["policies"]), ("[region]", [])):
        defaults = with_broker_settings(entryFilterNames=names)
        with network(with_own_filter):
            assert_refused(classic, *kinds)


@pytest.mark.nightly
def test_inherited_compaction_is_refused_until_the_namespace_has_none(classic: ClassicTopic) -> None:
    threshold = f"namespaces/{classic.namespace}/compactionThreshold"
    classic.classic("POST", "/compactionThreshold", 0)
    with network(with_broker_settings(brokerServiceCompactionThresholdInBytes="1000000")):
        assert_refused(classic, "compaction")

    classic.admin.request("PUT", threshold, json=1_000_000)
    assert_refused(classic, "compaction")

    classic.admin.request("PUT", threshold, json=0)
    assert_allowed(classic)


@pytest.mark.nightly
def test_every_message_is_stored_after_the_remedy_for_inherited_deduplication(classic: ClassicTopic) -> None:
    classic.classic("POST", "/deduplicationEnabled", False)
    with network(with_broker_settings(brokerDeduplicationEnabled="true")):
        assert_refused(classic, "deduplication")

    classic.set_namespace_policy("deduplication", True)
    assert_refused(classic, "deduplication")
    assert "whole namespace" in classic.request_migration().json()["hint"]

    classic.set_namespace_policy("deduplication", False)
    assert_allowed(classic)
    classic.migrate()
    for _ in range(2):
        with RawClient(classic.cluster.service_url) as client:
            open_producer(client, classic.segment(2), producer_name="export")
            send(client, single_entry(b"x", 0), 0)
            client.request(commands.CloseProducer(producer_id=1, request_id=2), commands.Success)
    assert classic.backlogs()["billing"][2] == 2
