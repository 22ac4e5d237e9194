"""Attached topics with a hold that version 0.7 has left in a real broker."""

from collections.abc import Iterator

import httpx
import pytest

from scalable.models import AttachedTopic, AuditEvent
from tests.support.attached import find_problems, poll
from tests.support.native_topics import NativeTopic, network
from tests.support.pulsar import PulsarCluster
from tests.support.rest.client import Rest

pytestmark = pytest.mark.django_db(transaction=True)

CLUSTER = "/admin/v2/scalable-attachments/prod"
HOLD = "scalable-topics-hold-1a2b3c4d"


@pytest.fixture
def topic(
    rest: Rest, pulsar_cluster: PulsarCluster, pulsar_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> Iterator[NativeTopic]:
    """An observed topic with a hold, and without a retention."""
    monkeypatch.setattr("scalable.domain.diagnosis.attached.CLUSTER_WAIT_MS", 0)
    with pulsar_cluster.admin() as admin:
        topic = NativeTopic(rest, pulsar_cluster, admin, f"{pulsar_namespace}/orders")
        topic.call("PUT", f"/subscriptions/{HOLD}")
        topic.delete_cursor(HOLD, 0)

        body = {"adminUrl": pulsar_cluster.admin_url, "namespaces": [pulsar_namespace]}
        assert rest.call("PUT", CLUSTER, body | {"allows": ["subscriptions"]}).status_code == 204
        poll()
        AttachedTopic.objects.update(hold={"subscription": HOLD, "takenAtMs": 1, "sealingIds": [0]})
        yield topic


def list_events(action: str) -> list[object]:
    return list(AuditEvent.objects.filter(action=action).values_list("before", flat=True))


def test_hold_without_a_sealed_segment_is_released(topic: NativeTopic) -> None:
    poll()
    assert topic.backlogs() == {}
    assert list_events("pulsar.release") == [{"hold": HOLD}]


@pytest.mark.nightly
def test_hold_on_a_sealed_segment_waits_for_a_retention(rest: Rest, topic: NativeTopic) -> None:
    topic.call("POST", "/split/0")
    poll()
    problem = find_problems(rest)["leftover_hold"]
    assert HOLD in topic.backlogs()
    assert (HOLD in problem["summary"], "a retention" in problem["fix"]) == (True, True)

    topic.set_namespace_retention(minutes=60)
    poll()
    assert (topic.backlogs(), find_problems(rest)) == ({}, {})


def test_hold_stays_on_an_outdated_broker(rest: Rest, topic: NativeTopic) -> None:
    old_version = httpx.Response(200, text="5.0.1")
    with network(lambda method, path, call: old_version if path == "brokers/version" else call()):
        poll()
    assert HOLD in topic.backlogs()
    assert "Upgrade all brokers" in find_problems(rest)["leftover_hold"]["fix"]


@pytest.mark.nightly
def test_detaching_leaves_a_needed_hold_and_audits_it(rest: Rest, topic: NativeTopic) -> None:
    topic.call("POST", "/split/0")
    assert rest.call("DELETE", CLUSTER).status_code == 202
    poll()
    assert rest.error("GET", CLUSTER) == (404, "attached_cluster_not_found")
    assert HOLD in topic.backlogs()
    assert list_events("pulsar.abandon") == [{"hold": HOLD}]


@pytest.mark.nightly
@pytest.mark.parametrize("name", ["scalable-topics-hold-ffffffff", "scalable-topics-reader-1f"])
def test_other_leftover_is_shown_and_deleted_only_by_a_user(
    rest: Rest, topic: NativeTopic, name: str
) -> None:
    topic.call("PUT", f"/subscriptions/{name}")
    topic.set_namespace_retention(minutes=60)
    topic.set_mode("manage")
    poll()
    assert topic.backlogs().keys() == rest.json(f"{topic.mirror}/stats")["subscriptions"].keys() == {name}

    assert rest.call("DELETE", f"{topic.mirror}/subscriptions/{name}").status_code == 204
    assert topic.backlogs() == {}
