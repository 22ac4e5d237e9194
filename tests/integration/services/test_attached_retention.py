"""`manage` needs a retention in a real broker, because only that keeps sealed segments for a reader."""

from collections.abc import Callable, Iterator

import httpx
import pytest

from scalable.domain.errors import PulsarRefused
from scalable.models import AuditEvent
from tests.support.attached import find_problems, poll
from tests.support.native_topics import NativeTopic, network
from tests.support.pulsar import PulsarCluster
from tests.support.rest.client import Rest, drive
from tests.support.waiting import wait_until

pytestmark = pytest.mark.django_db(transaction=True)

CLUSTER = "/admin/v2/scalable-attachments/prod"
HOUR = {"retentionTimeInMinutes": 60, "retentionSizeInMB": -1}
NONE = {"retentionTimeInMinutes": 0, "retentionSizeInMB": 0}


@pytest.fixture
def topic(rest: Rest, pulsar_cluster: PulsarCluster, pulsar_namespace: str) -> Iterator[NativeTopic]:
    """A topic in `manage` mode, with Pulsar's default of no retention."""
    with pulsar_cluster.admin() as admin:
        topic = NativeTopic(rest, pulsar_cluster, admin, f"{pulsar_namespace}/orders")
        body = {"adminUrl": pulsar_cluster.admin_url, "namespaces": [pulsar_namespace], "mode": "manage"}
        assert rest.call("PUT", CLUSTER, body).status_code == 204
        poll()
        yield topic


@pytest.fixture
def managed(topic: NativeTopic) -> NativeTopic:
    topic.set_namespace_retention(minutes=60)
    poll()
    assert topic.attachment["managed"]
    return topic


def set_topic_retention(topic: NativeTopic, retention: dict[str, int], *, is_global: bool = False) -> None:
    path, params = f"topic/{topic.path}/retention", {"isGlobal": is_global}
    topic.admin.request("POST", path, params=params, json=retention)
    wait_until(lambda: topic.admin.get(path, params=params) == retention, "the topic's retention")


def test_topics_without_a_retention_are_left_to_pulsar(rest: Rest, topic: NativeTopic) -> None:
    NativeTopic(rest, topic.cluster, topic.admin, f"{topic.namespace}/payments")
    poll()
    assert topic.call("GET", "/autoScalePolicy") is None
    assert (topic.attachment["managed"], topic.attachment["obstacle"]["cause"]) == (False, "no_retention")
    assert rest.error("POST", f"{topic.mirror}/split/0") == (412, "pulsar_change_unsafe")

    (problem,) = find_problems(rest).values()
    assert (problem["resource"], problem["details"]["topics"]) == (f"pulsar.prod.{topic.namespace}", 2)
    assert "Pulsar's autoscaler is unchanged" in problem["summary"]


@pytest.mark.nightly
def test_retention_ends_the_problem_and_starts_the_takeover(rest: Rest, topic: NativeTopic) -> None:
    assert find_problems(rest).keys() == {"no_retention"}
    set_topic_retention(topic, HOUR)
    poll()
    assert (topic.call("GET", "/autoScalePolicy"), find_problems(rest)) == ({"enabled": False}, {})
    assert topic.change("split/0")["outcome"] == "SUCCEEDED"


@pytest.mark.nightly
@pytest.mark.parametrize("is_global", [False, True])
def test_topics_own_retention_outranks_the_namespaces(managed: NativeTopic, is_global: bool) -> None:
    set_topic_retention(managed, NONE, is_global=is_global)
    poll()
    assert managed.attachment["obstacle"]["cause"] == "no_retention"


def test_retention_is_read_again_just_before_a_change(rest: Rest, managed: NativeTopic) -> None:
    operation_id = managed.request("split/0")
    managed.set_namespace_retention(minutes=0)
    drive(operation_id)

    operation = rest.json(f"{managed.mirror}/operations/{operation_id}")
    assert (operation["outcome"], operation["error"]["code"]) == ("FAILED", "pulsar_change_unsafe")
    assert managed.segment_ids() == {0}


def test_managed_topic_that_loses_its_retention_is_scaled_by_nobody(rest: Rest, managed: NativeTopic) -> None:
    managed.set_namespace_retention(minutes=0)
    poll()
    assert managed.call("GET", "/autoScalePolicy") == {"enabled": False}
    assert "nothing scales" in find_problems(rest)["no_retention"]["summary"]

    managed.set_mode("observe")
    assert (managed.call("GET", "/autoScalePolicy"), find_problems(rest)) == (None, {})


def test_retention_that_the_token_may_not_read_is_an_obstacle(managed: NativeTopic) -> None:
    def refuse(method: str, path: str, call: Callable[[], httpx.Response]) -> httpx.Response:
        if path.endswith("/retention"):
            raise PulsarRefused(request=path, status=403, problem="Unauthorized")
        return call()

    with network(refuse):
        poll()
    attachment = managed.attachment
    assert (attachment["stale"], attachment["obstacle"]["cause"]) == (False, "unknown_retention")


@pytest.mark.nightly
def test_namespaces_retention_counts_if_topic_policies_are_turned_off(managed: NativeTopic) -> None:
    def refuse(method: str, path: str, call: Callable[[], httpx.Response]) -> httpx.Response:
        if path.startswith(f"topic/{managed.path}/"):
            raise PulsarRefused(request=path, status=405, problem="Topic level policy is disabled")
        return call()

    with network(refuse):
        poll()
    assert managed.attachment["obstacle"] is None


@pytest.mark.nightly
def test_pulsars_own_split_gives_a_consumers_subscription_its_cursors(managed: NativeTopic) -> None:
    managed.leave_backlog()
    managed.change("split/0")
    managed.publish(1, 3)
    assert managed.backlogs() == {"billing": {0: 5, 1: 3, 2: 0}}


@pytest.mark.nightly
def test_turning_pulsars_autoscaler_off_again_is_audited(managed: NativeTopic) -> None:
    managed.call("DELETE", "/autoScalePolicy")
    poll()
    assert managed.call("GET", "/autoScalePolicy") == {"enabled": False}
    assert AuditEvent.objects.filter(action="pulsar.take_over").count() == 2
