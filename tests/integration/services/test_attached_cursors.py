"""Subscriptions that lack a cursor in a real broker, and would skip that segment's messages."""

import shlex
from collections.abc import Callable, Iterator
from typing import Any

import httpx
import pytest

from scalable.pulsar.protocol import commands
from tests.support.attached import find_problems, poll
from tests.support.native_topics import NativeTopic, network
from tests.support.pulsar import PulsarCluster
from tests.support.rest.client import Rest

pytestmark = pytest.mark.django_db(transaction=True)

CLUSTER = "/admin/v2/scalable-attachments/prod"


@pytest.fixture
def topic(
    rest: Rest, pulsar_cluster: PulsarCluster, pulsar_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> Iterator[NativeTopic]:
    """Any second reading confirms a missing cursor."""
    monkeypatch.setattr("scalable.domain.attached.cursors.CONFIRMATION_MS", 1)
    with pulsar_cluster.admin() as admin:
        topic = NativeTopic(rest, pulsar_cluster, admin, f"{pulsar_namespace}/orders")
        topic.set_namespace_retention(minutes=60)
        body = {"adminUrl": pulsar_cluster.admin_url, "namespaces": [pulsar_namespace]}
        assert rest.call("PUT", CLUSTER, body | {"allows": ["subscriptions"]}).status_code == 204
        yield topic


@pytest.fixture
def migrated(topic: NativeTopic) -> NativeTopic:
    """Pulsar's own migration leaves `billing` without a cursor in segment 1, which has three messages."""
    topic.call("DELETE")
    topic.admin.request("PUT", f"persistent/{topic.path}")
    topic.admin.request("PUT", f"persistent/{topic.path}/subscription/billing")
    topic.call("POST", "/migrate")
    topic.publish(1, 3)
    poll()
    return topic


def follow_fix(rest: Rest, problem: Any) -> None:
    """Send the request of the command that ends the fix."""
    command = shlex.split(problem["fix"].rpartition(": ")[2])
    assert command[:3] == ["scalable-topics", "subscriptions", "create"]
    topic, subscription, _, kind = command[3:]
    path = f"/admin/v2/scalable/{topic}/subscriptions/{subscription.removeprefix('--subscription=')}"
    assert rest.call("PUT", f"{path}?type={kind}").status_code == 204


@pytest.mark.nightly
def test_backlog_is_unknown_from_the_first_reading(rest: Rest, migrated: NativeTopic) -> None:
    assert find_problems(rest) == {}

    (listed_topic,) = rest.json("/admin/v2/scalable-topics")["topics"]
    assert (listed_topic["status"], listed_topic["stats"]["backlogKnown"]) == ("unknown", False)
    for (summary,) in (
        rest.json("/admin/v2/scalable-subscriptions")["subscriptions"],
        rest.json(f"{migrated.mirror}/stats/summary")["subscriptions"],
    ):
        assert (summary["status"], summary["msgBacklog"], summary["lagMs"]) == ("unknown", None, None)

    stable = rest.json(f"{migrated.mirror}/stats")["subscriptions"]["billing"]
    assert (stable["msgBacklog"], stable["backlogKnown"]) == (0, False)
    assert b"scalable_subscription_backlog_entries{" not in rest.call("GET", "/metrics").content


def test_fix_of_the_problem_keeps_the_messages(rest: Rest, migrated: NativeTopic) -> None:
    migrated.set_mode("manage")
    problem = find_problems(rest)["missing_cursors"]
    assert (problem["subscription"], problem["severity"]) == ("billing", "critical")
    assert 1 not in migrated.backlogs()["billing"]

    follow_fix(rest, problem)
    assert find_problems(rest) == {}
    assert migrated.consume(1, 3) == [0, 1, 2]


@pytest.mark.nightly
def test_fix_works_with_the_token_of_a_tenants_admin(rest: Rest, migrated: NativeTopic) -> None:
    def refuse_segments(method: str, path: str, call: Callable[[], httpx.Response]) -> httpx.Response:
        return httpx.Response(401) if path.startswith("segments/") else call()

    poll()
    with network(refuse_segments):
        follow_fix(rest, find_problems(rest)["missing_cursors"])
    assert migrated.consume(1, 3) == [0, 1, 2]


@pytest.mark.nightly
def test_gap_in_a_sealed_segment_is_found_and_closed(rest: Rest, topic: NativeTopic) -> None:
    topic.leave_backlog()
    topic.call("POST", "/split/0")
    topic.publish(1, 3)
    topic.call("POST", "/merge/1/2")
    topic.delete_cursor("billing", 1)
    poll()
    poll()

    problem = find_problems(rest)["missing_cursors"]
    assert problem["details"]["segmentIds"] == [1]
    follow_fix(rest, problem)
    assert topic.backlogs() == {"billing": {0: 5, 1: 3, 2: 0, 3: 0}}


@pytest.mark.nightly
def test_healthy_subscriptions_and_readers_have_no_problem(rest: Rest, topic: NativeTopic) -> None:
    topic.leave_backlog()
    topic.call("POST", "/split/0")
    topic.call("PUT", "/subscriptions/created-after-the-split?type=STREAM")

    reader = topic.consumer("reader", 1, sub_type=commands.SubType.EXCLUSIVE, durable=False)
    with reader, topic.consumer("starting-queue", 1):
        poll()
        poll()
    assert find_problems(rest) == {}
    assert rest.json(f"{topic.mirror}/stats")["backlogKnown"]
