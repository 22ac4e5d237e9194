"""A standby knows where its consumers run, and its advice loses or repeats no message on a peer."""

import io
import json
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any
from uuid import uuid4

import pytest
from django.db import connection
from django.db.models import F

from scalable import replicator
from scalable.domain.access import Scope
from scalable.domain.subscriptions.dead_letters import default_topic
from scalable.metadata.metrics import list_suggestions
from scalable.models import Problem, Subscription, SubscriptionReplication, TopicStats
from scalable.services import message_ttl
from scalable.services.access import grants
from scalable.services.access.authorization import mint_token
from scalable.services.controller.sessions import heartbeat_node
from scalable.services.diagnosis import runs
from scalable.services.messages.publish import NewMessage, publish
from scalable.services.replication import subscriptions
from scalable.services.stats.collector import collect_stats
from scalable.wire.records.batch import Record
from tests.support.cli import Command, offline_command
from tests.support.replicated_subscriptions import (
    admin,
    consume,
    record,
    run,
    subscribe,
    unacknowledged,
)
from tests.support.replication import TOPIC, Link, Site, Sites, by_key
from tests.support.services.consumer_group import URL, Group
from tests.support.topology import ACTOR, make_topic

__all__ = ["offline_command"]

NODE_ID = uuid4()


@pytest.fixture(autouse=True)
def exchange_in_every_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replicator, "EXCHANGE_SECONDS", 0)
    monkeypatch.setattr(replicator, "DESCRIBE_SECONDS", 0)


def start_consumer(site: Site) -> Callable[[], None]:
    """Return a function that stops the consumer."""
    topic = site.topic
    with site:
        heartbeat_node(node_id=NODE_ID, url=URL)
        group = Group(topic, exclusive=False, node_id=NODE_ID)
        group.join("worker")

    def stop() -> None:
        with site:
            group.leave("worker")

    return stop


def age_messages(*sites: Site) -> None:
    for site in sites:
        with site, connection.cursor() as cursor:
            cursor.execute("UPDATE segment_batch SET appended_at = appended_at - interval '1 hour'")


def age_reports(site: Site) -> None:
    with site:
        for row in SubscriptionReplication.objects.all():
            for report in (row.peer_reports or {}).values():
                report["received_at_ms"] -= 120_000
            row.save()


def diagnose(site: Site) -> dict[str, Any]:
    """Return the problems of the topics by cause, including those that must first last for a while."""
    with site:
        TopicStats.objects.update(due_at_ms=0)
        collect_stats()
        runs.diagnose()
        Problem.objects.update(found_at_ms=F("found_at_ms") - 120_000)
        runs.diagnose()
    problems = admin(site).get_diagnosis()["problems"]
    return {problem["details"]["cause"]: problem for problem in problems if problem["topic"]}


def summary(site: Site) -> Any:
    (found,) = [row for row in admin(site).get_stats_summary(TOPIC)["subscriptions"] if row["name"] == "s"]
    return found


def backlog(site: Site) -> int:
    return int(summary(site)["msgBacklog"])


def assert_standby(site: Site) -> None:
    assert diagnose(site) == {}
    found = summary(site)
    assert (found["standby"], found["lagging"], found["suggestedConsumers"]) == (True, False, 0)
    with site:
        assert [each.consumers for each in list_suggestions() if each.name == "s"] == [0]


def read_recorded_suggestion(site: Site) -> int:
    diagnose(site)
    history = admin(site).get_stats_history(TOPIC)["subscriptions"]["s"]
    return int(history["suggestedConsumers"][-1])


@pytest.mark.nightly
def test_standby_suggests_its_minimum_only_after_a_failover(east: Site, west: Site, link: Link) -> None:
    subscribe(east)
    east.produce(5)
    run(link, steps=2)
    for site in (east, west):
        with site:
            Subscription.objects.filter(name="s").update(consumer_limits={"min_consumers": 3})

    assert [read_recorded_suggestion(site) for site in (east, west)] == [3, 0]
    assert summary(west)["suggestionReason"] == "standby"

    stop = start_consumer(west)
    with west:
        subscriptions.sweep(seconds=60)
    stop()
    run(link, steps=2)

    assert [read_recorded_suggestion(site) for site in (east, west)] == [0, 3]
    assert [summary(site)["suggestedConsumers"] for site in (east, west)] == [0, 3]


@pytest.mark.nightly
def test_standby_follows_the_consumers_over_one_link(east: Site, west: Site, link: Link) -> None:
    subscribe(east)
    sent = east.produce(20)
    run(link, steps=2)
    age_messages(east, west)

    # Nobody consumes anywhere, and only the original says so.
    assert "Start a consumer here" in diagnose(east)["no_consumers"]["fix"]
    run(link, steps=1)
    assert_standby(west)
    stop = start_consumer(east)
    run(link, steps=1)
    assert_standby(west)

    # East is lost. West must not conclude that its consumers have stopped.
    age_reports(west)
    assert "fail over" in diagnose(west)["no_consumers"]["fix"]
    assert (summary(west)["standby"], summary(west)["suggestedConsumers"]) == (True, 0)
    stop()
    stop = start_consumer(west)
    with west:
        subscriptions.sweep(seconds=60)
    assert unacknowledged(west) == by_key(sent)
    consume(west, {0: 15})
    assert "no_consumers" not in diagnose(west)

    # The original stays the standby, also while the consumers restart.
    stop()
    assert summary(west)["suggestedConsumers"] == 1
    run(link, steps=2)
    assert_standby(east)
    assert admin(east).get_subscription_replication(TOPIC, "s")["activePeer"] == "west"
    assert "Start a consumer here" in diagnose(west)["no_consumers"]["fix"]
    assert unacknowledged(east) == unacknowledged(west) == by_key(sent[15:])

    start_consumer(west)
    consume(west)
    run(link, steps=2)
    assert (diagnose(east), diagnose(west), backlog(east)) == ({}, {}, 0)


@pytest.mark.nightly
def test_dead_letters_are_reported_where_the_consumers_run(east: Site, west: Site, link: Link) -> None:
    subscribe(east)
    run(link, steps=1)
    name = default_topic(TOPIC, "s")
    with west:
        make_topic(name.name)
        publish(name=name, messages=[NewMessage(Record("key", b"value"))])
    assert diagnose(west) == {}

    # Once it has had consumers, it can have dead letters that no peer has.
    stop = start_consumer(west)
    run(link, steps=1)
    assert "Handle them on" not in diagnose(west)["unhandled"]["fix"]
    stop()
    start_consumer(east)
    run(link, steps=2)
    assert "Handle them on peer" in diagnose(west)["unhandled"]["fix"]


@pytest.mark.nightly
def test_messages_that_expired_only_on_the_peer_are_reported(east: Site, west: Site, link: Link) -> None:
    def expire(site: Site) -> None:
        admin(site).set_quota(TOPIC, message_ttl_seconds=1800)
        incarnation = site.topic.incarnation
        with site:
            message_ttl.expire_messages(incarnation)

    subscribe(east)
    east.produce(10)
    run(link, steps=1)
    age_messages(east, west)
    expire(east)
    sent = east.produce(20)
    consume(east, {0: 25})
    assert diagnose(east) == {}
    age_reports(west)
    run(link, steps=2)

    assert backlog(west) == 30
    assert "TTL" in diagnose(west)["stranded_messages"]["fix"]
    assert summary(west)["status"] == "replication"

    expire(west)
    run(link, steps=2)
    assert (diagnose(west), backlog(west)) == ({}, 5)
    assert unacknowledged(east) == unacknowledged(west) == by_key(sent[15:])


@pytest.mark.nightly
@pytest.mark.parametrize("kept", ["east", "west"])
def test_conflict_ends_when_the_idle_subscription_is_replaced(
    east: Site, west: Site, link: Link, kept: str
) -> None:
    active, idle = (east, west) if kept == "east" else (west, east)
    west.create_topic()
    subscribe(east, roles=["billing"])
    subscribe(west, roles=["stranger"])
    sent = east.produce(20)
    run(link, steps=2)
    consume(active, {0: 5})
    consume(idle)

    for site in (east, west):
        problem = diagnose(site)["subscription_conflict"]
        assert (problem["subscription"], "different roles" in problem["summary"]) == ("s", True)

    admin(idle).delete_subscription(TOPIC, "s")
    admin(active).enable_subscription_replication(TOPIC, "s")
    run(link)
    assert diagnose(east) == diagnose(west) == {}
    assert unacknowledged(east) == unacknowledged(west) == by_key(sent[5:])


@pytest.mark.nightly
@pytest.mark.parametrize("is_pushed", [True, False], ids=["link to it", "link from it"])
def test_rebuilt_installation_gets_the_subscriptions_that_were_not_deleted(
    sites: Sites, east: Site, west: Site, link: Link, is_pushed: bool
) -> None:
    def names(site: Site) -> list[str]:
        return [found["name"] for found in admin(site).list_subscriptions(TOPIC) if found["replicated"]]

    subscribe(east, roles=["billing"], initial_position="latest")
    admin(east).create_subscription(TOPIC, "retired", replicated=True)
    run(link, steps=2)
    admin(east).delete_subscription(TOPIC, "retired")
    run(link, steps=1)

    sent = west.produce(20)
    start_consumer(west)
    consume(west, {0: 15})
    rebuilt = sites.add("rebuilt")
    if is_pushed:
        new_link = west.replicate_to(rebuilt)
    else:
        rebuilt.create_topic()
        new_link = rebuilt.replicate_to(west)
    new_link.step()
    assert (names(west), names(rebuilt)) == (["retired", "s"], ["s"])

    subscribe(rebuilt)  # As a consumer does.
    run(new_link)
    status = admin(rebuilt).get_subscription_replication(TOPIC, "s")
    assert (status["conflict"], status["standby"]) == (None, True)
    assert record(rebuilt).roles == ("billing",)
    assert unacknowledged(rebuilt) == by_key(sent[15:] if is_pushed else [])

    admin(rebuilt).delete_subscription(TOPIC, "s")
    run(new_link)
    assert names(rebuilt) == []


@pytest.mark.nightly
def test_deleted_peer_is_no_longer_waited_for(east: Site, west: Site, link: Link) -> None:
    subscribe(east)
    run(link, west.replicate_to(east), steps=1)
    assert (summary(west)["standby"], summary(west)["peers"]) == (True, ["east"])

    admin(west).delete_peer("east", force=True)
    assert (summary(west)["standby"], summary(west)["peers"]) == (False, [])


@pytest.mark.nightly
def test_commands_name_the_peers_before_they_skip(
    east: Site, west: Site, link: Link, offline_command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    def command(*arguments: str, answer: str = "n") -> Any:
        monkeypatch.setattr("sys.stdin", io.StringIO(f"{answer}\n"))
        return offline_command("--url", west.url, *arguments, TOPIC.path, "-s", "s")

    subscribe(east, roles=["billing"])
    start_consumer(east)
    east.produce(20)
    run(link, steps=2)
    with west:
        grants.grant(
            scope=Scope("public", "default", "orders"), role="billing", actions=["consume"], actor=ACTOR
        )
    monkeypatch.setenv("SCALABLE_TOKEN", mint_token(role="billing"))

    # West has not registered east, so it knows only the role of east's token.
    peer = f"peer (installation {admin(east).get_installation()['lineageId'][:8]})"
    for arguments in (
        ("subscriptions", "clear-backlog"),
        ("subscriptions", "skip", "--count", "1"),
        ("subscriptions", "skip", "--message", "0:3"),
        ("subscriptions", "seek", "--time", datetime.now(UTC).isoformat()),
        ("subscriptions", "redrive"),
        ("consume",),
    ):
        declined = command(*arguments)
        assert (declined.status, peer in declined.err) == (130, True), arguments
    monkeypatch.setattr("sys.stdin", io.StringIO("n\n"))
    declined = offline_command("--url", west.url, "consume", "--namespace", "public/default", "-s", "s")
    assert (declined.status, peer in declined.err) == (130, True)
    assert backlog(west) == 20

    replay = command("subscriptions", "seek", "--time", "1h", "--preview")
    assert (replay.status, peer in replay.err) == (0, False)
    assert command("subscriptions", "skip", "--count", "1", answer="y").status == 0
    run(link, steps=2)
    assert backlog(east) == 19

    cleared = command("-ojson", "subscriptions", "clear-backlog", "--yes")
    assert f"{peer}, where its consumers run" in json.loads(cleared.err.splitlines()[-1])["warning"]
    run(link, steps=2)
    assert backlog(east) == 0
