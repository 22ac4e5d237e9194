"""The problems that version 0.5 stores as `quota` get their own kinds, without noise or lost alerts."""

from importlib import import_module

import pytest
from django.db import connection

from scalable.domain.diagnosis.problems import Finding
from scalable.domain.storage import WriteRates, describe_inline_batches
from scalable.models import EndedProblem, Heartbeat, Problem, Silence, Webhook, WebhookDelivery
from scalable.services import cluster
from tests.support.problems import PROBLEMS, Runs, finding
from tests.support.rest.client import ROOT, Rest

ORDERS = "public/default/orders"


@pytest.fixture
def findings(rest: Rest) -> list[Finding]:
    rest.call("PUT", f"{ROOT}/{ORDERS}")
    full = finding(ORDERS, "storage", kind="quota", subject="")
    return [
        full,
        finding("", "runs_out", kind="capacity", subject="outlook/node_cpu"),
        describe_inline_batches(full.resource, WriteRates(1, 1, 0, 100), inline_bytes=4_096),
    ]


@pytest.fixture
def runs(rest: Rest, findings: list[Finding], monkeypatch: pytest.MonkeyPatch) -> Runs:
    """Start with the problems that a worker of 0.5 has stored and announced."""
    rest.call("PUT", "/admin/v2/webhooks/all", {"url": "http://127.0.0.1:1"})
    runs = Runs(monkeypatch)
    runs.find(*(found._replace(kind="quota") for found in findings))
    return runs


def read_kinds(rest: Rest) -> dict[int, str]:
    problems = rest.json(PROBLEMS)["problems"]
    return {problem["id"]: problem["kind"] for problem in problems if problem["kind"] != "service"}


def migrate() -> None:
    (operation,) = import_module("scalable.migrations.0103_problem_kinds").Migration.operations
    with connection.cursor() as cursor:
        for statement in operation.sql:
            cursor.execute(statement)


def test_problems_change_their_kinds_when_the_last_old_worker_stops(
    rest: Rest, runs: Runs, findings: list[Finding]
) -> None:
    before = read_kinds(rest)
    cluster.record_heartbeat("worker", "old")
    cluster.record_heartbeat("beat", "old")
    Heartbeat.objects.update(version="0.5.1")
    runs.find(*findings)
    assert read_kinds(rest) == before

    Heartbeat.objects.filter(kind="worker").delete()
    runs.find(*findings)
    assert read_kinds(rest) == dict(zip(before, ["quota", "capacity", "storage"], strict=True))
    assert (WebhookDelivery.objects.count(), EndedProblem.objects.count()) == (3, 0)


def test_old_form_ends_if_a_rollback_has_left_both(rest: Rest, runs: Runs, findings: list[Finding]) -> None:
    old = Problem.objects.get(subject="storage")
    runs.find(*findings)
    before = read_kinds(rest)

    old.pk = None
    old.save()
    runs.find(*findings)
    assert read_kinds(rest) == before


@pytest.mark.usefixtures("runs")
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([], []),
        (["quota"], ["quota", "capacity", "storage"]),
        (["lag", "migration"], ["lag"]),
        (["migration"], ["migration"]),
    ],
)
def test_webhook_keeps_receiving_the_same_problems(before: list[str], after: list[str]) -> None:
    Webhook.objects.update(kinds=before)
    migrate()
    assert Webhook.objects.get().kinds == after


@pytest.mark.parametrize(
    ("resource", "cause", "silenced_kinds"),
    [
        ("/", None, {"capacity"}),
        (ORDERS, None, {"quota", "storage"}),
        (ORDERS, "small_batches", {"storage"}),
        (ORDERS, "storage", {"quota"}),
    ],
)
def test_silence_keeps_covering_the_same_problems(
    rest: Rest,
    runs: Runs,
    findings: list[Finding],
    resource: str,
    cause: str | None,
    silenced_kinds: set[str],
) -> None:
    body = {"resources": [resource], "kind": "capacity", "cause": cause, "seconds": 600, "note": "Known"}
    assert rest.call("POST", f"{PROBLEMS}/silences", body).status_code == 200
    Silence.objects.update(kind="quota")

    migrate()
    runs.find(*findings)
    assert {row.kind for row in Problem.objects.exclude(silenced_until_ms=None)} == silenced_kinds
