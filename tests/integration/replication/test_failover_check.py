"""The receiving side knows what a failover would lose, and following its advice loses nothing."""

import shlex
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import httpx
import msgspec
import pytest
from django.db import connection
from django.db.models import F

from scalable.client import Admin
from scalable.domain.access import Scope
from scalable.domain.errors import QuotaExceeded
from scalable.domain.failover import NOT_CHECKED
from scalable.metadata.clock import database_now, milliseconds
from scalable.models import ConsumerRegistration, Heartbeat, ReplicationSource, Subscription
from scalable.services import cluster
from scalable.services.access import grants
from scalable.services.access.authorization import mint_token
from scalable.services.diagnosis.runs import diagnose
from scalable.services.messages.publish import NewMessage, publish
from scalable.services.replication import peers, rules, subscriptions
from scalable.services.replication.failover import measure_source_lags
from scalable.services.stats import collector
from scalable.wire import rest
from scalable.wire.records.batch import Record
from tests.support.cli import Command, Result, offline_command
from tests.support.replication import NAMESPACE, TOPIC, Link, Site, Sites, by_key
from tests.support.services.aged_topics import acknowledge
from tests.support.services.replication import connect
from tests.support.services.transactional_writes import abort, commit, send_open
from tests.support.topology import ACTOR

__all__ = ["offline_command"]

pytestmark = pytest.mark.slow

DAY_SECONDS = 86_400


@pytest.fixture(autouse=True)
def without_intervals(monkeypatch: pytest.MonkeyPatch, settings: Any) -> None:
    """Every step of a link describes the topic, exchanges the progress and sends a shipment."""
    for name in ("CHECK_SECONDS", "DESCRIBE_SECONDS", "EXCHANGE_SECONDS"):
        monkeypatch.setattr(f"scalable.replicator.{name}", 1e-9)
    settings.SCALABLE_RETENTION_SECONDS = DAY_SECONDS


@pytest.fixture
def primary(east: Site) -> Iterator[Admin]:
    with connect(east) as admin:
        yield admin


@pytest.fixture
def standby(west: Site) -> Iterator[Admin]:
    with connect(west) as admin:
        yield admin


Follow = Callable[[rest.FailoverRisk, Site], None]


@pytest.fixture
def follow(offline_command: Command) -> Follow:
    """Run the command in a risk's fix on a site."""

    def run(risk: rest.FailoverRisk, site: Site) -> None:
        _, *arguments = shlex.split(risk["fix"].split("`")[1])
        result = offline_command("--url", site.url, "--token", mint_token(role="admin"), *arguments)
        assert result.status == 0, result

    return run


def find_obstacle(admin: Admin, cause: str) -> rest.FailoverRisk:
    assert (check(admin)["status"], list_risks(admin)) == ("not_ready", [cause])
    return check(admin)["risks"][0]


def check(admin: Admin) -> rest.FailoverTopic:
    (topic,) = admin.check_failover(TOPIC)["topics"]
    return topic


def list_risks(admin: Admin) -> list[str]:
    return [risk["cause"] for risk in check(admin)["risks"]]


def list_problems(site: Site) -> list[rest.Problem]:
    with site, connect(site) as admin:
        rules.sweep_links(seconds=60)
        diagnose()
        return admin.get_diagnosis(kind="replication")["problems"]


def read_clock(site: Site) -> int:
    with site:
        return milliseconds(database_now())


def let_time_pass(site: Site, seconds: int) -> None:
    with site:
        ReplicationSource.objects.update(complete_at_ms=F("complete_at_ms") - 1000 * seconds)


def read_settings(admin: Admin) -> tuple[object, ...]:
    retention = admin.get_retention(TOPIC)["effective"]["value"]
    ttl = admin.get_quota(TOPIC)["effective"]["messageTtlSeconds"]
    return retention, ttl, admin.get_schema_strategy(TOPIC)


# Completeness


@pytest.mark.core
def test_completeness_stops_at_the_first_message_that_the_peer_lacks(
    east: Site, west: Site, link: Link, primary: Admin, standby: Admin
) -> None:
    assert standby.check_failover()["status"] == "not_ready"
    east.produce(3)
    before_ms = read_clock(east)
    link.drain()
    assert (check(standby)["status"], check(standby)["source"][:18]) == ("ready", "peer (installation")
    assert before_ms - 1 <= (check(standby)["completeUpToMs"] or 0) <= read_clock(west)

    with east:
        transaction_id = send_open(east.topic, range(2))
        abort(send_open(east.topic, range(2, 4)))
    blocked_ms = read_clock(east)
    east.produce(5)
    east.split(0)
    east.produce(2)
    link.drain()
    assert (check(standby)["completeUpToMs"] or 0) <= blocked_ms

    with east:
        rules.sweep_links(seconds=60)
        levels = collector.measure([east.topic.incarnation], now_ms=read_clock(east))
    (status,) = primary.get_replication()["links"]
    assert (status["backlogMessages"], status["lagSeconds"] > 0) == (7, True)
    assert primary.get_stats(TOPIC)["subscriptions"]["__replication.west"]["msgBacklog"] == 7
    assert levels[east.topic.incarnation].levels.backlog == 7

    with east, connection.cursor() as cursor:  # As after the clock was set back.
        cursor.execute("UPDATE segment_batch SET appended_at = appended_at + interval '1 hour'")
    link.drain()
    assert (check(standby)["completeUpToMs"] or 0) <= blocked_ms

    with east, connection.cursor() as cursor:
        cursor.execute("UPDATE segment_batch SET appended_at = appended_at - interval '62 minutes'")
    assert [problem["details"]["cause"] for problem in list_problems(east)] == ["transaction"]
    with east:
        commit(transaction_id)
    link.drain()
    assert (list_problems(east), len(west.messages())) == ([], 12)
    assert (check(standby)["completeUpToMs"] or 0) > blocked_ms


@pytest.mark.nightly
def test_lost_source_stays_in_the_check_until_it_is_forgotten(west: Site, link: Link, standby: Admin) -> None:
    link.drain()
    let_time_pass(west, 60)
    assert (standby.check_failover(NAMESPACE)["status"], list_risks(standby)) == ("not_ready", ["behind"])
    with west:
        assert [60 <= lag_seconds < 120 for lag_seconds in measure_source_lags().values()] == [True]
    let_time_pass(west, -3_600)
    assert check(standby)["status"] == "unknown"

    with west:
        grants.grant(scope=Scope("public", "default", "other"), role="bob", actions=["lookup"], actor=ACTOR)
    with Admin(west.url, mint_token(role="bob")) as stranger:
        assert stranger.check_failover()["sources"] == []

    standby.forget_replication_source(NAMESPACE, check(standby)["lineageId"])
    assert standby.check_failover()["sources"] == []
    link.drain()
    assert standby.check_failover()["status"] == "ready"

    standby.create_subscription(TOPIC, "billing")
    standby.pause_subscription(TOPIC, "billing")
    assert (check(standby)["status"], list_risks(standby)) == ("ready", ["paused"])


@pytest.mark.nightly
def test_topic_that_never_arrives_keeps_its_namespace_from_being_ready(
    east: Site, west: Site, link: Link, primary: Admin, standby: Admin
) -> None:
    link.drain()
    primary.create_topic("public/default/payments")
    link.drain()
    checked = standby.check_failover(NAMESPACE)
    assert (checked["status"], checked["sources"][0]["completeUpToMs"]) == ("not_ready", None)
    assert [risk["cause"] for risk in checked["topics"][0]["risks"]] == ["missing_topic"]

    with west:
        grants.grant(scope=Scope("public", "default", "orders"), role="bob", actions=["lookup"], actor=ACTOR)
    with Admin(west.url, mint_token(role="bob")) as limited:
        assert [topic["topic"] for topic in limited.check_failover()["topics"]] == [str(TOPIC)]

    primary.delete_topic("public/default/payments")
    link.drain()
    assert standby.check_failover(NAMESPACE)["status"] == "ready"


def test_gap_arrives_before_the_completeness_passes_it(
    east: Site, link: Link, primary: Admin, standby: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("scalable.replicator.DESCRIBE_SECONDS", 3_600)
    link.drain()
    east.produce(10)
    primary.enable_replication(NAMESPACE, "west", backlog_quota_bytes=1)
    with east:
        rules.sweep_links(seconds=60)
    link.drain()
    assert list_risks(standby) == ["gap"]


@pytest.mark.nightly
@pytest.mark.core
@pytest.mark.parametrize("announced_version", ["", "0.8.0"])
def test_link_keeps_its_backlog_until_an_old_peer_is_upgraded(
    east: Site, west: Site, link: Link, primary: Admin, announced_version: str
) -> None:
    with west:
        cluster.record_heartbeat("worker", "old")
        Heartbeat.objects.update(version=announced_version, seen_at="2100-01-01T00:00Z")
    east.produce(3)
    link.step()

    (problem,) = list_problems(east)
    (status,) = primary.get_replication()["links"]
    assert (problem["severity"], "a version before 0.9.0" in problem["summary"]) == ("critical", True)
    assert (status["state"], status["backlogMessages"], west.messages()) == ("stopped", 3, [])

    with west:
        Heartbeat.objects.update(version="0.9.0")
    link.drain()
    assert (list_problems(east), len(west.messages())) == ([], 3)


# Settings


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("retention_seconds", "is_set_on_namespace", "expected", "differences"),
    [
        (-1, False, (-1, 600, "BACKWARD"), 0),
        (60, False, (DAY_SECONDS, 600, "BACKWARD"), 0),
        (-1, True, (3_600, None, "FORWARD"), 3),
    ],
)
def test_new_replica_gets_the_settings_that_its_namespace_does_not_set(
    east: Site,
    west: Site,
    link: Link,
    primary: Admin,
    standby: Admin,
    retention_seconds: int,
    is_set_on_namespace: bool,
    expected: Any,
    differences: int,
) -> None:
    primary.set_retention(TOPIC, retention_seconds)
    primary.set_quota(TOPIC, message_ttl_seconds=600, backlog_bytes=2**30)
    primary.set_schema_strategy(TOPIC, "BACKWARD")
    if is_set_on_namespace:
        standby.set_retention(NAMESPACE, 3_600)
        standby.set_quota(NAMESPACE, message_ttl_seconds=-1)
        standby.set_schema_strategy(NAMESPACE, "FORWARD")

    link.drain()
    assert read_settings(standby) == expected
    assert list_risks(standby) == ["setting"] * differences

    if not is_set_on_namespace:  # The replica's defaults are no reason to change the original.
        west.replicate_to(east).drain()
        assert (list_risks(primary), list_problems(east), list_problems(west)) == ([], [], [])


@pytest.mark.nightly
def test_existing_topic_keeps_its_settings_and_reports_the_difference(
    east: Site, west: Site, link: Link, primary: Admin, standby: Admin
) -> None:
    west.create_topic()
    primary.set_retention(TOPIC, -1)
    sent = east.produce(3)
    link.drain()
    assert read_settings(standby) == (DAY_SECONDS, None, "FULL")
    (problem,) = list_problems(west)
    assert "The retention is 1 d here and unlimited on peer" in problem["summary"]

    standby.set_retention(TOPIC, -1)
    assert (list_problems(west), check(standby)["status"]) == ([], "ready")
    assert east.messages() == west.messages() == sent

    primary.set_schema_strategy(TOPIC, "BACKWARD")
    link.drain()
    assert (list_risks(standby), standby.get_schema_strategy(TOPIC)) == (["setting"], "FULL")


@pytest.mark.nightly
def test_late_first_shipment_cannot_expire_local_messages(
    east: Site, west: Site, link: Link, primary: Admin, standby: Admin
) -> None:
    def refuse_shipments(request: httpx.Request) -> httpx.Response:
        return httpx.Response(503) if request.url.path.endswith("/messages") else west.serve(request)

    primary.set_quota(TOPIC, message_ttl_seconds=1)
    west.handle = refuse_shipments
    link.step()
    west.produce(5)

    west.handle = west.serve
    link.drain()
    assert (read_settings(standby), list_risks(standby)) == ((DAY_SECONDS, None, "FULL"), ["setting"])


# Subscriptions


@pytest.mark.nightly
def test_missing_and_conflicting_subscriptions_are_risks(link: Link, primary: Admin, standby: Admin) -> None:
    primary.create_subscription(TOPIC, "billing")
    primary.create_subscription(TOPIC, "export", kind="CHECKPOINT")
    link.drain()
    assert list_risks(standby) == ["missing_subscription", "checkpoint_group"]

    primary.enable_subscription_replication(TOPIC, "billing")
    link.drain()
    assert (list_risks(standby), check(standby)["status"]) == (["checkpoint_group"], "ready")

    standby.create_subscription(TOPIC, "audit", kind="QUEUE")
    primary.create_subscription(TOPIC, "audit", replicated=True)
    link.drain()
    assert list_risks(standby) == ["conflict", "checkpoint_group"]

    standby.delete_subscription(TOPIC, "audit")
    link.drain()
    link.drain()
    assert list_risks(standby) == ["checkpoint_group"]


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["STREAM", "QUEUE"])
def test_seek_to_the_replay_time_delivers_the_inputs_whose_results_may_be_missing(
    east: Site, west: Site, link: Link, primary: Admin, standby: Admin, follow: Follow, kind: Any
) -> None:
    def process(until: int) -> None:
        with east:
            acknowledge(east.topic, until, cursor="posting")
        link.drain()

    primary.create_subscription(TOPIC, "posting", kind=kind, replicated=True)
    for _ in range(3):
        east.produce(10)
        link.drain()
    process(10)
    with west:
        subscriptions.sweep(seconds=60)
    link.drain()
    results_complete_ms = check(standby)["completeUpToMs"]

    # The inputs are far older than the last result that arrives, so its time would be too late for the seek.
    process(30)
    assert standby.get_stats(TOPIC)["subscriptions"]["posting"]["msgBacklog"] == 0
    with west:
        ReplicationSource.objects.update(complete_at_ms=results_complete_ms)

    risk = find_obstacle(standby, "replay")
    assert standby.check_failover(limit=1)["status"] == "not_ready"
    assert standby.check_failover(settle_seconds=600)["status"] == "ready"
    standby.set_retention(TOPIC, 0)
    assert list_risks(standby) == ["setting", "replay", "replay_deleted"]
    standby.set_retention(TOPIC, DAY_SECONDS)

    (replay,) = check(standby)["replays"]
    standby.seek(TOPIC, "posting", replay["fromMs"], preview=True)
    standby.seek(TOPIC, "posting", read_clock(west))
    assert list_risks(standby) == ["replay"]

    standby.seek(TOPIC, "posting", replay["fromMs"])
    assert standby.get_stats(TOPIC)["subscriptions"]["posting"]["msgBacklog"] == 20
    assert check(standby)["status"] == "ready"
    follow(risk, west)
    assert standby.get_stats(TOPIC)["subscriptions"]["posting"]["msgBacklog"] >= 20


@pytest.mark.nightly
def test_command_waits_for_the_results_of_a_source_that_runs(
    east: Site,
    west: Site,
    link: Link,
    primary: Admin,
    offline_command: Command,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def run() -> int:
        access = ["--url", west.url, "--token", mint_token(role="admin")]
        return offline_command(*access, "replication", "check-failover").status

    primary.create_subscription(TOPIC, "posting", replicated=True)
    east.produce(10)
    link.drain()
    complete_at_ms = read_clock(west)
    with east:
        acknowledge(east.topic, 10, cursor="posting")
    link.drain()
    with west:
        subscriptions.sweep(seconds=60)
        ReplicationSource.objects.update(complete_at_ms=complete_at_ms)

    clock = "scalable.cli.commands.replication.time"
    monkeypatch.setattr(clock, SimpleNamespace(monotonic=lambda: 0, sleep=lambda _: None))
    assert run() == 1
    monkeypatch.setattr(clock, SimpleNamespace(monotonic=lambda: 0, sleep=lambda _: link.drain()))
    assert run() == 0


@pytest.mark.nightly
def test_trying_an_unreplicated_subscription_does_not_make_it_ready(
    west: Site, link: Link, primary: Admin, standby: Admin
) -> None:
    primary.create_subscription(TOPIC, "billing")
    link.drain()
    standby.create_subscription(TOPIC, "billing")
    with west:
        subscription = Subscription.objects.get(name="billing")
        ConsumerRegistration.objects.create(subscription=subscription, name="try", created_at=database_now())
    assert (check(standby)["status"], list_risks(standby)) == ("ready", ["separate_consumers"])

    with west:
        ConsumerRegistration.objects.all().delete()
    find_obstacle(standby, "unreplicated_subscription")

    standby.delete_subscription(TOPIC, "billing")
    primary.enable_subscription_replication(TOPIC, "billing")
    link.drain()
    assert list_risks(standby) == []


@pytest.mark.nightly
def test_copy_needs_the_grants_roles_and_pause_of_its_original(
    west: Site, link: Link, primary: Admin, standby: Admin, follow: Follow
) -> None:
    name = "bill; $(ing)"
    primary.create_subscription(TOPIC, name, replicated=True, roles=["admin", "app", "user:ada"])
    link.drain()
    follow(find_obstacle(standby, "permission"), west)
    assert list_risks(standby) == []

    primary.set_subscription_roles(TOPIC, name, ["app", "successor"])
    standby.grant_on_topic(TOPIC, "successor", ["consume"])
    link.drain()
    follow(find_obstacle(standby, "permission"), west)
    for role in ("app", "successor"):
        with Admin(west.url, mint_token(role=role)) as application:
            application.seek(TOPIC, name, 0)

    primary.pause_subscription(TOPIC, name)
    link.drain()
    follow(find_obstacle(standby, "paused_on_source"), west)
    assert (check(standby)["status"], list_risks(standby)) == ("ready", ["paused"])


@pytest.mark.nightly
def test_what_version_0_5_leaves_out_is_unknown_until_the_upgrade(
    east: Site, west: Site, link: Link, primary: Admin, standby: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    def drop_new_fields(request: httpx.Request) -> httpx.Response:
        if request.url.path.endswith("/messages"):
            shipment = msgspec.msgpack.decode(request.read())
            if description := shipment.get("description"):
                del description["peerName"], description["deadLetterTopics"]
                for subscription in description["subscriptions"]:
                    del subscription["isPaused"], subscription["roles"]
            content = msgspec.msgpack.encode(shipment)
            request = httpx.Request("POST", request.url, headers=request.headers, content=content)
        return west.serve(request)

    primary.create_subscription(TOPIC, "billing", replicated=True)
    sent = east.produce(3)
    west.handle = drop_new_fields
    link.drain()
    assert (check(standby)["status"], list_risks(standby), west.messages()) == ("unknown", ["unknown"], sent)
    assert check(standby)["completeUpToMs"] is not None

    west.handle = west.serve
    link.drain()
    assert check(standby)["status"] == "ready"

    monkeypatch.setattr("scalable.domain.failover.MAX_DESCRIBED_SUBSCRIPTIONS", 1)
    assert check(standby)["status"] == "unknown"


# Dead letters and quotas


@pytest.mark.nightly
def test_dead_letters_are_a_risk_until_they_arrive_and_workers_can_add_more(
    east: Site, west: Site, primary: Admin, standby: Admin, follow: Follow
) -> None:
    dead_letters = f"{TOPIC.path}-billing-DLQ"
    east.create_topic()
    link = east.replicate_to(west, TOPIC)
    primary.create_subscription(TOPIC, "billing", kind="QUEUE", replicated=True, roles=["app"])
    standby.grant_on_topic(TOPIC, "app", ["produce", "consume"])
    link.drain()
    assert list_risks(standby) == []

    primary.create_topic(dead_letters)
    primary.publish_messages(dead_letters, [{"value": "failed"}])
    link.drain()
    follow(find_obstacle(standby, "dead_letters"), east)
    link.drain()
    assert "Its link does not run" in find_obstacle(standby, "dead_letters")["fix"]

    Link(east, "west", "orders-billing-DLQ").drain()
    link.drain()
    follow(find_obstacle(standby, "permission"), west)
    with Admin(west.url, mint_token(role="app")) as worker:
        worker.publish_messages(dead_letters, [{"value": "failed again"}])
    assert (list_risks(standby), len(standby.browse_messages(dead_letters)["messages"])) == ([], 2)

    primary.pause_replication(dead_letters, "west")
    primary.create_topic(f"{TOPIC.path}-billing-RETRY")
    link.drain()
    assert list_risks(standby) == ["dead_letters", "dead_letters"]


@pytest.mark.nightly
def test_dead_letter_topic_of_unknown_origin_is_a_note_for_those_who_may_see_it(
    east: Site, west: Site, primary: Admin, standby: Admin
) -> None:
    east.create_topic()
    primary.create_subscription(TOPIC, "billing", replicated=True)
    primary.create_topic("public/default/failures", properties={"dead-letter-topic": "true"})
    primary.create_topic("public/default/mail")
    primary.create_subscription("public/default/mail", "send")
    primary.create_topic("public/default/mail-send-DLQ")
    east.replicate_to(west, TOPIC).drain()

    assert (check(standby)["status"], list_risks(standby)) == ("ready", ["possible_dead_letters"])
    assert "replication enable public/default/failures west" in check(standby)["risks"][0]["fix"]

    standby.grant_on_topic(TOPIC, "bob", ["lookup"])
    with Admin(west.url, mint_token(role="bob")) as limited:
        assert list_risks(limited) == []


@pytest.mark.nightly
def test_full_quota_is_a_risk_while_it_rejects_producers(
    east: Site, west: Site, link: Link, primary: Admin, standby: Admin
) -> None:
    primary.create_subscription(TOPIC, "billing", replicated=True)
    east.produce(10)
    link.drain()

    for limit in ("total_storage_bytes", "storage_bytes", "backlog_bytes"):
        full: dict[str, Any] = {limit: 1}
        standby.set_quota(NAMESPACE, **full)
        assert (check(standby)["status"], list_risks(standby)[0]) == ("not_ready", "quota")
        with pytest.raises(QuotaExceeded):
            west.produce(1)

        raised: dict[str, Any] = {limit: 2**30}
        standby.set_quota(NAMESPACE, **raised)
        assert "quota" not in list_risks(standby)


@pytest.mark.nightly
def test_paused_writes_are_a_risk(east: Site, link: Link, standby: Admin) -> None:
    east.produce(1)
    link.drain()

    standby.pause_writes(TOPIC)
    assert "paused" in list_risks(standby)
    standby.resume_writes(TOPIC)
    assert "paused" not in list_risks(standby)


# Rebuilt regions


@pytest.mark.nightly
def test_rebuilt_region_has_a_gap_for_what_began_on_the_lost_one(
    sites: Sites, east: Site, west: Site, link: Link, standby: Admin
) -> None:
    east.produce(3)
    with east:
        publish(name=TOPIC, messages=[NewMessage(Record(None, b"job"), deliver_at_ms=4_102_444_800_000)])
    link.drain()
    back = west.replicate_to(east)
    back.drain()
    assert back.gaps == {}

    own = west.produce(2)
    with west:
        peers.delete_peer(name="east", force=True)
    rebuilt = sites.add("rebuilt")
    forward = west.replicate_to(rebuilt)
    forward.drain()
    forward.drain()
    assert (rebuilt.messages(), forward.gaps) == (own, {"peer_restored": 4})
    with connect(rebuilt) as admin:
        (risk,) = check(admin)["risks"]
        assert "1 of them are delayed, and the last is due at 2100-01-01" in risk["summary"]

        standby.acknowledge_replication_gaps(TOPIC, "rebuilt")
        forward.take_over()
        forward.drain()
        assert (list_problems(west), check(admin)["status"], rebuilt.messages()) == ([], "ready", own)


# Links that need attention


@pytest.mark.nightly
def test_paused_link_is_a_problem_before_it_drops_messages(
    east: Site, west: Site, link: Link, primary: Admin
) -> None:
    link.drain()
    primary.pause_replication(TOPIC, "west")
    sent = east.produce(50)
    assert list_problems(east) == []

    with east, connection.cursor() as cursor:
        cursor.execute("UPDATE segment_batch SET appended_at = appended_at - interval '25 hours'")
    assert [problem["fix"] for problem in list_problems(east)] == ["Resume the link."]
    primary.enable_replication(NAMESPACE, "west", backlog_quota_bytes=link.row.backlog_bytes + 1)
    assert [problem["details"]["cause"] for problem in list_problems(east)] == ["quota"]

    primary.resume_replication(TOPIC, "west")
    assert [problem["fix"].rpartition(". ")[2] for problem in list_problems(east)] == ["Start a replicator."]
    link.take_over()
    link.drain()
    assert (list_problems(east), link.gaps, west.messages()) == ([], {}, by_key(sent))


@pytest.mark.nightly
def test_command_fails_unless_all_confirmed_messages_arrive(
    east: Site, west: Site, link: Link, offline_command: Command
) -> None:
    def run(*options: str) -> Result:
        access = ["--url", west.url, "--token", mint_token(role="admin")]
        return offline_command(*access, "replication", "check-failover", *options)

    assert run().status == 1
    east.produce(1)
    link.drain()
    assert (run().status, run("--wait", "0s").status) == (0, 1)
    assert all(omission in run().err for omission in NOT_CHECKED)

    let_time_pass(west, 60)
    result = run(TOPIC.path)
    assert (result.status, "may be missing" in result.text) == (1, True)
