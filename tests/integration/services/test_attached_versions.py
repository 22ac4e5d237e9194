"""This server changes nothing in a cluster with a broker before Pulsar 5.0.2, or of an unknown version."""

from typing import Any

import httpx
import pytest

from scalable.models import AuditEvent
from scalable.services.attached.clusters import update_cluster
from tests.support.attached import find_problems
from tests.support.rest.client import Rest, drive
from tests.support.simulated_pulsar import MIRRORS, NAMESPACE, SimulatedPulsar

pytestmark = pytest.mark.django_db(transaction=True)

CLUSTER = "/admin/v2/scalable-attachments/prod"
ORDERS = f"{MIRRORS}/orders"
BEHIND_THE_URL = "pulsar:8080"


@pytest.fixture
def pulsar(monkeypatch: pytest.MonkeyPatch) -> SimulatedPulsar:
    """Two upgraded brokers with a managed topic."""
    pulsar = SimulatedPulsar(monkeypatch)
    pulsar.brokers = ["one:8080", "two:8080"]
    pulsar.add("orders", backlogs={"billing": 0})
    update_cluster(name="prod", mode="manage", allows=["subscriptions", "topics", "policies"])
    pulsar.run(10)
    return pulsar


def request_split(rest: Rest) -> Any:
    return rest.call("POST", f"{ORDERS}/split/0", Prefer="respond-async").json()


def hide_brokers(pulsar: SimulatedPulsar) -> None:
    pulsar.versions |= {"one:8080": None, "two:8080": None}
    pulsar.run(10)


def test_each_brokers_version_is_shown(rest: Rest, pulsar: SimulatedPulsar) -> None:
    pulsar.versions["two:8080"] = "5.1.0"
    pulsar.run(10)
    cluster = rest.json(CLUSTER)
    versions = {broker["broker"]: broker["version"] for broker in cluster["brokers"]}
    assert (versions, cluster["obstacle"]) == ({"one:8080": "5.0.2", "two:8080": "5.1.0"}, None)


def test_one_old_broker_forbids_every_change(rest: Rest, pulsar: SimulatedPulsar) -> None:
    pulsar.versions["two:8080"] = "5.0.1"
    pulsar.run(10)
    pulsar.requests.clear()

    for method, path, body in [
        ("POST", f"{ORDERS}/split/0", None),
        ("PUT", f"{ORDERS}2", None),
        ("DELETE", ORDERS, None),
        ("PUT", f"{ORDERS}/subscriptions/audit", None),
        ("DELETE", f"{ORDERS}/subscriptions/billing", None),
        ("POST", f"{ORDERS}/subscriptions/billing/skip-all", None),
        ("POST", f"{ORDERS}/subscriptions/billing/seek?timestamp=0", None),
        ("POST", f"{ORDERS}/messages", {"value": 1}),
        ("POST", f"/admin/v2/namespaces/pulsar.prod.{NAMESPACE}/retentionPolicy", {"retentionSeconds": 60}),
    ]:
        refusal = rest.call(method, path, body).json()
        assert (refusal["code"], "older than Pulsar 5.0.2" in refusal["reason"]) == (
            "pulsar_change_unsafe",
            True,
        )
    assert pulsar.requests == []


@pytest.mark.nightly
def test_old_broker_is_a_critical_problem_until_it_is_upgraded(rest: Rest, pulsar: SimulatedPulsar) -> None:
    update_cluster(name="prod", mode="observe")
    pulsar.versions["two:8080"] = "5.0.1"
    pulsar.run(10)
    (problem,) = find_problems(rest).values()
    assert (problem["severity"], "can lose backlogs" in problem["summary"]) == ("critical", True)

    pulsar.versions.clear()
    pulsar.run(10)
    assert find_problems(rest) == {}


def test_old_cluster_keeps_its_managed_topics_but_gets_no_more(rest: Rest, pulsar: SimulatedPulsar) -> None:
    pulsar.versions["two:8080"] = "5.0.1"
    pulsar.add("payments")
    pulsar.run(10)
    taken_over = [rest.json(f"{MIRRORS}/{name}/attachment")["pulsarAutoscalerOff"] for name in pulsar.topics]
    assert taken_over == [True, False]

    update_cluster(name="prod", mode="observe")
    pulsar.run(10)
    assert rest.json(CLUSTER)["managedTopics"] == 0


def test_versions_are_read_again_just_before_a_change(rest: Rest, pulsar: SimulatedPulsar) -> None:
    operation_id = request_split(rest)["operationId"]
    pulsar.versions["two:8080"] = "5.0.1"
    drive(operation_id)

    assert rest.json(f"{ORDERS}/operations/{operation_id}")["error"]["code"] == "pulsar_change_unsafe"
    assert not [path for path in pulsar.requests if "/split/" in path]


@pytest.mark.parametrize("answer", [None, "<html>Sign in</html>"])
def test_unknown_version_forbids_changes_despite_a_confirmation(
    rest: Rest, pulsar: SimulatedPulsar, answer: str | None
) -> None:
    update_cluster(name="prod", brokers_upgraded=True)
    pulsar.versions[BEHIND_THE_URL] = answer
    hide_brokers(pulsar)
    assert rest.json(CLUSTER)["obstacle"]["cause"] == "unknown_version"
    assert rest.error("DELETE", ORDERS) == (412, "pulsar_change_unsafe")


def test_hidden_brokers_need_a_superusers_confirmation_only_for_layout_changes(
    rest: Rest, pulsar: SimulatedPulsar
) -> None:
    hide_brokers(pulsar)
    assert "deleteTopic" in rest.json(ORDERS)["capabilities"]
    assert "--brokers-upgraded" in request_split(rest)["hint"]

    assert Rest("ada").error("POST", CLUSTER, {"brokersUpgraded": True}) == (403, "forbidden")
    assert rest.call("POST", CLUSTER, {"brokersUpgraded": True}).status_code == 204
    event = rest.json("/admin/v2/audit?action=pulsar.update")["events"][0]
    assert (event["actor"], event["after"]["brokersUpgraded"]) == ("admin", True)
    assert "operationId" in request_split(rest)


def test_answer_of_an_old_broker_withdraws_the_confirmation(rest: Rest, pulsar: SimulatedPulsar) -> None:
    hide_brokers(pulsar)
    update_cluster(name="prod", brokers_upgraded=True)
    pulsar.versions[BEHIND_THE_URL] = "5.0.1"
    pulsar.run(10)
    assert rest.error("POST", CLUSTER, {"brokersUpgraded": True}) == (400, "invalid_parameter")
    assert AuditEvent.objects.filter(action="pulsar.update", actor="pulsar-poller").count() == 1

    del pulsar.versions[BEHIND_THE_URL]  # The proxy now chooses an upgraded broker.
    pulsar.run(10)
    assert request_split(rest)["fields"]["obstacle"] == "unconfirmed_upgrade"


def test_new_url_withdraws_the_confirmation(rest: Rest, pulsar: SimulatedPulsar) -> None:
    update_cluster(name="prod", brokers_upgraded=True)
    update_cluster(name="prod", admin_url="http://elsewhere:8080")
    assert not rest.json(CLUSTER)["brokersUpgraded"]


@pytest.mark.nightly
def test_topics_that_wait_for_a_retention_are_read_in_turn(
    rest: Rest, pulsar: SimulatedPulsar, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("scalable.services.attached.planning.ROTATED_TOPICS", 0)
    monkeypatch.setattr("scalable.services.attached.planning.ROTATED_OBSTRUCTED", 1)
    pulsar.retention_minutes = 0
    for number in range(5):
        pulsar.add(f"waiting-{number}")
    pulsar.run(120)

    pulsar.requests.clear()
    pulsar.run(10)
    assert sum(path.endswith("/stats") for path in pulsar.requests) == 1

    pulsar.retention_minutes = 60
    pulsar.run(20)
    assert rest.json(CLUSTER)["managedTopics"] == 6


@pytest.mark.nightly
def test_pulsar_4_is_refused_with_its_version(
    rest: Rest, pulsar: SimulatedPulsar, monkeypatch: pytest.MonkeyPatch
) -> None:
    def answer(request: httpx.Request) -> httpx.Response:
        if request.url.path.endswith("/brokers/version"):
            return httpx.Response(200, text="4.0.12")
        return httpx.Response(404, text="<html><title>Error 404 Not Found</title></html>")

    monkeypatch.setattr(pulsar, "answer", answer)
    response = rest.call("PUT", f"{CLUSTER}2", {"adminUrl": "http://old:8080", "namespaces": [NAMESPACE]})
    assert "Pulsar 4.0.12, which has no scalable topics. Upgrade" in response.json()["reason"]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("body", "remedy"),
    [
        ({"adminUrl": "pulsar+ssl://user:secret@pulsar:6651"}, "is the service URL"),
        ({"serviceUrl": "http://user:secret@pulsar:8080"}, "is the admin URL"),
    ],
)
def test_url_in_the_wrong_field_names_the_right_one(
    rest: Rest, pulsar: SimulatedPulsar, body: dict[str, str], remedy: str
) -> None:
    reason = rest.call("POST", CLUSTER, body).json()["reason"]
    assert remedy in reason
    assert "secret" not in reason
