"""A request that creates, or that expects a state, changes nothing else."""

import pytest

from scalable.services.topics.namespaces import create_namespace
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.services.aged_topics import subscribe
from tests.support.simulated_pulsar import SimulatedPulsar
from tests.support.topology import make_topic

ORDERS = f"{NAMESPACE}/orders"
DEFAULT = "/admin/v2/namespaces/public/default"
MAPPINGS = "/admin/v2/roleMappings"
CLUSTER = "/admin/v2/scalable-attachments/prod"
WINDOW = {"name": "am", "cron": "0 8 * * *", "durationSeconds": 600, "minSegments": 4}
EXISTS = (409, "already_exists")


def test_adding_a_mapping_keeps_the_existing_one(rest: Rest) -> None:
    mapping = {"kind": "group", "name": "devs", "role": "app1"}
    assert rest.call("PUT", f"{MAPPINGS}?createOnly=true", mapping).status_code == 204

    refusal = rest.call("PUT", f"{MAPPINGS}?createOnly=true", mapping | {"role": "admin"})
    assert (refusal.status_code, refusal.json()["reason"]) == (409, "The group devs already maps to app1.")
    assert rest.json(MAPPINGS)["mappings"] == [mapping]

    rest.call("PUT", MAPPINGS, mapping | {"role": "app2"})
    assert rest.json(MAPPINGS)["mappings"][0]["role"] == "app2"


def test_creating_a_namespace_twice_is_a_conflict_only_on_request(rest: Rest) -> None:
    path = "/admin/v2/namespaces/public/shop"
    assert rest.call("PUT", f"{path}?createOnly=true").status_code == 204
    assert rest.error("PUT", f"{path}?createOnly=true") == EXISTS
    assert rest.call("PUT", path).status_code == 204


def test_name_with_outer_spaces_is_refused_unless_it_exists(rest: Rest) -> None:
    rest.call("PUT", ORDERS)
    for path in (
        "/admin/v2/tenants/%20acme",
        f"{DEFAULT}%20",
        f"{ORDERS}%20",
        f"{ORDERS}/subscriptions/s%20",
    ):
        assert rest.error("PUT", path) == (400, "invalid_name")
        assert rest.call("GET", path).status_code == 404

    create_namespace(tenant="public", namespace="old ")
    subscribe(make_topic("old "), "old ")
    assert rest.call("PUT", "/admin/v2/namespaces/public/old%20").status_code == 204
    assert rest.error("PUT", f"{NAMESPACE}/old%20") == (409, "topic_exists")
    assert rest.call("PUT", f"{NAMESPACE}/old%20/subscriptions/old%20").status_code == 204


def test_adding_a_subscription_keeps_the_roles_of_the_existing_one(rest: Rest) -> None:
    path = f"{ORDERS}/subscriptions/billing"
    rest.call("PUT", ORDERS)
    assert rest.call("PUT", f"{path}?createOnly=true&role=first").status_code == 204

    assert rest.error("PUT", f"{path}?createOnly=true&role=second") == EXISTS
    assert rest.error("PUT", f"{path}?createOnly=true") == EXISTS
    assert rest.json(path)["roles"] == ["first"]


def test_grant_changes_only_from_the_expected_state(rest: Rest) -> None:
    path = f"{DEFAULT}/permissions/app"
    edit = f"{path}?expected=produce&expected=consume"
    assert rest.call("POST", f"{path}?createOnly=true", ["consume", "produce"]).status_code == 204
    assert rest.error("POST", f"{path}?createOnly=true", ["read"]) == EXISTS

    assert rest.call("POST", edit, ["lookup"]).status_code == 204
    assert "changed it to lookup" in rest.call("POST", edit, ["read"]).json()["reason"]

    rest.call("DELETE", path)
    assert rest.error("POST", f"{path}?expected=lookup", ["lookup", "read"]) == (409, "change_conflict")
    assert rest.json(f"{DEFAULT}/permissions") == {}


def test_renamed_or_added_window_does_not_replace_its_namesake(rest: Rest) -> None:
    path, evening = f"{DEFAULT}/scalingWindows", WINDOW | {"name": "pm", "cron": "0 20 * * *"}
    rest.call("POST", path, WINDOW)
    rest.call("POST", path, evening)
    before = rest.json("/admin/v2/scalable-windows")["windows"]

    assert rest.error("POST", f"{path}?replaces={before[0]['id']}", WINDOW | {"name": "pm"}) == EXISTS
    assert rest.error("POST", f"{path}?createOnly=true", WINDOW | {"minSegments": 2}) == EXISTS
    assert rest.json(f"{DEFAULT}/scalableTopicAutoScalePolicy")["schedules"] == [WINDOW, evening]

    assert rest.call("POST", f"{path}?replaces={before[0]['id']}", WINDOW).status_code == 204


def test_preview_names_the_topics_that_cap_a_window(rest: Rest) -> None:
    policies = {"small": {"maxSegments": 2}, "large": {"maxSegments": 10}}
    policies["own"] = {"maxSegments": 2, "schedules": []}
    for name, policy in policies.items():
        rest.call("PUT", f"{NAMESPACE}/{name}")
        rest.call("POST", f"{NAMESPACE}/{name}/autoScalePolicy", policy)

    preview = rest.call("POST", f"{DEFAULT}/scalingWindows?preview=true", WINDOW).json()
    assert preview == {
        "cappedTopics": [{"topic": "public/default/small", "maxSegments": 2}],
        "total": 1,
        "warnings": ["These topics have their own recurring windows instead: own."],
    }
    assert rest.json("/admin/v2/scalable-windows")["windows"] == []

    rest.call("POST", f"{DEFAULT}/scalingWindows", WINDOW)
    rest.call("POST", f"{NAMESPACE}/large/autoScalePolicy", {"enabled": False})
    assert rest.json("/admin/v2/scalable-windows")["windows"][0]["warnings"] == [
        "These topics have their own recurring windows instead: own.",
        "These topics get no segments, because their autoscaling is off: large.",
        "These topics have a lower maximum: small.",
    ]

    effective = rest.json(f"{NAMESPACE}/small/autoScalePolicy/effective")
    assert (effective["violations"], effective["policy"]["schedules"][0]["minSegments"]) == ([], 2)


@pytest.mark.django_db(transaction=True)
def test_clearing_stops_where_its_preview_did() -> None:
    rest, subscription = Rest(), f"{ORDERS}/subscriptions/billing"
    rest.call("PUT", f"{ORDERS}?numInitialSegments=2")
    rest.call("PUT", subscription)
    rest.call("POST", f"{ORDERS}/messages", [{"key": str(key), "value": "old"} for key in range(20)])
    segments = rest.call("POST", f"{subscription}/skip-all?preview=true").json()["segments"]
    rest.call("POST", f"{ORDERS}/messages", [{"key": str(key), "value": "new"} for key in range(5)])

    body = {"upTo": {segment["segmentId"]: segment["toPosition"] for segment in segments}}
    for _ in range(2):
        assert rest.call("POST", f"{subscription}/skip-all", body).status_code == 204
        stats = rest.json(subscription)
        assert (stats["msgBacklog"], stats["lastMove"]["skipped"]) == (5, 20)


@pytest.mark.django_db(transaction=True)
def test_mistyped_namespace_deletes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    rest, pulsar = Rest(), SimulatedPulsar(monkeypatch)
    pulsar.add("orders")
    pulsar.run(10)
    typo = {"namespaces": ["acme/shopp"]}

    for method, path in (("POST", CLUSTER), ("POST", f"{CLUSTER}?preview=true"), ("PUT", f"{CLUSTER}2")):
        body = typo | {"adminUrl": "http://other:8080"} if method == "PUT" else typo
        assert "Pulsar has no namespace acme/shopp" in rest.call(method, path, body).json()["reason"]

    # A cluster that is down cannot tell a typo from a name, so only the question about the removal is left.
    pulsar.is_down = True
    assert rest.error("POST", CLUSTER, typo) == (409, "namespaces_removed")
    preview = rest.call("POST", f"{CLUSTER}?preview=true", typo).json()
    assert preview == {"removed": [{"namespace": "acme/shop", "topics": 1}]}
    assert rest.json(CLUSTER)["namespaces"] == ["acme/shop"]

    assert rest.call("POST", CLUSTER, {"namespaces": []}).status_code == 204
    assert rest.error("POST", CLUSTER, typo) == (409, "namespaces_removed")
    assert rest.call("POST", f"{CLUSTER}?force=true", typo).status_code == 204
