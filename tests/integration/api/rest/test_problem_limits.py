"""A limit drops the least important problems, after the filters, and says how many."""

from collections import Counter
from typing import Any

import pytest

from scalable.domain.diagnosis.problems import Finding
from scalable.node.cluster_metrics import MAX_PROBLEM_SERIES, health_metrics
from tests.support.problems import PROBLEMS, Runs, finding
from tests.support.rest.client import ROOT, Rest

ORDERS = "public/default/orders"
MANY = MAX_PROBLEM_SERIES + 50


@pytest.fixture
def runs(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> Runs:
    """No service has failed, so every problem is one that the test makes up."""
    monkeypatch.setattr("scalable.services.diagnosis.reports.find_service_problems", lambda _: ())
    rest.call("PUT", f"{ROOT}/{ORDERS}")
    return Runs(monkeypatch, seconds_ago=600)


def crowd(name: str, count: int = MANY, **fields: Any) -> list[Finding]:
    template = finding(ORDERS, **fields)
    return [template._replace(subject=f"{name}-{number}") for number in range(count)]


def lag_in_new_tenant(rest: Rest, tenant: str) -> Finding:
    rest.call("PUT", f"/admin/v2/tenants/{tenant}", {})
    rest.call("PUT", f"/admin/v2/namespaces/{tenant}/shop")
    rest.call("PUT", f"{ROOT}/{tenant}/shop/orders")
    return finding(f"{tenant}/shop/orders", subject=tenant)


def scrape() -> tuple[set[str], dict[str, float]]:
    """Return the subjects that have a series, and the numbers of omitted problems by kind."""
    samples = {metric.name: metric.samples for metric in health_metrics()}
    subjects = {sample.labels["subject"] for sample in samples["scalable_problem_start_timestamp_seconds"]}
    omitted = {each.labels["kind"]: each.value for each in samples["scalable_problems_omitted"] if each.value}
    return subjects, omitted


def list_subscriptions(rest: Rest, query: str) -> list[str]:
    return [problem["subscription"] for problem in rest.json(f"{PROBLEMS}?{query}")["problems"]]


def test_new_problem_has_a_series_even_if_it_started_long_ago(runs: Runs) -> None:
    old = crowd("old")
    runs.find(*old, at_seconds=0)
    runs.find(*old, finding(ORDERS, subject="new", since_ms=1), at_seconds=10)

    subjects, omitted = scrape()
    assert "new" in subjects
    assert omitted == {"lag": MANY + 1 - MAX_PROBLEM_SERIES}


def test_problem_that_becomes_critical_is_new(runs: Runs) -> None:
    filling = finding(ORDERS, kind="quota", subject="filling")
    full = crowd("full", kind="quota", severity="critical")
    runs.find(filling, at_seconds=0)
    runs.find(filling, *full, at_seconds=10)
    runs.find(filling._replace(severity="critical"), *full, at_seconds=20)

    assert "filling" in scrape()[0]


def test_no_kind_severity_or_tenant_crowds_out_another(rest: Rest, runs: Runs) -> None:
    few = [finding("", kind="capacity", subject="outlook/disk"), lag_in_new_tenant(rest, "small")]
    runs.find(*few, at_seconds=0)
    runs.find(*few, *crowd("lag"), *crowd("full", kind="quota", severity="critical"), at_seconds=10)

    subjects, omitted = scrape()
    assert {"outlook/disk", "small"} <= subjects
    assert sum(omitted.values()) == 2 * MANY + 2 - MAX_PROBLEM_SERIES

    first = rest.json(f"{PROBLEMS}?limit={MANY + 4}")["problems"]
    assert Counter(problem["severity"] for problem in first[:MANY]) == {"critical": MANY}
    assert {"", "small/shop/orders"} <= {problem["resource"] for problem in first[MANY:]}


def test_old_problems_of_many_tenants_do_not_crowd_out_new_ones(rest: Rest, runs: Runs) -> None:
    old = [lag_in_new_tenant(rest, f"team-{number}") for number in range(5)]
    runs.find(*old, at_seconds=0)
    runs.find(*old, *crowd("new", 2), at_seconds=10)

    assert {"new-0", "new-1"} <= set(list_subscriptions(rest, "limit=4"))


def test_silenced_problems_come_last(rest: Rest, runs: Runs) -> None:
    runs.find(finding(ORDERS), at_seconds=0)
    runs.find(finding(ORDERS), *crowd("retired", cause="paused", severity="critical"), at_seconds=10)
    silence = {"resources": [ORDERS], "kind": "lag", "cause": "paused", "seconds": 60, "note": "Retired"}
    rest.call("POST", f"{PROBLEMS}/silences", silence)

    assert "billing" in scrape()[0]
    assert list_subscriptions(rest, "limit=1") == list_subscriptions(rest, "silenced=false") == ["billing"]
    page = rest.json(f"{PROBLEMS}?silenced=true&limit=1")
    assert (page["total"], page["unsilencedGroups"]) == (MANY, {"critical": 0, "warning": 1})


def test_pages_have_every_problem_once(rest: Rest, runs: Runs) -> None:
    runs.find(lag_in_new_tenant(rest, "small"), *crowd("lag", 20))

    listed = [name for offset in (0, 7, 14) for name in list_subscriptions(rest, f"limit=7&offset={offset}")]
    assert len(set(listed)) == 21


@pytest.mark.nightly
@pytest.mark.parametrize("text", ["BILL", "hot key", "topic://public/default/ord lag: hot", "g_1", "%25"])
def test_search_applies_before_the_limit(rest: Rest, runs: Runs, text: str) -> None:
    wanted = finding(ORDERS, "hot_key", subject="billing_1%")
    others = crowd("lag", 3)
    runs.find(wanted, at_seconds=0)
    runs.find(wanted, *others, at_seconds=10)
    current = rest.json(f"{PROBLEMS}?limit=1&text={text}")
    runs.find(*others, at_seconds=20)
    runs.find(at_seconds=30)
    ended = rest.json(f"{PROBLEMS}/history?limit=1&text={text}")

    for page in (current, ended):
        assert [problem["subscription"] for problem in page["problems"]] == ["billing_1%"]
        assert page["total"] == 1


def test_past_range_leaves_out_later_problems(rest: Rest, runs: Runs) -> None:
    runs.find(finding(ORDERS), at_seconds=0)
    runs.find(finding(ORDERS), *crowd("later", 3), at_seconds=10)

    assert list_subscriptions(rest, f"limit=1&toMs={runs.start_ms + 5_000}") == ["billing"]


def test_groups_are_counted_without_listing_them(rest: Rest, runs: Runs) -> None:
    full = [*crowd("full", 2, kind="quota", severity="critical"), *crowd("filling", 2, kind="quota")]
    runs.find(*full, *crowd("lag", 3), finding(ORDERS), lag_in_new_tenant(rest, "billing"))

    page = rest.json(f"{PROBLEMS}?kind=service")
    assert (page["problems"], page["unsilencedGroups"]) == ([], {"critical": 1, "warning": 4})
    assert Rest("nobody").json(PROBLEMS)["unsilencedGroups"] == {"critical": 0, "warning": 0}
