"""Each reason against a migration in place is found in a real broker, and its remedy removes it."""

import json
from collections.abc import Callable
from typing import Any
from urllib.parse import quote

import httpx
import pytest
from django.test import override_settings

from scalable.models import AttachedCluster
from scalable.pulsar.policies import BROKER_CONFIGURATION
from scalable.services.migration.runner import advance_migrations as advance_copies
from tests.support.in_place_migration import CLUSTER, ClassicTopic
from tests.support.native_topics import Fault, network
from tests.support.rest.client import ROOT, Rest
from tests.support.waiting import wait_until

pytestmark = pytest.mark.django_db(transaction=True)

Call = Callable[[], httpx.Response]
ONE_HOUR = {"retentionTimeInMinutes": 60, "retentionSizeInMB": -1}
EVICTING = {"limitSize": 1_000_000, "limitTime": 60, "policy": "consumer_backlog_eviction"}
REJECTING = {"limitSize": 9_000_000, "limitTime": -1, "policy": "producer_exception"}


def assert_refused(topic: ClassicTopic, *kinds: str) -> None:
    """Pulsar applies a policy a moment after it has accepted it."""
    wait_until(lambda: topic.list_refusals() == list(kinds), f"the refusals {kinds}")
    if kinds:
        error = topic.request_migration().json()
        assert (error["code"], error["fields"]["kinds"]) == ("migration_refused", sorted(set(kinds)))


def assert_allowed(topic: ClassicTopic) -> None:
    assert_refused(topic)


def answering(suffix: str, change: Callable[[Any], object]) -> Fault:
    """Change an answer, for a state that the shared broker cannot be put in."""

    def fault(_method: str, path: str, call: Call) -> httpx.Response:
        if not path.endswith(suffix):
            return call()
        body = call().json()
        change(body)
        return httpx.Response(200, content=json.dumps(body))

    return fault


def with_partition_stats(topic: ClassicTopic, **fields: object) -> Fault:
    return answering(
        "/partitioned-stats", lambda body: body["partitions"][topic.first_partition].update(fields)
    )


def with_broker_settings(**settings: str) -> Fault:
    return answering(BROKER_CONFIGURATION, lambda body: body.update(settings))


# The request


@pytest.mark.nightly
@pytest.mark.parametrize("body", [None, {"terminateSource": "public/default/other"}])
def test_request_must_confirm_the_topics_name(rest: Rest, classic: ClassicTopic, body: object) -> None:
    assert rest.error("POST", f"{classic.mirror}/migrate", body) == (400, "invalid_parameter")
    assert rest.error("GET", f"{classic.mirror}/migration") == (404, "migration_not_found")


@pytest.mark.nightly
@pytest.mark.parametrize(("query", "options"), [("?force=true", {}), ("", {"segments": 4})])
def test_options_of_a_copy_are_refused(rest: Rest, classic: ClassicTopic, query: str, options: Any) -> None:
    body = {"terminateSource": classic.path, **options}
    assert rest.error("POST", f"{classic.mirror}/migrate{query}", body) == (400, "invalid_parameter")


def test_local_name_never_migrates_in_place(rest: Rest, classic: ClassicTopic) -> None:
    body = {"terminateSource": classic.path}
    assert rest.error("POST", f"{ROOT}/{classic.path}/migrate", body) == (400, "invalid_parameter")


def test_second_request_is_refused(classic: ClassicTopic) -> None:
    classic.start()
    assert classic.request_migration().json()["code"] == "migration_state_conflict"


@pytest.mark.nightly
def test_missing_topic_is_not_found(rest: Rest, classic: ClassicTopic) -> None:
    assert rest.error("POST", f"{classic.mirror}2/migrate?preview=true") == (404, "source_not_found")


def test_topic_of_a_deselected_namespace_is_not_read(rest: Rest, classic: ClassicTopic) -> None:
    rest.call("POST", f"{CLUSTER}?force=true", {"namespaces": ["public/default"]})
    assert rest.error("POST", f"{classic.mirror}/migrate?preview=true") == (404, "namespace_not_found")


# This server and the cluster


@pytest.mark.nightly
def test_cluster_must_allow_migrations(rest: Rest, classic: ClassicTopic) -> None:
    rest.call("POST", CLUSTER, {"allows": ["subscriptions", "topics", "policies"]})
    assert classic.list_refusals() == ["allowance"]
    assert classic.request_migration().json()["code"] == "not_allowed_by_cluster"

    rest.call("POST", CLUSTER, {"allows": ["migrations"]})
    assert_allowed(classic)


@pytest.mark.nightly
def test_brokers_must_allow_layout_changes(classic: ClassicTopic) -> None:
    AttachedCluster.objects.update(version_obstacle="unconfirmed_upgrade")
    assert_refused(classic, "versions")


@pytest.mark.nightly
def test_newer_pulsar_is_named_as_untested(classic: ClassicTopic) -> None:
    AttachedCluster.objects.update(broker_versions=[["broker:8080", "5.1.0"]])
    assert "not with 5.1.0" in str(classic.preview()["inPlace"]["notes"])


@pytest.mark.nightly
def test_cluster_at_its_limit_of_topics_is_refused(classic: ClassicTopic) -> None:
    AttachedCluster.objects.update(topic_limit=0)
    assert_refused(classic, "limit")


def test_token_must_be_a_superusers(classic: ClassicTopic) -> None:
    with network(lambda _method, path, call: httpx.Response(401) if path == BROKER_CONFIGURATION else call()):
        assert_refused(classic, "token")


# Names


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("__change_events", "name"),
        ("orders-partition-0", "name"),
        ("orders?force=true", "name"),
        ("shop-12-0-0123456789ab", "storage"),
    ],
)
def test_unsuitable_name_is_never_sent(rest: Rest, classic: ClassicTopic, name: str, kind: str) -> None:
    path = f"{ROOT}/pulsar.prod.{classic.namespace}/{quote(name)}/migrate?preview=true"
    with network(lambda _method, path, _call: pytest.fail(path)):
        refusals = rest.call("POST", path).json()["inPlace"]["refusals"]
    assert [refusal["kind"] for refusal in refusals] == [kind]


def test_subscription_with_an_unsafe_name_is_refused(classic: ClassicTopic) -> None:
    def rename(body: Any) -> None:
        for stats in body["partitions"].values():
            stats["subscriptions"] = {"a/b\0": stats["subscriptions"]["billing"]}

    with network(answering("/partitioned-stats", rename)):
        assert_refused(classic, "subscriptions")


@pytest.mark.nightly
def test_scalable_namesake_is_refused_until_it_is_deleted(classic: ClassicTopic) -> None:
    classic.publish_classic(5)
    classic.call("PUT")
    assert_refused(classic, "namesake")

    classic.call("DELETE", "?force=true")
    classic.migrate()
    assert classic.consume(0, 5) == [0, 1, 2, 3, 4]


@pytest.mark.nightly
def test_topic_that_this_server_copies_is_refused(rest: Rest, classic: ClassicTopic) -> None:
    with override_settings(**classic.cluster.environment):
        copy = rest.call("POST", f"{ROOT}/public/default/orders/migrate", {"source": classic.path})
    assert copy.status_code == 202
    assert_refused(classic, "copy")

    with override_settings(**classic.cluster.environment):
        rest.call("POST", f"{ROOT}/public/default/orders/migration/cancel")
        advance_copies()
    assert_allowed(classic)


@pytest.mark.nightly
def test_topic_that_another_server_copies_is_refused(classic: ClassicTopic) -> None:
    classic.classic("PUT", "/subscription/scalable-migration-0123456789ab")
    assert_refused(classic, "copy")


# Clients and partitions


def test_classic_client_is_named(classic: ClassicTopic) -> None:
    with classic.classic_producer():
        assert_refused(classic, "clients")
        assert "producer checkout at 127.0.0.1" in classic.preview()["inPlace"]["refusals"][0]["problem"]
    assert_allowed(classic)


@pytest.mark.nightly
def test_missing_partition_is_refused_until_it_is_created(classic: ClassicTopic) -> None:
    classic.classic("DELETE", "/subscription/billing")
    classic.classic("DELETE", "-partition-1")
    assert_refused(classic, "partitions")

    classic.classic("POST", "/createMissedPartitions")
    assert_allowed(classic)


def test_partition_that_the_stats_omit_is_read_on_its_own(classic: ClassicTopic) -> None:
    with network(answering("/partitioned-stats", lambda body: body["partitions"].popitem())):
        assert_allowed(classic)


def test_subscription_in_only_one_partition_is_refused_until_it_is_completed(classic: ClassicTopic) -> None:
    classic.classic("PUT", "-partition-0/subscription/audit")
    assert_refused(classic, "subscriptions")

    classic.classic("PUT", "/subscription/audit", {"ledgerId": -1, "entryId": -1})
    assert_allowed(classic)


# Inherited policies


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("is_global", ["false", "true"])
def test_namespace_must_retain_as_much_as_the_topic(classic: ClassicTopic, is_global: str) -> None:
    classic.classic("POST", f"/retention?isGlobal={is_global}", ONE_HOUR)
    assert_refused(classic, "retention")

    classic.set_namespace_policy("retention", ONE_HOUR | {"retentionSizeInMB": 100})
    assert_refused(classic, "retention")

    classic.set_namespace_policy("retention", ONE_HOUR)
    assert_allowed(classic)

    classic.migrate()
    classic.set_namespace_retention(minutes=0)
    assert classic.admin.get(f"topic/{classic.path}/retention?applied=true") == ONE_HOUR


def test_namespace_must_not_expire_messages_sooner(classic: ClassicTopic) -> None:
    classic.set_namespace_policy("messageTTL", 60)
    classic.classic("POST", "/messageTTL?messageTTL=0")
    assert_refused(classic, "ttl")

    classic.set_namespace_policy("messageTTL", 0)
    assert_allowed(classic)


@pytest.mark.nightly
@pytest.mark.parametrize("quota_type", ["destination_storage", "message_age"])
def test_namespaces_quota_must_not_evict_in_place_of_the_topics(
    classic: ClassicTopic, quota_type: str
) -> None:
    policy = f"backlogQuota?backlogQuotaType={quota_type}"
    classic.set_namespace_policy(policy, EVICTING)
    assert_allowed(classic)

    classic.classic("POST", f"/{policy}", REJECTING)
    assert_refused(classic, "quota")

    classic.set_namespace_policy(policy, EVICTING | {"policy": "producer_exception"})
    assert_refused(classic, "quota")

    classic.set_namespace_policy(policy, REJECTING)
    assert_allowed(classic)


@pytest.mark.nightly
def test_brokers_defaults_count_as_the_namespaces(classic: ClassicTopic) -> None:
    classic.classic("POST", "/messageTTL?messageTTL=3600")
    classic.classic("POST", "/backlogQuota", REJECTING)
    defaults = with_broker_settings(
        ttlDurationDefaultInSeconds="60",
        backlogQuotaDefaultLimitSecond="60",
        backlogQuotaDefaultRetentionPolicy="consumer_backlog_eviction",
        subscriptionExpirationTimeMinutes="5",
    )

    with network(defaults):
        assert_refused(classic, "ttl", "quota", "expiry")


@pytest.mark.nightly
def test_namespace_must_not_expire_subscriptions(classic: ClassicTopic) -> None:
    classic.set_namespace_policy("subscriptionExpirationTime", 5)
    assert_refused(classic, "expiry")

    classic.set_namespace_policy("subscriptionExpirationTime", 0)
    assert_allowed(classic)


# Features


def test_open_transaction_is_refused(classic: ClassicTopic) -> None:
    with network(with_partition_stats(classic, ongoingTxnCount=1)):
        assert_refused(classic, "transactions")


@pytest.mark.nightly
def test_topic_with_transactions_needs_stopped_producers(classic: ClassicTopic) -> None:
    producers = [{"producerName": "checkout", "metadata": {"__pulsar.v5.managed": "true"}}]
    with network(with_partition_stats(classic, committedTxnCount=1, publishers=producers)):
        assert_refused(classic, "transactions")
    with network(with_partition_stats(classic, committedTxnCount=1)):
        assert_allowed(classic)
    with network(with_partition_stats(classic, publishers=producers)):
        assert_allowed(classic)


@pytest.mark.nightly
def test_replication_is_refused(classic: ClassicTopic) -> None:
    with network(with_partition_stats(classic, replication={"west": {}})):
        assert_refused(classic, "replication")
    with network(
        answering(f"namespaces/{classic.namespace}", lambda body: body["replication_clusters"].append("west"))
    ):
        assert_refused(classic, "replication")

        classic.classic("POST", "/replication", ["standalone"])
        assert_allowed(classic)


@pytest.mark.nightly
def test_compaction_by_policy_is_refused(classic: ClassicTopic) -> None:
    classic.classic("POST", "/compactionThreshold", 1_000_000)
    assert_refused(classic, "compaction")


def test_topic_that_was_compacted_by_hand_is_refused(classic: ClassicTopic) -> None:
    classic.publish_classic(1)
    classic.classic("PUT", "-partition-0/compaction")
    wait_until(lambda: "compaction" in classic.list_refusals(), "the refusal")


@pytest.mark.nightly
def test_deduplication_is_refused_until_it_is_turned_off(classic: ClassicTopic) -> None:
    classic.classic("POST", "/deduplicationEnabled", True)
    assert_refused(classic, "deduplication")

    classic.classic("POST", "/deduplicationEnabled", False)
    assert_allowed(classic)


@pytest.mark.nightly
def test_own_offload_policy_is_refused(classic: ClassicTopic) -> None:
    policy = {"managedLedgerOffloadDriver": "filesystem", "fileSystemURI": "file:///nowhere"}
    with network(
        lambda _method, path, call: httpx.Response(200, json=policy) if "offload" in path else call()
    ):
        assert_refused(classic, "offloading")
