"""Ended problems and the changes before them can be looked up, by those who could see them at the time."""

from datetime import timedelta
from typing import Any

import pytest
from django.db.models import F

from scalable.domain.diagnosis.history import RETENTION_MS
from scalable.models import EndedProblem, Namespace, Tenant
from scalable.services.diagnosis import history
from tests.support.problems import PROBLEMS, Runs, finding
from tests.support.rest.changes import CHANGES, apply
from tests.support.rest.client import ROOT, Rest, complete_operation

SHOP = "acme/shop"
ORDERS, CARTS = f"{SHOP}/orders", f"{SHOP}/carts"
FULL: dict[str, Any] = {"kind": "quota", "subject": ""}


def call(rest: Rest, method: str, path: str, body: object = None) -> None:
    response = rest.call(method, path, body)
    assert response.status_code < 300, response.content


def create_shop(rest: Rest) -> None:
    rest.call("PUT", "/admin/v2/tenants/acme", {})
    call(rest, "PUT", f"/admin/v2/namespaces/{SHOP}")
    for topic in (ORDERS, CARTS):
        call(rest, "PUT", f"{ROOT}/{topic}")
    call(rest, "POST", f"{ROOT}/{ORDERS}/permissions/vera", ["lookup"])
    call(rest, "POST", f"/admin/v2/namespaces/{SHOP}/permissions/nina", ["lookup"])


@pytest.fixture
def runs(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> Runs:
    """Runs that start half an hour ago, in a tenant and a namespace that are older."""
    create_shop(rest)
    Tenant.objects.update(created_at=F("created_at") - timedelta(hours=1))
    Namespace.objects.update(created_at=F("created_at") - timedelta(hours=1))
    return Runs(monkeypatch, seconds_ago=1_800)


def list_ended(rest: Rest, query: str = "") -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = rest.json(f"{PROBLEMS}/history?{query}")["problems"]
    return found


def list_periods(rest: Rest, runs: Runs, query: str = "") -> list[tuple[object, ...]]:
    """Return each entry's title, severity, start, end and occurrences, oldest first."""
    periods = []
    for entry in reversed(list_ended(rest, query)):
        times = [(entry[key] - runs.start_ms) / 1000 for key in ("startedAtMs", "endedAtMs")]
        periods.append((entry["title"], entry["severity"], *times, entry["occurrences"]))
    return periods


def list_resources(rest: Rest, query: str = "") -> set[str]:
    return {entry["resource"] for entry in list_ended(rest, query)}


@pytest.mark.nightly
def test_each_cause_and_severity_has_a_period_of_its_own(rest: Rest, runs: Runs) -> None:
    runs.find(finding(ORDERS), at_seconds=0)
    runs.find(finding(ORDERS, summary="It lags more."), at_seconds=500)
    runs.find(finding(ORDERS, "catching_up"), at_seconds=600)
    runs.find(finding(ORDERS, "catching_up", severity="critical"), at_seconds=700)

    (current,) = rest.json(f"{PROBLEMS}?kind=lag")["problems"]
    assert (current["startedAtMs"], current["changedAtMs"]) == (runs.start_ms, runs.start_ms + 700_000)

    runs.find(at_seconds=800)

    assert list_periods(rest, runs) == [
        ("Lag: no consumers", "warning", 0, 600, 1),
        ("Lag: catching up", "warning", 600, 700, 1),
        ("Lag: catching up", "critical", 700, 800, 1),
    ]
    (first,) = list_ended(rest, f"windowSeconds=60&toMs={runs.start_ms + 300_000}&subscription=billing")
    assert (first["id"], first["summary"]) == (current["id"], "It lags more.")
    assert list_ended(rest, "kind=quota") == list_ended(rest, "subscription=audit") == []
    assert list_ended(rest, "windowSeconds=900") == []


@pytest.mark.nightly
def test_flapping_problem_extends_one_entry(rest: Rest, runs: Runs) -> None:
    for start_seconds in (0, 100, 200, 900):
        runs.find(finding(ORDERS), at_seconds=start_seconds)
        runs.find(at_seconds=start_seconds + 10)

    assert [period[2:] for period in list_periods(rest, runs)] == [(0, 210, 3), (900, 910, 1)]


def test_problem_that_never_opened_leaves_no_trace(rest: Rest, runs: Runs) -> None:
    runs.find(finding(ORDERS, wait_ms=60_000), at_seconds=0)
    runs.find(finding(ORDERS, "hot_key", wait_ms=60_000), at_seconds=10)
    runs.find(at_seconds=20)

    assert not EndedProblem.objects.exists()


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("kind", ["capacity", "quota"], ids=["current", "stored by 0.5"])
def test_roles_see_only_the_past_of_what_they_can_read_now(rest: Rest, runs: Runs, kind: str) -> None:
    outlook: dict[str, Any] = {"kind": "capacity", "subject": "outlook/storage"}
    runs.find(
        finding(ORDERS),
        finding(CARTS),
        finding(SHOP, **FULL),
        finding("acme", **outlook),
        finding("", **outlook),
        finding("", "worker", kind="service"),
        at_seconds=0,
    )
    runs.find(at_seconds=10)
    EndedProblem.objects.filter(kind="capacity").update(kind=kind)

    assert len(list_ended(rest)) == 6
    assert list_resources(Rest("nina")) == {ORDERS, CARTS, SHOP}
    assert list_resources(Rest("vera")) == {ORDERS, SHOP}
    assert list_resources(Rest("vera"), f"topic={CARTS}") == list_resources(Rest("nobody")) == set()

    call(rest, "DELETE", f"{ROOT}/{ORDERS}")
    call(rest, "PUT", f"{ROOT}/{ORDERS}")
    assert list_resources(Rest("nina")) == {CARTS, SHOP}

    call(rest, "DELETE", f"/admin/v2/namespaces/{SHOP}?force=true")
    create_shop(rest)
    assert list_resources(rest) == {"acme", ""}

    call(rest, "DELETE", f"/admin/v2/namespaces/{SHOP}?force=true")
    call(rest, "DELETE", "/admin/v2/tenants/acme")
    create_shop(rest)
    assert list_resources(rest) == {""}


def test_annotations_have_current_and_ended_problems(rest: Rest, runs: Runs) -> None:
    full = finding(SHOP, "total_storage", severity="critical", **FULL)
    runs.find(finding(ORDERS), finding(CARTS, subject="audit"), finding("", "worker", kind="service"))
    runs.find(full)

    found = Rest("vera").json(f"{ROOT}/{ORDERS}/annotations")["annotations"]

    assert [(item["kind"], item["text"], item.get("subscription")) for item in found] == [
        ("PROBLEM", "Lag: no consumers (billing)", "billing"),
        ("CRITICAL_PROBLEM", f"Quota: total storage ({SHOP})", None),
    ]
    assert found[0]["toMs"] == found[1]["fromMs"] <= found[1]["toMs"]


def test_history_is_bounded_and_a_noisy_tenant_pushes_out_only_its_own(
    rest: Rest, runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    call(rest, "PUT", f"{ROOT}/public/default/quiet")
    runs.find(finding(CARTS), at_seconds=-RETENTION_MS / 1000)
    runs.find(finding("public/default/quiet"), at_seconds=-RETENTION_MS / 1000 + 10)
    for number in range(4):
        runs.find(finding(ORDERS, subject=f"noisy-{number}"), at_seconds=number)
    runs.find(at_seconds=10)

    history.delete_expired()
    assert EndedProblem.objects.count() == 5

    monkeypatch.setattr(history, "MAX_ENTRIES", 3)
    history.delete_expired()
    assert [entry["subscription"] for entry in list_ended(rest)] == ["noisy-3", "noisy-2", "billing"]


def list_changes(rest: Rest, query: str = "") -> list[tuple[str, str, str | None]]:
    changes = rest.json(f"{PROBLEMS}/changes?{query}")["changes"]
    return [(change["resource"], change["text"], change["actor"]) for change in reversed(changes)]


def test_changes_have_the_words_of_the_forms(rest: Rest) -> None:
    create_shop(rest)
    for seconds in (-1, 1_209_600):
        call(rest, "POST", f"{ROOT}/{ORDERS}/retentionPolicy", {"retentionSeconds": seconds})

    texts = [text for _, text, _ in list_changes(rest, f"topic={ORDERS}")]
    assert texts == ["Retention set to forever", "Retention from forever to 14 days"]
    assert list_changes(Rest("vera")) == [(ORDERS, "Retention changed", None)] * 2


def test_change_names_what_its_changed_fields_can_cause(rest: Rest) -> None:
    create_shop(rest)
    for setting, new in {"deletionProtection": True, "lagThreshold": 5, "deadLetterThreshold": 9}.items():
        apply({"target": ORDERS, "setting": setting, "new": new})
    apply({"target": CARTS, "setting": "storageQuota", "new": 1_000})

    changes = rest.json(f"{PROBLEMS}/changes?search=orders")["changes"]
    assert [change["mayCause"] for change in reversed(changes)] == [[], ["lag"], ["dead_letters"]]
    (change,) = Rest("nina").json(f"{PROBLEMS}/changes?search=carts")["changes"]
    assert change["mayCause"] == ["quota", "replication", "capacity"]


def test_changes_reveal_no_more_than_a_role_can_read(rest: Rest) -> None:
    create_shop(rest)
    call(rest, "POST", f"{ROOT}/{ORDERS}/autoScalePolicy", {"maxSegments": 7})
    apply({"target": SHOP, "setting": "lagThreshold", "new": 77})
    call(rest, "PUT", f"{ROOT}/{CARTS}/subscriptions/billing")
    call(rest, "POST", f"{ROOT}/{CARTS}/subscriptions/billing/skip-all")
    complete_operation(rest, f"{ROOT}/{ORDERS}/split/0")
    denied = {"changes": [{"target": ORDERS, "setting": "lagThreshold", "new": 1}]}
    assert Rest("vera").call("POST", CHANGES, denied).status_code == 403

    split = (ORDERS, "Split #0 into #1 and #2", "admin")
    assert list_changes(rest, f"namespace={SHOP}") == [
        (ORDERS, "Autoscaling policy changed: maxSegments set to 7", "admin"),
        (SHOP, "Problem thresholds changed: Lag set to 77 seconds", "admin"),
        (CARTS, "Backlog cleared", "admin"),
        split,
    ]
    assert (SHOP, f"Grant changed: {SHOP}/permissions/nina", "admin") in list_changes(rest)
    assert list_changes(Rest("vera")) == [(ORDERS, "Autoscaling policy changed: maxSegments", None), split]
    assert [change[0] for change in list_changes(Rest("nina"), f"topic={CARTS}")] == [SHOP, CARTS]
    assert list_changes(Rest("nobody")) == list_changes(rest, "toMs=1000") == []

    newest = rest.json(f"{PROBLEMS}/changes?maxPerKind=1")
    assert [change["subscription"] for change in newest["changes"]] == [None, "billing"]
    assert newest["truncated"]

    call(rest, "DELETE", f"/admin/v2/namespaces/{SHOP}?force=true")
    create_shop(rest)
    assert list_changes(Rest("nina")) == []
