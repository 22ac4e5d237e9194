"""A silence stops the notifications of the problems that it covers, and changes nothing else."""

from typing import Any

import pytest

from scalable.domain.diagnosis.silences import MAX_SECONDS
from scalable.models import AuditEvent, Silence
from scalable.node.cluster_metrics import health_metrics
from scalable.services.diagnosis import silences
from tests.support.problems import PROBLEMS, Runs, finding
from tests.support.rest.client import ROOT, Rest

SILENCES = f"{PROBLEMS}/silences"
SHOP = "acme/shop"
ORDERS, CARTS = f"{SHOP}/orders", f"{SHOP}/carts"
BODY = {"kind": "lag", "seconds": 600, "note": "Retired"}


def create_shop(rest: Rest) -> None:
    rest.call("PUT", "/admin/v2/tenants/acme", {})
    rest.call("PUT", f"/admin/v2/namespaces/{SHOP}")
    for topic in (ORDERS, CARTS):
        assert rest.call("PUT", f"{ROOT}/{topic}").status_code == 204


@pytest.fixture
def runs(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> Runs:
    create_shop(rest)
    rest.call("PUT", "/admin/v2/webhooks/all", {"url": "http://127.0.0.1:1"})
    rest.call("POST", f"{ROOT}/{ORDERS}/permissions/otto", ["admin"])
    rest.call("POST", f"/admin/v2/namespaces/{SHOP}/permissions/nina", ["lookup"])
    return Runs(monkeypatch)


def silence(rest: Rest, *resources: str, **fields: Any) -> int:
    response = rest.call("POST", SILENCES, {**BODY, "resources": resources, **fields})
    assert response.status_code == 200, response.content
    return int(response.json()["silences"][0]["id"])


def list_notifications(rest: Rest) -> list[tuple[str, str]]:
    deliveries = reversed(rest.json("/admin/v2/webhooks/all/deliveries")["deliveries"])
    return [(sent["type"].removeprefix("problem."), sent["problem"]["resource"]) for sent in deliveries]


def list_silenced(rest: Rest) -> set[tuple[str, str | None]]:
    problems = rest.json(PROBLEMS)["problems"]
    return {(item["resource"], item["subscription"]) for item in problems if item["silencedUntilMs"]}


def list_notes(rest: Rest, query: str = "") -> list[str]:
    return [item["note"] for item in rest.json(f"{SILENCES}?{query}")["silences"]]


def test_problem_stays_visible_and_is_reported_when_its_silence_ends(rest: Rest, runs: Runs) -> None:
    silence(rest, SHOP)
    runs.find(finding(ORDERS), finding(CARTS))
    runs.find(finding(ORDERS, "catching_up"))

    assert list_notifications(rest) == []
    assert rest.json(PROBLEMS)["counts"]["lag"] == 1
    assert rest.json("/admin/v2/scalable-topics?search=orders")["topics"][0]["status"] == "lag"
    samples = [sample for metric in health_metrics() for sample in metric.samples]
    (exported,) = [sample for sample in samples if "silence_end" in sample.name]
    assert exported.labels == {"kind": "lag", "resource": ORDERS, "subject": "billing"}

    for seconds in (700, 710):
        runs.find(finding(ORDERS), at_seconds=seconds)

    assert list_notifications(rest) == [("started", ORDERS)]
    assert list_silenced(rest) == set()


@pytest.mark.nightly
def test_receiver_that_knows_a_problem_hears_of_its_end_or_is_reminded(rest: Rest, runs: Runs) -> None:
    runs.find(finding(ORDERS), finding(CARTS))
    silence_id = silence(rest, SHOP)
    assert list_silenced(rest) == {(ORDERS, "billing"), (CARTS, "billing")}

    runs.find(finding(ORDERS))
    assert list_notifications(rest)[2:] == [("ended", CARTS)]

    assert rest.call("DELETE", f"{SILENCES}/{silence_id}").status_code == 204
    assert list_silenced(rest) == set()
    for findings in ([finding(ORDERS)], [finding(ORDERS)], []):
        runs.find(*findings)

    assert list_notifications(rest)[3:] == [("started", ORDERS), ("ended", ORDERS)]
    events = AuditEvent.objects.filter(action__startswith="silence.").order_by("pk")
    assert [
        (event.action, event.target, (event.after or event.before or {})["note"]) for event in events
    ] == [
        ("silence.create", SHOP, "Retired"),
        ("silence.end", SHOP, "Retired"),
    ]


@pytest.mark.nightly
@pytest.mark.parametrize(("covered", "during"), [(None, []), ("warning", [("escalated", ORDERS)])])
def test_escalation_is_reported_once_when_no_silence_covers_it(
    rest: Rest, runs: Runs, covered: str | None, during: list[tuple[str, str]]
) -> None:
    runs.find(finding(ORDERS))
    silence(rest, ORDERS, severity=covered)
    runs.find(finding(ORDERS))

    runs.find(finding(ORDERS, severity="critical"))
    assert list_notifications(rest)[1:] == during

    runs.find(finding(ORDERS, severity="critical"), at_seconds=700)
    assert list_notifications(rest)[1:] == [("escalated", ORDERS)]


def test_silence_covers_only_what_it_matches(rest: Rest, runs: Runs) -> None:
    silence(rest, ORDERS, subscription="billing")
    silence(rest, "acme", cause="hot_key")
    silence(rest, "/", kind="capacity")

    runs.find(
        finding(ORDERS),
        finding(ORDERS, subject="audit"),
        finding(ORDERS, kind="quota", subject=""),
        finding(CARTS),
        finding(CARTS, "hot_key", subject="search"),
        finding("", kind="capacity", subject="outlook/disk"),
    )

    assert list_silenced(rest) == {(ORDERS, "billing"), (CARTS, "search"), ("", None)}


def test_silence_needs_admin_on_all_that_it_covers(rest: Rest, runs: Runs) -> None:
    otto, nina = Rest("otto"), Rest("nina")
    for resources in ([ORDERS, CARTS], [f"{SHOP}/missing"], [SHOP], ["acme"], ["/"]):
        assert otto.error("POST", SILENCES, {**BODY, "resources": resources}) == (403, "forbidden")
    assert not Silence.objects.exists()

    own = silence(otto, ORDERS, note="own")
    wide = silence(rest, SHOP, note="wide")
    of_cluster = silence(rest, "/", kind="service", note="cluster")

    assert list_notes(rest) == ["cluster", "wide", "own"]
    assert list_notes(rest, f"resource={CARTS}") == ["cluster", "wide"]
    assert (list_notes(nina), list_notes(otto), list_notes(Rest("nobody"))) == (["wide", "own"], ["own"], [])
    creators = [client.json(SILENCES)["silences"][-1]["createdBy"] for client in (rest, nina)]
    assert creators == ["otto", None]

    assert nina.error("DELETE", f"{SILENCES}/{own}") == (403, "forbidden")
    for hidden in (wide, of_cluster, "x"):
        assert otto.error("DELETE", f"{SILENCES}/{hidden}") == (404, "silence_not_found")
    assert otto.call("DELETE", f"{SILENCES}/{own}").status_code == 204


def test_second_silence_leaves_that_of_a_colleague(rest: Rest, runs: Runs) -> None:
    otto = Rest("otto")
    silence(rest, ORDERS, seconds=86_400, note="Retired")

    [short] = otto.call("POST", SILENCES, {**BODY, "resources": [ORDERS], "note": "Looking"}).json()[
        "silences"
    ]
    assert "(Retired)" in short["warning"]
    assert list_notes(rest) == ["Looking", "Retired"]

    longer = silence(otto, ORDERS, seconds=MAX_SECONDS, note="Longer")
    assert list_notes(rest) == ["Longer", "Retired"]

    otto.call("DELETE", f"{SILENCES}/{longer}")
    silence(rest, ORDERS, note="Short")
    assert list_notes(rest) == ["Short", "Retired"]


def test_silence_ends_with_its_topic_namespace_or_tenant(rest: Rest, runs: Runs) -> None:
    silence(rest, ORDERS, SHOP, "acme")
    rest.call("DELETE", f"/admin/v2/namespaces/{SHOP}?force=true")
    assert rest.call("DELETE", "/admin/v2/tenants/acme").status_code == 204
    create_shop(rest)

    runs.find(finding(ORDERS))

    assert list_notifications(rest) == [("started", ORDERS)]
    assert list_notes(rest) == []


def test_silences_are_bounded(rest: Rest, runs: Runs, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(silences, "MAX_PER_RESOURCE", 1)
    silence(rest, ORDERS)
    silence(rest, ORDERS, ORDERS, note="Extended", seconds=MAX_SECONDS)

    for fields, expected in (
        ({"resources": [CARTS, ORDERS], "subscription": "other"}, (409, "too_many_silences")),
        ({"seconds": MAX_SECONDS + 1}, (400, "malformed_body")),
        ({"note": " "}, (400, "invalid_parameter")),
        ({"kind": "service"}, (400, "invalid_parameter")),
        ({"kind": "quota", "subscription": "billing"}, (400, "invalid_parameter")),
        ({"resources": ["/"]}, (400, "invalid_parameter")),
        ({"resources": [""]}, (400, "invalid_name")),
        ({"resources": [CARTS, f"{SHOP}/missing"]}, (404, "topic_not_found")),
        ({"resources": ["acme/missing"]}, (404, "namespace_not_found")),
        ({"resources": ["missing"]}, (404, "tenant_not_found")),
    ):
        assert rest.error("POST", SILENCES, {**BODY, "resources": [CARTS], **fields}) == expected, fields
    silences.delete_ended()
    assert list_notes(rest) == ["Extended"]

    Silence.objects.update(ends_at_ms=runs.start_ms)
    assert list_notes(rest) == []
    silences.delete_ended()
    assert not Silence.objects.exists()
