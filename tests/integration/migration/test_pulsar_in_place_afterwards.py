"""What users do with a topic after its migration in a real broker, and what can go wrong then."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import httpx
import pytest

from scalable.domain.errors import PulsarUnavailable
from scalable.metadata.clock import database_now
from scalable.pulsar.protocol import commands
from tests.support.attached import find_problems, poll
from tests.support.binary import RawClient
from tests.support.binary_producer import open_producer, send, single_entry
from tests.support.classic_topics import CLASSIC_TOPICS, list_in_every_poll
from tests.support.in_place_migration import CLUSTER, ClassicTopic
from tests.support.native_topics import network
from tests.support.rest.changes import apply, preview
from tests.support.rest.client import Rest
from tests.support.waiting import wait_until

pytestmark = pytest.mark.django_db(transaction=True)

Call = Callable[[], httpx.Response]


@pytest.fixture(autouse=True)
def allow_changes(rest: Rest, classic: ClassicTopic, monkeypatch: pytest.MonkeyPatch) -> None:
    list_in_every_poll(monkeypatch)
    rest.call("POST", CLUSTER, {"allows": ["migrations", "policies", "subscriptions", "topics"]})


@pytest.fixture(params=[0, 2], ids=["plain", "partitioned"])
def topic(classic: ClassicTopic, request: pytest.FixtureRequest) -> ClassicTopic:
    """A classic topic whose backlog keeps Pulsar from pruning it."""
    path = f"{classic.namespace}/payments"
    topic = ClassicTopic(classic.rest, classic.cluster, classic.admin, path, partitions=request.param)
    topic.publish_classic(5)
    return topic


# New subscriptions


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(("query", "old_backlog"), [("&initialPosition=latest", 0), ("", 5)])
def test_new_subscription_has_a_cursor_everywhere(
    rest: Rest, topic: ClassicTopic, query: str, old_backlog: int
) -> None:
    topic.migrate()
    for _ in range(2):
        response = rest.call("PUT", f"{topic.mirror}/subscriptions/audit?type=STREAM{query}")
        assert response.status_code == 204, response.content

    newest = max(topic.segment_ids())
    topic.publish(newest, 3)
    assert topic.backlogs()["audit"] == {**dict.fromkeys(topic.segment_ids(), 0), 0: old_backlog, newest: 3}


@pytest.mark.nightly
def test_repeat_finishes_an_interrupted_creation(rest: Rest, topic: ClassicTopic) -> None:
    def lose_old_partitions(method: str, path: str, call: Call) -> httpx.Response:
        if method == "PUT" and path.startswith("persistent/"):
            raise PulsarUnavailable(problem="the connection was lost")
        return call()

    topic.migrate()
    path = f"{topic.mirror}/subscriptions/audit?type=STREAM"
    with network(lose_old_partitions):
        for _ in range(2):
            assert rest.call("PUT", path).json()["code"] == "pulsar_outcome_unknown"

    assert rest.call("PUT", path).status_code == 204
    assert topic.backlogs()["audit"] == {**dict.fromkeys(topic.segment_ids(), 0), 0: 5}


@pytest.mark.nightly
def test_tenants_admin_can_subscribe_until_a_split_and_is_then_sent_to_the_earliest_position(
    rest: Rest, topic: ClassicTopic
) -> None:
    def as_tenants_admin(_method: str, path: str, call: Call) -> httpx.Response:
        return httpx.Response(401) if path.startswith("segments/") else call()

    topic.migrate()
    with network(as_tenants_admin):
        assert rest.call("PUT", f"{topic.mirror}/subscriptions/audit?type=STREAM").status_code == 204
        assert topic.backlogs()["audit"].keys() == topic.segment_ids()

        topic.call("POST", f"/split/{max(topic.segment_ids())}")
        refusal = rest.call("PUT", f"{topic.mirror}/subscriptions/search?type=STREAM").json()
    assert "earliest position" in refusal["hint"]

    assert rest.call("PUT", f"{topic.mirror}/subscriptions/search?type=STREAM").status_code == 204
    assert topic.backlogs()["search"].keys() == topic.segment_ids()


# Policies


def change(topic: ClassicTopic, setting: str, new: object) -> dict[str, Any]:
    return {"target": topic.name, "setting": setting, "new": new}


def read_both(topic: ClassicTopic, policy: str) -> list[Any]:
    """Return the values of the new segments and of the old partitions."""
    return [topic.admin.get(f"{kind}/{topic.path}/{policy}") for kind in ("topic", "persistent")]


@pytest.mark.nightly
def test_new_ttl_and_retention_reach_the_old_partitions(topic: ClassicTopic) -> None:
    topic.set_own_ttl()
    topic.migrate()

    assert apply(change(topic, "messageTtl", "2 h"), change(topic, "retention", "1 h"))["complete"]
    assert read_both(topic, "messageTTL") == [7_200, 7_200]
    assert read_both(topic, "retention") == [{"retentionTimeInMinutes": 60, "retentionSizeInMB": -1}] * 2


@pytest.mark.nightly
def test_removing_the_ttl_also_removes_the_classic_topics_global_one(topic: ClassicTopic) -> None:
    topic.set_own_ttl("&isGlobal=true")
    topic.migrate()

    removal = change(topic, "messageTtl", None)
    assert "affect other clusters" in str(preview(removal))
    assert apply(removal)["complete"]
    assert read_both(topic, "messageTTL") == read_both(topic, "messageTTL?isGlobal=true") == [None, None]


@pytest.mark.nightly
def test_ttl_is_not_shown_before_the_old_partitions_have_it(rest: Rest, topic: ClassicTopic) -> None:
    def lose_request(method: str, path: str, call: Call) -> httpx.Response:
        if method == "POST" and path.startswith("persistent/"):
            raise PulsarUnavailable(problem="timed out")
        return call()

    topic.set_own_ttl()
    topic.migrate()
    with network(lose_request):
        assert rest.call("POST", f"{topic.mirror}/quota", {"messageTtlSeconds": 7_200}).status_code == 409
    assert read_both(topic, "messageTTL") == [3_600, 3_600]


@pytest.mark.nightly
def test_ttl_that_only_the_new_segments_have_is_named_and_repaired(rest: Rest, topic: ClassicTopic) -> None:
    topic.set_own_ttl()
    topic.migrate()
    topic.admin.request("POST", f"topic/{topic.path}/messageTTL?messageTTL=7200")
    wait_until(lambda: "old partitions have another" in str(rest.json(f"{topic.mirror}/settings")), "the TTL")

    rest.call("POST", f"{topic.mirror}/quota", {"messageTtlSeconds": 7_200})
    assert read_both(topic, "messageTTL") == [7_200, 7_200]


# Classic topics under the migrated name


def publish_to(topic: ClassicTopic, partition: str) -> None:
    with RawClient(topic.cluster.service_url) as client:
        open_producer(client, partition)
        send(client, single_entry(b"x"))
        client.request(commands.CloseProducer(producer_id=1, request_id=2), commands.Success)


def survey(rest: Rest) -> tuple[dict[str, int | None], dict[str, Any]]:
    """Return the classic topics' numbers of partitions, and the problems."""
    poll()
    rows = rest.json(CLASSIC_TOPICS)["topics"]
    return {row["name"]: row["partitionCount"] for row in rows}, find_problems(rest)


def test_added_partition_is_listed_and_is_critical_once_it_takes_messages(
    rest: Rest, classic: ClassicTopic
) -> None:
    classic.publish_classic(5)
    classic.migrate()
    assert survey(rest) == ({}, {})

    classic.classic("POST", "/partitions", 4)
    assert survey(rest) == ({"orders": 2}, {})
    assert rest.json(f"{classic.mirror}/attachment")["classicNamesake"] is True

    stray = f"persistent://{classic.path}-partition-3"
    publish_to(classic, stray)
    classic.classic("PUT", "-partition-3/unload")
    problem = survey(rest)[1]["classic_topic"]
    assert (problem["severity"], problem["summary"].endswith(f": {stray}.")) == ("critical", True)

    classic.classic("DELETE", "-partition-3")
    assert survey(rest) == ({"orders": 1}, {})
    assert classic.consume(0, 5) == [0, 1, 2, 3, 4]


@pytest.mark.nightly
@pytest.mark.timeout(300)
def test_classic_topic_that_is_created_again_is_reported_even_after_a_new_attachment(
    rest: Rest, topic: ClassicTopic
) -> None:
    topic.migrate()
    topic.consume(0, 5)
    topic.wait_for_pruning(0)
    wait_until(lambda: "payments" not in survey(rest)[0], "the deletion")

    rest.call("POST", CLUSTER, {"namespaces": ["public/default"]})
    poll()
    rest.call("POST", CLUSTER, {"namespaces": [topic.namespace]})
    if topic.first_partition.endswith("-partition-0"):
        topic.classic("POST", "/createMissedPartitions")
    else:
        topic.classic("PUT", "")
    publish_to(topic, topic.first_partition)

    listed, problems = survey(rest)
    assert "payments" in listed
    assert topic.first_partition in problems["classic_topic"]["summary"]
    assert rest.error("POST", f"{topic.mirror}/migrate?preview=true") == (409, "topic_exists")


@pytest.mark.nightly
def test_topics_admin_cannot_find_out_whether_a_classic_topic_exists(
    rest: Rest, classic: ClassicTopic
) -> None:
    poll()
    for mirror in (classic.mirror, f"{classic.mirror}2"):
        assert rest.call("POST", f"{mirror}/permissions/ada", ["admin"]).status_code == 204

    taken, free = (Rest("ada").call("PUT", mirror) for mirror in (classic.mirror, f"{classic.mirror}2"))
    assert (taken.status_code, taken.json()["reason"]) == (403, free.json()["reason"])

    rest.call("POST", f"/admin/v2/namespaces/pulsar.prod.{classic.namespace}/permissions/ada", ["lookup"])
    assert Rest("ada").error("PUT", classic.mirror) == (409, "classic_name_taken")
    assert Rest("ada").call("PUT", f"{classic.mirror}2").status_code == 204


# Classic consumers


@pytest.mark.nightly
@pytest.mark.parametrize("kind", [None, "STREAM"])
def test_classic_consumer_is_named_as_the_cause_of_the_lag(
    rest: Rest, classic: ClassicTopic, monkeypatch: pytest.MonkeyPatch, kind: str | None
) -> None:
    classic.set_namespace_retention(minutes=60)
    classic.migrate()
    if kind:
        classic.call("PUT", f"/subscriptions/billing?type={kind}")
    classic.publish(2, 3)

    with classic.consumer("billing", 0, consumer_name="forgotten"):
        for seconds_ago in (60, 40, 0):
            then = database_now() - timedelta(seconds=seconds_ago)
            for module in ("poller", "inspection"):
                monkeypatch.setattr(f"scalable.services.attached.{module}.database_now", lambda at=then: at)
            poll()
        assert "forgotten at 127.0.0.1 is a classic" in find_problems(rest)["classic_consumer"]["summary"]

        with classic.consumer("billing", 2):
            poll()
            assert "classic_consumer" not in find_problems(rest)
