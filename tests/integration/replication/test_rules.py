"""Replication rules, the reserved subscription, backlog quotas and status."""

from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from importlib import import_module
from typing import Any

import httpx
import pytest
from django.db import connection

from scalable.domain.errors import (
    ChangeConflict,
    LeaseLost,
    PeerInvalid,
    QuotaExceeded,
    ReplicationNotFound,
    ReplicationPending,
    SubscriptionReserved,
)
from scalable.domain.replication import NO_BACKLOG_QUOTA
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.models import ConsumerRegistration, Subscription
from scalable.node.cluster_metrics import replication_metrics
from scalable.services import retention
from scalable.services.access.authorization import mint_token
from scalable.services.diagnosis.runs import diagnose
from scalable.services.quotas import sweep_quotas
from scalable.services.replication import rules
from scalable.services.replication.rules import sweep_links
from scalable.services.subscriptions.lifecycle import create_subscription, find_subscription
from scalable.storage.registry import get_storage
from tests.support.replication import NAMESPACE, TOPIC, Link, Site, by_key
from tests.support.rest.client import Rest
from tests.support.services.replication import connect

RESERVED = "__replication.west"


def sweep(site: Site) -> dict[str, float]:
    """Run the periodic tasks and return the metrics."""
    with site:
        sweep_quotas(seconds=60)
        sweep_links(seconds=60)
        retention.sweep_topic(incarnation=site.topic.incarnation)
        return {
            sample.labels.get("state") or sample.name.removeprefix("scalable_replication_"): sample.value
            for metric in replication_metrics()
            for sample in metric.samples
        }


def test_namespace_rule_covers_a_later_topic_from_its_first_message(east: Site, west: Site) -> None:
    link, admin = east.replicate_to(west), connect(east)
    admin.pause_replication(NAMESPACE, "west")
    east.create_topic()
    admin.create_subscription(TOPIC, "local")
    sent = east.produce(5)
    admin.clear_backlog(TOPIC, "local")
    assert sweep(east)["paused"] == 1
    admin.resume_replication(TOPIC, "west")
    link.drain()
    assert west.messages() == sent

    admin.pause_replication(TOPIC, "west")
    east.produce(1)
    with pytest.raises(LeaseLost):
        link.drain()


@pytest.mark.nightly
def test_topic_rule_overrides_and_outlives_the_namespace_rule(
    east: Site, west: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin = connect(east)

    def quotas() -> list[int]:
        return [each["backlogQuotaBytes"] for each in admin.get_replication()["links"]]

    east.create_topic()
    admin.create_topic("payments")
    with monkeypatch.context() as patched:
        patched.setattr(rules, "APPLY_SECONDS", 0)
        east.replicate_to(west)
    assert len(quotas()) == 1
    assert sweep(east)["waiting"] == 2
    with pytest.raises(ReplicationNotFound):
        admin.remove_replication(TOPIC, "west")
    admin.enable_replication(TOPIC, "west", backlog_quota_bytes=1)
    admin.enable_replication(NAMESPACE, "west", backlog_quota_bytes=2)
    assert quotas() == [1, 2]
    admin.remove_replication(NAMESPACE, "west")
    assert (quotas(), admin.list_subscriptions("payments")) == ([1], [])

    admin.create_namespace("public/private")
    with pytest.raises(PeerInvalid, match="permission on public/private"):
        admin.enable_replication("public/private", "west")


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("scopes", [(TOPIC, NAMESPACE), (NAMESPACE, TOPIC)])
@pytest.mark.parametrize("is_forced", [False, True])
def test_last_rule_stays_while_the_peer_lacks_messages(
    east: Site, west: Site, link: Link, scopes, is_forced
) -> None:
    admin = connect(east)
    first, last = scopes
    admin.enable_replication(TOPIC, "west")
    sent = east.produce(5)

    admin.remove_replication(first, "west")
    with pytest.raises(ReplicationPending):
        admin.remove_replication(last, "west")

    if not is_forced:
        link.drain()
        assert west.messages() == sent
    admin.remove_replication(last, "west", force=is_forced)
    assert admin.get_replication()["links"] == []


@pytest.mark.nightly
def test_both_ways(east: Site, west: Site) -> None:
    here, there, token = connect(east), connect(west), mint_token(role="admin")
    east.create_topic(2, team="shop")
    here.set_peer("west", url=west.url, token=token)
    here.create_namespace("public/private")
    with pytest.raises(PeerInvalid, match="public/private"):
        here.enable_replication("public/private", "west")
    with pytest.raises(PeerInvalid, match="has not registered"):
        here.enable_replication(TOPIC, "west", both_ways=True)
    assert here.get_replication()["rules"] == []

    there.set_peer("origin", url=east.url, token=token)
    here.enable_replication(TOPIC, "west", both_ways=True)
    assert (len(west.topic.layout.active), west.topic.properties) == (2, {"team": "shop"})
    sent = west.produce(3)
    Link(west, "origin").drain()
    assert east.messages() == sent
    Link(east, "west").drain()
    here.remove_replication(TOPIC, "west", both_ways=True)
    assert here.get_replication()["links"] == there.get_replication()["links"] == []


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("own_scope", [TOPIC.path, NAMESPACE.path])
def test_both_ways_keeps_the_rule_of_the_peer(east: Site, west: Site, own_scope: str) -> None:
    here, there = connect(east), connect(west)
    for site in (east, west):
        site.create_topic()
    there.grant_on_topic(TOPIC, "east", ["replicate"])
    here.set_peer("west", url=west.url, token=mint_token(role="east"))
    there.set_peer("origin", url=east.url, token=mint_token(role="admin"))
    enable = partial(here.enable_replication, TOPIC, "west", both_ways=True, backlog_quota_bytes=2**20)

    def describe(preview: Any) -> str:
        return preview["changes"][1]["description"]

    assert describe(enable(preview=True)).startswith(f"adds a rule for {TOPIC.path} on west")
    assert here.get_replication()["rules"] == there.get_replication()["rules"] == []

    there.enable_replication(own_scope, "origin", backlog_quota_bytes=50 * 2**30)
    there.pause_replication(own_scope, "origin")
    own_rules = there.get_replication()["rules"]
    kept = f"keeps the paused rule for {own_scope} on west, with a backlog quota of 50 GiB"
    assert describe(enable(preview=True)) == kept

    for _ in range(2):
        enable()
    removal = describe(here.remove_replication(TOPIC, "west", both_ways=True, preview=True))
    assert removal.startswith("removes" if own_scope == TOPIC.path else "keeps")
    assert there.get_replication()["rules"] == own_rules
    assert here.get_replication()["rules"][0]["backlogQuotaBytes"] == 2**20


@pytest.mark.nightly
def test_removal_both_ways_spares_a_rule_that_the_peer_has_changed_since_the_preview(
    east: Site, west: Site
) -> None:
    here, there = connect(east), connect(west)
    here.set_peer("west", url=west.url, token=mint_token(role="admin"))
    there.set_peer("origin", url=east.url, token=mint_token(role="admin"))
    here.enable_replication(NAMESPACE, "west", both_ways=True)
    remove = partial(here.remove_replication, NAMESPACE, "west", both_ways=True)

    stale: Any = remove(preview=True)
    there.enable_replication(NAMESPACE, "origin", backlog_quota_bytes=2**30)
    with pytest.raises(ChangeConflict, match="the rule on west: admin has changed it meanwhile"):
        remove(peer_snapshot=stale["peerSnapshot"])
    assert len(here.get_replication()["rules"]) == len(there.get_replication()["rules"]) == 1

    fresh: Any = remove(preview=True)
    remove(peer_snapshot=fresh["peerSnapshot"])
    assert here.get_replication()["rules"] == there.get_replication()["rules"] == []


def test_reserved_subscription_is_protected(east: Site, west: Site, link: Link) -> None:
    admin, sent, stream = connect(east), east.produce(5), SubscriptionType.STREAM
    attempts: list[Callable[[], object]] = [
        lambda: admin.create_subscription(TOPIC, "__replication.future"),
        lambda: admin.delete_subscription(TOPIC, RESERVED, force=True),
        lambda: admin.clear_backlog(TOPIC, RESERVED),
        lambda: admin.skip(TOPIC, RESERVED, 1),
        lambda: admin.seek(TOPIC, RESERVED, 0),
        # Consumers join through these two.
        lambda: create_subscription(name=TOPIC, subscription=RESERVED, kind=stream),
        lambda: find_subscription(name=TOPIC, subscription=RESERVED, kind=stream),
    ]
    for attempt in attempts:
        with east, pytest.raises(SubscriptionReserved):
            attempt()
    assert admin.get_subscription(TOPIC, RESERVED)["msgBacklog"] == 5
    admin.set_quota(TOPIC, subscription_expiry_seconds=1)
    with east:
        Subscription.objects.update(idle_since=datetime(2000, 1, 1, tzinfo=UTC))
    sweep(east)
    with pytest.raises(ReplicationPending):
        admin.delete_topic(TOPIC)

    link.drain()
    with east:
        assert not ConsumerRegistration.objects.exists(), "The autoscaler would count the replicator."
    sweep(east)
    assert east.messages() == sent, "Messages must wait for the first local subscriber."
    admin.delete_topic(TOPIC)
    assert (admin.get_replication()["links"], west.messages()) == ([], sent)


@pytest.mark.nightly
def test_unreachable_peer_builds_a_bounded_backlog_and_reports_the_gap(
    east: Site, west: Site, link: Link
) -> None:
    admin = connect(east)
    admin.create_subscription(TOPIC, "local")
    west.handle = lambda request: httpx.Response(502)
    dropped = east.produce(10)
    dropped_bytes = sweep(east)["backlog_bytes"]
    east.split(0)
    kept = east.produce(20)
    link.drain()
    metrics = sweep(east)
    assert (metrics["unreachable"], metrics["backlog_messages"], metrics["links_with_gaps"]) == (1, 30, 0)
    assert metrics["lag_seconds"] > 0

    admin.enable_replication(
        NAMESPACE, "west", backlog_quota_bytes=int(metrics["backlog_bytes"] - dropped_bytes)
    )
    metrics = sweep(east)
    assert (metrics["quota_ratio"], metrics["backlog_messages"], metrics["links_with_gaps"]) == (1, 20, 1)
    assert east.messages() == by_key(dropped + kept)

    west.handle = west.serve
    link.drain()
    assert (west.messages(), sweep(east)["lag_seconds"]) == (by_key(kept), 0)
    (status,) = admin.get_replication(TOPIC)["links"]
    assert (status["state"], [gap["messages"] for gap in status["gaps"]]) == ("gap", [10])
    admin.acknowledge_replication_gaps(NAMESPACE, "west")
    assert admin.get_peer("west")["state"] == "replicating"


@pytest.mark.nightly
def test_full_backlogs_on_both_sides_drain_after_an_outage(east: Site, west: Site, link: Link) -> None:
    connect(east).create_subscription(TOPIC, "billing", replicated=True)
    link.drain()
    back, sent = west.replicate_to(east), []
    for site in (east, west):
        connect(site).set_quota(TOPIC, backlog_bytes=100)
        sent += site.produce(50)
        with pytest.raises(QuotaExceeded):
            site.produce(1)
    link.drain()
    back.drain()
    assert east.messages() == west.messages() == by_key(sent)


@pytest.mark.nightly
def test_backlog_of_a_local_subscription_rejects_shipments(east: Site, west: Site, link: Link) -> None:
    link.drain()
    connect(west).create_subscription(TOPIC, "local")
    connect(west).set_quota(TOPIC, backlog_bytes=100)
    stored = west.produce(50)
    east.produce(1)
    link.drain()
    assert (link.row.state, west.messages()) == ("stopped", by_key(stored))
    assert "backlog" in link.row.reason


@pytest.mark.nightly
def test_forced_pruning_and_the_topic_quota_report_gaps(east: Site, link: Link) -> None:
    east.produce(3)
    east.split(0)
    with east:
        retention.prune_segment(incarnation=east.topic.incarnation, segment_id=0, force=True)
    assert link.gaps == {"dropped": 3}
    east.produce(4)
    connect(east).set_quota(TOPIC, backlog_bytes=1, action="drop_oldest")
    sweep(east)
    assert link.gaps == {"dropped": 7}


@pytest.mark.nightly
def test_backlog_without_a_quota_is_kept_and_becomes_a_problem(
    east: Site, west: Site, link: Link, monkeypatch: pytest.MonkeyPatch
) -> None:
    west.handle = lambda request: httpx.Response(502)
    sent = east.produce(10)
    link.drain()

    storage = type(get_storage())
    usage = storage.usage
    monkeypatch.setattr(
        storage,
        "usage",
        lambda *args, **kwargs: [
            cursor._replace(bytes_ahead=11 * 2**30) for cursor in usage(*args, **kwargs)
        ],
    )
    metrics = sweep(east)
    assert (metrics["backlog_messages"], metrics["links_with_gaps"], metrics["quota_ratio"]) == (10, 0, 0)
    with east:
        diagnose()
    (problem,) = connect(east).get_diagnosis(kind="replication")["problems"]
    assert (problem["details"]["cause"], problem["severity"]) == ("backlog", "critical")

    west.handle = west.serve
    link.drain()
    assert west.messages() == by_key(sent)


@pytest.mark.nightly
def test_only_rules_with_the_old_default_lose_their_quota(east: Site, link: Link) -> None:
    admin = connect(east)
    admin.enable_replication(NAMESPACE, "west", backlog_quota_bytes=10 * 10**9)
    admin.enable_replication(TOPIC, "west", backlog_quota_bytes=10 * 2**30)

    with east, connection.cursor() as cursor:
        for statement in import_module(
            "scalable.migrations.0135_unlimited_replication_backlogs"
        ).REMOVE_DEFAULT_QUOTAS:
            cursor.execute(statement)

    found = admin.get_replication()
    assert {rule["backlogQuotaBytes"] for rule in found["rules"]} == {10 * 10**9, NO_BACKLOG_QUOTA}
    assert [status["backlogQuotaBytes"] for status in found["links"]] == [NO_BACKLOG_QUOTA]


@pytest.mark.nightly
def test_replica_of_a_non_partitioned_topic_stays_at_one_segment(east: Site, west: Site) -> None:
    connect(east).create_topic(TOPIC, properties={"pulsar.partitions": "0"})
    east.replicate_to(west).drain()
    assert connect(west).get_effective_policy(TOPIC)["policy"]["maxSegments"] == 1


def test_adding_keeps_an_existing_rule_and_peer(east: Site, west: Site) -> None:
    east.create_topic()
    east.replicate_to(west)
    connect(east).enable_replication(NAMESPACE, "west", backlog_quota_bytes=50)

    def add(path: str, body: dict[str, object]) -> tuple[int, str]:
        with east:
            return Rest().error("PUT", f"/admin/v2/{path}?createOnly=true", body)

    rule = f"namespaces/{NAMESPACE.path}/replication/peers/west"
    assert add(rule, {"backlogQuotaBytes": 1}) == (409, "already_exists")
    assert add("peers/west", {"url": west.url, "token": mint_token(role="admin")}) == (409, "already_exists")
    assert connect(east).get_replication()["rules"][0]["backlogQuotaBytes"] == 50
